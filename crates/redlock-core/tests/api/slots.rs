//! Permits and readers, each of which locks one slot of a key.
#![cfg(feature = "test-util")]

use std::time::Duration;

use redlock_core::ErrorKind;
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
