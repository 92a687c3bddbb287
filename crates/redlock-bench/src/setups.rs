//! The default mode on a cluster, on a server with a memory limit and on one that has evicted keys,
//! compared with one server without a limit.

use redlock_tests::{Fleet, RedisCluster, RedisServer, keep_copies};

use crate::contender::{Contender, Library};
use crate::goal::Bound::AtLeast;
use crate::interleave::interleave;
use crate::load::{Figures, load, warm_up};
use crate::report::Section;
use crate::{Result, Scale};

/// This limit is far more than the locks need, so that the server evicts nothing.
const MEMORY_LIMIT: u64 = 1 << 30;

const TASKS: [usize; 4] = [1, 16, 64, 256];

/// The goals apply only to loads with at least this many tasks, which are enough to keep the server
/// busy.
const BUSY_FROM: usize = 64;

/// The index of the server without a limit.
const REFERENCE: usize = 0;

const HAS_EVICTED: &str = "has evicted";

const RATE: &str = "locks/one server";

pub(crate) async fn measure(scale: &Scale) -> Result<Section> {
    let mut section = Section::new("the default mode on other kinds of servers");
    let single = Fleet::start(1).await;
    let cluster = RedisCluster::start().await;
    let evicts = RedisServer::options().maxmemory(MEMORY_LIMIT, "volatile-lru");
    let limited = Fleet::start_with(1, evicts.clone()).await;
    let evicted = Fleet::start_with(1, evicts).await;
    // Each setup has its name, its URLs, its server processes, and the lowest acceptable rate of
    // locks as a fraction of the rate on one server.
    let setups: [(_, _, Vec<&RedisServer>, _); 4] = [
        ("one server", single.urls(), single.iter().collect(), None),
        ("cluster", vec![cluster.url()], cluster.iter().collect(), Some(0.9)),
        ("volatile-lru", limited.urls(), limited.iter().collect(), Some(0.8)),
        (HAS_EVICTED, evicted.urls(), evicted.iter().collect(), Some(0.45)),
    ];
    let mut contenders = Vec::new();
    for (name, urls, servers, _) in &setups {
        let contender = Contender::connect(Library::Guarded, urls).await?;
        if *name == HAS_EVICTED
            && let Contender::Ours(redlock) = &contender
        {
            keep_copies(&evicted, redlock).await;
        }
        warm_up(servers.iter().copied(), &contender).await?;
        contenders.push(contender);
    }
    for &tasks in scale.only.tasks.as_deref().unwrap_or(&TASKS) {
        let rounds = interleave(setups.len(), scale.rounds, async |index| {
            load(setups[index].2.iter().copied(), &contenders[index], tasks, scale.length).await
        });
        let rounds = rounds.await?;
        for (index, (name, _, _, least)) in setups.iter().enumerate() {
            let median = |of: fn(&Figures) -> f64| rounds.median(index, of);
            section.add(
                *name,
                format!("{tasks} task(s)"),
                [
                    (RATE, rounds.ratio(index, REFERENCE, |figures| figures.cycles_per_second)),
                    ("locks/s", median(|figures| figures.cycles_per_second)),
                    ("p50 µs", median(|figures| figures.p50_micros)),
                    ("client µs", median(|figures| figures.client_cpu_micros)),
                    ("server µs", median(|figures| figures.server_cpu_micros)),
                ],
            );
            if tasks >= BUSY_FROM
                && let Some(least) = *least
            {
                section.expect(RATE, AtLeast(least));
            }
        }
    }
    Ok(section)
}
