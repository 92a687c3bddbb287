//! The service under test: it charges accounts under a lock, and takes payments.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{MethodRouter, get, post};
use axum::{Extension, Router};
use parking_lot::Mutex;
use redlock_core::Redlock;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep;
use tower_http::catch_panic::CatchPanicLayer;
use tower_redlock::layer::Disconnect;
use tower_redlock::{LockScope, RedlockLayer};

use super::ledger::Ledger;
use super::payments::Shop;
use super::stops::Stops;
use crate::Switch;
use crate::processes::{Job, READY};
use crate::report::Tally;

/// The duration of a charge at the payment provider.
const CHARGING: Duration = Duration::from_millis(2);

type Answer = (StatusCode, &'static str);

#[derive(Clone, Debug)]
struct App {
    ledger: Ledger,
    /// The accounts of the running handlers.
    running: Arc<Mutex<Vec<String>>>,
    stops: Stops,
    ttl: Duration,
}

/// Serves requests until `stop` is set, and ends the running ones. Returns what the recovery of
/// payments has done, and the keys that stopped handlers still keep.
pub(crate) async fn serve(
    redlock: &Redlock,
    job: &Job,
    mut stop: watch::Receiver<bool>,
) -> (Tally, Vec<String>) {
    // Handlers panic on purpose.
    std::panic::set_hook(Box::new(|_| ()));
    let ledger = Ledger::open(&job.folder).await.expect("the ledger can be opened");
    let ttl = job.options.ttl;
    let stops = Stops::new(ttl);
    tracing::subscriber::set_global_default(stops.clone()).expect("the only subscriber");
    let app = App { ledger: ledger.clone(), running: Arc::default(), stops: stops.clone(), ttl };
    let locked = RedlockLayer::new(redlock.clone(), lock_key)
        .wait(Duration::from_secs(5))
        .on_disconnect(Disconnect::Detach)
        .log_keys(true);
    let detached = locked.detached();
    let charge = match job.options.lock {
        Switch::On => MethodRouter::<App>::layer(post(charge), locked),
        Switch::Off => post(charge),
    };
    let (shop, payments) = Shop::open(redlock, job).await;
    let router = Router::new()
        .route("/charges", charge)
        .route("/running/{account}", get(running))
        .with_state(app)
        .merge(payments)
        .layer(CatchPanicLayer::new());
    let listener = TcpListener::bind(("127.0.0.1", job.port)).await.expect("the port is free");
    println!("{READY}");
    let stopped = async move {
        let _stopped = stop.wait_for(|stop| *stop).await;
    };
    let served = axum::serve(listener, router).with_graceful_shutdown(stopped).await;
    served.expect("the service runs");
    detached.finished().await;
    ledger.close().await;
    let recovered = shop.close().await;
    (recovered, stops.kept_keys())
}

fn lock_key(parts: &Parts) -> Result<String, Answer> {
    let account = header(&parts.headers, "x-account");
    Ok(format!("account:{}", account.ok_or((StatusCode::BAD_REQUEST, "account"))?))
}

fn header<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

/// The number of handlers that run for an account. One that was stopped counts while it keeps its key.
async fn running(State(app): State<App>, Path(account): Path<String>) -> String {
    let running = app.running.lock().iter().filter(|running| **running == account).count();
    let is_kept = app.stops.kept_keys().contains(&format!("account:{account}"));
    (running + usize::from(is_kept)).to_string()
}

/// Counts a handler while it runs.
struct Running<'r>(&'r App, &'r str);

impl<'r> Running<'r> {
    fn new(app: &'r App, account: &'r str) -> Self {
        app.running.lock().push(account.to_owned());
        Self(app, account)
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut running = self.0.running.lock();
        if let Some(place) = running.iter().position(|running| running == self.1) {
            running.swap_remove(place);
        }
    }
}

/// The handler reads the body completely before it charges.
async fn charge(
    State(app): State<App>,
    scope: Option<Extension<LockScope>>,
    headers: HeaderMap,
    _body: String,
) -> Answer {
    let (Some(name), Some(account)) =
        (header(&headers, "idempotency-key"), header(&headers, "x-account"))
    else {
        return (StatusCode::BAD_REQUEST, "a header is missing");
    };
    let _running = Running::new(&app, account);
    let behavior = header(&headers, "x-behavior").unwrap_or_default();
    let token =
        scope.and_then(|scope| i64::try_from(scope.leases().pop()?.fencing_token()?.get()).ok());
    let charged = charge_once(&app, name, account, token, behavior).await;
    charged.unwrap_or((StatusCode::INTERNAL_SERVER_ERROR, "the ledger failed"))
}

/// Reads, charges and writes in three steps, between which another request could do the same.
async fn charge_once(
    app: &App,
    name: &str,
    account: &str,
    token: Option<i64>,
    behavior: &str,
) -> sqlx::Result<Answer> {
    const TOO_LATE: Answer = (StatusCode::PRECONDITION_FAILED, "a later holder was here");
    if let Some(token) = token
        && !app.ledger.lock_out_earlier(account, token).await?
    {
        return Ok(TOO_LATE);
    }
    if app.ledger.is_charged(name).await? {
        return Ok((StatusCode::OK, "charged before"));
    }
    assert!(behavior != "PanicBefore", "a handler that panics before it charges");
    sleep(if behavior == "Long" { 2 * app.ttl } else { CHARGING }).await;
    if !app.ledger.charge(name, account, token).await? {
        return Ok(TOO_LATE);
    }
    assert!(behavior != "PanicAfter", "a handler that panics after it charged");
    Ok((StatusCode::CREATED, "charged"))
}
