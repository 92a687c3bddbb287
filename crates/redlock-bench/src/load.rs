//! Tasks that lock and release free keys as fast as possible.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use redlock_tests::RedisServer;
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;

use crate::Result;
use crate::contender::Contender;

/// The time in which connections open and caches fill before a measurement.
const WARM_UP: Duration = Duration::from_millis(100);

/// The figures of one contender in one run. A cycle is one lock and its release.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Figures {
    pub(crate) cycles_per_second: f64,
    /// CPU time of this process per cycle.
    pub(crate) client_cpu_micros: f64,
    /// CPU time of all servers together per cycle.
    pub(crate) server_cpu_micros: f64,
    pub(crate) p50_micros: f64,
    pub(crate) p99_micros: f64,
}

/// The clocks at the start of a run.
pub(crate) struct Meter<'s> {
    servers: Vec<&'s RedisServer>,
    client_cpu: Duration,
    server_cpu: Duration,
    start: Instant,
}

impl<'s> Meter<'s> {
    pub(crate) fn start(servers: impl IntoIterator<Item = &'s RedisServer>) -> Self {
        let servers: Vec<_> = servers.into_iter().collect();
        let server_cpu = cpu_time_of(servers.iter().copied());
        Self { servers, client_cpu: own_cpu_time(), server_cpu, start: Instant::now() }
    }

    /// The figures of a run that ends now. `nanos` has the duration of each cycle.
    pub(crate) fn figures(&self, nanos: &Histogram<u64>) -> Figures {
        let elapsed = self.start.elapsed();
        let client = own_cpu_time() - self.client_cpu;
        let servers = cpu_time_of(self.servers.iter().copied()) - self.server_cpu;
        let cycles = nanos.len() as f64;
        Figures {
            cycles_per_second: cycles / elapsed.as_secs_f64(),
            client_cpu_micros: client.as_secs_f64() * 1e6 / cycles,
            server_cpu_micros: servers.as_secs_f64() * 1e6 / cycles,
            p50_micros: nanos.value_at_quantile(0.5) as f64 / 1e3,
            p99_micros: nanos.value_at_quantile(0.99) as f64 / 1e3,
        }
    }
}

/// Runs cycles in `tasks` concurrent tasks for `length`. An error of this library ends the run.
/// A failed cycle of another library is only left out of the count.
pub(crate) async fn load<'s>(
    servers: impl IntoIterator<Item = &'s RedisServer>,
    contender: &Contender,
    tasks: usize,
    length: Duration,
) -> Result<Figures> {
    // The keys get a random prefix, because the keys of an earlier run may still be locked.
    let run = fastrand::u32(..);
    let meter = Meter::start(servers);
    let start = meter.start;
    let mut running = JoinSet::new();
    for task in 0..tasks {
        let contender = contender.clone();
        running.spawn(async move {
            let mut nanos = Vec::new();
            for cycle in 0_u64.. {
                let began = Instant::now();
                if began >= start + length {
                    break;
                }
                match contender.cycle(task, &format!("bench:{run:x}:{task}:{cycle}")).await {
                    Ok(()) => nanos.push(u64::try_from(began.elapsed().as_nanos())?),
                    // An error of this library ends the benchmark. Errors of other contenders are
                    // ignored, because other libraries may fail while a server hangs.
                    Err(error)
                        if matches!(
                            contender,
                            Contender::Ours(_)
                                | Contender::Payments { .. }
                                | Contender::Calls { .. }
                        ) =>
                    {
                        return Err(error);
                    }
                    Err(_) => {}
                }
            }
            Result::Ok(nanos)
        });
    }
    // The tasks have no histograms of their own, because filling and merging hundreds of them would
    // take a large part of the measured time.
    let mut nanos = Histogram::<u64>::new(3)?;
    while let Some(done) = running.join_next().await {
        for cycle_nanos in done?? {
            nanos.record(cycle_nanos)?;
        }
    }
    Ok(meter.figures(&nanos))
}

pub(crate) async fn warm_up<'s>(
    servers: impl IntoIterator<Item = &'s RedisServer>,
    contender: &Contender,
) -> Result<()> {
    load(servers, contender, 8, WARM_UP).await.map(drop)
}

/// Returns the CPU time of all threads of this process.
pub(crate) fn own_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Returns the CPU time of all running servers, as the kernel counts it.
pub(crate) fn cpu_time_of<'s>(servers: impl IntoIterator<Item = &'s RedisServer>) -> Duration {
    let running = servers.into_iter().filter(|server| server.is_running());
    let nanos = running.filter_map(|server| {
        let stat = std::fs::read_to_string(format!("/proc/{}/schedstat", server.pid())).ok()?;
        stat.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(nanos.sum())
}
