//! The order of the calls to the store, for each kind of caller. A crash may come between any two
//! of them, and instances of released versions read what it leaves behind.

use std::error::Error;
use std::sync::Arc;

use http::request::{Builder, Parts};
use parking_lot::Mutex;
use redlock_core::{FencingToken, Redlock};
use redlock_tests::HANG;
use tower_redlock::idempotency::{
    Attempt, Begun, Entry, Existing, IdempotencyLayer, MemoryRecords, Record, RecordId,
    RecordStore, Unfinished, WriteResult,
};

use crate::default_callers::{interrupt, jwt};
use crate::{Work, keyed, send};

type Answer<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Writes its calls down. The ids are named `a`, `b` and so on, in the order of their first use.
#[derive(Default)]
struct Spy {
    records: MemoryRecords,
    ids: Mutex<Vec<RecordId>>,
    calls: Mutex<Vec<String>>,
}

impl Spy {
    fn note(&self, call: &str, id: &RecordId) {
        let mut ids = self.ids.lock();
        if !ids.contains(id) {
            ids.push(*id);
        }
        let (name, _) = ('a'..).zip(ids.iter()).find(|(_, known)| *known == id).unwrap();
        self.calls.lock().push(format!("{call}({name})"));
    }
}

impl RecordStore for Spy {
    async fn find(&self, id: &RecordId) -> Answer<Option<Entry>> {
        self.note("find", id);
        self.records.find(id).await
    }

    async fn peek(&self, id: &RecordId) -> Answer<Option<Entry>> {
        self.note("peek", id);
        self.records.peek(id).await
    }

    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Answer<WriteResult> {
        self.note(if existing == Existing::Keep { "begin" } else { "replace" }, id);
        self.records.begin(id, attempt, existing, token).await
    }

    async fn find_or_begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        token: Option<FencingToken>,
    ) -> Answer<Begun> {
        self.note("find_or_begin", id);
        self.records.find_or_begin(id, attempt, token).await
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Answer<WriteResult> {
        self.note("save", id);
        self.records.save(id, record, token).await
    }

    async fn abort(&self, id: &RecordId, token: Option<FencingToken>) -> Answer<WriteResult> {
        self.note("abort", id);
        self.records.abort(id, token).await
    }

    async fn unfinished(&self, limit: usize) -> Answer<Vec<(RecordId, Attempt)>> {
        self.records.unfinished(limit).await
    }
}

/// Returns a line with the calls of each request.
async fn calls(caller: &str, authorization: &str, policy: Unfinished, requests: &[&str]) -> String {
    let spy = Arc::new(Spy::default());
    let layer = IdempotencyLayer::new(Redlock::in_memory(), Arc::clone(&spy)).on_unfinished(policy);
    let layer = layer.record_if(|response| response.status != 429);
    let layer = layer.lock(|lock| Ok(lock.wait(HANG))).unwrap();
    let layer = match caller {
        "guessed" => layer,
        "named" => layer.caller(|_: &Parts| "ann"),
        _ => layer.caller(|_: &Parts| "ann").previously_without_caller(),
    };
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
    let token = format!("Bearer {}", jwt(r#"{"sub":"ann","exp":1}"#));
    let mut seen = String::new();
    for caller in ["named", "guessed", "added"] {
        for (credentials, authorization) in
            [("a fixed token", "Bearer ann"), ("another spelling", "bearer ann"), ("a JWT", &token)]
        {
            for (policy, requests) in [
                (Unfinished::PassToHandler, &["no work", "crash", "retry", "replay"][..]),
                (Unfinished::Refuse, &["crash", "retry"]),
                (Unfinished::Rerun, &["new"]),
            ] {
                seen += &format!("{caller} caller, {credentials}, {policy:?}\n");
                seen += &calls(caller, authorization, policy, requests).await;
            }
        }
    }
    assert!(seen == include_str!("store_calls.txt"), "the calls are now:\n{seen}");
}
