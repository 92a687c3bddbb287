//! A model of requests that take several keys one after the other, and wait without a limit.
//!
//! Each lock is one atomic step here. All requests are in one process, so a request also needs the
//! ticket of a wait queue before it can try a key.
//!
//! A list with aliases waits only while it holds nothing, although busy keys can starve it. The
//! search shows why: in the order of its names it deadlocks with a list of hashes (M154), and in the
//! order of its hashes it deadlocks with `LockScope::lock_all` and with a list of `Key::new` (M157).

use std::fmt;

use super::mutant::Mutant;
use super::search::Protocol;

/// The keys, a bit for each, in the order of their bytes. The hashes of two names can have the
/// opposite order of the names.
const NAME_A: u8 = 1 << 0;
const NAME_B: u8 = 1 << 1;
const HASH_B: u8 = 1 << 2;
const HASH_A: u8 = 1 << 3;
const WRITER_KEY: u8 = 1 << 4;
const SLOT: u8 = 1 << 5;

/// What a request locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Name A with its alias.
    Name,
    /// Both names with their aliases.
    Names,
    /// The hashes of both names, as a key function or a `Locked` with `Key::hashed` has them.
    Hashes,
    /// Both names and their hashes as four locks in the order of their bytes, as
    /// `LockScope::lock_all` or a `Locked` with strings takes them.
    Forms,
    /// Both names without their aliases, as a list of `Key::new` has them.
    Exact,
    /// The key of name A alone.
    Ordinary,
    /// A writer of that key.
    Writer,
    /// A writer of version 0.3.0.
    OldWriter,
    /// A reader of that key.
    Reader,
}

impl Request {
    fn excludes(self, other: Self) -> bool {
        self == Self::Writer
            && matches!(other, Self::Ordinary | Self::Writer | Self::OldWriter | Self::Reader)
    }
}

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Lists {
    /// The requests, each of which is made once.
    pub requests: &'static [Request],
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// How far a request has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Progress {
    /// The index of the lock that it takes first.
    first: usize,
    locks: usize,
    tickets: u8,
    keys: u8,
    has_ended: bool,
}

/// A step of the model. The number is a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// It gets the ticket for its next lock.
    Enter(usize),
    /// It gets that lock.
    Lock(usize),
    /// It finds its next lock busy, releases the others, and begins again with the busy one.
    Restart(usize),
    /// It ends, and releases its locks.
    End(usize),
}

impl Lists {
    /// The keys of each lock of a request.
    fn locks_of(&self, request: usize) -> &'static [u8] {
        match self.requests[request] {
            Request::Name => &[NAME_A | HASH_A],
            Request::Names if self.mutant == Some(Mutant::AliasesWaitInOrderOfHashes) => {
                &[NAME_B | HASH_B, NAME_A | HASH_A]
            }
            Request::Names => &[NAME_A | HASH_A, NAME_B | HASH_B],
            Request::Hashes => &[HASH_B, HASH_A],
            Request::Forms => &[NAME_A, NAME_B, HASH_B, HASH_A],
            Request::Exact => &[NAME_A, NAME_B],
            Request::Ordinary => &[NAME_A],
            Request::Writer if self.mutant != Some(Mutant::WriterWithoutKey) => {
                &[NAME_A, WRITER_KEY, SLOT]
            }
            Request::Writer | Request::OldWriter => &[WRITER_KEY, SLOT],
            Request::Reader => &[SLOT],
        }
    }

    /// The keys of the next lock of a request, and the key of its wait queue.
    fn next_lock(&self, state: &[Progress], request: usize) -> Option<(u8, u8)> {
        let locks = self.locks_of(request);
        let progress = state[request];
        if progress.locks == locks.len() {
            return None;
        }
        let keys = locks[(progress.first + progress.locks) % locks.len()];
        let queue = match self.mutant {
            Some(Mutant::QueueOfLargerKey) => keys.ilog2(),
            _ => keys.trailing_zeros(),
        };
        Some((keys, 1 << queue))
    }
}

impl Protocol for Lists {
    type State = Vec<Progress>;
    type Step = Step;

    fn begin(&self) -> Self::State {
        vec![Progress::default(); self.requests.len()]
    }

    fn steps(&self, state: &Self::State, steps: &mut Vec<Step>) {
        let tickets = state.iter().fold(0, |all, progress| all | progress.tickets);
        let locked = state.iter().fold(0, |all, progress| all | progress.keys);
        let waits_in_order = matches!(
            self.mutant,
            Some(Mutant::AliasesWaitInOrder | Mutant::AliasesWaitInOrderOfHashes)
        );
        for (request, progress) in state.iter().enumerate().filter(|(_, one)| !one.has_ended) {
            let Some((keys, queue)) = self.next_lock(state, request) else {
                steps.push(Step::End(request));
                continue;
            };
            let only_tries =
                self.requests[request] == Request::Names && progress.locks > 0 && !waits_in_order;
            if tickets & queue == 0 {
                steps.push(Step::Enter(request));
            } else if progress.tickets & queue != 0 && locked & keys == 0 {
                steps.push(Step::Lock(request));
            } else if only_tries {
                steps.push(Step::Restart(request));
            }
        }
    }

    fn take(&self, state: &Self::State, step: &Step) -> Self::State {
        let mut next = state.clone();
        match *step {
            Step::Enter(request) => {
                next[request].tickets |= self.next_lock(state, request).unwrap().1;
            }
            Step::Lock(request) => {
                next[request].keys |= self.next_lock(state, request).unwrap().0;
                next[request].locks += 1;
            }
            Step::Restart(request) => {
                let Progress { first, locks, .. } = state[request];
                let first = (first + locks) % self.locks_of(request).len();
                next[request] = Progress { first, ..Progress::default() };
            }
            Step::End(request) => {
                next[request] = Progress { has_ended: true, ..Progress::default() }
            }
        }
        next
    }

    fn fault(&self, state: &Self::State) -> Option<&'static str> {
        let holders = (0..state.len()).filter(|request| self.next_lock(state, *request).is_none());
        for one in holders.clone() {
            let mut others = holders.clone().filter(|other| *other != one);
            if others.any(|other| self.requests[one].excludes(self.requests[other])) {
                return Some("a writer is not alone");
            }
        }
        let mut steps = Vec::new();
        self.steps(state, &mut steps);
        (steps.is_empty() && !self.is_witness(state)).then_some("the requests wait for each other")
    }

    /// All requests have had their locks.
    fn is_witness(&self, state: &Self::State) -> bool {
        state.iter().all(|progress| progress.has_ended)
    }

    fn describe(&self, before: &Self::State, step: &Step) -> String {
        let name = |request: usize| format!("request {request} ({:?})", self.requests[request]);
        let next = |request: usize| self.next_lock(before, request).unwrap();
        match *step {
            Step::Enter(request) => {
                format!("{} leads queue {:06b}", name(request), next(request).1)
            }
            Step::Lock(request) => format!("{} locks {:06b}", name(request), next(request).0),
            Step::Restart(request) => format!("{} releases all, and begins again", name(request)),
            Step::End(request) => format!("{} ends", name(request)),
        }
    }
}

impl fmt::Display for Lists {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "in lists {:?}", self.requests)
    }
}
