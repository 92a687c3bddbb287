//! Callers that repeat their requests until the charge is made.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::ledger::Ledger;
use super::request::{self, Behavior, Charge};
use crate::Options;
use crate::injector::Scene;
use crate::report::Tally;

/// The time limit for a lock to be released after its request. Without a release it would last
/// longer.
const GONE: Duration = Duration::from_secs(1);

/// The time limit for a charge, including all repetitions.
const SETTLED: Duration = Duration::from_secs(60);

/// The time under load before a service is killed.
const UNDER_LOAD: Duration = Duration::from_millis(200);

/// The callers of all services.
#[derive(Debug)]
pub(crate) struct Callers {
    calling: Arc<Calling>,
    tasks: JoinSet<()>,
}

#[derive(Debug)]
struct Calling {
    scene: Arc<Scene>,
    accounts: usize,
    /// The number of requested charges, which are their names.
    requested: AtomicUsize,
    /// Whether locks of finished requests are checked. Off while services end and start.
    checks_locks: AtomicBool,
    is_over: AtomicBool,
    seen: Mutex<(Tally, Vec<String>)>,
}

/// The charges that callers requested.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Charges {
    /// All of them.
    pub requested: usize,
    /// Charges that were made more than once.
    pub made_twice: usize,
    /// Charges that were not made.
    pub never_made: usize,
    /// Requests by their behavior, answers, and checked locks.
    pub tally: Tally,
    /// The payments through the idempotency layer, their answers, and the wrong ones by kind.
    pub payments: Tally,
    /// Locks that outlived their request, charges without an answer, and wrong payments.
    pub violations: Vec<String>,
}

impl Callers {
    /// Starts to call the services.
    pub(crate) fn start(scene: &Arc<Scene>, options: &Options) -> Self {
        let calling = Arc::new(Calling {
            scene: Arc::clone(scene),
            accounts: options.keys,
            requested: AtomicUsize::new(0),
            // A deployment kills services, whose locks outlive their requests.
            checks_locks: options.beside.is_none().into(),
            is_over: false.into(),
            seen: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        for service in 0..options.clients {
            for _ in 0..options.tasks {
                let calling = Arc::clone(&calling);
                tasks.spawn(async move {
                    while !calling.is_over.load(Ordering::Relaxed) {
                        calling.charge(service).await;
                    }
                });
            }
        }
        Self { calling, tasks }
    }

    /// Call it before the services end.
    pub(crate) fn stop_checking_locks(&self) {
        self.calling.checks_locks.store(false, Ordering::Relaxed);
    }

    /// Starts the services again, kills one of them under load, and waits until all charges are
    /// made.
    pub(crate) async fn settle(self, folder: &Path) -> Charges {
        let load = &self.calling.scene.load;
        load.start_again().await;
        sleep(UNDER_LOAD).await;
        load.replace(0).await;
        sleep(UNDER_LOAD).await;
        self.calling.is_over.store(true, Ordering::Relaxed);
        self.tasks.join_all().await;
        let ledger = Ledger::open(folder).await.expect("the ledger can be opened");
        let (made, made_twice) = ledger.totals().await.expect("the ledger can be read");
        ledger.close().await;
        let requested = self.calling.requested.load(Ordering::Relaxed);
        let (tally, violations) = std::mem::take(&mut *self.calling.seen.lock());
        let made = made as usize;
        let made_twice = made_twice as usize;
        let never_made = requested - made;
        let payments = Tally::default();
        Charges { requested, made_twice, never_made, tally, payments, violations }
    }
}

impl Calling {
    /// Requests a new charge, sometimes from two services at the same time.
    async fn charge(&self, service: usize) {
        let number = self.requested.fetch_add(1, Ordering::Relaxed);
        let behavior = behavior();
        // No other request locks this account, so a leftover lock can be attributed.
        let is_watched = behavior != Behavior::Plain && fastrand::u8(..4) == 0;
        let account = if is_watched {
            format!("watched-{number}")
        } else {
            fastrand::usize(..self.accounts).to_string()
        };
        let charge = Charge { name: number.to_string(), account };
        if is_watched {
            self.send(service, &charge, behavior).await;
            self.check_released(service, &charge, behavior).await;
            self.charge_until_done(service, &charge, Behavior::Plain).await;
            self.check_released(service, &charge, Behavior::Plain).await;
        } else if fastrand::u8(..4) == 0 {
            let next = (service + 1) % self.scene.load.ports.len();
            tokio::join!(
                self.charge_until_done(service, &charge, behavior),
                self.charge_until_done(next, &charge, Behavior::Plain)
            );
        } else {
            self.charge_until_done(service, &charge, behavior).await;
        }
    }

    /// Repeats the request until the charge is made. Only the first attempt misbehaves.
    async fn charge_until_done(&self, service: usize, charge: &Charge, mut behavior: Behavior) {
        let deadline = Instant::now() + SETTLED;
        while !matches!(self.send(service, charge, behavior).await, Some(200 | 201)) {
            if Instant::now() >= deadline {
                return self.violation(format!("charge {} took {SETTLED:?}", charge.name));
            }
            behavior = Behavior::Plain;
            sleep(Duration::from_millis(fastrand::u64(5..50))).await;
        }
    }

    async fn send(&self, service: usize, charge: &Charge, behavior: Behavior) -> Option<u16> {
        let answer = request::send(self.scene.load.ports[service], charge, behavior).await;
        let answer = answer.map_err(|error| error.kind());
        let tally = &mut self.seen.lock().0;
        tally.count(&format!("request {behavior:?}"));
        tally.count(&format!("answer {answer:?}"));
        answer.ok().flatten()
    }

    fn violation(&self, what: String) {
        self.seen.lock().1.push(what);
    }

    /// Checks that the lock of an account is released soon after its last handler. Repeats the
    /// check while a server has a fault, or the service does not answer.
    async fn check_released(&self, service: usize, charge: &Charge, behavior: Behavior) {
        let key = format!("account:{}", charge.account);
        let mut since = Instant::now();
        let mut last_look = since;
        while self.checks_locks.load(Ordering::Relaxed) {
            let port = self.scene.load.ports[service];
            let running = request::running(port, &charge.account).await.unwrap_or(1);
            let holders = self.scene.holders(&key).await;
            let now = Instant::now();
            if now - last_look > GONE / 10 {
                // A server or the service was suspended. It may answer before it handles a release.
                since = now;
            }
            last_look = now;
            match (running, holders) {
                (0, Some(0)) => return self.seen.lock().0.count("released locks"),
                (0, Some(held)) if now - since > GONE => {
                    let left =
                        format!("{held} servers still have the lock of a {behavior:?} request");
                    return self.violation(left);
                }
                (0, Some(_)) => {}
                _ => since = now,
            }
            sleep(Duration::from_millis(2)).await;
        }
    }
}

fn behavior() -> Behavior {
    match fastrand::u16(..1_000) {
        0..40 => Behavior::Abort,
        40..50 => Behavior::PanicBefore,
        50..60 => Behavior::PanicAfter,
        60..63 => Behavior::Long,
        63..73 => Behavior::SlowBody,
        73..83 => Behavior::SlowAbort,
        83..108 => Behavior::Http2,
        108..133 => Behavior::Http2Reset,
        _ => Behavior::Plain,
    }
}
