//! The memory backend under paused time, as unit tests of users rely on it.

use std::time::Duration;

use redlock_core::election::{Leadership, Term};
use redlock_core::locks::{LostReason, Released};
use redlock_core::{Config, ErrorKind, Guard, Lease, LockError, LockRequest, Redlock};
use tokio::time::{Instant, advance, sleep, timeout};

const TTL: Duration = Duration::from_secs(10);

#[test]
fn all_types_and_futures_can_be_sent_between_threads() {
    fn send_and_sync<T: Send + Sync>() {}
    fn send<T: Send>(_: T) {}

    send_and_sync::<Redlock>();
    send_and_sync::<Guard>();
    send_and_sync::<Lease>();
    send_and_sync::<Leadership>();
    send_and_sync::<Term>();
    send_and_sync::<LockError>();
    send_and_sync::<Config>();
    fn futures(redlock: &Redlock, guard: Guard) {
        send(IntoFuture::into_future(redlock.lock("k")));
        send(redlock.with_lock("k", |_| async {}));
        send(redlock.lock_all(["a", "b"]));
        send(redlock.inspect("k"));
        send(redlock.election("k").run(|_| async {}));
        send(async |mut leadership: Leadership| leadership.changed().await);
        send(redlock.shutdown(TTL));
        send(guard.lease().clone().lost());
        send(guard.release());
    }

    let _compiles: fn(&Redlock, Guard) = futures;
    let _nameable: Option<LockRequest> = None;
}

#[tokio::test(start_paused = true)]
async fn keys_are_renewed_until_the_last_one_of_a_request_is_acquired() {
    let redlock = Redlock::in_memory();
    let minute = Duration::from_secs(60);

    let held = redlock.lock("b").await.unwrap();
    let both = tokio::spawn(redlock.lock_all(["a", "b"]).renew(false).wait(minute).into_future());
    let read = redlock.lock("catalog").read().await.unwrap();
    let write =
        tokio::spawn(redlock.lock("catalog").renew(false).write().wait(minute).into_future());
    sleep(minute / 2).await;
    held.release().await;
    read.release().await;
    let both = both.await.unwrap().unwrap();
    let write = write.await.unwrap().unwrap();
    assert!(redlock.held().iter().all(|lock| !lock.is_renewed));

    sleep(minute / 2).await;
    assert!(both.iter().chain(&write).all(|guard| guard.is_lost()));
}

#[tokio::test(start_paused = true)]
async fn all_locks_of_a_request_are_new_when_the_last_one_is_acquired() {
    let redlock = Redlock::in_memory();
    for waited in [2_900, 5_800, 9_100] {
        let held = redlock.lock("b").await.unwrap();
        let read = redlock.lock("catalog").read().await.unwrap();
        let both = tokio::spawn(redlock.lock_all(["a", "b"]).wait(TTL).into_future());
        let write = tokio::spawn(redlock.lock("catalog").write().wait(TTL).into_future());
        sleep(Duration::from_millis(waited)).await;
        held.release().await;
        read.release().await;
        let both = both.await.unwrap().unwrap();
        let write = write.await.unwrap().unwrap();

        assert!(both.remaining() > TTL * 9 / 10, "{:?} after {waited} ms", both.remaining());
        assert!(write.remaining() > TTL * 9 / 10, "{:?} after {waited} ms", write.remaining());
        both.release().await;
        write.release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn permits_with_a_min_hold_are_given_in_the_order_of_arrival() {
    let redlock = Redlock::in_memory();
    let permit = |name| redlock.lock("provider").permits(2).min_hold(TTL).label(name);

    let first = permit("a").await.unwrap();
    let second = permit("b").await.unwrap();
    let waiting = ["c", "d", "e", "f"].map(|name| {
        let request = permit(name).wait(4 * TTL);
        tokio::spawn(async move {
            let permit = request.await.unwrap();
            let at = Instant::now();
            permit.release().await;
            at
        })
    });
    sleep(Duration::from_secs(1)).await;
    tokio::join!(first.release(), second.release());
    let mut acquired = Vec::new();
    for waiting in waiting {
        acquired.push(waiting.await.unwrap());
    }

    assert!(acquired.is_sorted(), "{acquired:?}");
}

#[tokio::test(start_paused = true)]
async fn a_held_key_is_contended_until_it_is_released() {
    let redlock = Redlock::in_memory();

    let guard = redlock.lock("k").label("first").await.unwrap();
    let error = redlock.try_lock("k").await.unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Contended);
    assert_eq!(error.holder(), Some("first"));
    assert!(error.retry_after().unwrap() <= TTL);
    assert_eq!(guard.release().await, Released::Released);
    assert_eq!(redlock.try_lock("k").await.unwrap().release().await, Released::Released);
}

#[tokio::test(start_paused = true)]
async fn a_lease_without_renewal_is_lost_at_the_end_of_its_validity() {
    let redlock = Redlock::in_memory();
    let guard = redlock.lock("k").renew(false).await.unwrap();
    let start = Instant::now();
    let validity = guard.remaining();

    assert_eq!(validity, TTL - TTL / 100 - Duration::from_millis(2));
    assert_eq!(guard.lost().await, LostReason::Expired);
    let elapsed = start.elapsed();
    assert!(elapsed >= validity && elapsed <= validity + Duration::from_millis(1), "{elapsed:?}");
    assert_eq!(guard.release().await, Released::AlreadyExpired);
}

#[tokio::test]
async fn a_lease_that_ran_out_stays_lost_if_its_guard_is_dropped_before_any_timer_fires() {
    let redlock = Redlock::in_memory();
    let ttl = Duration::from_millis(150);
    for hand_off in [false, true] {
        let guard = redlock.lock("k").renew(false).ttl(ttl).await.unwrap();
        let lease = guard.lease().clone();

        // Blocks the runtime.
        std::thread::sleep(2 * ttl);
        if hand_off {
            drop(guard.into_token())
        } else {
            drop(guard)
        }
        assert!(lease.is_lost());

        let reason = timeout(crate::HANG, lease.lost()).await;
        assert_eq!(reason, Ok(LostReason::Expired));
    }
}

#[tokio::test(start_paused = true)]
async fn requests_with_fewer_permits_do_not_block_those_with_more() {
    let redlock = Redlock::in_memory();
    let lock = |permits| redlock.lock("k").permits(permits);
    let _held = [lock(2).await.unwrap(), lock(2).await.unwrap()];

    let waits = tokio::spawn(lock(2).wait(Duration::from_secs(60)).into_future());
    sleep(Duration::from_secs(1)).await;
    let interactive = lock(3).wait(Duration::ZERO).await.expect("the third permit is free");

    assert_eq!(interactive.slot(), Some(2));
    waits.abort();
}

#[tokio::test(start_paused = true)]
async fn a_renewed_lease_outlives_its_ttl_and_ends_at_max_hold() {
    let redlock = Redlock::in_memory();
    let max_hold = Duration::from_secs(60);

    let guard = redlock.lock("k").max_hold(max_hold).await.unwrap();
    let start = Instant::now();
    for _ in 0..59 {
        advance(Duration::from_secs(1)).await;
        // Lets the renewer run.
        sleep(Duration::from_millis(1)).await;
        assert!(!guard.is_lost(), "lost after {:?}", start.elapsed());
        assert!(redlock.inspect("k").await.unwrap().held);
    }

    assert_eq!(guard.lost().await, LostReason::MaxHold);
    assert!(start.elapsed() <= max_hold + Duration::from_millis(2));
}

#[tokio::test(start_paused = true)]
async fn a_waiter_gets_the_key_when_the_lease_of_its_holder_ends() {
    let redlock = Redlock::in_memory();

    let stuck = redlock.lock("k").renew(false).ttl(Duration::from_secs(1)).await.unwrap();
    let next = redlock.lock("k").wait(Duration::from_secs(5)).await.unwrap();
    assert!(stuck.is_lost());
    assert!(!next.is_lost());

    drop(stuck);
    assert!(
        redlock.inspect("k").await.unwrap().held,
        "the guard of the lost lock released the next one"
    );
}

#[tokio::test(start_paused = true)]
async fn with_lock_drops_the_work_if_the_lock_is_lost() {
    let redlock = Redlock::in_memory();
    let other = redlock.clone();

    let outcome = redlock.with_lock("k", |lease| async move {
        other.unlock("k", lease.token()).await.unwrap();
        sleep(Duration::from_hours(1)).await;
    });
    let error =
        timeout(TTL, outcome).await.expect("the next renewal detects the loss").unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Lost);
}

#[tokio::test(start_paused = true)]
async fn closing_releases_all_locks_and_refuses_waiters() {
    let redlock = Redlock::in_memory();

    let guard = redlock.lock("k").await.unwrap();
    let waiting = tokio::spawn(IntoFuture::into_future(redlock.lock("k").wait(TTL)));
    tokio::task::yield_now().await;
    assert_eq!(redlock.shutdown(TTL).await.unreleased, 0);
    assert_eq!(waiting.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(guard.lost().await, LostReason::Closed);

    let token = guard.token();
    let refused = [
        redlock.lock("k").await.unwrap_err(),
        redlock.inspect("k").await.unwrap_err(),
        redlock.unlock("k", token).await.unwrap_err(),
        redlock.extend("k", token, TTL).await.unwrap_err(),
        redlock.ready().await.unwrap_err(),
    ];

    assert!(refused.iter().all(|error| error.kind() == ErrorKind::Closed), "{refused:?}");
    assert_eq!(redlock.shutdown(TTL).await.unreleased, 0);
}

#[tokio::test(start_paused = true)]
async fn lock_all_does_not_deadlock_on_keys_in_opposite_orders() {
    let redlock = Redlock::in_memory();
    let (a, b) = tokio::join!(
        async { redlock.lock_all(["a", "b", "a"]).await.map(|guards| guards.len()) },
        async { redlock.lock_all(["b", "a"]).await.map(|guards| guards.len()) },
    );
    assert_eq!((a.unwrap(), b.unwrap()), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_was_handed_off_is_extended_and_released_by_its_token() {
    let redlock = Redlock::new(Config::memory().max_ttl(2 * TTL).build().unwrap());
    let token = redlock.lock("k").await.unwrap().into_token();
    assert!(redlock.inspect("k").await.unwrap().held);

    let validity = redlock.extend("k", &token, 2 * TTL).await.unwrap();
    assert!(validity > TTL);
    assert_eq!(redlock.unlock("k", &token).await.unwrap(), Released::Released);

    let late = redlock.extend("k", &token, TTL).await.unwrap_err();
    assert_eq!(late.kind(), ErrorKind::Lost);
    assert_eq!(redlock.unlock("k", &token).await.unwrap(), Released::AlreadyExpired);
}

#[tokio::test(start_paused = true)]
async fn an_early_release_is_sent_at_the_end_of_min_hold() {
    let redlock = Redlock::in_memory();
    let min_hold = Duration::from_secs(2);

    let start = Instant::now();
    let guard = redlock.lock("k").min_hold(min_hold).await.unwrap();
    assert_eq!(guard.release().await, Released::Deferred);

    let next = redlock.lock("k").wait(TTL).min_hold(min_hold).await.unwrap();
    let elapsed = start.elapsed();
    assert!(elapsed >= min_hold && elapsed < TTL, "{elapsed:?}");

    sleep(min_hold).await;
    assert_eq!(next.release().await, Released::Released);
}

/// Dropping a guard schedules its release while the runtime refuses new tasks.
#[test]
fn a_runtime_ends_while_its_tasks_hold_locks_with_min_hold() {
    let (ended, end) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let redlock = Redlock::in_memory();
        runtime.block_on(async {
            for key in 0..20 {
                let guard = redlock.lock(key.to_string()).min_hold(TTL).await.unwrap();
                tokio::spawn(async move {
                    let _guard = guard;
                    std::future::pending::<()>().await;
                });
            }
        });
        drop(runtime);
        ended.send(()).unwrap();
    });
    end.recv_timeout(crate::HANG).expect("the runtime ends");
}

#[tokio::test(start_paused = true)]
async fn a_lease_can_end_at_max_hold_before_its_min_hold() {
    let redlock = Redlock::in_memory();
    let max_hold = Duration::from_secs(1);
    let min_hold = Duration::from_secs(20);

    let guard = redlock.lock("k").max_hold(max_hold).min_hold(min_hold).await.unwrap();
    assert_eq!(guard.lost().await, LostReason::MaxHold);
    assert_eq!(guard.release().await, Released::AlreadyExpired);

    sleep(min_hold / 2).await;
    assert!(redlock.try_lock("k").await.unwrap_err().is_contended());
    sleep(min_hold / 2).await;
    redlock.try_lock("k").await.unwrap().release().await;
}

#[tokio::test(start_paused = true)]
async fn held_and_waiting_list_the_keys_of_this_process() {
    let redlock = Redlock::in_memory();
    let first = redlock.lock("a").name("jobs").label("web-1").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let second = redlock.lock("b").renew(false).await.unwrap();
    let waits = tokio::spawn(IntoFuture::into_future(redlock.lock("b").wait(TTL)));
    let leaves = tokio::spawn(IntoFuture::into_future(redlock.lock("b").wait(TTL)));
    tokio::task::yield_now().await;
    leaves.abort();
    assert!(leaves.await.unwrap_err().is_cancelled());

    let held = redlock.held();
    assert_eq!(held.iter().map(|lock| &lock.key).collect::<Vec<_>>(), [first.key(), second.key()]);
    assert_eq!(held[0].name, "jobs");
    assert_eq!(held[0].label, "web-1");
    assert!(held[0].is_renewed);
    assert_eq!(held[1].name, "");
    assert!(!held[1].is_renewed);
    assert!(held[0].held_for >= Duration::from_secs(1));
    assert_eq!(held[1].remaining, second.remaining());

    let waiting = redlock.waiting();
    assert_eq!(waiting.len(), 1);
    assert_eq!(&waiting[0].key, second.key());
    assert_eq!(waiting[0].requests, 1);

    drop(first);
    drop(second);
    waits.await.unwrap().unwrap().release().await;
    assert!(redlock.held().is_empty() && redlock.waiting().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_error_names_the_invalid_option() {
    let redlock = Redlock::in_memory();

    let error = redlock.lock("k").min_hold(Duration::MAX).check().unwrap_err().to_string();
    assert!(error.contains("min_hold = ") && error.contains("at most 365 days"), "{error}");

    for (request, expected) in [
        (redlock.lock(""), "key"),
        (redlock.lock("k").ttl(Duration::ZERO), "ttl"),
        (redlock.lock("k").ttl(Duration::from_millis(50)), "ttl"),
        (redlock.lock("k").label("a:b"), "label"),
    ] {
        let error = request.await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn without_retries_a_key_that_this_process_holds_is_an_error_at_once() {
    let redlock = Redlock::new(Config::memory().max_retry(0).label("web-1").build().unwrap());

    let _guard = redlock.lock("k").await.unwrap();
    let began = Instant::now();
    let error = redlock.lock("k").await.unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Contended);
    assert_eq!(error.holder(), Some("web-1"));
    assert!(error.retry_after().is_some());
    assert!(began.elapsed() < Duration::from_millis(10));
}

#[tokio::test(start_paused = true)]
async fn the_token_of_a_permit_or_a_reader_works_with_the_shared_key() {
    let redlock = Redlock::in_memory();

    let other = redlock.lock("pool").permits(2).await.unwrap();
    for request in [redlock.lock("pool").permits(2), redlock.lock("pool").read()] {
        let token = request.await.unwrap().into_token().to_string().parse().unwrap();
        assert!(redlock.is_held_by("pool", &token).await.unwrap());
        assert!(!redlock.is_held_by("another", &token).await.unwrap());
        redlock.extend("pool", &token, Duration::from_secs(20)).await.unwrap();
        assert_eq!(redlock.unlock("pool", &token).await.unwrap(), Released::Released);
        assert_eq!(redlock.unlock("pool", &token).await.unwrap(), Released::AlreadyExpired);
    }

    assert_eq!(other.release().await, Released::Released);
}

#[tokio::test(start_paused = true)]
async fn a_permit_or_a_reader_is_adopted_once_by_the_shared_key() {
    let redlock = Redlock::in_memory();
    for key in ["pool", "pool#0"] {
        for request in [redlock.lock(key).permits(1), redlock.lock(key).read()] {
            let guard = request.await.unwrap();
            let slot = guard.slot();
            let token = guard.into_token();
            assert_eq!(redlock.adopt("another", &token).await.unwrap_err().kind(), ErrorKind::Lost);

            let adopted = redlock.adopt(key, &token).await.unwrap();
            assert_eq!(adopted.key().as_bytes(), key.as_bytes());
            assert_eq!(adopted.slot(), slot);
            assert_eq!(redlock.adopt(key, &token).await.unwrap_err().kind(), ErrorKind::Lost);
            assert!(redlock.is_held_by(key, adopted.token()).await.unwrap());
            assert_eq!(adopted.release().await, Released::Released);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_ordinary_lock_whose_token_looks_like_that_of_a_slot_is_adopted_by_its_own_key() {
    let redlock = Redlock::in_memory();
    let token = redlock.lock("ticket#7").await.unwrap().into_token();
    let adopted = redlock.adopt("ticket#7", &token).await.unwrap();
    assert_eq!(adopted.key().as_bytes(), &b"ticket#7"[..]);
    assert_eq!(adopted.slot(), None);
}
