//! A worker that charges each invoice of a Redis Stream once, and has a nightly job.
//!
//! Run `cargo run -p worker -- --demo`, and press ctrl-c during a charge. The README says more.

mod demo;
mod invoices;
mod provider;
mod queue;
mod renewals;

use std::env;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tower_redlock::records::{Persistence, RedisRecords};
use tower_redlock::{Config, Once, Redlock};

use crate::provider::Provider;
use crate::queue::Queue;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

struct Settings {
    locks: Config,
    /// The server of the queue and of the records.
    redis_url: String,
    provider_url: String,
    /// The longest time until a charge appears in the provider's search.
    provider_lag: Duration,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().log_internal_errors(false).init();
    if env::args().any(|argument| argument == "--demo") {
        return demo::run().await;
    }
    let variable = |name| env::var(name).map_err(|_| format!("set {name}, or pass --demo"));
    let settings = Settings {
        redis_url: variable("REDIS_URL")?,
        provider_url: variable("PROVIDER_URL")?,
        provider_lag: Duration::from_secs(variable("PROVIDER_LAG_SECONDS")?.parse()?),
        locks: Config::from_env()?.build()?,
    };
    work(settings).await
}

/// Consumes invoices and runs the nightly job, until SIGTERM or ctrl-c.
async fn work(settings: Settings) -> Result<(), BoxError> {
    let redlock = Redlock::new(settings.locks);
    let records = RedisRecords::connect(&settings.redis_url, Persistence::Required).await?;
    let queue = Queue::connect(&settings.redis_url).await?;
    let provider = Provider::new(settings.provider_url)?;

    // The records are kept forever, because a dead letter can be sent again at any time.
    let invoices = Once::new("invoices", redlock.clone(), records.clone(), Duration::MAX)
        .rerun_after(settings.provider_lag) // only safe with the lookup in `invoices::charge`
        .timeout(Duration::from_secs(60))
        .wait(Duration::from_secs(1)); // if another worker has the invoice, go on to the next one
    // With the default `wait`, the other workers wait for the job, and take it over after a crash.
    // A rerun without a delay is safe only because the job may be repeated.
    let renewals =
        Once::new("renewals", redlock.clone(), records, Duration::MAX).rerun_after(Duration::ZERO);

    let signal = tower_redlock::stop_signal()?;
    let stopping = CancellationToken::new();
    let stop = async {
        signal.await;
        stopping.cancel();
        tracing::info!("stopping after the running calls");
        redlock.finish_jobs().await;
    };
    // A `select!` would drop a running charge at the signal, and leave its outcome unknown.
    tokio::join!(
        invoices::consume(&invoices, &queue, &provider, &stopping),
        renewals::run_nightly(&renewals, &queue, &provider, &stopping),
        stop,
    );
    redlock.shutdown(Duration::from_secs(5)).await;
    Ok(())
}
