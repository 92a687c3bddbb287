//! New and running processes begin together, at different distances from the servers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use redlock_core::config::Safety;
use redlock_core::testing::{Cluster, SimulatedServer};
use redlock_core::{ErrorKind, Redlock};
use tokio::runtime::Builder;
use tokio::time::{sleep, timeout};

use super::{HOURLY, MILLISECOND, NIGHTLY, SECOND, connect, job, machine, run};

const SHORT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum Work {
    Job { hold: Duration },
    Permit { hold: Duration, permits: u32 },
    Wait,
    Election,
}

const WORKS: [Work; 10] = [
    Work::Job { hold: NIGHTLY },
    Work::Job { hold: HOURLY },
    Work::Job { hold: SHORT },
    Work::Permit { hold: NIGHTLY, permits: 1 },
    Work::Permit { hold: NIGHTLY, permits: 2 },
    Work::Permit { hold: HOURLY, permits: 1 },
    Work::Permit { hold: SHORT, permits: 1 },
    Work::Permit { hold: Duration::ZERO, permits: 1 },
    Work::Wait,
    Work::Election,
];

impl Work {
    async fn start(self, redlock: &Redlock) -> Result<(), ErrorKind> {
        match self {
            Self::Job { hold } => run(job(redlock, hold)).await,
            Self::Permit { hold, permits } => run(job(redlock, hold).permits(permits)).await,
            Self::Wait => run(redlock.lock("report").wait(10 * SECOND)).await,
            Self::Election => {
                let leading = redlock.election("report").run(async |_| ());
                let led = timeout(20 * SECOND, leading).await.or(Err(ErrorKind::Contended))?;
                led.map_err(|error| error.kind())
            }
        }
    }

    /// Returns what is wrong with the results of the machines.
    fn mistake(self, results: &[Result<(), ErrorKind>]) -> Option<&'static str> {
        let runs = results.iter().filter(|result| result.is_ok()).count();
        let is_quiet = |result: &Result<_, _>| matches!(result, Ok(()) | Err(ErrorKind::Contended));
        let has_error = !results.iter().all(is_quiet);
        match self {
            Self::Job { .. } if runs > 1 => Some("the job runs twice"),
            Self::Job { hold: SHORT } | Self::Permit { hold: SHORT, .. } if has_error => None,
            _ if runs == 0 => Some("nobody works"),
            _ if has_error => Some("a loser reports an error"),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    Silent,
    /// The round trip takes about one deadline.
    Distant,
    /// The server runs one slow command of another program after the other.
    Busy,
    Refusing,
}

const FAULTS: [Fault; 5] =
    [Fault::None, Fault::Silent, Fault::Distant, Fault::Busy, Fault::Refusing];

impl Fault {
    fn begin(self, server: SimulatedServer, rng: &mut Rng) {
        match self {
            Self::None => {}
            Self::Silent => server.pause(),
            Self::Distant => server.delay(rng.u32(150..400) * MILLISECOND),
            Self::Busy => {
                let command = rng.u32(300..700) * MILLISECOND;
                // The task ends with the runtime of its seed.
                tokio::spawn(async move {
                    loop {
                        server.pause();
                        sleep(command).await;
                        server.resume();
                        sleep(MILLISECOND).await;
                    }
                });
            }
            Self::Refusing => {
                server.refuse_connections(true);
                server.cut();
            }
        }
    }
}

/// Returns the result of each machine.
async fn start_together(work: Work, fault: Fault, seed: u64) -> Vec<Result<(), ErrorKind>> {
    // The library draws its pauses from the generator of the thread.
    fastrand::seed(seed);
    let mut rng = Rng::new();
    let servers = rng.choice([3, 3, 5]).unwrap();
    let failed = servers / 2;
    // Equal distances to the other zones keep the machines in step.
    let least_distance = rng.choice([1, 15]).unwrap();
    let count = rng.choice([2, 3, 6, 10]).unwrap();
    let safety = rng.choice([Safety::Guarded, Safety::Plain]).unwrap();
    let has_equal_labels = rng.u8(..4) == 0;
    let share_of_running = rng.choice([0.0, 0.5, 1.0]).unwrap();

    let cluster = Cluster::new(servers);
    let mut machines = Vec::new();
    for number in 0..count {
        let label = if has_equal_labels { "web".to_owned() } else { format!("web-{number}") };
        let own_zone = failed + number % (servers - failed);
        let distances = (0..servers).map(|server| {
            let millis = if server == own_zone { 1 } else { rng.u32(least_distance..=15) };
            millis * MILLISECOND
        });
        let settings = |builder| machine(builder, &label).safety(safety);
        let redlock = cluster.redlock_at_each(distances, settings).unwrap();
        if rng.f64() < share_of_running {
            connect(&redlock).await;
        }
        machines.push(redlock);
    }
    for server in cluster.servers().take(failed) {
        fault.begin(server, &mut rng);
    }
    join_all(machines.iter().map(|redlock| work.start(redlock))).await
}

/// Tries each kind of work beside each fault, and names the seeds that fail.
fn assert_somebody_works(seeds: Range<u64>) {
    let mut failures = BTreeMap::<_, Vec<_>>::new();
    for seed in seeds {
        for work in WORKS {
            for fault in FAULTS {
                let runtime = Builder::new_current_thread().enable_all().start_paused(true).build();
                let results = runtime.unwrap().block_on(start_together(work, fault, seed));
                if let Some(mistake) = work.mistake(&results) {
                    failures
                        .entry(format!("{work:?}, {fault:?}: {mistake}"))
                        .or_default()
                        .push(seed);
                }
            }
        }
    }
    let lines: Vec<_> = failures.iter().map(|(case, seeds)| format!("{case}: {seeds:?}")).collect();
    assert!(lines.is_empty(), "{}", lines.join("\n"));
}

mod long_runs {
    #[test]
    fn somebody_works_beside_a_failed_minority_and_no_job_runs_twice() {
        super::assert_somebody_works(0..20);
    }
}
