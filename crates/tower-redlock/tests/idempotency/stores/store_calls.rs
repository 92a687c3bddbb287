//! The order of the calls to the store, for each kind of caller. A crash may come between any two
//! of them, and instances of released versions read what it leaves behind.

use std::sync::Arc;

use http::request::{Builder, Parts};
use parking_lot::Mutex;
use redlock_core::Redlock;
use redlock_tests::HANG;
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::{Existing, MemoryRecords, RecordId};

use crate::callers::default_callers::{interrupt, token};
use crate::policy::{Policy, WithPolicy};
use crate::test_store::{Call, Observed, Observer};
use crate::{Work, keyed, send};

/// Writes the calls down. The ids are named `a`, `b` and so on, in the order of their first use.
#[derive(Default)]
struct Spy {
    ids: Mutex<Vec<RecordId>>,
    calls: Mutex<Vec<String>>,
}

impl Observer for Spy {
    async fn before(&self, call: Call, id: &RecordId) {
        let call = match call {
            Call::Find => "find",
            Call::Peek => "peek",
            Call::Begin(Existing::Keep) => "begin",
            Call::Begin(_) => "replace",
            Call::FindOrBegin => "find_or_begin",
            Call::Save => "save",
            Call::Abort => "abort",
        };
        let mut ids = self.ids.lock();
        if !ids.contains(id) {
            ids.push(*id);
        }
        let (name, _) = ('a'..).zip(ids.iter()).find(|(_, known)| *known == id).unwrap();
        self.calls.lock().push(format!("{call}({name})"));
    }
}

/// Returns a line with the calls of each request.
async fn calls(caller: &str, authorization: &str, policy: Policy, requests: &[&str]) -> String {
    let store = Arc::new(Observed { store: MemoryRecords::new(), observer: Spy::default() });
    let spy = &store.observer;
    let layer = IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&store))
        .caller(|_: &Parts| "ann")
        .with_policy(policy);
    let layer = layer.record_if(|response| response.status != 429);
    let layer = layer.lock(|lock| Ok(lock.wait(HANG))).unwrap();
    let layer = if caller == "added" { layer.previously_without_caller() } else { layer };
    let app = Work::ungated().app(layer.clone());
    let request = || -> Builder { keyed("order-1").header("authorization", authorization) };
    let mut lines = String::new();
    for name in requests {
        match *name {
            "crash" => interrupt(&app, request()).await,
            "no work" => drop(send(&app, request().header("answer", 429), "").await),
            _ => drop(send(&app, request(), "").await),
        }
        layer.detached().finished().await;
        lines += &format!("  {name}: {}\n", std::mem::take(&mut *spy.calls.lock()).join(" "));
    }
    lines
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_caller_has_its_calls_to_the_store_in_a_fixed_order() {
    let token = token(1);
    let mut seen = String::new();

    for caller in ["named", "added"] {
        for (credentials, authorization) in
            [("a fixed token", "Bearer ann"), ("another spelling", "bearer ann"), ("a JWT", &token)]
        {
            for (policy, requests) in [
                (Policy::RerunAtOnce, &["no work", "crash", "retry", "replay"][..]),
                (Policy::Refuse, &["crash", "retry"]),
                (Policy::SafeToRepeat, &["new"]),
            ] {
                seen += &format!("{caller} caller, {credentials}, {policy:?}\n");
                seen += &calls(caller, authorization, policy, requests).await;
            }
        }
    }

    assert!(seen == include_str!("store_calls.txt"), "the calls are now:\n{seen}");
}
