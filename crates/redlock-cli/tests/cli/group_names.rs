//! Groups without names, whose addresses can't change until they have got names.

use std::time::Duration;

use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, eventually, provision};

use super::{answered, ended, redlock, with_servers};

const KEYS: usize = 20;

#[tokio::test]
async fn doctor_warns_of_an_unnamed_group_only_beside_another_group_and_still_exits_with_0() {
    let fleet = Fleet::start(4).await;
    let mut urls = fleet.urls();
    // The name of an unnamed group has its addresses in the opposite order.
    urls.sort_by(|one, other| other.cmp(one));
    let three = urls[..3].join(",");
    let one = format!("{}/2", urls[3].trim_end_matches('/'));

    for (servers, previous, warnings) in [
        (format!("{three};{one}"), None, 1),
        (format!("eu={three};{one}"), None, 1),
        (format!("{three};us={one}"), None, 1),
        (format!("eu={three};us={one}"), None, 0),
        (format!("eu={three};us={one}"), Some(format!("{three};{one}")), 0),
        (three.clone(), None, 0),
        (three.clone(), Some(one.clone()), 0),
    ] {
        let report = answered(|| {
            let mut doctor = redlock(&fleet, &["--servers", &servers, "doctor", "--wait"]);
            doctor.envs(previous.iter().map(|previous| ("REDLOCK_PREVIOUS", previous)));
            doctor
        })
        .await;

        assert_eq!(report.code, Some(0), "{servers}: {report:?}");
        assert_eq!(
            report.stdout.matches("docs/operate/resharding.md#naming-groups").count(),
            warnings,
            "{servers}: {report:?}"
        );
    }
}

/// A larger epoch alone would lose the long holds of the keys that move.
#[tokio::test]
async fn doctor_leads_to_a_move_if_the_servers_refuse_added_names() {
    let fleet = Fleet::start(2).await;
    let urls = fleet.urls();
    let unnamed = urls.join(";");
    let named = format!("eu={};us={}", urls[0], urls[1]);
    let first = answered(|| with_servers(&fleet, &["--servers", &unnamed, "provision"])).await;
    assert_eq!(first.code, Some(0), "{first:?}");

    let report = eventually(HANG, "the refusal", async || {
        let report = ended(with_servers(&fleet, &["--servers", &named, "doctor"])).await;
        let is_refused = report.stdout.contains("Use the same servers");
        if is_refused { Ok(report) } else { Err(report.stdout) }
    })
    .await;

    assert!(report.stdout.contains("docs/operate/servers.md#changing-the-servers"), "{report:?}");
}

/// Runs jobs that leave long holds.
async fn hold(redlock: &Redlock, name: &str) {
    for key in 0..KEYS {
        let request = redlock.lock(format!("{name}:{key}")).server_wait(HANG);
        let guard = request.min_hold(Duration::from_hours(1)).await.unwrap();
        drop(guard);
    }
}

async fn assert_held(redlock: &Redlock, name: &str) {
    for key in 0..KEYS {
        eventually(HANG, "a denial", async || {
            let error = redlock.try_lock(format!("{name}:{key}")).await.unwrap_err();
            if error.is_contended() { Ok(()) } else { Err(error) }
        })
        .await;
    }
}

/// Follows `docs/operate/resharding.md#naming-groups`, and then changes an address.
async fn name_the_groups(safety: &str, ring: &str) {
    let fleet = Fleet::start(2).await;
    let urls = fleet.urls();
    let unnamed = urls.join(";");
    let named = format!("eu={};us={}", urls[0], urls[1]);
    let process = |servers: &str, epoch: &str, previous: Option<&str>| {
        let mut variables = vec![
            ("REDLOCK_SERVERS", servers),
            ("REDLOCK_EPOCH", epoch),
            ("REDLOCK_KEY_PREFIX", "app:"),
            ("REDLOCK_FLEET", "locks"),
            ("REDLOCK_SAFETY", safety),
            ("REDLOCK_RING", ring),
            ("REDLOCK_MAX_TTL", "10s"),
            ("REDLOCK_SERVER_DEADLINE", "4s"),
        ];
        variables.extend(previous.map(|previous| ("REDLOCK_PREVIOUS", previous)));
        Redlock::new(Config::from_vars(variables).unwrap().build().unwrap())
    };
    let before = process(&unnamed, "0", None);
    provision(&before).await;
    hold(&before, "before").await;

    let during = process(&named, "1", Some(&unnamed));
    hold(&during, "during").await;
    assert_held(&before, "during").await;
    eventually(HANG, "the end of the move", async || during.finish_resharding().await).await;
    assert_held(&during, "before").await;

    let after = process(&named.replace("127.0.0.1", "localhost"), "1", None);
    hold(&after, "after").await;
    assert_held(&after, "during").await;
    assert_held(&during, "after").await;
}

#[tokio::test]
async fn a_move_that_names_the_groups_keeps_long_holds_in_both_modes_and_with_both_rings() {
    tokio::join!(
        Box::pin(name_the_groups("guarded", "xxh3")),
        Box::pin(name_the_groups("guarded", "ketama")),
        Box::pin(name_the_groups("plain", "xxh3")),
        Box::pin(name_the_groups("plain", "ketama")),
    );
}
