//! The live events of `/events`.

use redlock_tests::HANG;
use reqwest::{Method, Response};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::support::{Database, Provider, Service, answer, command};

/// A client of `/events`.
struct Events {
    response: Response,
    unparsed: String,
}

impl Events {
    async fn of(service: &Service, tenant: &str) -> Self {
        let request = service.request(Method::GET, &format!("/events?tenant={tenant}"));
        let response = request.send().await.unwrap();
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Self { response, unparsed: String::new() }
    }

    /// Waits for an event of this name that fulfills the condition. Returns `None` if the stream
    /// ends.
    async fn find(&mut self, name: &str, condition: impl Fn(&Value) -> bool) -> Option<Value> {
        loop {
            while let Some((event, rest)) = self.unparsed.split_once("\n\n") {
                let data = event.strip_prefix(&format!("event: {name}\ndata: "));
                let data = data.map(|data| serde_json::from_str(data).unwrap()).filter(&condition);
                self.unparsed = rest.to_owned();
                if data.is_some() {
                    return data;
                }
            }
            let part = timeout(HANG, self.response.chunk()).await.unwrap().unwrap()?;
            self.unparsed += std::str::from_utf8(&part).unwrap();
        }
    }
}

#[tokio::test]
async fn a_tenant_sees_its_requests_and_locks_live_and_counts_those_of_others() {
    let database = Database::sqlite();
    let provider = Provider::start().await;
    let service = Service::start(command(&database).env("PAYMENTS_PROVIDER", &provider.url));
    let mut own = Events::of(&service, "public").await;
    let mut other = Events::of(&service, "acme").await;

    let first = own.find("locks", |_| true).await.unwrap();
    assert_eq!(first, json!({ "locks": [], "others": 0 }));

    let (paid, ()) = tokio::join!(service.pay("k", "alice", 5), async {
        let arrived = own.find("request", |_| true).await.unwrap();
        assert_eq!(arrived, json!({ "number": arrived["number"], "key": "k" }));
        let held = own.find("locks", |event| event["locks"] != json!([])).await.unwrap();
        let mut lock = held["locks"][0].clone();
        for number in ["number", "held_ms", "remaining_ms", "fence"] {
            assert!(lock[number].take().is_u64(), "{held}");
        }
        let shown = json!({ "number": null, "key": "k", "account": "alice", "amount_cents": 5,
                            "held_ms": null, "remaining_ms": null, "fence": null });
        assert_eq!(lock, shown);
        assert_eq!(held["others"], 0);
        let counted = json!({ "locks": [], "others": 1 });
        other.find("locks", |event| *event == counted).await.unwrap();

        let locked = service.pay("k", "alice", 5).await;
        let result = own.find("request", |event| event["status"] == 423).await.unwrap();
        assert_eq!(locked.status, 423);
        assert_eq!(result["outcome"], "locked");
        assert!(result["retry_after"].is_u64() && result["took_ms"].is_u64(), "{result}");
        provider.answer(201);
        own.find("request", |event| event["outcome"] == "charged").await.unwrap();
    });
    assert_eq!(paid.status, 201);
}

#[tokio::test]
async fn clients_beyond_the_limit_get_503_and_a_stop_ends_all_streams() {
    let database = Database::sqlite();
    let mut command = command(&database);
    let service =
        Service::start(command.env("PAYMENTS_EVENT_CLIENTS", "1").env("PAYMENTS_GRACE", "1h"));
    let mut events = Events::of(&service, "public").await;

    let rejected = answer(service.request(Method::GET, "/events")).await;
    assert_eq!(rejected.status, 503);
    assert_eq!(rejected.headers["retry-after"], "5");

    service.terminate();
    assert_eq!(events.find("none", |_| true).await, None);
    assert!(service.ended().await.success());
}
