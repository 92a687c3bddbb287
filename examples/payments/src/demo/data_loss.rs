//! `POST /demo/data-loss`: a server loses its data while one process holds a lock, and a second
//! process asks for that lock.
//!
//! Each request has its own simulated server, so this demo needs no Redis and does not disturb
//! payments. The service can't keep its own locks on such a server: the simulated clock begins at
//! the same time in each run, so the fencing tokens would be smaller than those in the database.

use std::error::Error;
use std::time::Duration;

use axum::Json;
use redlock_core::config::{ConfigError, Safety};
use redlock_core::testing::Cluster;
use redlock_core::{Guard, LockError};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use tower_redlock::Redlock;

use crate::extract::JsonObject;
use crate::problem::{Problem, Result};

const KEY: &str = "account:demo";

/// The length of the quarantine, which a visitor has to wait for.
const MAX_TTL: Duration = Duration::from_secs(4);
const SERVER_DEADLINE: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const MAX_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Experiment {
    /// Uses the plain mode, which is the published Redlock algorithm.
    #[serde(default)]
    without_quarantine: bool,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    steps: Vec<Step>,
    /// Whether B got the lock while the lease of A was valid.
    two_holders: bool,
}

#[derive(Debug, Serialize)]
struct Step {
    at_ms: u128,
    text: &'static str,
}

pub(super) async fn run(JsonObject(experiment): JsonObject<Experiment>) -> Result<Json<Report>> {
    let safety = if experiment.without_quarantine { Safety::Plain } else { Safety::Guarded };
    let report = timeout(MAX_TIME, lose_data(safety)).await.unwrap_or_else(|late| Err(late.into()));
    report.map(Json).map_err(|error| {
        let detail = format!("the experiment did not finish: {error}; run it again");
        Problem::internal(detail)
    })
}

async fn lose_data(safety: Safety) -> Result<Report, Box<dyn Error + Send + Sync>> {
    let began = Instant::now();
    let mut steps = Vec::<Step>::new();
    let mut note = |text: &'static str| {
        if steps.last().is_none_or(|last| last.text != text) {
            steps.push(Step { at_ms: began.elapsed().as_millis(), text });
        }
    };
    // ANCHOR: data_loss
    let cluster = Cluster::new(1);
    let a = connect(&cluster, safety)?;
    let b = connect(&cluster, safety)?;
    let held = a.lock(KEY).await?;
    note("A gets the lock, and begins to work.");
    cluster.server(0).flush();
    note("The server loses all its data, including the lock.");
    // B asks until the server decides. In quarantine, the server is unavailable.
    let answer = loop {
        let answer = b.try_lock(KEY).await;
        note(describe(&answer));
        if !answer.as_ref().is_err_and(LockError::is_unavailable) {
            break answer;
        }
        sleep(RETRY_INTERVAL).await;
    };
    // ANCHOR_END: data_loss
    let two_holders = answer.is_ok() && !held.is_lost();
    note(if held.is_lost() { "A has lost its lock." } else { "A still holds the lock." });
    held.release().await;
    if let Ok(second) = answer {
        second.release().await;
    } else {
        b.lock(KEY).wait(MAX_TTL).await?.release().await;
        note("A releases the lock, and B gets it.");
    }
    Ok(Report { steps, two_holders })
}

/// Returns a client with its own connections, which stands for one process.
fn connect(cluster: &Cluster, safety: Safety) -> Result<Redlock, ConfigError> {
    cluster.redlock_with(|config| {
        config.safety(safety).ttl(MAX_TTL).max_ttl(MAX_TTL).server_deadline(SERVER_DEADLINE)
    })
}

fn describe(answer: &Result<Guard, LockError>) -> &'static str {
    match answer {
        Ok(_) => "B asks for the lock, and gets it.",
        Err(error) if error.is_quarantined() => "B is refused: the server is in quarantine.",
        Err(error) if error.is_contended() => {
            "B is refused: the server votes again, and A has put its lock back."
        }
        Err(_) => "B gets no answer from the server.",
    }
}
