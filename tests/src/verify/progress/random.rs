//! Random workloads.

use fastrand::Rng;
use redlock_core::config::WakeUp;

use super::{Form, Kind, Millis, Process, Request, Workload};

/// All requests arrive within this time.
const LENGTH: Millis = 2_500;

impl Workload {
    /// The workload of a seed. Consecutive seeds have ordinary locks, permits, and readers with
    /// writers. In every second seed, the keys have names with an alias.
    #[must_use]
    pub fn of_seed(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);
        let servers = pick(rng, &[1, 1, 3, 3, 5]);
        let minority_dies_at = (servers > 1 && rng.bool()).then(|| rng.u64(..LENGTH / 2));
        let push = WakeUp::Push;
        let poll = WakeUp::Poll;
        let wake_ups = pick(rng, &[[push, push], [push, push], [push, poll], [poll, poll]]);
        let processes: Vec<_> = (0..rng.usize(1..=4))
            .map(|_| Process {
                distance: pick(rng, &[0, 1, 1, 2, 5]),
                wake_up: pick(rng, &wake_ups),
            })
            .collect();
        let kinds = match seed % 3 {
            0 => vec![Kind::Lock(0), Kind::Lock(0), Kind::Both, Kind::Lock(1)],
            1 => vec![Kind::Permit(pick(rng, &[1, 2, 5, 20, 50]))],
            _ => vec![Kind::Read, Kind::Write, Kind::Read],
        };
        let mut requests = Vec::new();
        for kind in kinds.into_iter().cycle().take(rng.usize(2..=6)) {
            let process = rng.usize(..processes.len());
            let form = match seed % 2 {
                0 => Form::Plain,
                _ => pick(rng, &[Form::Aliased, Form::Hashed]),
            };
            let traffic = traffic(rng, process, kind).into_iter();
            requests.extend(traffic.map(|request| Request { form, ..request }));
        }
        Self { servers, minority_dies_at, processes, requests }
    }
}

/// Similar requests of one process: a burst, a stream or loops.
fn traffic(rng: &mut Rng, process: usize, kind: Kind) -> Vec<Request> {
    let wait = (rng.u8(..6) > 0).then(|| pick(rng, &[0, 1, 14, 100, 1_000, 1_000, 5_000]));
    let hold = pick(rng, &[2, 10, 50, 200, 600]);
    // A write takes 34 locks, so fewer of them keep a run short.
    let count = pick(rng, if kind == Kind::Write { &[1, 1, 3, 12] } else { &[3, 12, 60, 200] });
    let from = rng.u64(..LENGTH / 2);
    let cancels = rng.u8(..4) == 0;
    let (count, spread, loop_until) = match rng.u8(..4) {
        0 => (count, 0, 0),
        1 => (count.min(8), hold, LENGTH.min(from + count * hold)),
        _ => (count, pick(rng, &[LENGTH / 10, LENGTH - from]), 0),
    };
    let request = |_| Request {
        at: from + rng.u64(..=spread),
        cancel_after: (cancels && rng.bool()).then(|| rng.u64(..=2 * hold)),
        loop_until,
        ..Request::new(process, kind, wait, rng.u64(hold / 2..=hold))
    };
    (0..count).map(request).collect()
}

pub(super) fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}
