//! Invalid requests, foreign sites, and the endpoints for operators.

use reqwest::Method;
use serde_json::json;

use crate::support::{Answer, Database, Service, answer, command};

const PAYMENTS: &str = "/payments";
const WITHDRAWALS: &str = "/accounts/alice/withdrawals";
const LOCAL: &str = "127.0.0.1:0";
const VALID: &str = r#"{"account":"alice","amount_cents":5}"#;

/// Checks that an answer is a problem with this status.
fn check(answer: &Answer, status: u16) {
    assert_eq!(answer.status, status, "{answer:?}");
    assert_eq!(answer.body["status"], status, "{answer:?}");
    assert_eq!(answer.headers["content-type"], "application/problem+json");
    let detail = answer.body["detail"].as_str().unwrap();
    assert!((1..1000).contains(&detail.len()), "{detail}");
    assert!(!detail.contains(char::is_control), "{detail}");
}

#[tokio::test]
async fn an_invalid_request_gets_a_problem_and_changes_nothing() {
    for database in Database::both().await {
        let service = Service::start(&mut command(&database));
        let long_key = "k".repeat(256);
        let long_name = format!("/accounts/{}", "a".repeat(65));
        let huge = " ".repeat(65 * 1024);
        let long_value =
            format!(r#"{{"account":"alice","amount_cents":"{}"}}"#, "\\u0001".repeat(9000));

        for (status, method, path, key, body) in [
            (400, Method::POST, PAYMENTS, "", VALID),
            (400, Method::POST, PAYMENTS, &*long_key, VALID),
            (400, Method::POST, PAYMENTS, "k", ""),
            (400, Method::POST, PAYMENTS, "k", "{"),
            (413, Method::POST, PAYMENTS, "k", &*huge),
            (422, Method::POST, PAYMENTS, "k", &*long_value),
            (422, Method::POST, PAYMENTS, "k", r#"["alice",5]"#),
            (422, Method::POST, PAYMENTS, "k", r#"{"account":"alice"}"#),
            (422, Method::POST, PAYMENTS, "k", r#"{"account":"alice","amount_cents":0}"#),
            (422, Method::POST, PAYMENTS, "k", r#"{"account":"alice","amount_cents":1,"tip":1}"#),
            (422, Method::POST, PAYMENTS, "k", r#"{"account":"alice\u0000","amount_cents":1}"#),
            (404, Method::POST, PAYMENTS, "k", r#"{"account":"mallory","amount_cents":1}"#),
            (400, Method::POST, WITHDRAWALS, "", r#"{"amount_cents":5}"#),
            (422, Method::POST, WITHDRAWALS, "k", "[5]"),
            (422, Method::POST, WITHDRAWALS, "k", r#"{"amount_cents":-5}"#),
            (404, Method::POST, "/accounts/mallory/withdrawals", "k", r#"{"amount_cents":5}"#),
            (400, Method::POST, "/accounts/a%00/withdrawals", "k", r#"{"amount_cents":5}"#),
            (422, Method::POST, "/demo/bursts", "k", r#"{"times":51,"payment":{}}"#),
            (400, Method::POST, "/demo/bursts", "", r#"{"times":1,"payment":{}}"#),
            (404, Method::POST, "/demo/servers/0/stop", "", ""),
            (405, Method::DELETE, PAYMENTS, "", ""),
            (404, Method::GET, "/nowhere", "", ""),
            (404, Method::GET, "/payments/pay_0", "", ""),
            (404, Method::GET, "/accounts/mallory/ledger", "", ""),
            (400, Method::GET, "/accounts/%FF", "", ""),
            (400, Method::GET, &*long_name, "", ""),
            (400, Method::GET, "/events?tenant=a%20b", "", ""),
        ] {
            let mut request = service.request(method, path).body(body.to_owned());
            if !key.is_empty() {
                request = request.header("idempotency-key", key);
            }
            check(&answer(request).await, status);
        }
        for (header, value) in
            [("x-provider-delay", "30001"), ("x-provider-delay", "4s"), ("x-tenant", "a:b")]
        {
            let request = service.request(Method::POST, PAYMENTS).header("idempotency-key", "k");
            check(&answer(request.header(header, value).body(VALID)).await, 400);
        }

        assert_eq!(service.balance().await, (100_000, 0));
    }
}

/// A site that leads its own name to this machine has the same origin for the browser.
#[tokio::test]
async fn pages_of_other_sites_can_not_pay() {
    let database = Database::sqlite();
    for (address, hosts, allowed, rejected) in [
        (LOCAL, "", "localhost:3000 [::1]:3000 127.8.8.8", "pay.example 192.0.2.7"),
        (LOCAL, "pay.example, 192.0.2.7", "PAY.example:3000 192.0.2.7 localhost", "a.pay.example"),
        (LOCAL, "*", "evil.example", ""),
        ("0.0.0.0:0", "", "192.0.2.7:3000 [2001:db8::1]", "evil.example"),
    ] {
        let mut command = command(&database);
        let service =
            Service::start(command.env("PAYMENTS_ADDR", address).env("PAYMENTS_HOSTS", hosts));

        for host in allowed.split_whitespace() {
            let request = service.request(Method::GET, "/accounts/alice").header("host", host);
            assert_eq!(answer(request).await.status, 200, "`{hosts}` and `{host}`");
        }
        for host in rejected.split_whitespace() {
            let request = service.request(Method::GET, "/accounts/alice").header("host", host);
            check(&answer(request).await, 421);
        }
        let request = service.request(Method::POST, PAYMENTS).header("idempotency-key", "k");
        let foreign = request.header("sec-fetch-site", "cross-site").body(VALID);
        check(&answer(foreign).await, 403);

        assert_eq!(service.balance().await, (100_000, 0));
    }
}

#[tokio::test]
async fn operators_get_the_health_and_the_metrics_of_a_service() {
    let database = Database::sqlite();
    let service = Service::start(&mut command(&database));

    for _ in 0..2 {
        assert_eq!(service.pay("k", "bob", 1).await.status, 201);
    }
    assert_eq!(service.get("/healthz").await.body, json!({ "alive": true }));

    let groups = json!([{ "majority": true, "servers": ["votes"] }]);
    let ready = json!({ "ready": true, "database": true, "groups": groups });
    assert_eq!(service.get("/ready").await.body, ready);

    let metrics =
        service.request(Method::GET, "/metrics").send().await.unwrap().text().await.unwrap();
    for line in [
        r#"payments_requests_total{outcome="charged"} 1"#,
        r#"payments_requests_total{outcome="replayed"} 1"#,
        r#"payments_request_duration_seconds_count{outcome="charged"} 1"#,
        r#"redlock_acquire_total{lock="unnamed",outcome="acquired"} 1"#,
    ] {
        assert!(metrics.lines().any(|shown| shown == line), "{line}\n{metrics}");
    }
}
