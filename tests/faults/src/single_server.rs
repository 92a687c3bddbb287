//! A run on a service that counts as one server, such as a cluster or a primary with its replica.
//!
//! The service has one fault at a time, and has all its nodes again before the next one. It may
//! still be in quarantine then.
//!
//! With one server, clocks order the tokens after each loss of data. The clocks of the clients are
//! right, and the check excuses no token. The run does not look for keys that are left behind,
//! because a failover may lose a release. All keys have to expire.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use redlock_tests::{CounterResets, History, Stamp, check, check_tokens};
use tempfile::TempDir;
use tokio::time::{Instant, sleep_until};

use super::injector::InjectedFault;
use super::plan::Plan;
use super::processes::Processes;
use super::{Fault, Options, Report, archive, growth, orphans, report};

/// The nodes of such a service.
pub(crate) trait Service {
    fn urls(&self, client: usize) -> Vec<String>;

    /// Injects a fault, and returns when the service has all its nodes again.
    async fn inject(&mut self, fault: &Fault, load: &Processes);

    /// The number of keys on the node that has the locks.
    async fn keys(&self) -> usize;
}

/// Runs the clients and injects the faults for the configured time, and checks the outcome. `start`
/// gets the folder of the run.
pub(crate) async fn run<S: Service>(
    options: &Options,
    program: &Path,
    start: impl AsyncFnOnce(&Path) -> S,
) -> Report {
    let temporary = TempDir::new().expect("a temporary directory");
    let folder = options.keep.as_deref().unwrap_or_else(|| temporary.path());
    let histories = archive::histories(folder);
    let mut service = start(folder).await;
    let load = Processes::start(options, |client| service.urls(client), program, folder).await;

    let began = Instant::now();
    let first = Stamp::now();
    let end = began + Duration::from_secs(options.seconds);
    let mut injected = Vec::new();
    for fault in Plan::of_a_cluster(options).0 {
        sleep_until(began + fault.at).await;
        if Instant::now() >= end {
            break;
        }
        let from = Stamp::now();
        Box::pin(service.inject(&fault, &load)).await;
        injected.push(InjectedFault { from, to: Stamp::now(), fault, ineffective: None });
    }
    sleep_until(end).await;
    let last = Stamp::now();
    let finished = load.finish().await;
    let seconds = began.elapsed().as_secs_f64();
    let immortal = if options.may_leave_locks() {
        orphans::outlive(async || service.keys().await, options.ttl).await
    } else {
        0
    };

    let history = History::read_all(&histories).expect("the histories of the clients");
    let mut faults = BTreeMap::new();
    injected.iter().for_each(|done| *faults.entry(done.fault.kind).or_default() += 1);
    let report = Report {
        options: options.clone(),
        seconds,
        resharded: None,
        faults,
        ineffective_faults: 0,
        exclusion: check(&history),
        available_percent: report::available_percent(&history, first..last, options.ttl),
        tokens: check_tokens(&history, &CounterResets::default()),
        unexplained: Vec::new(),
        charges: None,
        tally: finished.tally,
        clients_failed: finished.failed,
        orphans: Vec::new(),
        immortal,
        samples: finished.samples,
        latencies: growth::latencies(&history),
    };
    if options.keep.is_some() {
        archive::write(folder, &injected, &[], &report);
    }
    report
}
