//! Processes with different configurations refuse to share servers.

use std::time::{Duration, Instant};

use redlock_core::config::RingScheme;
use redlock_core::status::{Provisioned, ServerAnswer};
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, eventually, provision};
use tokio::time::sleep;

use super::{SHORT, provisioned, quarantined, redlock, settings};

/// The reason of the first server that refuses.
async fn refusal(redlock: &Redlock) -> String {
    eventually(HANG, "a refusal", async || {
        let error = redlock.try_lock("refused").await.err()?;
        assert!(error.is_unavailable(), "{error}");
        error.servers().iter().find_map(|report| match &report.answer {
            ServerAnswer::Refused(reason)
                if reason.contains("CONFIG") || reason.contains("EPOCH") =>
            {
                Some(reason.to_string())
            }
            _ => None,
        })
    })
    .await
}

#[tokio::test]
async fn a_different_list_of_servers_under_the_same_epoch_is_refused() {
    let fleet = Fleet::start(5).await;
    let three = fleet.urls()[..3].to_vec();
    let five = fleet.urls();
    let first = Redlock::new(settings(&three, LONG_TTL).build().unwrap());

    assert_eq!(provision(&first).await, Provisioned::New);

    let _held = first.lock("order").await.unwrap();
    let second = Redlock::new(settings(&five, LONG_TTL).build().unwrap());
    let reason = refusal(&second).await;
    assert!(reason.contains("use the same settings"), "{reason}");

    let error = second.provision().await.unwrap_err();
    assert!(error.to_string().contains("use the same settings"), "{error}");
}

/// The other two servers would be a majority.
#[tokio::test]
async fn a_list_that_adds_two_servers_to_one_in_use_gets_no_lock() {
    let fleet = Fleet::start(3).await;
    let first = Redlock::new(settings(&fleet.urls()[..1], SHORT).build().unwrap());
    provision(&first).await;
    let _held = first.lock("order").wait(HANG).await.unwrap();
    let second = Redlock::new(settings(&fleet.urls(), SHORT).build().unwrap());

    for flushes in [false, true] {
        if flushes {
            fleet[0].run(&["FLUSHALL"]).await;
        }
        let began = Instant::now();

        while began.elapsed() < 3 * SHORT {
            let error = second.try_lock("order").await.unwrap_err();
            assert!(error.is_unavailable(), "{error}");
            sleep(SHORT / 10).await;
        }

        // The new servers answer first.
        let error = eventually(HANG, "the reason", async || {
            let error = second.try_lock("order").await.unwrap_err();
            if error.is_quarantined() { Err(error.to_string()) } else { Ok(error.to_string()) }
        })
        .await;
        assert!(error.contains("use the same settings"), "{error}");
        assert!(error.contains("(REDLOCK_EPOCH) only if the others have stopped"), "{error}");
    }
}

#[tokio::test]
async fn a_different_ring_is_refused_with_both_values_in_the_error() {
    let fleet = Fleet::start(3).await;
    provisioned(&fleet, LONG_TTL).await;
    let other = settings(&fleet.urls(), LONG_TTL).ring(RingScheme::Ketama);
    let reason = refusal(&Redlock::new(other.build().unwrap())).await;
    assert!(reason.contains("with ring xxh3, and this process has ring ketama;"), "{reason}");
}

/// Rolling deployments may change the TTL, `max_ttl` and the spelling of an address.
#[tokio::test]
async fn a_different_ttl_max_ttl_or_spelling_of_localhost_is_the_same_configuration() {
    let fleet = Fleet::start(3).await;
    let old = provisioned(&fleet, LONG_TTL).await;
    let by_name: Vec<String> =
        fleet.iter().map(|server| format!("redis://LocalHost:{}", server.port())).collect();
    let others = [
        settings(&fleet.urls(), LONG_TTL).ttl(LONG_TTL / 4),
        settings(&fleet.urls(), LONG_TTL / 2),
        settings(&fleet.urls(), LONG_TTL).ttl(2 * LONG_TTL).max_ttl(2 * LONG_TTL),
        settings(&by_name, LONG_TTL),
    ];

    for (number, other) in others.into_iter().enumerate() {
        let other = Redlock::new(other.build().unwrap());
        let guard = other.lock(format!("order:{number}")).await.unwrap();
        assert!(old.try_lock(format!("order:{number}")).await.unwrap_err().is_contended());
        guard.release().await;
    }
}

#[tokio::test]
async fn a_quarantine_lasts_as_long_as_the_longest_max_ttl_of_any_process() {
    let fleet = Fleet::start(3).await;
    let old = provisioned(&fleet, SHORT).await;
    let new = redlock(&fleet, Duration::from_secs(40));

    // A lock needs only two servers.
    let guard = eventually(HANG, "a lock that the third server knows", async || {
        let guard = new.lock("order").await.ok()?;
        (fleet[2].get("order").await.as_deref() == Some(guard.token().as_str())).then_some(guard)
    })
    .await;
    for server in [0, 1] {
        redis::cmd("FLUSHALL").exec_async(&mut fleet[server].connection().await).await.unwrap();
    }

    // The third server knows the longer `max_ttl`, but the process that opens the other two does
    // not.
    drop(old.try_lock("another").await);
    eventually(HANG, "the longer quarantine", async || {
        let mut connection = fleet[0].connection().await;
        let mut ask = redis::cmd("HGET");
        ask.arg("{redlock}:node").arg("longest");
        let longest: Option<u64> = ask.query_async(&mut connection).await.unwrap();
        longest.is_some_and(|longest| longest > 40_000)
    })
    .await;

    assert!(old.try_lock("order").await.is_err());
    drop(guard);
}

#[tokio::test]
async fn the_order_of_servers_and_local_settings_are_no_part_of_the_configuration() {
    let fleet = Fleet::start(3).await;
    let redlock = provisioned(&fleet, LONG_TTL).await;
    let guard = redlock.lock("order").await.unwrap();
    let mut urls = fleet.urls();
    urls.reverse();
    let other = settings(&urls, LONG_TTL / 2).max_ttl(LONG_TTL).pool_size(3).label("other");
    let other = Redlock::new(other.build().unwrap());

    let error = other.try_lock("order").await.unwrap_err();

    assert_eq!(error.holder(), Some("guarded"), "{error}");
    guard.release().await;
    other.lock("order").await.unwrap().release().await;
}

/// No lock is granted for one `max_ttl`, and all servers of the new list refuse earlier processes.
#[tokio::test]
async fn a_later_epoch_quarantines_the_servers_and_locks_out_the_earlier_epoch() {
    let fleet = Fleet::start(3).await;
    let old = provisioned(&fleet, Duration::from_secs(30)).await;
    let _held = old.lock("order").await.unwrap();
    let new = settings(&fleet.urls(), SHORT).epoch(1);
    let new = Redlock::new(new.build().unwrap());

    // Locks of the old epoch last up to its own `max_ttl`.
    let ready_in = quarantined(&new).await;
    assert!(ready_in > Duration::from_secs(9), "{ready_in:?}");

    let reason = refusal(&old).await;
    assert!(reason.contains("EPOCH 1") && reason.contains("out of date"), "{reason}");
}

#[tokio::test]
async fn clients_of_a_named_fleet_may_use_different_addresses() {
    let fleet = Fleet::start(3).await;
    let by_address = settings(&fleet.urls(), LONG_TTL).fleet("shop");
    let by_address = Redlock::new(by_address.build().unwrap());

    assert_eq!(provision(&by_address).await, Provisioned::New);

    let _held = by_address.lock("order").await.unwrap();
    let by_name = fleet.iter().map(|server| format!("redis://localhost:{}", server.port()));
    let by_name = Config::servers(by_name)
        .key_prefix("")
        .ttl(LONG_TTL)
        .max_ttl(LONG_TTL)
        .server_deadline(Duration::from_secs(2));
    let error = Redlock::new(by_name.fleet("shop").build().unwrap()).try_lock("order").await;
    assert!(error.as_ref().unwrap_err().is_contended(), "{error:?}");
}
