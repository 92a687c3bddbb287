//! The bounds on waiting that the guide promises, each with its cause.

use std::ops::Range;

use redlock_core::ErrorKind;

use super::{Answer, Call, Kind, Millis, Run};

/// Two delays of 100 ms can follow each other. They are the time until the next poll, a pause for
/// other processes, or the deadlines of an attempt and its release on a dead server.
const MARGIN: Millis = 200;

/// A scan, the writer key, another scan and the attempts, some of them with a second proposal of a
/// fencing token.
const ROUND_TRIPS: Millis = 10;

/// A slot that another process takes first costs an attempt, its release and a new read, each of
/// which may wait for the batch before it.
const ROUND_TRIPS_OF_A_LOST_RACE: Millis = 4;

/// The sum of the pauses of the default retries.
const RETRIES: Millis = 350;

impl Run {
    /// Describes the worst violation of each bound.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        let Self { workload, calls } = self;
        let timeline = Timeline::of(calls);
        let distances = workload.processes.iter().map(|process| process.distance);
        // Timers count whole milliseconds.
        let round_trip = distances.map(|distance| 2 * distance).fold(1, Millis::max);
        let margin = MARGIN + ROUND_TRIPS * round_trip;
        let lost_races = |kind: Kind| match kind {
            Kind::Permit(_) | Kind::Read if workload.processes.len() > 1 => {
                kind.slots().len() as Millis * ROUND_TRIPS_OF_A_LOST_RACE * round_trip
            }
            _ => 0,
        };
        // A process learns of a writer when one of its readers is denied, so each loop of reads may
        // begin once more.
        let reads = calls.iter().filter(|call| call.request.kind == Kind::Read);
        let longest_read = reads.map(|call| call.request.hold).max().unwrap_or(0);
        let worst = |what: &str, measure: &dyn Fn(&Call) -> (Millis, Millis)| {
            let measured = calls.iter().map(|call| (measure(call), call));
            let beyond = measured.filter(|((time, bound), _)| time > bound);
            let ((time, bound), call) = beyond.max_by_key(|(measured, _)| *measured)?;
            Some(format!("{what} {time} ms, above the bound of {bound} ms: {call:?}"))
        };
        let has_failed = |call: &&Call| match call.answer {
            Answer::Refused(kind) => kind != ErrorKind::Contended,
            _ => false,
        };
        let violations = [
            worst("late by", &|call| (lateness(call), margin + lost_races(call.request.kind))),
            worst("unused for", &|call| (timeline.unused(call), margin)),
            worst("overtaken for", &|call| {
                (timeline.overtaken(call, calls), margin + longest_read)
            }),
            calls
                .iter()
                .find(has_failed)
                .map(|call| format!("failed on a healthy majority: {call:?}")),
        ];
        violations.into_iter().flatten().collect()
    }
}

/// How long after the end of its wait a request was answered.
fn lateness(call: &Call) -> Millis {
    // Without a `wait`, each key has the time of the retries in the queue, and again at its front.
    let keys = match call.request.kind {
        Kind::Write => 3,
        Kind::Both => 2,
        Kind::Lock(_) | Kind::Permit(_) | Kind::Read => 1,
    };
    call.waited().saturating_sub(call.request.wait.unwrap_or(keys * 2 * RETRIES))
}

/// The state of a run in each millisecond.
struct Timeline {
    /// A bit for each key or slot that a caller holds.
    held: Vec<u128>,
    /// The number of writers and `lock_all`s that wait. They keep the keys that they have.
    collecting: Vec<usize>,
}

impl Timeline {
    /// Panics if a key or slot has two holders.
    fn of(calls: &[Call]) -> Self {
        let end = calls.iter().map(|call| hold(call).end).max().unwrap_or(0);
        let mut held = vec![0; end];
        let mut collecting = vec![0; end];
        for call in calls {
            if let Answer::Granted(slots) = &call.answer {
                for held in &mut held[hold(call)] {
                    assert_eq!(*held & bits(slots), 0, "a second holder: {call:?}");
                    *held |= bits(slots);
                }
            }
            if matches!(call.request.kind, Kind::Both | Kind::Write) {
                collecting[wait(call)].iter_mut().for_each(|count| *count += 1);
            }
        }
        Self { held, collecting }
    }

    /// The longest time for which a request waited while one and the same key or slot would have
    /// served it.
    fn unused(&self, call: &Call) -> Millis {
        let kind = call.request.kind;
        let slots = bits(&kind.slots());
        let usable = |at: usize| match kind {
            Kind::Both | Kind::Write if self.held[at] != 0 => 0,
            Kind::Lock(0) | Kind::Read if self.held[at] != 0 && self.collecting[at] > 0 => 0,
            _ => slots & !self.held[at],
        };
        let mut since = [0; 128];
        let mut before = 0;
        let mut longest = 0;
        for at in wait(call).start..=wait(call).end {
            let now = if at < wait(call).end { usable(at) } else { 0 };
            while now != before {
                let slot = (now ^ before).trailing_zeros() as usize;
                match now & 1 << slot {
                    0 => longest = longest.max(at - since[slot]),
                    _ => since[slot] = at,
                }
                before ^= 1 << slot;
            }
        }
        longest as Millis
    }

    /// For how long new readers were served first, once a request was the only writer.
    fn overtaken(&self, writer: &Call, calls: &[Call]) -> Millis {
        if writer.request.kind != Kind::Write {
            return 0;
        }
        let last_rival = wait(writer).rfind(|at| self.collecting[*at] > 1);
        let earlier =
            calls.iter().filter(|call| call.is_granted() && call.answered_at < writer.answered_at);
        let (writers, readers): (Vec<_>, Vec<_>) =
            earlier.partition(|call| call.request.kind == Kind::Write);
        let alone_from = writers
            .into_iter()
            .map(|call| hold(call).end)
            .chain(last_rival)
            .fold(wait(writer).start, usize::max);
        let last_reader = readers.iter().map(|call| call.request.at).max();
        last_reader.unwrap_or(0).saturating_sub(alone_from as Millis)
    }
}

const fn wait(call: &Call) -> Range<usize> {
    call.request.at as usize..call.answered_at as usize
}

const fn hold(call: &Call) -> Range<usize> {
    call.answered_at as usize..(call.answered_at + call.request.hold) as usize
}

const fn bits(slots: &Range<u32>) -> u128 {
    (1 << slots.end) - (1 << slots.start)
}
