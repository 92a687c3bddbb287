//! Measures what must not grow in a long run.

use std::fs;
use std::time::Duration;

use redis::RedisResult;
use redlock_tests::{Event, Fleet, History, Stamp};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::{Options, locks};

const MIB: f64 = 1024.0 * 1024.0;

/// The tolerated growth of the memory of a client, in bytes per hour. Growth below 2 MiB in the
/// whole run is noise.
const MEMORY: f64 = MIB;

/// Additional files, tasks or connections that are not a leak: locks in flight, or a connection
/// that is being replaced.
const SLACK: u64 = 32;

/// The most fields in the record of a server.
const RECORD: u64 = 16;

/// The number of counters of a server.
const COUNTERS: u64 = 1024;

/// Additional latency that is noise.
const NOISE: Duration = Duration::from_millis(2);

/// A measurement of a client, or of all servers. The others are zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// Seconds since the start.
    at: f64,
    /// The resident memory of the client in bytes.
    memory: u64,
    /// The open files of the client.
    files: u64,
    /// The tasks of the client.
    tasks: u64,
    /// The most connections of a server.
    connections: u64,
    /// The most fields in the record of a server.
    record: u64,
    /// The most counters of a server.
    counters: u64,
}

type Figure = fn(&Sample) -> u64;

impl Sample {
    /// Measures this process.
    pub(crate) async fn of_this_client() -> Option<Self> {
        let status = fs::read_to_string("/proc/self/status").ok()?;
        let memory = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        Some(Self {
            memory: 1024 * memory.split_whitespace().next()?.parse::<u64>().ok()?,
            files: fs::read_dir("/proc/self/fd").ok()?.count() as u64,
            tasks: Handle::current().metrics().num_alive_tasks() as u64,
            ..Self::default()
        })
    }

    /// Measures the servers. Returns `None` if one does not answer because of a fault.
    pub(crate) async fn of_servers(fleet: &Fleet) -> Option<Self> {
        let mut sample = Self::default();
        for server in fleet {
            let measured: RedisResult<(String, u64, u64)> = async {
                let clients = server.try_run("INFO clients").await?;
                let record = server.try_run("HLEN {redlock}:node").await?;
                Ok((clients, record, server.try_run("ZCARD {redlock}:fence").await?))
            }
            .await;
            let (clients, record, counters) = measured.ok()?;
            let connected =
                clients.lines().find_map(|line| line.strip_prefix("connected_clients:"));
            sample.connections = sample.connections.max(connected?.trim().parse().ok()?);
            sample.record = sample.record.max(record);
            sample.counters = sample.counters.max(counters);
        }
        Some(sample)
    }
}

/// Measures repeatedly during the run, if the options ask for it.
pub(crate) async fn measure(
    options: &Options,
    sample: impl AsyncFn() -> Option<Sample>,
) -> Vec<Sample> {
    let length = Duration::from_secs(if options.growth { options.seconds } else { 0 });
    let pause = (length / 200).clamp(Duration::from_millis(500), Duration::from_secs(30));
    let began = Instant::now();
    // Allocated once, because a growing vector would count as growing memory.
    let mut samples = Vec::with_capacity(length.div_duration_f64(pause) as usize + 1);
    while began.elapsed() < length {
        sleep(pause).await;
        samples.extend(
            sample().await.map(|sample| Sample { at: began.elapsed().as_secs_f64(), ..sample }),
        );
    }
    samples
}

/// The limits that the measurements of a client, or of the servers, exceed.
pub(crate) fn exceeded(samples: &[Sample]) -> Vec<String> {
    // In the first fifth caches fill, and connections are opened.
    let warm = &samples[samples.len() / 5..];
    if warm.len() < 8 {
        return vec![format!("{} samples are too few to judge", warm.len())];
    }
    let mut exceeded = Vec::new();
    let slope = slope(warm);
    let growth = slope * (warm[warm.len() - 1].at - warm[0].at);
    if slope * 3600.0 > MEMORY && growth > 2.0 * MIB {
        exceeded.push(format!("memory grows by {:.2} MiB an hour", slope * 3600.0 / MIB));
    }
    let most = |samples: &[Sample], of: fn(&Sample) -> u64| {
        samples.iter().map(of).max().unwrap_or_default()
    };
    let first = &warm[..warm.len() / 4];
    let last = &warm[warm.len() - warm.len() / 4..];
    let grows: [(_, Figure); 3] = [
        ("files", |sample| sample.files),
        ("tasks", |sample| sample.tasks),
        ("connections", |sample| sample.connections),
    ];
    for (what, of) in grows {
        let before = most(first, of);
        let after = most(last, of);
        if after > before + SLACK {
            exceeded.push(format!("{after} {what} at the end, {before} at the start"));
        }
    }
    let bounded: [(_, u64, Figure); 2] = [
        ("fields in the record of a server", RECORD, |sample| sample.record),
        ("counters of a server", COUNTERS, |sample| sample.counters),
    ];
    for (what, bound, of) in bounded {
        let found = most(samples, of);
        if found > bound {
            exceeded.push(format!("{found} {what}, at most {bound} expected"));
        }
    }
    exceeded
}

/// The growth of the memory in bytes per second, by linear regression.
fn slope(samples: &[Sample]) -> f64 {
    let count = samples.len() as f64;
    let mean = |of: fn(&Sample) -> f64| samples.iter().map(of).sum::<f64>() / count;
    let time = mean(|sample| sample.at);
    let memory = mean(|sample| sample.memory as f64);
    let mut both = 0.0;
    let mut square = 0.0;
    for sample in samples {
        both += (sample.at - time) * (sample.memory as f64 - memory);
        square += (sample.at - time).powi(2);
    }
    if square == 0.0 { 0.0 } else { both / square }
}

/// The 99th percentile of the time to lock a key, in each quarter of a run.
pub(crate) fn latencies(history: &History) -> [Duration; 4] {
    let mut locks: Vec<(Stamp, Duration)> = Vec::new();
    for event in history.events() {
        if let Event::Acquired { key, at, fence: Some(fence), .. } = event
            && locks::is_exclusive(&key)
        {
            locks.push((fence.requested, at.since(fence.requested)));
        }
    }
    locks.sort_unstable();
    let (Some((first, _)), Some((last, _))) = (locks.first(), locks.last()) else {
        return [Duration::ZERO; 4];
    };
    let quarter = last.since(*first) / 4;
    [0, 1, 2, 3].map(|number| {
        let from = *first + quarter * number;
        let within = |(at, _): &&(Stamp, Duration)| from <= *at && *at <= from + quarter;
        let mut took: Vec<Duration> = locks.iter().filter(within).map(|(_, took)| *took).collect();
        took.sort_unstable();
        took.get(took.len() * 99 / 100).copied().unwrap_or_default()
    })
}

/// Whether locks took at least a tenth longer at the end of a run, or none was acquired.
pub(crate) fn is_slower([start, .., end]: [Duration; 4]) -> bool {
    start.is_zero() || end.is_zero() || end > start.mul_f64(1.1) + NOISE
}

#[cfg(test)]
mod tests {
    use redlock_tests::Fence;

    use super::*;

    fn exceeded_after(change: impl Fn(u64, &mut Sample)) -> Vec<String> {
        let sample = |number: u64| {
            let at = 60.0 * number as f64;
            let memory = 20 << 20;
            let mut sample = Sample {
                at,
                memory,
                files: 20,
                tasks: 40,
                connections: 9,
                record: 12,
                counters: 1024,
            };
            change(number, &mut sample);
            sample
        };
        exceeded(&(0..100).map(sample).collect::<Vec<_>>())
    }

    #[test]
    fn steady_measurements_exceed_no_limit() {
        assert_eq!(exceeded_after(|_, _| ()), [""; 0]);
        assert_eq!(exceeded_after(|number, sample| sample.memory += (number % 7) << 20), [""; 0]);
    }

    #[test]
    fn growth_of_each_measurement_is_found() {
        let found = |change: fn(u64, &mut Sample), what: &str| {
            let exceeded = exceeded_after(change);
            assert!(exceeded.len() == 1 && exceeded[0].contains(what), "{what}: {exceeded:?}");
        };

        found(|number, sample| sample.memory += number << 16, "memory");
        found(|number, sample| sample.files += number, "files");
        found(|number, sample| sample.tasks += number, "tasks");
        found(|number, sample| sample.connections += number, "connections");
        found(|number, sample| sample.record += number, "record");
        found(|number, sample| sample.counters += number, "counters");
    }

    #[test]
    fn higher_latency_at_the_end_is_found() {
        let history = History::default();

        for number in 0..400 {
            let requested = Stamp::default() + Duration::from_secs(number);
            let at = requested + Duration::from_millis(if number < 300 { 10 } else { 14 });
            let fence = Some(Fence { requested, token: number, by_clock: false });
            let key = locks::key(0);
            let client = "c0/0".to_owned();
            history.record(Event::Acquired { key, client, at, until: at, fence });
        }
        let latencies = latencies(&history);

        assert_eq!(latencies.map(|latency| latency.as_millis()), [10, 10, 10, 14]);
        assert!(is_slower(latencies));
        assert!(!is_slower([Duration::from_millis(10); 4]));
    }

    #[test]
    fn too_few_samples_are_reported_as_a_failure() {
        assert_eq!(exceeded(&[]).len(), 1);
    }
}
