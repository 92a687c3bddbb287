//! Locks with an alias whose two keys take different ways: two connections, or two groups.

use std::time::Duration;

use redlock_core::config::{ConfigBuilder, Group, Safety};
use redlock_core::{Config, Key, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, all_answer, eventually, guarded_config, provision};

const GROUPS: [&str; 3] = ["eu", "us", "ap"];

/// Groups of one server each, by the indexes of their servers.
fn groups(fleet: &Fleet, servers: &[usize]) -> Vec<Group> {
    servers.iter().map(|at| Group::named(GROUPS[*at], [fleet[*at].url()])).collect()
}

fn settings(groups: Vec<Group>) -> ConfigBuilder {
    let config = Config::cluster(groups).key_prefix("").safety(Safety::Plain).ttl(LONG_TTL);
    config.server_deadline(Duration::from_secs(5))
}

async fn connect(config: ConfigBuilder) -> Redlock {
    let redlock = Redlock::new(config.build().unwrap());
    all_answer(&redlock).await;
    redlock
}

fn names() -> impl Iterator<Item = String> {
    (0..60).map(|number| format!("car {number}"))
}

#[tokio::test]
async fn a_name_that_shares_its_counter_with_its_hash_gets_growing_tokens_on_any_connection() {
    let fleet = Fleet::start(3).await;
    for pool_size in [1, 4] {
        let config = guarded_config(fleet.urls()).pool_size(pool_size);
        let redlock = Redlock::new(config.build().unwrap());
        if pool_size == 1 {
            provision(&redlock).await;
        }
        for name in ["order 701", "order 2003", "order 2113", "order 2318"] {
            let mut last = None;
            for key in [name.try_into().unwrap(), Key::hashed(name)].iter().cycle().take(6) {
                let token = redlock.lock(key).wait(HANG).run(async |lease| lease.fencing_token());

                let token = token.await.unwrap();
                assert!(token > last, "{name}");
                last = token;
            }
        }
    }
}

#[tokio::test]
async fn during_a_resharding_a_string_excludes_its_hash_under_the_old_and_the_new_groups() {
    let fleet = Fleet::start(3).await;
    let old = || groups(&fleet, &[0, 1]);
    let new = || groups(&fleet, &[1, 2]);
    let moving = connect(settings(new()).previous(old()).epoch(1)).await;
    let others = [connect(settings(old())).await, connect(settings(new())).await];
    let mut sizes = Vec::new();

    for name in names() {
        let guard = moving.lock(&name).wait(HANG).await.unwrap();

        sizes.push(fleet.total_keys().await);
        for other in &others {
            for key in [Key::hashed(&name), Key::new(&name).unwrap()] {
                assert!(other.try_lock(key).await.unwrap_err().is_contended(), "{name}");
            }
        }
        guard.release().await;
    }

    // Neither key moves, one of them does, and both do.
    assert!([2, 3, 4].iter().all(|size| sizes.contains(size)), "{sizes:?}");
    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn a_string_is_refused_while_the_group_of_its_hash_is_down() {
    let fleet = Fleet::start(2).await;
    let redlock = connect(settings(groups(&fleet, &[0, 1]))).await;
    let is_up = |key: Key| redlock.config().group_of(key).unwrap() == GROUPS[0];
    fleet.kill(1);

    for name in names().filter(|name| is_up(Key::new(name).unwrap())) {
        let locked = redlock.try_lock(&name).await;

        match locked {
            Ok(_) => assert!(is_up(Key::hashed(&name)), "{name}"),
            Err(error) => assert!(error.is_unavailable() && !is_up(Key::hashed(&name)), "{error}"),
        }
    }
    eventually(HANG, "the releases", async || fleet[0].keys().await.is_empty()).await;
}
