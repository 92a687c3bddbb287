//! Many held locks: their cost in memory and renewals, and how many of them a fault ends.

mod fault;

use std::time::Duration;

use clap::ValueEnum;
use futures_util::future::{join_all, try_join_all};
use redlock_core::locks::LeaseState;
use redlock_core::{Guard, Redlock};
use redlock_tests::{Fleet, all_vote};
use tokio::time::{Instant, sleep, sleep_until};

pub(crate) use self::fault::Fault;
use crate::contender::{Library, connect, settings};
use crate::goal::Bound::{AtLeast, AtMost};
use crate::load::{cpu_time_of, own_cpu_time};
use crate::report::Section;
use crate::{Result, Scale};

const LEASES: [usize; 1] = [100_000];
const TTL: Duration = Duration::from_secs(30);

/// Locks that are acquired concurrently.
const TASKS: usize = 64;

/// A lease is watched until it was renewed this often, or is lost.
const RENEWALS: u32 = 2;

const MAX_WAIT: Duration = Duration::from_secs(60);

pub(crate) async fn measure(scale: &Scale) -> Result<Section> {
    let mut section = Section::new("held and renewed locks");
    let faults = scale.only.faults.as_deref().unwrap_or_else(|| Fault::value_variants());
    let ttl = scale.only.ttl.unwrap_or(TTL);
    for &fault in faults {
        for &count in scale.only.leases.as_deref().unwrap_or(&LEASES) {
            let fleet = Fleet::start(fault.servers()).await;
            let clients = connect_all(&fleet, ttl, fault.clients()).await?;
            if fault == Fault::None {
                measure_costs(&mut section, &fleet, &clients, count).await?;
            } else {
                count_losses(&mut section, &fleet, &clients, count, fault).await?;
            }
            let closed = join_all(clients.iter().map(|client| client.shutdown(MAX_WAIT))).await;
            if closed.iter().any(|closed| closed.unreleased > 0) {
                return Err(format!("some leases were not released ({fault})").into());
            }
        }
    }
    Ok(section)
}

/// Connects `count` clients, of which the first provisions the servers.
async fn connect_all(fleet: &Fleet, ttl: Duration, count: usize) -> Result<Vec<Redlock>> {
    let settings = settings(&fleet.urls(), Library::Guarded)?.ttl(ttl);
    let mut clients = vec![connect(settings.clone()).await?];
    while clients.len() < count {
        let client = Redlock::new(settings.clone().build()?);
        all_vote(&client).await;
        clients.push(client);
    }
    Ok(clients)
}

async fn measure_costs(
    section: &mut Section,
    fleet: &Fleet,
    clients: &[Redlock],
    count: usize,
) -> Result<()> {
    let before = used_memory(fleet).await;
    let guards = lock_all(clients, count).await?;
    let grown = used_memory(fleet).await - before;

    let client = own_cpu_time();
    let servers = cpu_time_of(fleet);
    let leases = watch(&guards).await;
    let client = own_cpu_time() - client;
    let servers = cpu_time_of(fleet) - servers;

    let renewals = leases.iter().map(|lease| f64::from(lease.renewals));
    let all: f64 = renewals.clone().sum();
    let per_renewal = |time: Duration| time.as_secs_f64() * 1e6 / all;
    section.add(
        "guarded",
        format!("{count} leases of {:?}", clients[0].config().ttl()),
        [
            ("server bytes", grown / (count * fleet.len()) as f64),
            ("client µs", per_renewal(client)),
            ("server µs", per_renewal(servers) / fleet.len() as f64),
            ("fewest renewals", renewals.fold(f64::MAX, f64::min)),
            ("missed", leases.iter().filter(|lease| lease.has_missed).count() as f64),
        ],
    );
    section.expect("fewest renewals", AtLeast(RENEWALS.into()));
    section.expect("missed", AtMost(0.0));
    Ok(())
}

async fn count_losses(
    section: &mut Section,
    fleet: &Fleet,
    clients: &[Redlock],
    count: usize,
    fault: Fault,
) -> Result<()> {
    let guards = lock_all(clients, count).await?;

    fault.inject(fleet, clients[0].config().ttl()).await?;
    // The end of a quarantine belongs to the fault, because all keys are then set again.
    all_vote(&clients[0]).await;
    watch(&guards).await;

    let lost = guards.iter().filter(|guard| guard.is_lost()).count();
    let kept = count - lost;
    let keys = fewest_keys(fleet).await;
    let figures = [("kept", kept as f64), ("lost", lost as f64), ("fewest keys", keys as f64)];
    section.add("guarded", format!("{count}: {fault}"), figures);
    section.expect_exactly("lost", AtMost(0.0));
    section.expect("fewest keys", AtLeast(count as f64));
    Ok(())
}

/// Acquires the locks evenly over the time between two renewals. So renewals are due all the time,
/// as in a service, and a fault meets leases of every age. The clients take turns.
async fn lock_all(clients: &[Redlock], count: usize) -> Result<Vec<Guard>> {
    let taken_over = clients[0].config().ttl() / 3;
    let start = Instant::now();
    let lock = async |task: usize| {
        let mut guards = Vec::new();
        for lease in (task..count).step_by(TASKS) {
            sleep_until(start + taken_over.mul_f64(lease as f64 / count as f64)).await;
            let client = &clients[lease % clients.len()];
            let lock = client.lock(format!("lease:{lease}")).wait(MAX_WAIT);
            guards.push(lock.await?);
        }
        Result::Ok(guards)
    };
    let guards = try_join_all((0..TASKS).map(lock)).await?;
    Ok(guards.into_iter().flatten().collect())
}

/// Watches the leases until each has had its [`RENEWALS`], or is lost.
async fn watch(guards: &[Guard]) -> Vec<Watched<'_>> {
    let mut leases: Vec<_> = guards.iter().map(Watched::new).collect();
    while !leases.iter().all(Watched::is_settled) {
        // Check only a hundredth of the leases between two pauses. The renewals run on the same
        // threads, and checking all leases at once would delay them.
        for some in leases.chunks_mut(guards.len().div_ceil(100)) {
            some.iter_mut().for_each(Watched::look);
            sleep(Duration::from_millis(10)).await;
        }
    }
    leases
}

/// Counts the renewals of one lease. A renewal is recognized by the remaining time, which has grown
/// since the last look.
struct Watched<'g> {
    guard: &'g Guard,
    remaining: Duration,
    renewals: u32,
    has_missed: bool,
}

impl<'g> Watched<'g> {
    fn new(guard: &'g Guard) -> Self {
        Self { guard, remaining: guard.remaining(), renewals: 0, has_missed: false }
    }

    fn look(&mut self) {
        let remaining = self.guard.remaining();
        self.renewals += u32::from(remaining > self.remaining);
        self.remaining = remaining;
        self.has_missed |= self.guard.state() != LeaseState::Held;
    }

    fn is_settled(&self) -> bool {
        self.renewals >= RENEWALS || self.guard.is_lost()
    }
}

/// Returns the number of locked keys on the server that has the fewest.
async fn fewest_keys(fleet: &Fleet) -> usize {
    let keys = join_all(fleet.iter().map(|server| server.keys())).await;
    keys.iter().map(Vec::len).min().unwrap_or_default()
}

/// Returns the memory of all servers together.
async fn used_memory(fleet: &Fleet) -> f64 {
    let used = join_all(fleet.iter().map(|server| server.used_memory())).await;
    used.into_iter().sum::<u64>() as f64
}
