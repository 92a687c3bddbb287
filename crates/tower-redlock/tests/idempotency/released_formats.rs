//! Records that the versions since 0.2.3 have stored, each in Redis and in SQLite.
//!
//! Each request of the samples is `POST /pay` with the body `amount=5`, from the member `ann`
//! unless it is that of a guest.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use axum::Router;
use axum::body::to_bytes;
use axum::routing::post;
use http::request::Parts;
use http::{Request, StatusCode, header};
use redlock_core::{Config, Redlock};
use redlock_tests::{Optional, RedisServer, needs};
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::once::{ErrorKind, Once, Status};
use tower_redlock::records::{Persistence, RecordStore, RedisRecords, SqlRecords};

use crate::support::text;
use crate::{is_replayed, send};

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data");

type Header = (&'static str, &'static str);

const ANN: Header = ("x-member", "ann");
const BOB: Header = ("x-member", "bob");
const GUEST: Header = ("x-member", "guest");
const API_KEY: Header = ("authorization", "Bearer sk_ann");
const LOWER_CASE: Header = ("authorization", "bearer sk_ann");
const COOKIE: Header = ("cookie", "sid=ann");
const JWT: Header = (
    "authorization",
    "Bearer eyJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJzaG9wIiwic3ViIjoiYW5uIiwianRpIjoiMSJ9.c2ln",
);
const REFRESHED_JWT: Header = (
    "authorization",
    "Bearer eyJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJzaG9wIiwic3ViIjoiYW5uIiwianRpIjoiMiJ9.c2ln",
);

/// What a request gets.
#[derive(Debug, PartialEq)]
enum Answer {
    /// The stored status and body.
    Replayed(u16, String),
    Refused(u16),
    /// The handler ran, and saw this start of an interrupted attempt.
    Handled(Option<u64>),
}
use Answer::{Handled, Refused, Replayed};

/// The response that the samples of 0.2.3, and those since 0.2.23, have for a key.
fn receipt(key: &str) -> Answer {
    Replayed(201, format!("grüße {key}"))
}

async fn handle(record: PendingRecord) -> (StatusCode, String) {
    let since = record.unfinished_since().map(|time| time.duration_since(std::time::UNIX_EPOCH));
    let since = since.map(|since| since.unwrap().as_secs().to_string());
    (StatusCode::IM_A_TEAPOT, since.unwrap_or_default())
}

fn named<T: RecordStore + Clone>(store: &T) -> IdempotencyLayer {
    let redlock = Redlock::new(Config::memory().key_prefix("app:").build().unwrap());
    let member = |parts: &Parts| parts.headers["x-member"].to_str().unwrap().to_owned();
    IdempotencyLayer::new(redlock, store.clone()).caller(member)
}

async fn pay(layer: &IdempotencyLayer, key: &str, headers: &[Header]) -> Answer {
    let app = Router::new().route("/pay", post(handle).route_layer(layer.clone()));
    let mut request = Request::post("/pay").header("idempotency-key", key);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }

    let response = send(&app, request, "amount=5").await;

    let status = response.status();
    if status == StatusCode::IM_A_TEAPOT {
        return Handled(text(response).await.parse().ok());
    }
    if !is_replayed(&response) {
        return Refused(status.as_u16());
    }
    let (head, body) = response.into_parts();
    let body = String::from_utf8(to_bytes(body, 1_000).await.unwrap().into()).unwrap();
    assert_eq!(head.headers.contains_key("x-kept"), body.starts_with("grüße"), "{key}");
    assert!(!head.headers.contains_key(header::SET_COOKIE), "{key}");
    assert!(!head.headers.contains_key("redlock-record"), "{key}");
    Replayed(status.as_u16(), body)
}

/// Returns the times of the first and the latest attempt of each interrupted request, in order.
async fn attempts(layer: &IdempotencyLayer) -> Vec<(u64, Option<u64>)> {
    let unfinished = layer.recovery().unfinished(100).await.unwrap();
    let mut times = Vec::new();
    for (_, attempt) in unfinished {
        times.push((attempt.started_at, attempt.latest_at));
    }
    times.sort();
    times
}

/// Version 0.2.3 added the marks `guest` and `copy`, and the stand-in of the year 9999.
async fn check_0_2_3<T: RecordStore + Clone>(store: T) {
    let named = named(&store);
    let adding = named.clone().previously_without_caller();
    assert_eq!(attempts(&named).await.len(), 1);

    for (layer, key, headers) in [
        (&adding, "guest-1", &[GUEST][..]),
        (&adding, "q7RkT2xWb9LmZ4cVn8HdJ", &[ANN, ("cookie", "sid=ann; lb=2")]),
        (&adding, "earlier-1", &[ANN, API_KEY]),
        (&adding, "api-key-1", &[ANN, API_KEY]),
        (&adding, "cookie-1", &[ANN, COOKIE]),
        (&adding, "jwt-1", &[ANN, REFRESHED_JWT]),
        (&adding, "member-1", &[ANN]),
        (&named, "api-key-1", &[ANN]),
    ] {
        assert_eq!(pay(layer, key, headers).await, receipt(key));
    }
    assert_eq!(pay(&adding, "unfinished-1", &[ANN, API_KEY]).await, Refused(409));
    assert_eq!(pay(&named, "unfinished-1", &[ANN]).await, Refused(409));

    // The copy under the legacy id is not shown to another member.
    assert_eq!(pay(&adding, "cookie-1", &[BOB, ("cookie", "sid=bob")]).await, Handled(None));
    assert_eq!(pay(&adding, "member-1", &[BOB]).await, Handled(None));
}

/// Version 0.2.4 added `begin_work`, and the settling of requests with the CLI.
async fn check_0_2_4<T: RecordStore + Clone>(store: T, starts: [u64; 2]) {
    let refusing = named(&store);
    let finishing = named(&store).rerun_after(Duration::ZERO);
    assert_eq!(attempts(&refusing).await, starts.map(|started_at| (started_at, None)));

    assert_eq!(pay(&refusing, "paid", &[ANN]).await, Replayed(201, "paid".into()));
    assert_eq!(pay(&refusing, "declined", &[ANN]).await, Replayed(402, "declined".into()));
    assert_eq!(pay(&refusing, "done", &[ANN]).await, Refused(410));
    assert_eq!(pay(&refusing, "done-402", &[ANN]).await, Refused(410));
    assert_eq!(pay(&refusing, "not-done", &[ANN]).await, Handled(None));
    for (key, started_at) in ["open", "open-twice"].into_iter().zip(starts) {
        assert_eq!(pay(&refusing, key, &[ANN]).await, Refused(409));
        assert_eq!(pay(&finishing, key, &[ANN]).await, Handled(Some(started_at)));
    }
}

/// Version 0.2.5 added the time of the latest attempt. A retry on 0.2.4 has reset that of
/// `open-unknown`, and a recovery has estimated that of `open-estimated`.
async fn check_0_2_5<T: RecordStore + Clone>(store: T, first: u64) {
    let refusing = named(&store);
    let finishing = named(&store).rerun_after(Duration::ZERO);
    let open = [
        ("open-unknown", first, None),
        ("open", first, Some(first)),
        ("open-locked", first, Some(first)),
        ("open-retried", first, Some(first + 31)),
        ("open-estimated", first + 1, Some(first + 32)),
    ];
    assert_eq!(attempts(&refusing).await, open.map(|(_, started, latest)| (started, latest)));

    assert_eq!(pay(&refusing, "paid", &[ANN]).await, Replayed(201, "paid".into()));
    assert_eq!(pay(&refusing, "done", &[ANN]).await, Refused(410));
    for (key, started_at, _) in open {
        assert_eq!(pay(&refusing, key, &[ANN]).await, Refused(409));
        assert_eq!(pay(&finishing, key, &[ANN]).await, Handled(Some(started_at)));
    }
}

/// Version 0.2.23 stored a finished request for each layer and each kind of credentials, and was
/// killed during another. Its layers guessed the caller, were adding one, or named it.
async fn check_0_2_23<T: RecordStore + Clone>(store: T) {
    let named = named(&store);
    let adding = named.clone().previously_without_caller();
    assert_eq!(attempts(&named).await.len(), 9);

    for (writer, reader) in [
        ("guessed", &adding),
        ("adding", &adding),
        ("adding", &named),
        ("named", &adding),
        ("named", &named),
    ] {
        for (kind, credentials) in [("api-key", API_KEY), ("cookie", COOKIE), ("jwt", JWT)] {
            let finished = format!("{writer}-{kind}-finished");
            let interrupted = format!("{writer}-{kind}-interrupted");

            assert_eq!(pay(reader, &finished, &[ANN, credentials]).await, receipt(&finished));
            let retry = pay(reader, &interrupted, &[ANN, credentials]).await;
            assert_eq!(retry, Refused(409), "{interrupted}");
        }
    }

    // The alias of a guessed JWT keeps a retry with a refreshed token from the handler.
    assert_eq!(pay(&adding, "guessed-jwt-finished", &[ANN, REFRESHED_JWT]).await, Refused(422));
    assert_eq!(pay(&adding, "guessed-jwt-interrupted", &[ANN, REFRESHED_JWT]).await, Refused(409));
    assert_eq!(pay(&named, "named-api-key-finished", &[BOB, API_KEY]).await, Handled(None));
}

/// Under `previously_without_caller`, version 0.3.0 stored stand-ins, aliases and copies for its
/// own requests. It also `continued` requests that had been interrupted without a caller.
async fn check_0_3_0<T: RecordStore + Clone>(store: T) {
    let named = named(&store);
    let adding = named.clone().previously_without_caller();
    let finishing = adding.clone().rerun_after(Duration::ZERO);
    assert_eq!(attempts(&named).await.len(), 4);

    for (kind, credentials) in
        [("api-key", API_KEY), ("cookie", COOKIE), ("jwt", JWT), ("spelled", LOWER_CASE)]
    {
        let continued = format!("continued-{kind}");
        let finished = format!("adding-{kind}-finished");
        let interrupted = format!("adding-{kind}-interrupted");

        assert_eq!(pay(&adding, &continued, &[ANN, credentials]).await, receipt(&continued));
        for reader in [&adding, &named] {
            assert_eq!(pay(reader, &finished, &[ANN, credentials]).await, receipt(&finished));
            assert_eq!(pay(reader, &interrupted, &[ANN, credentials]).await, Refused(409));
        }
        // Neither the copy nor the stand-in applies to another member with the same legacy id.
        assert_eq!(pay(&adding, &finished, &[BOB, credentials]).await, Handled(None));
        assert_eq!(pay(&adding, &interrupted, &[BOB, credentials]).await, Handled(None));
        let retry = pay(&finishing, &interrupted, &[ANN, credentials]).await;
        assert_matches!(retry, Handled(Some(_)), "{interrupted}");
    }

    let finished = "adding-jwt-finished";
    assert_eq!(pay(&adding, finished, &[ANN, REFRESHED_JWT]).await, receipt(finished));
    assert_eq!(pay(&adding, finished, &[GUEST, REFRESHED_JWT]).await, Handled(None));
    assert_eq!(pay(&adding, "continued-jwt", &[ANN, REFRESHED_JWT]).await, Refused(422));
}

/// Version 0.4.0 salted its fingerprints, also that of a request which it `continued` under an
/// legacy id.
async fn check_0_4_0<T: RecordStore + Clone>(store: T) {
    let named = named(&store);
    let adding = named.clone().previously_without_caller();
    let other_content = named.clone().fingerprint_headers([header::COOKIE]);
    assert_eq!(attempts(&named).await.len(), 1);

    assert_eq!(pay(&named, "salted-finished", &[ANN]).await, receipt("salted-finished"));
    assert_eq!(pay(&named, "salted-interrupted", &[ANN]).await, Refused(409));
    for key in ["salted-finished", "salted-interrupted"] {
        assert_eq!(pay(&other_content, key, &[ANN, COOKIE]).await, Refused(422));
    }

    let continued = "continued-cookie";
    assert_eq!(pay(&adding, continued, &[ANN, COOKIE]).await, receipt(continued));
    assert_eq!(pay(&adding, continued, &[BOB, ("cookie", "sid=bob")]).await, Refused(422));
}

/// Version 0.5.0 added the records of `Once`, and labels.
async fn check_0_5_0<T: RecordStore + Clone>(store: T) {
    let layer = named(&store);
    let redlock = Redlock::new(Config::memory().key_prefix("app:").build().unwrap());
    let invoices = Once::new("invoices", redlock, store.clone(), Duration::MAX);
    // These records have no input, so they match that of any call.
    let call =
        async |key| invoices.run::<(String, String), _>(key, 500, async |_| panic!("a run")).await;

    let unfinished = store.unfinished(9).await.unwrap();
    let labels: BTreeSet<_> =
        unfinished.iter().map(|(_, attempt)| attempt.label.as_str()).collect();
    let expected = ["POST /pay caller=ann path=/pay", r"invoices crashed\nü", "invoices failed"];
    assert_eq!(labels, expected.into());
    assert_eq!(attempts(&layer).await.len(), 1, "a recovery skips the calls");
    assert_eq!(pay(&layer, "labelled", &[ANN]).await, Refused(409));

    let (text, reference) = call("paid").await.unwrap();
    assert_eq!([text, reference], ["grüße", "a375cbe2cddd5bfe6c8024722e32a7cc"]);
    assert_eq!(call("large").await.unwrap_err().kind(), ErrorKind::AlreadyDone);
    for key in ["failed", "crashed\nü"] {
        assert_eq!(call(key).await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    }
    let rerunning = invoices.clone().rerun_after(Duration::ZERO);
    for key in ["failed", "crashed\nü"] {
        assert!(rerunning.run(key, 500, async |cx| Ok(cx.is_rerun())).await.unwrap());
    }
}

/// Version 0.6.0 added the inputs of calls, settled values, and `RunInfo`. Each call of the samples
/// has the input `(500, "EUR")`.
async fn check_0_6_0<T: RecordStore + Clone>(store: T) {
    let redlock = Redlock::new(Config::memory().key_prefix("app:").build().unwrap());
    let invoices = Once::new("invoices", redlock, store.clone(), Duration::MAX);
    let invoices = invoices.rerun_after(Duration::ZERO);
    let call = async |key, cents| {
        invoices.run(key, (cents, "EUR"), async |cx| Ok(format!("run {}", cx.run_number()))).await
    };

    let mut facts = BTreeSet::new();
    for (_, attempt) in store.unfinished(9).await.unwrap() {
        let lines = String::from_utf8(attempt.run_info.encode()).unwrap();
        let lines: Vec<_> = lines.lines().filter(|line| !line.starts_with("input: ")).collect();
        facts.insert(format!("{}; {}", attempt.label.as_str(), lines.join(", ")));
    }
    let expected = [
        "POST /pay; run: 1, delay: 4200, end: unknown",
        "invoices crashed; run: 1, timeout: 900",
        "invoices crashed-and-noticed; run: 1, timeout: 900, end: crash",
        "invoices failed; run: 1, timeout: 300, delay: 4200, end: error",
        "invoices failed-twice; run: 2, timeout: 300, delay: 0, end: error",
    ];
    assert_eq!(facts, expected.map(str::to_owned).into());
    assert_eq!(invoices.status("crashed-and-noticed").await.unwrap(), Status::Interrupted);

    for (key, value) in [
        ("paid", "grüße"),
        ("settled", "grüße"),
        ("settled-by-operator", "grüße"),
        ("failed", "run 2"),
        ("failed-twice", "run 3"),
        ("crashed", "run 2"),
        ("crashed-and-noticed", "run 2"),
    ] {
        assert_eq!(call(key, 90_000).await.unwrap_err().kind(), ErrorKind::KeyReused, "{key}");
        assert_eq!(call(key, 500).await.unwrap(), value, "{key}");
    }

    // An early retry has begun the delay of this request, so a second one does not begin it again.
    let waiting = named(&store).rerun_after(Duration::from_hours(100 * 365 * 24));
    let before = attempts(&waiting).await;
    assert_eq!(pay(&waiting, "delayed", &[ANN]).await, Refused(409));
    assert_eq!(attempts(&waiting).await, before);
    let finishing = named(&store).rerun_after(Duration::ZERO);
    assert_eq!(pay(&finishing, "delayed", &[ANN]).await, Handled(Some(before[0].0)));
}

async fn in_redis(version: &str) -> (RedisServer, RedisRecords) {
    let snapshot = format!("{DATA}/released-{version}/records.rdb");
    let server = RedisServer::options().data(snapshot).start().await;
    let records = RedisRecords::connect(&server.url(), Persistence::NotRequired).await.unwrap();
    (server, records)
}

pub(crate) async fn in_sqlite(version: &str) -> (tempfile::TempDir, SqlRecords) {
    let folder = tempfile::tempdir().unwrap();
    let copy = folder.path().join("records.db");
    std::fs::copy(format!("{DATA}/released-{version}/records.db"), &copy).unwrap();
    let records = SqlRecords::connect(&format!("sqlite://{}", copy.display())).await.unwrap();
    records.create_table().await.unwrap();
    (folder, records)
}

#[tokio::test]
async fn the_marks_of_0_2_3_open_in_redis() {
    needs(Optional::Redis7); // Redis 6.2 can't load the snapshots
    let (_server, records) = in_redis("0.2.3").await;
    check_0_2_3(records).await;
}

#[tokio::test]
async fn the_marks_of_0_2_3_open_in_sqlite() {
    let (_folder, records) = in_sqlite("0.2.3").await;
    check_0_2_3(records).await;
}

#[tokio::test]
async fn the_settled_requests_of_0_2_4_open_in_redis() {
    needs(Optional::Redis7);
    let (_server, records) = in_redis("0.2.4").await;
    check_0_2_4(records, [1_798_361_110, 1_798_361_111]).await;
}

#[tokio::test]
async fn the_settled_requests_of_0_2_4_open_in_sqlite() {
    let (_folder, records) = in_sqlite("0.2.4").await;
    check_0_2_4(records, [1_798_361_118; 2]).await;
}

#[tokio::test]
async fn the_latest_attempts_of_0_2_5_open_in_redis() {
    needs(Optional::Redis7);
    let (_server, records) = in_redis("0.2.5").await;
    check_0_2_5(records, 1_798_402_226).await;
}

#[tokio::test]
async fn the_latest_attempts_of_0_2_5_open_in_sqlite() {
    let (_folder, records) = in_sqlite("0.2.5").await;
    check_0_2_5(records, 1_798_402_260).await;
}

#[tokio::test]
async fn each_kind_of_caller_of_0_2_23_opens_in_redis() {
    needs(Optional::Redis7);
    let (_server, records) = in_redis("0.2.23").await;
    check_0_2_23(records).await;
}

#[tokio::test]
async fn each_kind_of_caller_of_0_2_23_opens_in_sqlite() {
    let (_folder, records) = in_sqlite("0.2.23").await;
    check_0_2_23(records).await;
}

#[tokio::test]
async fn the_second_records_of_0_3_0_open_in_redis() {
    needs(Optional::Redis7);
    let (_server, records) = in_redis("0.3.0").await;
    check_0_3_0(records).await;
}

#[tokio::test]
async fn the_second_records_of_0_3_0_open_in_sqlite() {
    let (_folder, records) = in_sqlite("0.3.0").await;
    check_0_3_0(records).await;
}

#[tokio::test]
async fn the_salted_fingerprints_of_0_4_0_open_in_redis() {
    needs(Optional::Redis7);
    let (_server, records) = in_redis("0.4.0").await;
    check_0_4_0(records).await;
}

#[tokio::test]
async fn the_salted_fingerprints_of_0_4_0_open_in_sqlite() {
    let (_folder, records) = in_sqlite("0.4.0").await;
    check_0_4_0(records).await;
}

#[tokio::test]
async fn the_calls_and_labels_of_0_5_0_open_in_redis() {
    needs(Optional::Redis7);
    let (_server, records) = in_redis("0.5.0").await;
    check_0_5_0(records).await;
}

#[tokio::test]
async fn the_calls_and_labels_of_0_5_0_open_in_sqlite() {
    let (_folder, records) = in_sqlite("0.5.0").await;
    check_0_5_0(records).await;
}

#[tokio::test]
async fn the_inputs_and_ends_of_0_6_0_open_in_redis() {
    needs(Optional::Redis7);
    let (_server, records) = in_redis("0.6.0").await;
    check_0_6_0(records).await;
}

#[tokio::test]
async fn the_inputs_and_ends_of_0_6_0_open_in_sqlite() {
    let (_folder, records) = in_sqlite("0.6.0").await;
    check_0_6_0(records).await;
}
