//! `--demo`: a temporary Redis server, a simulated provider and a few invoices. A real worker needs
//! nothing from this file.

use std::collections::HashMap;
use std::path::Path as FilePath;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tower_redlock::Config;

use crate::provider::{self, Charge, Invoice};
use crate::queue::Queue;
use crate::{BoxError, Settings, renewals};

/// Runs a server, and kills it when the script's standard input is closed. The input is also closed
/// if this process is killed, so no server is left behind.
const SUPERVISOR: &str = r#"redis-server "$@" </dev/null >/dev/null & read -r _; kill -9 $!; wait"#;

type Charges = Arc<Mutex<HashMap<String, Charge>>>;

pub async fn run() -> Result<(), BoxError> {
    let version = Command::new("redis-server").arg("--version").output();
    version
        .map_err(|error| format!("can't run redis-server: {error}. Install Redis 6.2 or later"))?;
    let folder = tempfile::tempdir()?;
    let mut redis = start_redis(folder.path())?;
    let worked = work_on(format!("unix://{}/redis.sock", folder.path().display())).await;
    redis.wait()?; // closes the standard input of the supervisor
    worked
}

fn start_redis(folder: &FilePath) -> std::io::Result<Child> {
    let mut shell = Command::new("sh");
    shell.args(["-c", SUPERVISOR, "sh", "--port", "0", "--unixsocket", "redis.sock"]);
    shell.args(["--appendonly", "yes"]).current_dir(folder).env("LC_ALL", "C");
    // A separate process group keeps ctrl-c from reaching the server, which the shutdown still needs.
    #[cfg(unix)]
    std::os::unix::process::CommandExt::process_group(&mut shell, 0);
    shell.stdin(Stdio::piped()).stderr(Stdio::null()).spawn()
}

async fn work_on(redis_url: String) -> Result<(), BoxError> {
    // The pool of the queue retries until the server has started.
    let queue = Queue::connect(&redis_url).await?;
    let invoices =
        [("sent-twice", 1999), ("sent-twice", 1999), ("lost-answer", 500), ("big", 999_999)];
    for (id, cents) in invoices {
        queue
            .send(&Invoice { id: id.into(), customer: "carol".into(), cents, declines: 0 })
            .await?;
    }

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let provider_url = format!("http://{}", listener.local_addr()?);
    let provider = Router::new()
        .route("/charges/{reference}", get(find).post(charge))
        .route("/renewals/{day}", get(renewals))
        .with_state(Charges::default());
    tokio::spawn(axum::serve(listener, provider).into_future());

    // A new server grants no locks for `max_ttl`, so the demo shortens that time.
    let locks = Config::servers([redis_url.as_str()]).key_prefix("locks:");
    let locks = locks.max_ttl(Duration::from_secs(2)).build()?;
    let settings = Settings {
        shop: "demo".into(),
        locks,
        redis_url,
        provider_url,
        provider_lag: Duration::ZERO, // this provider books at once, and its search has no lag
        first_day: renewals::today(),
    };
    crate::work(settings).await
}

/// Ignores the idempotency key, so that a second charge would show in the log.
async fn charge(
    State(charges): State<Charges>,
    Path(reference): Path<String>,
    Json(Invoice { id, customer, cents, .. }): Json<Invoice>,
) -> Result<Json<Charge>, StatusCode> {
    let state = if cents > 100_000 { provider::State::Declined } else { provider::State::Paid };
    let charge = Charge { state, customer, cents };
    charges.lock().unwrap().insert(reference, charge.clone());
    tracing::info!(invoice = id, cents, ?state, "THE PROVIDER HAS A NEW CHARGE");
    sleep(Duration::from_secs(1)).await;
    if id == "lost-answer" { Err(StatusCode::BAD_GATEWAY) } else { Ok(Json(charge)) }
}

async fn find(
    State(charges): State<Charges>,
    Path(reference): Path<String>,
) -> Json<Option<Charge>> {
    Json(charges.lock().unwrap().get(&reference).cloned())
}

async fn renewals(Path(day): Path<u64>) -> Json<[Invoice; 2]> {
    Json(["alice", "bob"].map(|user| Invoice {
        id: format!("{user}-{day}"),
        customer: user.into(),
        cents: 900,
        declines: 0,
    }))
}
