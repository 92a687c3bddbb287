//! Keys and tokens are secrets, which logs and responses must not contain.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use http::Request;
use parking_lot::Mutex;
use redlock_core::{Config, Redlock};
use redlock_tests::{Log, own_process};
use tower_redlock::fencing::{FenceLayer, MemoryFences};
use tower_redlock::{LockScope, RedlockLayer, fencing, idempotency, key};
use tracing::Level;

use crate::support::{send, text};

const VALUE: &str = "patient-4711";
const KEY: &str = "header:idempotency-key:patient-4711";

fn post_with_key() -> http::request::Builder {
    Request::post("/").header("idempotency-key", VALUE)
}

#[tokio::test(start_paused = true)]
async fn keys_and_tokens_are_in_neither_logs_nor_responses() {
    own_process!();
    let log = Log::listen(Level::TRACE);

    let redlock =
        Redlock::new(Config::memory().ttl(Duration::from_secs(60)).label("ward").build().unwrap());
    let thief = redlock.clone();
    let halves = Arc::new(Mutex::new(Vec::new()));
    let tokens = Arc::clone(&halves);
    let handler = move |scope: LockScope| async move {
        let lease = scope.leases().pop().unwrap();
        let token = lease.token().to_string();
        tokens.lock().push(token.rsplit_once(':').unwrap().1.to_owned());
        assert!(format!("{lease:?}").contains("ward:…"));
        thief.unlock(KEY, lease.token()).await.unwrap();
        std::future::pending::<()>().await;
    };
    let brief = RedlockLayer::new(redlock.clone(), key::header(idempotency::HEADER))
        .renew(false)
        .max_hold(Duration::from_millis(50))
        .unwrap();
    let app = Router::new().route("/", post(handler)).layer(brief);
    let fenced = FenceLayer::new(MemoryFences::new(), key::header(idempotency::HEADER));
    let fenced = Router::new().route("/", post(|| async {})).layer(fenced);

    let lost = send(app.clone(), post_with_key()).await;
    let held = redlock.lock(KEY).await.unwrap();
    halves.lock().push(held.token().as_str().rsplit_once(':').unwrap().1.to_owned());
    let locked = send(app.clone(), post_with_key()).await;
    let late = post_with_key().header(fencing::HEADER, "7100000000000001");
    send(fenced.clone(), late).await;
    let late = post_with_key().header(fencing::HEADER, "7100000000000000");
    let stale = send(fenced.clone(), late).await;
    redlock.shutdown(Duration::ZERO).await;
    let closed = send(app.clone(), post_with_key()).await;

    let statuses = [&lost, &locked, &stale, &closed].map(|answer| answer.status().as_u16());
    assert_eq!(statuses, [500, 423, 412, 503]);

    let mut answers = String::new();
    for answer in [lost, locked, stale, closed] {
        answers.push_str(&format!("{:?}\n", answer.headers()));
        answers.push_str(&text(answer).await);
    }

    let log = log.text();
    for logged in ["its lock was lost", "another request", "a newer lock", "closed"] {
        assert!(log.contains(logged), "{logged}: {log}");
    }

    let halves = halves.lock();
    assert_eq!(halves.len(), 2);
    for secret in halves.iter().map(String::as_str).chain([VALUE, "710000000000000"]) {
        assert!(!log.contains(secret) && !answers.contains(secret), "{secret}: {log} {answers}");
    }
}
