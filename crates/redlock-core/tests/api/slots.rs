//! Permits and readers, each of which locks one slot of a key.
#![cfg(feature = "test-util")]

use std::time::Duration;

use redlock_core::{ErrorKind, Redlock};
use tokio::time::{sleep, timeout};

use crate::jobs::service;

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn without_notifications_a_released_permit_is_found_within_a_fifth_of_a_second() {
    let (_cluster, [one, other]) = service(3).await;
    let held = one.lock("export").permits(1).await.unwrap();
    let waiting = tokio::spawn(other.lock("export").permits(1).wait(60 * SECOND).into_future());
    sleep(SECOND / 4).await;
    held.release().await;
    timeout(SECOND / 5, waiting).await.unwrap().unwrap().unwrap().release().await;
}

#[tokio::test(start_paused = true)]
async fn adopt_refuses_the_options_of_shared_locks_and_leaves_the_token_usable() {
    let (_cluster, [one, other]) = service(3).await;
    let token = one.lock("export").permits(2).await.unwrap().into_token();
    for request in [other.lock("export").permits(2), other.lock("export").read()] {
        assert_eq!(request.adopt(&token).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    other.adopt("export", &token).await.unwrap().release().await;
}

#[tokio::test(start_paused = true)]
async fn requests_keep_their_order_while_a_permit_stays_locked_after_its_guard_is_gone() {
    for is_handed_off in [false, true] {
        let (_cluster, [redlock, _]) = service(3).await;
        let permit = || redlock.lock("export").permits(2).wait(60 * SECOND);
        let held = [
            permit().min_hold(10 * SECOND).renew(false).await.unwrap(),
            permit().min_hold(10 * SECOND).renew(false).await.unwrap(),
        ];
        let mut waiting = Vec::new();

        for _ in 0..3 {
            waiting.push(tokio::spawn(permit().into_future()));
            sleep(SECOND).await;
        }
        for guard in held {
            if is_handed_off {
                drop(guard.into_token());
            } else {
                drop(guard);
            }
        }
        sleep(10 * SECOND).await;

        let served: Vec<bool> = waiting.iter().map(|request| request.is_finished()).collect();
        assert_eq!(served, [true, true, false], "handed off: {is_handed_off}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_and_an_ordinary_lock_of_one_name_exclude_each_other() {
    let (_cluster, [redlock, other]) = service(3).await;

    for rival in [&redlock, &other] {
        let ordinary = redlock.lock("catalog").await.unwrap();
        assert!(rival.try_lock("catalog").write().await.unwrap_err().is_contended());
        ordinary.release().await;

        let writer = redlock.lock("catalog").write().await.unwrap();
        assert!(rival.try_lock("catalog").await.unwrap_err().is_contended());

        let reader = writer.downgrade();
        rival.lock("catalog").await.unwrap().release().await;
        reader.release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_that_waits_for_an_ordinary_lock_shuts_no_reader_out() {
    let (_cluster, [redlock, other]) = service(1).await;
    let job = other.lock("catalog").await.unwrap();

    let writer = redlock.lock("catalog").write().wait(60 * SECOND);
    let writer = tokio::spawn(writer.into_future());
    sleep(SECOND).await;

    for process in [&redlock, &other] {
        process.try_lock("catalog").read().await.unwrap().release().await;
    }
    job.release().await;
    assert!(writer.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_writer_has_the_key_and_the_fencing_tokens_of_a_writer_of_version_0_3() {
    let redlock = Redlock::in_memory();
    let old_writer = redlock.lock("catalog#w").await.unwrap();
    assert!(redlock.try_lock("catalog").write().await.unwrap_err().is_contended());
    old_writer.release().await;

    let writer = redlock.lock("catalog").write().await.unwrap();

    assert!(redlock.is_held_by("catalog#w", writer[0].token()).await.unwrap());
    assert_eq!(writer.fencing_token("catalog"), writer[0].fencing_token());
}
