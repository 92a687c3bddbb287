//! Compares a real server with its in-memory double under the same random commands.
//!
//! The memory backend and the simulated servers use the double. Their results apply to real servers
//! only if the double behaves like the scripts. The scripts, the encoding and the decoding are
//! those of the library.

mod plan;

use std::time::Duration;

use fastrand::Rng;
use redis::aio::MultiplexedConnection;
use redis::cmd;
use redlock_core::Config;
use redlock_core::internals::differential::{Answer, Double, Real, Request, Wire};
use redlock_core::status::ServerAnswer;
use tokio::time::sleep;

use crate::RedisServer;
use plan::{FREE_PAGE, Plan, RECORD, Step, clients};

/// The tolerance for times in whole milliseconds.
const PRECISION: Duration = Duration::from_millis(2);

/// The tolerance for times to live. The machine may have been suspended between reading the clock
/// and setting the key. All times to live are ten minutes and more.
const SLACK: Duration = Duration::from_secs(10);

/// A server, its double, and the latest commands.
pub struct Differential {
    server: RedisServer,
    connection: MultiplexedConnection,
    wire: Wire,
    double: Double,
    clients: Vec<(Config, Real)>,
    plan: Plan,
    history: Vec<String>,
    operations: u64,
    with_copies: u64,
}

impl std::fmt::Debug for Differential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Differential").field("operations", &self.operations).finish_non_exhaustive()
    }
}

impl Differential {
    /// Starts a server.
    pub async fn start(seed: u64) -> Self {
        let server = RedisServer::start().await;
        let (connection, wire) = connect(&server).await;
        let with_real = |config| {
            let real = Real::new(&config);
            (config, real)
        };
        let clients: Vec<_> = clients().into_iter().map(with_real).collect();
        let plan = Plan::new(Rng::with_seed(seed), clients.len());
        let double = Double::default();
        let history = Vec::new();
        let operations = 0;
        Self {
            server,
            connection,
            wire,
            double,
            clients,
            plan,
            history,
            operations,
            with_copies: 0,
        }
    }

    /// The number of operations compared so far.
    #[must_use]
    pub const fn operations(&self) -> u64 {
        self.operations
    }

    /// How many of them ran on a server that keeps entries.
    #[must_use]
    pub const fn operations_with_copies(&self) -> u64 {
        self.with_copies
    }

    /// Compares until this many operations were compared.
    ///
    /// # Errors
    ///
    /// The first difference, and the steps before it.
    pub async fn run(&mut self, operations: u64) -> Result<(), String> {
        while self.operations < operations {
            let step = self.plan.next();
            self.take(step).await.map_err(|difference| {
                let last = self.history.len().saturating_sub(8);
                format!("{difference}\nafter\n{}", self.history[last..].join("\n"))
            })?;
        }
        Ok(())
    }

    async fn take(&mut self, step: Step) -> Result<(), String> {
        self.history.push(format!("{step:?}"));
        if self.history.len() > 10_000 {
            self.history.drain(..9_000);
        }
        match step {
            Step::Batch { client, batch } => self.compare(client, &batch).await?,
            Step::Wait(time) => sleep(time).await,
            Step::Flush => {
                cmd("FLUSHALL").exec_async(&mut self.connection).await.unwrap();
                self.double.flush();
            }
            Step::Evict => {
                // The count of evictions has to grow, even if no lock is held.
                self.server.set_foreign("cache", "value", Duration::from_hours(1)).await;
                self.server.evict_all().await;
                self.double.evict();
            }
            Step::Foreign => {
                // As if the data came from another server: everything is the same except for the
                // identity.
                let found: bool =
                    cmd("EXISTS").arg(RECORD).query_async(&mut self.connection).await.unwrap();
                if found {
                    let mut set = cmd("HSET");
                    set.arg(RECORD).arg("run").arg(format!("other{}", self.operations));
                    set.arg("replid").arg(format!("other{}", self.operations));
                    set.exec_async(&mut self.connection).await.unwrap();
                }
                self.double.restart();
            }
            Step::Restart => {
                self.server.restart().await;
                (self.connection, self.wire) = connect(&self.server).await;
                self.double.restart();
                self.double.flush();
            }
        }
        Ok(())
    }

    async fn compare(&mut self, client: usize, batch: &[Request]) -> Result<(), String> {
        let (config, real) = &self.clients[client];
        let (state, answers, times) = real.run(&mut self.wire, batch).await?;
        let (&first, &last) = (times.iter().min().unwrap(), times.iter().max().unwrap());
        let tolerance = PRECISION + Duration::from_micros(last - first);
        let mut difference = None;
        // A key may have expired, or a quarantine may have ended, between any two operations.
        for earlier in (0..=batch.len() + 1).rev() {
            let mut double = self.double.clone();
            let clock = |at: usize| if at < earlier { first } else { last };
            let (double_state, double_answers) = double.run(config, clock, batch);
            if state != double_state {
                difference.get_or_insert_with(|| {
                    format!("the server is {state:?}, its double {double_state:?}")
                });
                continue;
            }
            let differs = answers
                .iter()
                .zip(&double_answers)
                .position(|(one, other)| !is_the_same(one, other, tolerance));
            let Some(at) = differs.filter(|_| answers.len() == double_answers.len()) else {
                self.double = double;
                self.operations += batch.len() as u64;
                if state.is_some_and(|state| state.keeps_copies) {
                    self.with_copies += batch.len() as u64;
                }
                self.hold_the_sweep_back().await;
                return self.adopt_times(tolerance).await;
            };
            difference.get_or_insert_with(|| {
                format!(
                    "{:?}: the server {:?}, its double {:?}",
                    batch[at], answers[at], double_answers[at]
                )
            });
        }
        Err(difference.unwrap_or_default())
    }

    /// Keeps the server's sweep on pages without the keys of the plan. The sweep follows the real
    /// clock and the double has none, so on a slow machine only the server would drop the entries
    /// that no longer count.
    async fn hold_the_sweep_back(&mut self) {
        let swept: Option<String> =
            cmd("HGET").arg(RECORD).arg("swept").query_async(&mut self.connection).await.unwrap();
        if let Some(due) = swept.as_deref().and_then(|swept| swept.split(' ').nth(1)) {
            let mut set = cmd("HSET");
            set.arg(RECORD).arg("swept").arg(format!("{FREE_PAGE} {due} 0"));
            set.exec_async(&mut self.connection).await.unwrap();
        }
    }

    /// Copies the starts of the quarantines to the double. Both count whole milliseconds from
    /// different origins, so later times would otherwise differ.
    async fn adopt_times(&mut self, tolerance: Duration) -> Result<(), String> {
        let mut ask = cmd("HMGET");
        ask.arg(RECORD).arg("begun").arg("evicted");
        let (begun, notice): (Option<u64>, Option<String>) =
            ask.query_async(&mut self.connection).await.unwrap();
        let evicted_at = notice.and_then(|notice| notice.split_once("quarantine=")?.1.parse().ok());
        adopt(begun, self.double.begun(), tolerance)?;
        adopt(evicted_at, self.double.evicted_at(), tolerance)
    }
}

fn adopt(real: Option<u64>, double: Option<&mut u64>, tolerance: Duration) -> Result<(), String> {
    match (real, double) {
        (None, None) => Ok(()),
        (Some(real), Some(own)) if Duration::from_millis(real.abs_diff(*own)) <= tolerance => {
            *own = real;
            Ok(())
        }
        (one, other) => Err(format!("the quarantine began at {one:?}, the double's at {other:?}")),
    }
}

/// A connection for the test kit, and one like those of the library.
async fn connect(server: &RedisServer) -> (MultiplexedConnection, Wire) {
    let config = Config::servers([server.url()]).key_prefix("").build().unwrap();
    (server.connection().await, Wire::connect(&config).await.unwrap())
}

fn is_the_same(one: &Answer, other: &Answer, tolerance: Duration) -> bool {
    let answers = match (&one.answer, &other.answer) {
        (
            ServerAnswer::Held { label, remaining },
            ServerAnswer::Held { label: other_label, remaining: other_remaining },
        ) => {
            let remaining = match (remaining, other_remaining) {
                (Some(one), Some(other)) => one.abs_diff(*other) <= SLACK,
                (one, other) => one == other,
            };
            label == other_label && remaining
        }
        (
            ServerAnswer::Quarantined { ready_in },
            ServerAnswer::Quarantined { ready_in: other_ready_in },
        ) => ready_in.abs_diff(*other_ready_in) <= tolerance,
        // The library adds an explanation to the message of the server.
        (ServerAnswer::Refused(one), ServerAnswer::Refused(other)) => {
            one.split(": ").next() == other.split(": ").next()
        }
        (one, other) => one == other,
    };
    answers && one.counter == other.counter
}
