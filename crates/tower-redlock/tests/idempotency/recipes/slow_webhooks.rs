//! Webhooks whose work takes longer than their sender waits, during a deployment.

use std::sync::Arc;
use std::time::Duration;

use axum::routing::{MethodRouter, post};
use axum::{Router, extract::State};
use futures_util::future::join_all;
use http::Request;
use parking_lot::Mutex;
use redlock_core::Redlock;
use tokio::net::TcpListener;
use tokio::runtime::Builder;
use tokio::time::{sleep, timeout};
use tower_redlock::idempotency::{EventId, IdempotencyLayer};

use super::MINUTE;
use crate::{Store, is_replayed, send};

const EVENTS: usize = 10;
const WORK: Duration = Duration::from_secs(3);
const SENDERS_PATIENCE: Duration = Duration::from_secs(1);

/// The data that outlives a process.
#[derive(Clone, Default)]
struct Database {
    records: Store,
    saved: Arc<Mutex<Vec<String>>>,
    done: Arc<Mutex<Vec<String>>>,
}

async fn work(State(database): State<Database>, event: String) {
    sleep(WORK).await;
    database.saved.lock().retain(|saved| *saved != event);
    database.done.lock().push(event);
}

async fn work_on_saved_events(database: Database) {
    loop {
        let saved = database.saved.lock().clone();
        for event in saved {
            work(State(database.clone()), event).await;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Runs a process that gets each event, and is asked to stop after `uptime`. Its tasks end with its
/// runtime. Returns the number of deliveries that got a stored response.
fn run_process(handler: MethodRouter<Database>, database: &Database, uptime: Duration) -> usize {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let redlock = Redlock::in_memory();
        let once = IdempotencyLayer::new(redlock.clone(), Arc::clone(&database.records))
            .webhooks(EventId::field("id"))
            .finish_within(MINUTE)
            .unwrap();
        let app = Router::new().route("/", handler).route_layer(once).with_state(database.clone());
        tokio::spawn(work_on_saved_events(database.clone()));

        let deliveries = (0..EVENTS).map(|number| {
            let request = Request::post("/").header("content-type", "application/json");
            timeout(SENDERS_PATIENCE, send(&app, request, format!(r#"{{"id": "evt_{number}"}}"#)))
        });
        let responses = join_all(deliveries).await;

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = tower_redlock::serve(listener, app, redlock);
        server.with_graceful_shutdown(sleep(uptime)).await.unwrap();
        responses.into_iter().flatten().filter(is_replayed).count()
    })
}

/// Stops a process during the work, and sends the events again to its successor.
fn events_done_after_a_deployment(handler: MethodRouter<Database>) -> usize {
    let database = Database::default();
    assert_eq!(run_process(handler.clone(), &database, WORK / 3), 0);
    assert_eq!(run_process(handler, &database, MINUTE), EVENTS);
    database.done.lock().len()
}

/// The guide warns of this.
#[test]
fn a_handler_that_spawns_its_work_loses_its_events_even_if_they_are_sent_again() {
    let spawn = async |database: State<Database>, event: String| {
        tokio::spawn(work(database, event));
    };

    assert_eq!(events_done_after_a_deployment(post(spawn)), 0);
}

#[test]
fn a_handler_that_does_its_work_finishes_each_event_after_the_sender_has_left() {
    assert_eq!(events_done_after_a_deployment(post(work)), EVENTS);
}

#[test]
fn a_handler_that_saves_its_event_leaves_the_work_to_the_next_process() {
    let save = async |database: State<Database>, event: String| database.saved.lock().push(event);

    assert_eq!(events_done_after_a_deployment(post(save)), EVENTS);
}
