//! A function of `caller` that returns an empty name for a request without a user.

use http::request::Parts;
use redlock_core::Key;
use tower_redlock::idempotency::IntoCaller;
use tower_redlock::key::KeyRejection;

use crate::support::problem;
use crate::{Store, Work, is_replayed, keyed, once, send};

struct Session(&'static str);

impl IntoCaller for Session {
    fn into_caller(self) -> Result<Key, KeyRejection> {
        Ok(Key::hashed(self.0))
    }
}

#[tokio::test]
async fn an_empty_name_is_no_caller_in_any_type() {
    let layer = || once(&Store::default());
    for layer in [
        layer().caller(|_: &Parts| ""),
        layer().caller(|_: &Parts| String::new()),
        layer().caller(|_: &Parts| Key::hashed("")),
        layer().caller(|_: &Parts| Ok::<_, KeyRejection>(Key::hashed(""))),
        layer().caller(|_: &Parts| Session("")),
        layer().caller(|_: &Parts| Key::hashed("")).previously_without_caller(),
    ] {
        let work = Work::ungated();

        let response = send(&work.app(layer), keyed("k"), "").await;

        assert_eq!(response.status(), 400);
        assert!(problem(response).await["detail"].as_str().unwrap().contains("caller is empty"));
        assert_eq!(work.times(), 0);
    }
}

#[tokio::test]
async fn another_hashed_name_is_a_caller() {
    for name in ["Ann Lee", " ", "0"] {
        let layer = once(&Store::default()).caller(move |_: &Parts| Key::hashed(name));
        let app = Work::ungated().app(layer);

        assert_eq!(send(&app, keyed("k"), "").await.status(), 201);
        assert!(is_replayed(&send(&app, keyed("k"), "").await));
    }
}
