//! Each guard is renewed, unless its request says otherwise.
#![cfg(feature = "test-util")]

use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::locks::LostReason;
use redlock_core::testing::Cluster;
use tokio::time::{sleep, timeout};

use crate::jobs::service;

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn each_kind_of_guard_outlasts_its_ttl() {
    let (_cluster, [holder, rival]) = service(3).await;
    let token = rival.lock("adopted").await.unwrap().into_token();
    let _guards = [
        holder.lock("locked").await.unwrap(),
        holder.try_lock("tried").await.unwrap(),
        holder.lock("job").server_wait(SECOND).await.unwrap(),
        holder.adopt("adopted", &token).await.unwrap(),
    ];
    let _list = holder.lock_all(["first", "second"]).await.unwrap();
    let _permit = holder.lock("permit").permits(1).await.unwrap();
    let _reader = holder.lock("read").read().await.unwrap();
    let _writer = holder.lock("written").write().await.unwrap();

    sleep(60 * SECOND).await;

    for key in ["locked", "tried", "job", "adopted", "first", "second"] {
        assert!(rival.try_lock(key).await.unwrap_err().is_contended(), "{key}");
    }
    assert!(rival.try_lock("permit").permits(1).await.unwrap_err().is_contended());
    assert!(rival.try_lock("read").write().await.unwrap_err().is_contended());
    assert!(rival.try_lock("written").read().await.unwrap_err().is_contended());
}

#[tokio::test(start_paused = true)]
async fn a_guard_ends_without_renewal_at_max_hold_and_after_a_hand_off() {
    let (_cluster, [holder, rival]) = service(3).await;
    let single = holder.lock("single").renew(false).await.unwrap();
    let list = holder.lock_all(["first", "second"]).renew(false).await.unwrap();
    let limited = holder.lock("limited").max_hold(15 * SECOND).await.unwrap();
    let _token = holder.lock("handed off").await.unwrap().into_token();

    assert_eq!(timeout(10 * SECOND, single.lost()).await, Ok(LostReason::Expired));
    assert_eq!(timeout(SECOND, list.lost()).await, Ok(LostReason::Expired));
    assert_eq!(timeout(6 * SECOND, limited.lost()).await, Ok(LostReason::MaxHold));

    sleep(10 * SECOND).await;
    for key in ["single", "first", "second", "limited", "handed off"] {
        assert!(rival.try_lock(key).await.is_ok(), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_renewal_does_not_undo_an_extension_by_token() {
    for safety in [Safety::Guarded, Safety::Plain] {
        for servers in [1, 3] {
            let cluster = Cluster::new(servers);
            let process = || cluster.redlock_with(|builder| builder.safety(safety)).unwrap();
            let holder = process();
            let guard = holder.lock("order").renew(true).wait(60 * SECOND).await.unwrap();

            process().extend("order", guard.token(), 30 * SECOND).await.unwrap();
            sleep(5 * SECOND).await;
            let _token = guard.into_token();
            sleep(20 * SECOND).await;

            let is_held = holder.inspect("order").await.unwrap().held;
            assert!(is_held, "{safety:?} on {servers}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_holder_can_shorten_its_key_in_the_plain_mode() {
    let cluster = Cluster::new(3);
    let redlock = cluster.redlock_with(|builder| builder.safety(Safety::Plain)).unwrap();
    let guard = redlock.lock("order").await.unwrap();

    guard.extend(2 * SECOND).await.unwrap();
    let _token = guard.into_token();
    sleep(3 * SECOND).await;

    assert!(!redlock.inspect("order").await.unwrap().held);
}

#[tokio::test(start_paused = true)]
async fn keys_that_aged_while_a_list_waited_get_their_whole_ttl() {
    for renews in [true, false] {
        let (_cluster, [holder, other]) = service(3).await;
        let blocker = other.lock("b").await.unwrap();
        let release = async {
            sleep(5 * SECOND / 2).await;
            blocker.release().await
        };

        let list = holder.lock_all(["a", "b"]).renew(renews).wait(60 * SECOND);
        let (guards, _) = tokio::join!(list.into_future(), release);

        let remaining = guards.unwrap().remaining();
        assert!(remaining > 9 * SECOND, "{remaining:?} with renew({renews})");
    }
}
