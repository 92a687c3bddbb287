//! The cost of a lock on the servers of a group, and while keys move to another group.

use redlock_core::Config;
use redlock_core::config::Group;
use redlock_tests::Fleet;

use crate::contender::{Contender, connect};
use crate::interleave::interleave;
use crate::load::{Figures, load, warm_up};
use crate::report::Section;
use crate::{Result, Scale};

/// Servers in each group.
const SERVERS: usize = 3;
const TASKS: usize = 64;

const LOADS: [&str; 3] = ["one group", "two groups", "keys move to another group"];
const ONE_GROUP: usize = 0;

pub(crate) async fn measure(scale: &Scale) -> Result<Section> {
    let mut section = Section::new(format!("{SERVERS} servers in a group, {TASKS} tasks"));
    let mut clusters = Vec::new();
    for load in 0..LOADS.len() {
        let fleet = Fleet::start(SERVERS * (load + 1).min(2)).await;
        let urls = fleet.urls();
        let groups = ["a", "b"].into_iter().zip(urls.chunks(SERVERS));
        let mut groups: Vec<_> = groups.map(|(name, urls)| Group::named(name, urls)).collect();
        let config = match load {
            // Every key moves from the first group to the second one.
            2 => Config::cluster(groups.split_off(1)).key_prefix("").previous(groups).epoch(1),
            _ => Config::cluster(groups).key_prefix(""),
        };
        let contender = Contender::Ours(connect(config).await?);
        warm_up(&fleet, &contender).await?;
        clusters.push((fleet, contender));
    }
    let rounds = interleave(LOADS.len(), scale.rounds, async |index| {
        let (fleet, contender) = &clusters[index];
        load(fleet, contender, TASKS, scale.length).await
    });
    let rounds = rounds.await?;
    for (index, name) in LOADS.into_iter().enumerate() {
        let median = |of: fn(&Figures) -> f64| rounds.median(index, of);
        // Every lock uses all servers of its group, so divide by their number to get the CPU time
        // that a lock costs one server.
        let server = median(|figures| figures.server_cpu_micros) / SERVERS as f64;
        section.add(
            "guarded",
            name,
            [
                ("locks/s", median(|figures| figures.cycles_per_second)),
                ("p50/one group", rounds.ratio(index, ONE_GROUP, |figures| figures.p50_micros)),
                ("client µs", median(|figures| figures.client_cpu_micros)),
                ("server µs", server),
                ("most locks/s of a group", 1e6 / server),
            ],
        );
    }
    Ok(section)
}
