use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::{BoxError, Json, Router, routing::post};
use sqlx::{PgConnection, PgPool};
use tokio::time::timeout;
use tower_redlock::idempotency::{EventId, IdempotencyLayer, PendingRecord};
use tower_redlock::records::SqlRecords;
use tower_redlock::{Key, LockResource, Locked, Redlock};

async fn stripe(redlock: Redlock, database: PgPool) -> Result<Router, BoxError> {
    // `save_in` needs the records in the database of your work.
    let records = SqlRecords::from_pool(database.clone());
    records.create_table().await?;
    let once = IdempotencyLayer::new(redlock, records)
        .webhooks(EventId::field("id"))
        .wait(Duration::from_secs(15)) // events of one object take turns
        .finish_within(Duration::from_secs(60))?; // cancel a handler that hangs
    let app = Router::new().route("/stripe", post(handle)).route_layer(once);
    let app = app.route_layer(from_fn(check_signature)); // the last layer runs first
    Ok(app.with_state(database))
}

async fn handle(
    State(database): State<PgPool>,
    record: PendingRecord,
    event: Locked<Json<Event>>,
) -> Response {
    let commit = async {
        let mut transaction = database.begin().await?;
        credit(&mut transaction, &event).await?;
        let response = StatusCode::OK.into_response();
        let response = record.save_in(&mut transaction, response).await?;
        transaction.commit().await?;
        Ok::<_, BoxError>(response)
    };
    commit.await.unwrap_or_else(|error| {
        tracing::error!(?error, "the transaction of an event has failed");
        record.discard(StatusCode::SERVICE_UNAVAILABLE.into_response())
    })
}

/// Stands in for your work. Do all of it on this connection.
async fn credit(transaction: &mut PgConnection, event: &Event) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO credits (event) VALUES ($1)");
    insert.bind(&event.id).execute(transaction).await?;
    Ok(())
}

#[derive(serde::Deserialize)]
struct Event {
    id: String,
    #[serde(default)]
    data: serde_json::Value,
    #[serde(default)]
    related_object: serde_json::Value,
}

impl LockResource for Event {
    /// Names the object that the event is about. An event whose object has no id locks only itself.
    fn lock_key(&self) -> Key {
        let related = self.related_object["id"].as_str(); // in Stripe's thin events
        let object = self.data["object"]["id"].as_str().or(related).unwrap_or(&self.id);
        Key::hashed(format!("stripe:{object}"))
    }
}

async fn check_signature(request: Request, next: Next) -> Result<Response, StatusCode> {
    let (parts, body) = request.into_parts();
    let body = match timeout(Duration::from_secs(30), to_bytes(body, 2 * 1024 * 1024)).await {
        Ok(Ok(body)) => body,
        Ok(Err(error)) => {
            tracing::debug!(%error, "the body of a webhook is too large or incomplete");
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }
        Err(_) => {
            tracing::debug!("the body of a webhook did not arrive in time");
            // So that the sender tries again.
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        }
    };
    if !is_signed(&parts.headers, &body) {
        return Err(StatusCode::UNAUTHORIZED);
    }
    Ok(next.run(Request::from_parts(parts, Body::from(body))).await)
}
