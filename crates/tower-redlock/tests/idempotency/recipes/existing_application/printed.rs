// The code of `docs/once/idempotency-keys.md` and `docs/integrate/existing-application.md`.

// The recipe begins.
use std::time::Duration;

use axum::middleware::{Next, from_fn_with_state};
use axum::{Router, extract::Request, response::Response, routing::post};
use tower_redlock::idempotency::IdempotencyLayer;
use tower_redlock::records::SqlRecords;
use tower_redlock::redlock_core::LockError;
use tower_redlock::{Config, Redlock, RedlockLayer, Rejection, key};

#[derive(Clone)]
struct Caller(String);

/// Runs your extractor before the layers, so that rejected requests never reach them. If the route
/// requires a role, check it here too, because a replay skips the handler and its extractors.
async fn authenticate(user: AuthUser, mut request: Request, next: Next) -> Response {
    // Put the company into this string too, if a user can act for several companies or if user
    // ids repeat between companies.
    request.extensions_mut().insert(Caller(user.id.to_string()));
    next.run(request).await
}

/// Converts a rejection to your error type. Keep the status: it tells clients whether to retry.
fn api_error(rejection: &Rejection) -> ApiError {
    ApiError::new(rejection.status(), rejection.code(), rejection.detail())
}

fn app(state: AppState, redlock: &Redlock, records: SqlRecords) -> Result<Router, LockError> {
    // While one request for an account runs, others get a 423, whatever their idempotency keys.
    let account = key::path_params(|id: i64| format!("account:{id}"));
    let lock = RedlockLayer::new(redlock.clone(), account)
        .on_rejection(api_error)
        .finish_within(Duration::from_secs(60))?; // cancel a handler that hangs
    let once = IdempotencyLayer::new(redlock.clone(), records)
        // Users share no responses.
        .caller(key::extension(|caller: &Caller| caller.0.clone()))
        // A retry waits for the first request to finish.
        .wait(Duration::from_secs(15))
        // Paths and callers are logged, so they must hold no secret.
        .log_requests(true)
        .on_rejection(api_error)
        .keep_for(Duration::MAX); // never forget a withdrawal

    // The last layer runs first: authentication, then `once`, then `lock`, then the handler.
    let withdrawals = post(withdraw)
        .route_layer(lock)
        .route_layer(once)
        .route_layer(from_fn_with_state(state.clone(), authenticate));
    Ok(Router::new().route("/accounts/{id}/withdrawals", withdrawals).with_state(state))
}
// The recipe ends.

// The recipe begins.
async fn withdraw(
    State(state): State<AppState>,
    user: AuthUser,
    Path(account): Path<i64>,
    Json(amount): Json<Amount>,
) -> Result<Json<Receipt>, ApiError> {
    let receipt = state.withdraw(&user, account, amount.cents).await?;
    Ok(Json(receipt))
}
// The recipe ends.

// The recipe begins.
use tower_redlock::{Key, LockResource, Locked};

#[derive(serde::Deserialize)]
struct Transfer {
    from: i64,
    to: i64,
    cents: i64,
}

impl LockResource for Transfer {
    fn lock_key(&self) -> Key {
        Key::hashed(format!("account:{}", self.from))
    }

    fn further_keys(&self) -> Vec<Key> {
        vec![Key::hashed(format!("account:{}", self.to))]
    }
}

async fn transfer(
    State(state): State<AppState>,
    user: AuthUser,
    body: Locked<Json<Transfer>>,
) -> Result<Json<Receipt>, ApiError> {
    // Both accounts stay locked until the response is ready.
    let Json(transfer) = body.into_inner();
    let receipt = state.transfer(&user, &transfer).await?;
    Ok(Json(receipt))
}
// The recipe ends.

mod with_wrapper {
    use super::*;

    // The recipe begins.
    tower_redlock::delegate_lock_resource!(AppJson<T>);
    // The recipe ends.

    async fn transfer(
        State(state): State<AppState>,
        user: AuthUser,
        body: Locked<AppJson<Transfer>>,
    ) -> Result<Json<Receipt>, ApiError> {
        let AppJson(transfer) = body.into_inner();
        let receipt = state.transfer(&user, &transfer).await?;
        Ok(Json(receipt))
    }

    pub(super) fn route(state: &AppState, redlock: &Redlock, records: SqlRecords) -> RouteResult {
        transfers(transfer, state, redlock, records)
    }
}

type RouteResult = Result<MethodRouter<AppState>, LockError>;

fn transfers<T: 'static>(
    transfer: impl Handler<T, AppState>,
    state: &AppState,
    redlock: &Redlock,
    records: SqlRecords,
) -> RouteResult {
    // The recipe begins.
    let lock = RedlockLayer::scope_only(redlock.clone())
        .on_rejection(api_error)
        .finish_within(Duration::from_secs(60))?;
    let once = IdempotencyLayer::new(redlock.clone(), records)
        .caller(key::extension(|caller: &Caller| caller.0.clone()))
        .wait(Duration::from_secs(15))
        .log_requests(true)
        .on_rejection(api_error)
        .keep_for(Duration::MAX)
        .optional(); // until all clients send a key
    let transfers = post(transfer)
        .route_layer(lock)
        .route_layer(once)
        .route_layer(from_fn_with_state(state.clone(), authenticate));
    // The recipe ends.
    Ok(transfers)
}

fn routes_of_the_guide(pool: PgPool, redlock: &Redlock) -> Result<Router, LockError> {
    let records = SqlRecords::from_pool(pool.clone());
    let state = AppState { pool };
    let caller = key::extension(|caller: &Caller| caller.0.clone());
    let optional = IdempotencyLayer::new(redlock.clone(), records.clone()).caller(caller).optional();
    let without_lock_layer = post(transfer)
        .route_layer(optional)
        .route_layer(from_fn_with_state(state.clone(), authenticate));
    Ok(Router::new()
        .route("/transfers", transfers(transfer, &state, redlock, records.clone())?)
        .route("/wrapped", with_wrapper::route(&state, redlock, records)?)
        .route("/without-lock-layer", without_lock_layer)
        .with_state(state))
}

/// Runs the service with one of the test's servers, until the process is asked to stop.
pub(super) async fn run(server: &str, database_url: String) -> Result<(), Box<dyn Error>> {
    let pool = connect(&database_url);
    let state = AppState { pool: pool.clone() };
    // The recipe begins.
    let redlock = Redlock::new(Config::from_env()?.build()?);
    // The same database for all instances.
    let records = SqlRecords::connect(&database_url).await?;
    records.create_table().await?;
    let app = app(state, &redlock, records)?;
    // The recipe ends.
    let app = app.merge(routes_of_the_guide(pool.clone(), &redlock)?);
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    std::fs::write(ADDRESS_FILE, listener.local_addr()?.to_string())?;

    if server == SERVE {
        // The recipe begins.
        // Unlike `axum::serve`, this also waits for handlers whose clients have disconnected.
        tower_redlock::serve(listener, app, redlock).await?;
        // The recipe ends.
    } else if server == SERVE_WITH_OWN_SIGNAL {
        // The recipe begins.
        tower_redlock::serve(listener, app, redlock).with_graceful_shutdown(shutdown_signal()).await?;
        pool.close().await; // only now, because the last handlers needed it
        // The recipe ends.
    } else {
        axum::serve(listener, app).with_graceful_shutdown(shutdown_signal()).await?;
    }
    Ok(())
}
