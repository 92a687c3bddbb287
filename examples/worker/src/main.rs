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
    /// Differs between all services that share the provider account, and never changes.
    shop: String,
    locks: Config,
    /// The server of the queue and of the records.
    redis_url: String,
    provider_url: String,
    /// The longest time from the end of a request until its charge appears in the provider's
    /// search. It includes the time that a request can wait inside the provider.
    provider_lag: Duration,
    /// The first day of the nightly job, in days since 1970.
    first_day: u64,
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().log_internal_errors(false).init();
    if env::args().any(|argument| argument == "--demo") {
        return demo::run().await;
    }
    let variable = |name| env::var(name).map_err(|_| format!("set {name}, or pass --demo"));
    let number = |name| {
        let text = variable(name)?;
        text.parse().map_err(|_| format!("{name} is {text:?}: set it to a whole number"))
    };
    // A date such as 20270110 would silently keep the nightly job from ever running.
    let first_day = number("FIRST_DAY")?;
    let today = renewals::today();
    if first_day > today + 365 {
        let advice = format!("count the days since 1970, which are {today} today");
        return Err(format!("FIRST_DAY is {first_day}, over a year from now: {advice}").into());
    }
    let settings = Settings {
        shop: variable("SHOP")?,
        redis_url: variable("REDIS_URL")?,
        provider_url: variable("PROVIDER_URL")?,
        provider_lag: Duration::from_secs(number("PROVIDER_LAG_SECONDS")?),
        first_day,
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

    // The name is part of each reference. Without the shop, a rerun could find the charge that
    // another shop has made for its own invoice with the same id.
    let name = |work| format!("{}:{work}", settings.shop);
    // The records are kept forever, because a dead letter can be sent again at any time.
    let invoices = Once::new(&name("invoices"), redlock.clone(), records.clone(), Duration::MAX)
        .rerun_after(settings.provider_lag) // only safe with the lookup in `invoices::charge`
        .timeout(Duration::from_secs(60))
        .wait(Duration::from_secs(1)); // if another worker has the invoice, go on to the next one
    // With the default `wait`, the other workers wait for the job, and take it over after a crash.
    // A rerun without a delay is safe only because the job may be repeated.
    let renewals = Once::new(&name("renewals"), redlock.clone(), records, Duration::MAX)
        .rerun_after(Duration::ZERO);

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
        renewals::run_nightly(&renewals, settings.first_day, &queue, &provider, &stopping),
        stop,
    );
    redlock.shutdown(Duration::from_secs(5)).await;
    Ok(())
}
