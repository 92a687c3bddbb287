//! A server that cannot vote costs one vote. The error contains the reason, but never a password.

mod certificates;
mod hidden;
mod load_balancer;
mod login;
mod moved_addresses;
mod not_redis;
mod refused_commands;
mod required_rights;
mod server_roles;
mod traffic;

use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::locks::Released;
use redlock_core::status::{ServerAnswer, ServerReport};
use redlock_core::{Config, ErrorKind, LockError, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, eventually};
use tokio::time::timeout;

/// A part of every password in these tests.
const SECRET: &str = "s3cret";

/// Frequent retries make the tests short, and long deadlines tolerate a busy machine.
fn redlock<S: AsRef<str>>(urls: &[S]) -> Redlock {
    let config = Config::servers(urls.iter().map(AsRef::as_ref))
        .key_prefix("")
        .ttl(LONG_TTL)
        .server_deadline(Duration::from_secs(2))
        .retry_interval(Duration::from_millis(5), Duration::from_millis(20))
        .reconnection_interval(Duration::from_millis(5), Duration::from_millis(20))
        .label("refusals")
        .safety(Safety::Plain)
        .build();
    Redlock::new(config.expect("the URLs are good"))
}

/// Checks that neither server votes, for `reason`. One such server among three has no effect, and
/// two prevent locks.
async fn never_votes(bad: [String; 2], reason: &str) {
    one_of_three_does_no_harm(&bad[0], reason).await;
    two_of_three_are_no_service(&bad, reason).await;
}

async fn one_of_three_does_no_harm(bad: &str, reason: &str) {
    let good = Fleet::start(2).await;
    let redlock = redlock(&[&good[0].url(), bad, &good[1].url()]);
    // A busy machine may need more than one attempt to connect to the other two.
    let guard = eventually(HANG, "a lock on two", async || redlock.lock("order").await).await;
    assert_eq!(good.total_keys().await, 2);

    eventually(HANG, &format!("a report of {reason:?}"), async || {
        let inspection = redlock.inspect("order").await.map_err(|error| error.to_string())?;
        assert!(inspection.held);
        assert_eq!(inspection.holder.as_deref(), Some("refusals"));
        check_reason(&inspection.servers[1], reason)
    })
    .await;
    assert_eq!(guard.release().await, Released::Released);
    good.eventually_empty(HANG).await;
}

async fn two_of_three_are_no_service(bad: &[String; 2], reason: &str) {
    let good = Fleet::start(1).await;
    let redlock = redlock(&[&bad[0], &bad[1], &good[0].url()]);
    let error = eventually(HANG, &format!("both to report {reason:?}"), async || {
        let error = no_lock(&redlock).await;
        check_reason(&error.servers()[0], reason)
            .and_then(|()| check_reason(&error.servers()[1], reason))?;
        Ok::<_, String>(error)
    })
    .await;
    assert!(error.retry_after().is_some());
    assert_eq!(error.servers().len(), 3);
    assert!(error.to_string().contains(reason), "{error}");
    // The key on the third server is released.
    good.eventually_empty(HANG).await;

    let error = timeout(HANG, redlock.inspect("order")).await.expect("no hang").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert_discreet(&error);
    let error = timeout(HANG, redlock.ready()).await.expect("no hang").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
}

/// Tries to lock once, and returns the error.
async fn no_lock(redlock: &Redlock) -> LockError {
    let tried = timeout(HANG, redlock.try_lock("order").into_future()).await.expect("no hang");
    let error = tried.expect_err("there is no majority");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_discreet(&error);
    error
}

/// Checks that the server did not vote, and that its report contains `reason`.
fn check_reason(report: &ServerReport, reason: &str) -> Result<(), String> {
    let shown = report.to_string();
    assert!(!shown.contains(['\n', '\r']), "a report is one line of a log: {shown:?}");
    let voted = matches!(
        report.answer,
        ServerAnswer::Granted | ServerAnswer::Held { .. } | ServerAnswer::NotHeld
    );
    if !voted && shown.contains(reason) { Ok(()) } else { Err(shown) }
}

fn assert_discreet(error: &LockError) {
    for shown in [error.to_string(), format!("{error:?}"), format!("{error:#?}")] {
        assert!(!shown.contains(SECRET), "{shown}");
    }
}
