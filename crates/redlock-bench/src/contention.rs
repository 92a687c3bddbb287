//! Many clients compete for one key. Each client locks the key once, and holds it for 5 ms.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlock_core::Redlock;
use redlock_tests::{Fleet, Monitor};
use tokio::time::sleep;

use crate::contender::{Library, connect_patiently};
use crate::goal::Bound::AtMost;
use crate::interleave::{interleave, median};
use crate::report::Section;
use crate::{Result, Scale};

const CLIENTS: usize = 64;
const HOLD: Duration = Duration::from_millis(5);

/// How long a client waits for the key, and how long `Redlock::shutdown` waits for the releases at the
/// end of a run. The time is long enough for every client to get the key.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The measured cases. The first number says how many `Redlock`s the clients share: each has its
/// own wait queue, like a separate process. The second is the most commands that one lock may cost.
const QUEUES: [(usize, f64); 2] = [(1, 10.0), (8, 21.0)];

const TIME: &str = "time/ideal";
const HAND_OFF: &str = "hand-off ms";
const COMMANDS: &str = "commands";

/// The figures of one run.
struct Run {
    time_to_ideal: f64,
    /// The median time between the end of a hold and the start of the next one.
    hand_off_millis: f64,
    /// Commands that clients sent. Commands of scripts are not included.
    commands_per_lock: f64,
}

pub(crate) async fn measure(scale: &Scale) -> Result<Section> {
    let fleet = Fleet::start(3).await;
    let mut section = Section::new(format!("{CLIENTS} clients hold one key for {HOLD:?} each"));
    let rounds = interleave(QUEUES.len(), scale.rounds, async |index| {
        contend(&fleet, QUEUES[index].0).await
    });
    let rounds = rounds.await?;
    for (index, (queues, commands)) in QUEUES.into_iter().enumerate() {
        section.add(
            "guarded",
            format!("{queues} queue(s)"),
            [
                (TIME, rounds.median(index, |run| run.time_to_ideal)),
                (HAND_OFF, rounds.median(index, |run| run.hand_off_millis)),
                (COMMANDS, rounds.median(index, |run| run.commands_per_lock)),
            ],
        );
        section.expect(TIME, AtMost(1.15));
        section.expect(HAND_OFF, AtMost(1.5));
        section.expect(COMMANDS, AtMost(commands));
    }
    Ok(section)
}

async fn contend(fleet: &Fleet, queues: usize) -> Result<Run> {
    let mut all = Vec::new();
    for _ in 0..queues {
        all.push(connect_patiently(&fleet.urls(), Library::Guarded).await?);
    }
    let monitor = Monitor::start(fleet).await;
    let start = Instant::now();
    let clients = (0..CLIENTS).map(|client| tokio::spawn(hold(all[client % queues].clone())));
    let mut holds = Vec::new();
    for held in join_all(clients).await {
        holds.push(held??);
    }
    for redlock in all {
        if redlock.shutdown(MAX_WAIT).await.unreleased > 0 {
            return Err("a key was left behind".into());
        }
    }
    let commands: u64 = monitor.commands(fleet).await.values().sum();
    holds.sort_unstable();
    let held: Duration = holds.iter().map(|(from, until)| *until - *from).sum();
    let took = holds.last().map_or(start, |(_, until)| *until) - start;
    let between = holds.windows(2).map(|two| two[1].0.saturating_duration_since(two[0].1));
    Ok(Run {
        time_to_ideal: took.div_duration_f64(held),
        hand_off_millis: median(between.map(|between| between.as_secs_f64() * 1e3)),
        commands_per_lock: commands as f64 / CLIENTS as f64,
    })
}

/// Holds the key once. Returns the start and the end.
async fn hold(redlock: Redlock) -> Result<(Instant, Instant)> {
    let guard = redlock.lock("order").wait(MAX_WAIT).await?;
    let from = Instant::now();
    sleep(HOLD).await;
    let until = Instant::now();
    guard.release().await;
    Ok((from, until))
}
