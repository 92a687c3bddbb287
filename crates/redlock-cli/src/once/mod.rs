//! `redlock once`: runs a command once for each key.
//!
//! `Once` has the record and the lock of the key. Its work is a `redlock run` on the name, so that
//! two keys of one name never overlap.

mod advice;
mod call;
mod outage;
mod period;

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use redlock_core::__private::parse_duration;
use redlock_core::{Config, Redlock};
use tower_redlock::__private::lock_ttl;
use tower_redlock::once::Once;

use self::advice::SettleCommands;
use self::call::Call;
use self::outage::Outage;
use crate::failure::{Failure, LOCKED, USAGE};
use crate::records::{Backend, Store, StoreOptions};
use crate::run::{Listeners, RESTART_WAIT, Run};
use crate::servers::Servers;
use crate::with_redlock;

/// The table of exit codes in `--help`. Its lines fit into 80 columns, because `clap` would wrap
/// them without regard to the table.
pub(crate) const EXIT_CODES: &str = "\
Exit codes:
  0    the work is done and recorded, by this start or by another one
  64   an argument or a setting is invalid
  65   the key was interrupted; the message says how to settle it
  69   the lock servers or the store were unavailable for --server-wait
  70   a lock was lost or reached --max-hold, and the command was stopped
  71   the operating system reported an error
  75   NAME is locked by another job, so the command has not run
  126  the command can't be executed
  127  the command does not exist
  Otherwise, the command's own exit code. Its key then counts as interrupted.";

/// How long the completed record of a period is kept. That outlasts the longest period, a month.
const KEEP_PERIOD_FOR: Duration = Duration::from_hours(40 * 24);

/// How long one call of `Once` waits for the lock of the key. The call is repeated, because the wait
/// for another start has no limit, while that for the servers has one.
const CALL_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct OnceJob {
    /// The name of the job. Two jobs with one name never overlap
    name: String,
    /// What the job runs once for, such as the name of a file
    #[arg(required_unless_present = "per", conflicts_with = "per")]
    key: Option<String>,
    /// Use the current period as the key: day, week, month, or a time that divides an hour, as 15m
    ///
    /// The keys look like 2027-01-09, 2027-W01, 2027-01 and 2027-01-09T03:15:00Z. Their completed
    /// records are kept for 40 days, and those of a KEY forever.
    #[arg(long, value_name = "PERIOD")]
    per: Option<String>,
    /// The time zone of your scheduler, such as Europe/Berlin [required for day, week and month]
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// Run an interrupted key again, if its run ended at least this long ago [default: never]
    ///
    /// The command then gets ONCE_RERUN=1, and has to find out what the earlier run has done. If
    /// `redlock` was killed, the time counts from the first start that notices that.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    rerun_after: Option<Duration>,
    /// Stop the command before it has held the lock this long [default: unlimited]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    max_hold: Option<Duration>,
    /// How long to wait for unavailable lock servers, or for the store
    /// [default: --max-ttl plus 30s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    server_wait: Option<Duration>,
    /// How long NAME stays locked if this machine fails [default: --max-ttl, but at most 1m]
    ///
    /// The lock of the key always has that default, so a longer time survives no longer outage.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// After a signal has ended the command, how long its remaining processes get before SIGKILL
    #[arg(long, value_name = "TIME", default_value = "90s", value_parser = parse_duration)]
    kill_after: Duration,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
    #[command(flatten)]
    store: StoreOptions,
    /// The clock is read only once, so that a wait can't move a start into the next period.
    #[arg(skip = Timestamp::now())]
    started: Timestamp,
}

impl OnceJob {
    /// Returns the exit code.
    pub(crate) async fn execute(&self, servers: &Servers) -> Result<u8, Failure> {
        let key = self.key()?;
        let mut listeners = Listeners::listen()?;
        let start = async |redlock: &Redlock| {
            let mut outage = Outage::new(self.server_wait(redlock.config()));
            let store = listeners.or_signal(self.open_store(servers, redlock, &mut outage)).await?;
            let commands =
                SettleCommands::new((&self.name, &key), servers, redlock.config(), &self.store);
            let once = self.once(redlock, &store);
            let call = Call { job: self, key: &key, once, redlock, store: &store, commands };
            Box::pin(call.execute(outage, &mut listeners)).await
        };
        with_redlock(servers.config(self.ttl)?, start).await?;
        Ok(0)
    }

    fn key(&self) -> Result<String, Failure> {
        let invalid = |message: &str| Err(Failure::new(USAGE, message));
        if self.name.is_empty() {
            return invalid("NAME is empty: pass a name for this job, such as `report`");
        }
        match (&self.per, &self.zone, self.key.as_deref().unwrap_or_default()) {
            (Some(per), zone, _) => period::key_at(self.started, per, zone.as_deref()),
            (None, Some(zone), _) => invalid(&format!(
                "--zone = {zone:?}: a KEY has no zone: remove --zone, or replace KEY with --per"
            )),
            (None, None, "") => invalid("KEY is empty: pass what the job runs once for, or --per"),
            (None, None, key) => Ok(key.into()),
        }
    }

    async fn open_store(
        &self,
        servers: &Servers,
        redlock: &Redlock,
        outage: &mut Outage,
    ) -> Result<Store, Failure> {
        loop {
            match Box::pin(self.store.open_for_jobs(servers, redlock)).await {
                Ok(store) => return Ok(store),
                Err(failure) => outage.wait_after(failure).await?,
            }
        }
    }

    fn once(&self, redlock: &Redlock, store: &Store) -> Once {
        let keep_for = if self.per.is_some() { KEEP_PERIOD_FOR } else { Duration::MAX };
        let redlock = redlock.clone();
        let once = match &store.records {
            Backend::Redis(records) => Once::new(&self.name, redlock, records.clone(), keep_for),
            #[cfg(feature = "sql")]
            Backend::Sql(records) => Once::new(&self.name, redlock, records.clone(), keep_for),
        };
        // There is no timeout, because `--max-hold` stops the job in an orderly way.
        once.timeout(Duration::MAX)
            .wait(CALL_WAIT)
            .rerun_after(self.rerun_after.unwrap_or(Duration::MAX))
    }

    fn server_wait(&self, config: &Config) -> Duration {
        self.server_wait.unwrap_or_else(|| RESTART_WAIT + config.max_ttl())
    }

    /// The `redlock run` that locks the name, and supervises the command.
    fn run(&self, config: &Config, is_rerun: bool) -> Run {
        let ttl = self.ttl.unwrap_or_else(|| lock_ttl(config));
        Run {
            key: self.name.clone(),
            ttl: Some(ttl),
            // After a crash, the lock of the name can outlast that of the key.
            wait: is_rerun.then_some(ttl),
            server_wait: Some(self.server_wait(config)),
            max_hold: self.max_hold,
            min_hold: Duration::ZERO,
            kill_after: self.kill_after,
            permits: None,
            conflict_exit_code: LOCKED,
            quiet: false,
            command: self.command.clone(),
            // The job gets the same time between TERM and KILL as under `run`. With a third of the
            // longer TTL, an outage of 10 seconds just before a renewal would stop the job.
            ttl_of_grace: Some(config.ttl()),
        }
    }
}
