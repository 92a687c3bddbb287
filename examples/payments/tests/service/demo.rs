//! The routes behind the page, and the start of the demo.

use std::collections::HashSet;
use std::process::Command;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use redlock_tests::{HANG, eventually};
use reqwest::Method;
use serde_json::{Value, json};

use crate::support::{Database, Provider, Service, answer, command, fleet};

const WITHOUT_LOCK: &str = "/demo/payments-without-lock";
const DATA_LOSS: &str = "/demo/data-loss";
const REFILL: &str = "/demo/accounts/alice/refill";
const WITHDRAWALS: &str = "/demo/accounts/alice/withdrawals";

fn payment() -> Value {
    json!({ "account": "alice", "amount_cents": 1 })
}

/// Sends a new payment five times at once, and returns the number of different payments in the
/// responses.
async fn burst(service: &Service, without_lock: bool) -> i64 {
    let burst = json!({
        "times": 5, "payment": payment(), "without_lock": without_lock, "with_bodies": true
    });
    let answers = service.post("/demo/bursts", &fastrand::u64(..).to_string(), &burst).await.body;
    let answers = answers.as_array().unwrap().iter();
    let ids: HashSet<_> = answers.filter_map(|one| one["body"]["payment_id"].as_str()).collect();
    ids.len().try_into().unwrap()
}

#[tokio::test]
async fn copies_of_a_payment_are_charged_once_with_the_lock_and_several_times_without_it() {
    for database in Database::both().await {
        let service = Service::start(command(&database).env("PAYMENTS_PROVIDER_DELAY", "500ms"));
        assert_eq!(burst(&service, false).await, 1);
        assert_eq!(service.balance().await, (99_999, 1));
        let mut repeated = 0;
        // On a busy machine, the copies may arrive one after the other.
        eventually(HANG, "a double charge", async || {
            let (balance, charges) = service.balance().await;
            let paid = burst(&service, true).await;
            assert_eq!(service.balance().await, (balance - paid, charges + paid));
            repeated += paid - 1;
            paid > 1
        })
        .await;

        let duplicates = service.get("/demo/accounts/alice/duplicates").await.body;
        assert_eq!(i64::try_from(duplicates.as_array().unwrap().len()), Ok(repeated));

        // Only the lock is missing: a copy that arrives later is recognized.
        let first = service.post(WITHOUT_LOCK, "k", &payment()).await;
        let later = service.post(WITHOUT_LOCK, "k", &payment()).await;
        assert_eq!(first.status, 201);
        assert!(!first.replayed);
        assert_eq!(later.status, 201);
        assert!(later.replayed);
        assert_eq!(later.body, first.body);

        assert_eq!(service.pay("k", "alice", 1).await.status, 201);
        let plain = json!({ "times": 2, "payment": payment() });
        assert_eq!(service.post("/demo/bursts", "k", &plain).await.body, json!([201, 201]));
    }
}

#[tokio::test]
async fn a_refill_books_only_the_missing_money() {
    for database in Database::both().await {
        let service = Service::start(&mut command(&database));
        assert_eq!(service.pay("k", "alice", 60_000).await.status, 201);

        for _ in 0..2 {
            let account = service.post(REFILL, "k", &json!({})).await.body;
            assert_eq!(account["balance_cents"], 100_000);
            assert_eq!(account["withdrawals"], 0);
        }

        let ledger = service.get("/accounts/alice/ledger").await.body;
        let amounts = ledger.as_array().unwrap().iter().map(|entry| &entry["amount_cents"]);
        assert_eq!(amounts.collect::<Vec<_>>(), [60_000, -60_000]);
    }
}

#[tokio::test]
async fn twenty_copies_right_after_the_start_get_one_201_and_nineteen_423() {
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(command(&database).env("PAYMENTS_PROVIDER", &provider.url));

    let mut copies: FuturesUnordered<_> = (0..20).map(|_| service.pay("k", "alice", 1)).collect();
    for _ in 0..19 {
        assert_eq!(copies.next().await.unwrap().status, 423);
    }

    provider.answer(201);
    assert_eq!(copies.next().await.unwrap().status, 201);
    assert_eq!(service.balance().await, (99_999, 1));
}

#[tokio::test]
async fn the_simulated_provider_charges_a_payment_and_loses_only_its_answers() {
    let database = Database::sqlite();
    let provider =
        Service::start(command(&database).args(["provider", "--address", "127.0.0.1:0"]));
    let settings = [("PAYMENTS_PROVIDER", &*provider.url), ("PAYMENTS_RECOVERY", "1h")];
    let service = Service::start(command(&database).envs(settings));
    let pay = async |key: &str, lose: &str| {
        let request = service.request(Method::POST, "/payments").header("idempotency-key", key);
        answer(request.header("x-provider-lose-answers", lose).json(&payment())).await
    };

    assert_eq!(pay("lost", "true").await.status, 502);
    assert_eq!(pay("other", "false").await.status, 201);

    let invalid = pay("invalid", "yes").await;
    assert_eq!(invalid.status, 400);
    assert!(invalid.body["detail"].as_str().unwrap().contains("`yes`"), "{invalid:?}");

    let charged = provider.get("/charges").await.body;
    assert_eq!(charged["charges"].as_object().unwrap().len(), 2);
    assert_eq!(service.balance().await, (99_999, 1));

    let retry = service.pay("lost", "alice", 1).await;
    assert_eq!(retry.status, 201);
    assert!(!retry.replayed);
    assert_eq!(service.balance().await, (99_998, 2));
    assert_eq!(provider.get("/charges").await.body, charged, "the retry has sent no charge");
    let id = retry.body["payment_id"].as_str().unwrap();
    assert_eq!(provider.post("/charges", id, &payment()).await.status, 504, "only a lookup helps");
}

#[tokio::test]
async fn without_redis_a_loss_of_data_gives_a_second_holder_only_without_the_quarantine() {
    let database = Database::sqlite();
    let service = Service::start(command(&database).env("PATH", ""));
    let lose = async |body: Value| service.post(DATA_LOSS, "k", &body).await;

    // On a busy machine, the lease of A may end, or A may put its lock back before B asks.
    let guarded = eventually(HANG, "A keeps its lock through the quarantine", async || {
        let report = lose(json!({})).await.body;
        assert_ne!(report["two_holders"], true, "{report}");
        let steps = report["steps"].as_array().into_iter().flatten();
        let steps: Vec<_> = steps.map(|step| step["text"].as_str().unwrap()).collect();
        steps.ends_with(&[
            "B is refused: the server is in quarantine.",
            "B is refused: the server votes again, and A has put its lock back.",
            "A still holds the lock.",
            "A releases the lock, and B gets it.",
        ])
    });
    let others = async {
        eventually(HANG, "two holders in the plain mode", async || {
            lose(json!({ "without_quarantine": true })).await.body["two_holders"] == true
        })
        .await;
        assert_eq!(service.pay("k", "alice", 1).await.status, 201);
        assert_eq!(lose(json!({ "quarantine": false })).await.status, 422);
    };
    tokio::join!(guarded, others);
}

#[tokio::test]
async fn a_service_that_is_not_a_local_demo_has_no_route_that_books_a_request_twice() {
    let fleet = fleet().await;
    let database = Database::sqlite();
    let provider = Provider::start().await;

    provider.answer(201);
    for (variable, value) in [
        ("REDLOCK_SERVERS", &*fleet.urls().join(",")),
        ("PAYMENTS_PROVIDER", &provider.url),
        ("PAYMENTS_HOSTS", "pay.example"),
        ("PAYMENTS_HOSTS", "*"),
        ("PAYMENTS_ADDR", "0.0.0.0:0"),
    ] {
        let mut command = command(&database);
        let service =
            Service::start(command.env("REDLOCK_KEY_PREFIX", "\"\"").env(variable, value));

        assert_eq!(service.get("/demo").await.body["local_demo"], false, "{variable}");

        let burst = json!({ "times": 2, "payment": payment(), "without_lock": true });
        for (path, body, status) in [
            (WITHOUT_LOCK, payment(), 404),
            (WITHDRAWALS, json!({ "amount_cents": 1 }), 404),
            (DATA_LOSS, json!({}), 404),
            (REFILL, json!({}), 404),
            ("/demo/bursts", burst, 422),
        ] {
            assert_eq!(service.post(path, "k", &body).await.status, status, "{variable}: {path}");
        }
        assert_eq!(service.balance().await, (100_000, 0));
    }
}

#[tokio::test]
async fn two_withdrawals_at_once_get_200_and_423() {
    let database = Database::sqlite();
    let service = Service::start(&mut command(&database));
    let withdraw = async |path| {
        answer(service.request(Method::POST, path).body(r#"{"amount_cents":1}"#)).await.status
    };

    // On a busy machine, the second request may arrive after the first has finished.
    eventually(HANG, "two withdrawals overlap", async || {
        let (before, _) = service.balance().await;
        let other = withdraw("/demo/accounts/bob/withdrawals");
        let (one, two, other) = tokio::join!(withdraw(WITHDRAWALS), withdraw(WITHDRAWALS), other);
        assert_eq!((one.min(two), other), (200, 200));
        let overlapped = one.max(two) == 423;
        assert_eq!(service.balance().await.0, before - if overlapped { 1 } else { 2 });
        overlapped
    })
    .await;

    eventually(HANG, "the real route takes the same lock", async || {
        let key = fastrand::u64(..).to_string();
        let (demo, real) = tokio::join!(withdraw(WITHDRAWALS), service.withdraw(&key, "alice", 1));
        demo == 423 || real.status == 423
    })
    .await;
}

#[tokio::test]
async fn the_code_on_the_page_is_that_of_the_source_files() {
    let database = Database::sqlite();
    let excerpts = Service::start(&mut command(&database)).get("/demo/code").await.body;

    let excerpts = excerpts.as_object().unwrap();
    assert!(!excerpts.is_empty());

    for (name, excerpt) in excerpts {
        let script = include_str!("../../src/page/page.js");

        assert!(script.contains(&format!("\"{name}\"")), "the page does not show `{name}`");

        let file = format!("{}/{}", env!("CARGO_MANIFEST_DIR"), excerpt["file"].as_str().unwrap());
        let source = std::fs::read_to_string(file).unwrap();
        let shown: Vec<_> = excerpt["code"].as_str().unwrap().lines().map(str::trim).collect();
        let first = usize::try_from(excerpt["line"].as_u64().unwrap()).unwrap();
        let lines = source.lines().skip(first - 1).take(shown.len()).map(str::trim);
        assert_eq!(shown, lines.collect::<Vec<_>>(), "{name}");
    }
}

#[tokio::test]
async fn a_server_without_its_data_names_the_server_that_it_waits_for() {
    let database = Database::sqlite();
    let service = Service::start(command(&database).args(["--with-redis", "3"]));
    let control = async |action: &str| {
        let request = service.request(Method::POST, &format!("/demo/servers/{action}"));
        assert_eq!(answer(request).await.status, 204);
    };
    let health = async |what: &str, condition: fn(&Value) -> bool| {
        let read = async || Some(service.get("/demo/servers").await.body).filter(condition);
        eventually(HANG, what, read).await
    };

    for action in ["0/stop", "1/stop", "1/start"] {
        control(action).await;
    }
    // The page promises no time, neither during the ten seconds of the quarantine nor after them.
    let begins = health("the quarantine begins", |health| {
        health["servers"][1]["votes_in_ms"].is_u64() && health["servers"][2]["state"] == "votes"
    });

    let is_over = health("its time is over", |health| {
        health["servers"][1]["votes_in_ms"] == 0 && health["servers"][2]["state"] == "votes"
    });
    for health in [begins.await, is_over.await] {
        assert_eq!(health["servers"][1]["waits_for"], json!([0]), "{health}");
        assert_eq!(health["servers"][1]["summary"], "in quarantine, waits for Redis 1");
        let explanation = health["explanation"].as_str().unwrap();
        assert!(explanation.contains("Redis 2 can't end without Redis 1"), "{explanation}");
    }
    assert_eq!(service.pay("k", "alice", 1).await.status, 503);

    control("0/start").await;
    eventually(HANG, "the advice works", async || service.pay("k", "alice", 1).await.status == 201)
        .await;
}

#[tokio::test]
async fn a_healthy_start_logs_no_warning_in_any_mode() {
    let fleet = fleet().await;
    let sqlite = Database::sqlite();
    let postgres = Database::postgres().await;
    let start = |command: &mut Command| {
        let log = tempfile::NamedTempFile::new().unwrap();
        (Service::start(command.env_remove("RUST_LOG").stderr(log.reopen().unwrap())), log)
    };
    let check = |mode: &str, log: tempfile::NamedTempFile| {
        let log = std::fs::read_to_string(log).unwrap();
        // SQLx warns of slow statements on a busy machine.
        let mut lines = log.lines().filter(|line| !line.contains("slow"));
        let is_alarming =
            |line: &str| ["WARN", "ERROR", "quarantine"].iter().any(|word| line.contains(word));
        assert!(!lines.any(is_alarming), "{mode}:\n{log}");
    };
    let (provider, provider_log) =
        start(command(&sqlite).args(["provider", "--address", "127.0.0.1:0"]));
    let servers = fleet.urls().join(",");

    for (mode, command) in [
        ("memory", &mut command(&sqlite)),
        ("one-server", command(&sqlite).args(["--with-redis", "1"])),
        ("three-servers", command(&sqlite).args(["--with-redis", "3"])),
        (
            "deployment",
            command(&postgres)
                .env("REDLOCK_KEY_PREFIX", "\"\"")
                .envs([("REDLOCK_SERVERS", &*servers), ("REDLOCK_SERVER_DEADLINE", "4s")])
                .env("PAYMENTS_PROVIDER", &provider.url),
        ),
    ] {
        let (service, log) = start(command);
        assert_eq!(service.pay(mode, "alice", 1).await.status, 201, "{mode}");
        assert_eq!(service.get("/ready").await.status, 200, "{mode}");
        check(mode, log);
    }
    check("provider", provider_log);
}
