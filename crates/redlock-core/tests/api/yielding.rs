//! A loop of calls that need no I/O lets the other tasks of its thread run.

use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use redlock_core::Redlock;

/// Far more than the cooperative budget of a task.
const CALLS: usize = 2_000;

async fn assert_yields<F: IntoFuture>(name: &str, call: impl Fn() -> F) {
    let other = tokio::spawn(async {});
    for _ in 0..CALLS {
        call().await;
    }
    assert!(other.is_finished(), "{name}");
}

#[tokio::test]
async fn a_loop_that_asks_for_a_held_key_yields() {
    let redlock = Redlock::in_memory();
    let guard = redlock.lock("order").await.unwrap();
    assert_yields("try_lock", || redlock.try_lock("order")).await;
    assert_yields("inspect", || redlock.inspect("order")).await;
    assert_yields("is_held_by", || redlock.is_held_by("order", guard.token())).await;
}

#[tokio::test]
async fn sockets_are_polled_while_two_tasks_ask_for_a_held_key() {
    let redlock = Redlock::in_memory();
    let guard = redlock.lock("order").await.unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let _client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let ask = |redlock: Redlock| async move {
        for _ in 0..CALLS {
            if redlock.try_lock("order").await.is_ok() {
                return true;
            }
        }
        false
    };

    let loops = [(); 2].map(|()| tokio::spawn(ask(redlock.clone())));
    let holder = tokio::spawn(async move {
        listener.accept().await.unwrap();
        guard.release().await;
    });
    holder.await.unwrap();

    for got_the_lock in loops {
        assert!(got_the_lock.await.unwrap());
    }
}

#[tokio::test]
async fn a_loop_of_errors_after_a_shutdown_yields() {
    let redlock = Redlock::in_memory();
    let guard = redlock.lock("order").await.unwrap();
    let token = guard.token();
    let ttl = Duration::from_secs(1);

    redlock.shutdown(Duration::ZERO).await;

    assert_yields("lock", || redlock.lock("order")).await;
    assert_yields("lock_all", || redlock.lock_all(["a", "b"])).await;
    assert_yields("run", || redlock.lock("order").run(async |_| ())).await;
    assert_yields("adopt", || redlock.adopt("order", token)).await;
    assert_yields("extend", || redlock.extend("order", token, ttl)).await;
    assert_yields("unlock", || redlock.unlock("order", token)).await;
    assert_yields("Guard::extend", || guard.extend(ttl)).await;
    assert_yields("ready", || redlock.ready()).await;
    assert_yields("health", || redlock.health()).await;
    assert_yields("provision", || redlock.provision()).await;
    assert_yields("finish_resharding", || redlock.finish_resharding()).await;
    assert_yields("election", || redlock.election("leader").run(async |_| ())).await;
    assert_yields("changed", || async { redlock.election("leader").watch().changed().await }).await;
}

#[tokio::test]
async fn an_executor_that_blocks_inside_of_a_task_still_gets_its_answers() {
    let redlock = Redlock::in_memory();
    redlock.shutdown(Duration::ZERO).await;
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..CALLS {
        let mut call = pin!(redlock.try_lock("order").into_future());
        assert!((0..2).any(|_| call.as_mut().poll(&mut context).is_ready()));
    }
}
