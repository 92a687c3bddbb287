//! Which calls `finish_jobs` and `serve` wait for, and which they refuse.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redlock_core::Redlock;
use redlock_core::testing::Cluster;
use tokio::time::{Instant, sleep};
use tower_redlock::once::ErrorKind;
use tower_redlock::records::RecordStore;

use super::{Provider, SECOND, invoices, kind};
use crate::Store;
use crate::test_store::TestStore;

/// Calls `finish_jobs` and `shutdown` after a second. Returns the seconds until `finish_jobs`
/// returned.
async fn stop_soon(redlock: &Redlock) -> u64 {
    let began = Instant::now();
    sleep(SECOND).await;
    redlock.finish_jobs().await;
    let finished = began.elapsed().as_secs();
    assert_eq!(Box::pin(redlock.shutdown(SECOND)).await.left_to_expire, 0);
    finished
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_for_a_running_call_and_refuses_a_new_one() {
    let redlock = Redlock::in_memory();
    let invoices = invoices(&redlock, &Store::default());
    let provider = Provider::default();
    let running = invoices.run(1, (), async |_| {
        sleep(60 * SECOND).await;
        provider.charge().await
    });
    let new = async {
        sleep(2 * SECOND).await;
        invoices.run(2, (), |_| provider.charge()).await
    };

    let (running, new, finished) = tokio::join!(running, new, stop_soon(&redlock));

    assert_eq!(running.unwrap(), 1);
    assert_eq!(kind(new), ErrorKind::Stopping);
    assert_eq!(finished, 60);
    assert_eq!(kind(invoices.run(3, (), |_| provider.charge()).await), ErrorKind::Stopping);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_ends_the_wait_for_the_call_of_another_process() {
    let cluster = Cluster::new(1);
    let store = Store::default();
    let stopping = cluster.redlock();
    let other = invoices(&cluster.redlock(), &store);
    let provider = Provider::default();
    let stopped = async {
        provider.gate.entered().await;
        let invoices = invoices(&stopping, &store);
        let ended = tokio::join!(invoices.run(1, (), |_| provider.charge()), stop_soon(&stopping));
        provider.gate.open();
        ended
    };

    let (running, (waiting, finished)) =
        tokio::join!(other.run(1, (), |_| provider.charge_slowly()), Box::pin(stopped));

    assert_eq!(kind(waiting), ErrorKind::Stopping);
    assert_eq!(finished, 1);
    assert_eq!(running.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_job_finishes_the_calls_for_all_its_items_during_a_shutdown() {
    for has_min_hold in [false, true] {
        let redlock = Redlock::in_memory();
        let once = invoices(&redlock, &Store::default());
        let provider = Provider::default();
        let items = async || {
            for item in 0..20 {
                sleep(SECOND).await;
                once.run(item, (), |_| provider.charge()).await.unwrap();
            }
        };
        let job = async {
            if has_min_hold {
                let job = redlock.lock("job").min_hold(SECOND);
                Box::pin(job.run(|_| items())).await.unwrap();
            } else {
                let job = once.run("job", (), async |_| {
                    items().await;
                    Ok(())
                });
                job.await.unwrap();
            }
        };

        let ((), finished) = tokio::join!(job, stop_soon(&redlock));

        assert_eq!(provider.charges(), 20);
        assert_eq!(finished, 20);
    }
}

#[tokio::test(start_paused = true)]
async fn workers_whose_calls_take_locks_with_min_hold_do_not_delay_a_shutdown_for_long() {
    let redlock = Redlock::in_memory();
    let invoices = invoices(&redlock, &Store::default());
    let worker = async |number: u64| {
        sleep(Duration::from_millis(300 * number)).await;
        for message in 0.. {
            let key = format!("{number}-{message}");
            let limited = redlock.lock(key.as_str()).min_hold(SECOND);
            let work = async |_| Ok(Box::pin(limited.run(|_| sleep(SECOND))).await?);
            if let Err(error) = invoices.run(&key, (), work).await {
                return error.kind();
            }
        }
        unreachable!()
    };

    let workers = futures_util::future::join_all((0..3).map(worker));
    let (ends, finished) = tokio::join!(workers, stop_soon(&redlock));

    assert_eq!(ends, [ErrorKind::Stopping; 3]);
    assert!(finished <= 4, "{finished}");
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_for_a_value_that_is_still_being_saved() {
    let redlock = Redlock::in_memory();
    let store = Arc::new(TestStore::default());
    store.save_fails.store(true, Ordering::SeqCst);
    invoices(&redlock, &store).run(1, (), async |_| Ok(())).await.unwrap();
    let repair = async {
        sleep(20 * SECOND).await;
        store.save_fails.store(false, Ordering::SeqCst);
    };

    let (finished, ()) = tokio::join!(stop_soon(&redlock), repair);

    assert!((20..=22).contains(&finished), "{finished}");
    assert_eq!(store.unfinished(9).await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn closing_without_finish_jobs_interrupts_a_run_and_keeps_its_key() {
    let redlock = Redlock::in_memory();
    let invoices = invoices(&redlock, &Store::default());
    let provider = Provider::default();
    let close = async {
        provider.gate.entered().await;
        Box::pin(redlock.shutdown(SECOND)).await
    };

    let (running, closed) = tokio::join!(invoices.run(1, (), |_| provider.charge_slowly()), close);

    assert_eq!(kind(running), ErrorKind::OutcomeUnknown);
    assert_eq!(closed.left_to_expire, 1);
    assert_eq!(kind(invoices.run(2, (), |_| provider.charge()).await), ErrorKind::Stopping);
}

#[tokio::test(start_paused = true)]
async fn the_term_of_a_leader_ends_after_its_running_call_whichever_redlock_that_has() {
    for has_own_redlock in [false, true] {
        let redlock = Redlock::in_memory();
        let of_once = if has_own_redlock { Redlock::in_memory() } else { redlock.clone() };
        let store = Store::default();
        let invoices = invoices(&of_once, &store);
        let provider = Provider::default();
        let began = Instant::now();
        let charge = async || {
            sleep(20 * SECOND).await;
            provider.charge().await
        };
        // This leader ignores `Stopping`, and still must not delay the shutdown.
        let leader = redlock.election("billing").run(|_| async {
            for key in 0..u64::MAX {
                drop(invoices.run(key, 500, |_| charge()).await);
            }
        });
        let stop = async {
            sleep(SECOND).await;
            redlock.finish_jobs().await;
            assert_eq!(provider.charges(), 1, "{has_own_redlock}");
            assert_eq!(store.unfinished(9).await.unwrap(), []);
        };

        let (led, ()) = tokio::join!(Box::pin(leader), stop);

        assert!(led.unwrap_err().is_closed());
        assert_eq!(began.elapsed().as_secs(), 20);
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_leader_resigns_at_once_beside_an_unrelated_call() {
    let redlock = Redlock::in_memory();
    let invoices = invoices(&redlock, &Store::default());
    let began = Instant::now();
    let leader = async {
        Box::pin(redlock.election("billing").run(|_| pending::<()>())).await.unwrap_err();
        began.elapsed().as_secs()
    };
    let unrelated = invoices.run(1, 500, async |_| {
        sleep(60 * SECOND).await;
        Ok(())
    });
    let stop = async {
        sleep(SECOND).await;
        redlock.finish_jobs().await;
    };

    let (resigned, unrelated, ()) = tokio::join!(leader, unrelated, stop);

    assert_eq!(resigned, 1);
    unrelated.unwrap();
}

#[cfg(feature = "serve")]
#[tokio::test]
async fn serve_admits_the_call_of_a_handler_after_the_signal_and_waits_for_a_worker() {
    use axum::Router;
    use axum::routing::post;
    use redlock_tests::{HANG, eventually, own_process};
    use tokio::net::{TcpListener, TcpStream};
    use tower_redlock::IdempotencyLayer;

    use crate::support::{Client, Gate};

    own_process!();
    let redlock = Redlock::in_memory();
    let store = Store::default();
    let once = invoices(&redlock, &store);
    let before_call = Gate::default();
    let provider = Provider::default();
    let handler = {
        let once = once.clone();
        let before_call = before_call.clone();
        async move || {
            before_call.pass().await;
            once.run("of handler", (), async |_| Ok("paid".to_owned())).await.unwrap()
        }
    };
    let layer = IdempotencyLayer::new(redlock.clone(), Arc::clone(&store)).shared_between_callers();
    let app = Router::new().route("/", post(handler)).layer(layer);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = tokio::sync::oneshot::channel();
    let signal = async { stopped.await.unwrap() };
    let server = tower_redlock::serve(listener, app, redlock).with_graceful_shutdown(signal);
    let server = tokio::spawn(server.into_future());

    let request = async { Client::connect(address).await.send(crate::keyed("k"), "").await };
    let shut_down = async {
        before_call.entered().await;
        provider.gate.entered().await;
        stop.send(()).unwrap();
        let is_closed = async || TcpStream::connect(address).await.err().ok_or("open");
        eventually(HANG, "the listener is closed", is_closed).await;
        before_call.open();
        let is_refused = async || match once.run("probe", (), async |_| Ok(())).await {
            Err(error) if error.kind() == ErrorKind::Stopping => Ok(()),
            _ => Err("admitted"),
        };
        Box::pin(eventually(HANG, "new calls are refused", is_refused)).await;
        provider.gate.open();
    };
    let worker = once.run("of worker", (), |_| provider.charge_slowly());
    let (response, of_worker, ()) = tokio::join!(request, worker, shut_down);

    assert_eq!(response.body(), "paid");
    assert_eq!(of_worker.unwrap(), 1);
    server.await.unwrap().unwrap();
    assert_eq!(store.unfinished(9).await.unwrap(), []);
}
