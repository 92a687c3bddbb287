//! A model of a single server that evicts keys.
//!
//! A server does not say which keys it has evicted, only how many. So the record of the server
//! keeps that count, and a client reads the count after its vote. The first call of the quarantine
//! script that finds another count begins a quarantine, and leaves a *notice* in the record. From
//! then on each lock also has an *entry* in the record, which has no time to live, and clients read
//! the notice instead of the count. Holders set their keys again during the quarantine, with
//! entries. So when it ends, every valid lock has an entry, and further evictions do not matter.
//!
//! Processes of version 0.2.2 know no entries. Their script replaces a notice with a quarantine,
//! and begins that quarantine again at each eviction. They are the only way in which this model
//! loses a notice, so they also stand for a server that evicts its record (M84).
//!
//! A durable server keeps its record through a restart, but not its count. So a quarantine follows
//! if the server may evict, or if it has a notice. Entries end with a quarantine if the server
//! can't evict, and has evicted nothing since its start: each valid lock was reclaimed in this run
//! then, and still has its key. The operator may change the policy at any time, but does not
//! restart without it while an eviction is still unnoticed.
//!
//! These quarantines leave the counters and the incarnation in place, so that they do not stop
//! processes that accept evictions. The server therefore still runs the votes of open connections,
//! and only the witness makes them void.
//!
//! After a failover, no key is set again until all processes have left the previous server. An
//! eviction must not extend that time, or steady eviction would end all held locks. It must not
//! shorten that time either.
//!
//! Each client has one token. It may extend its key without a lease, as `adopt` and a repair do,
//! and its reclaims may arrive after its lease. The answers to reclaims take no time here.
//! [`reclaim`](super::reclaim) has those that arrive late.

use std::fmt;
use std::mem::take;

use super::mutant::Mutant;
use super::search::Protocol;

/// The time to live of a key, and for how long processes may use the previous server, in ticks.
const TTL: u8 = 2;
const LEAVING: u8 = 3;

/// The protocol, and the limits of the search.
#[derive(Clone, Debug)]
pub struct Evictions {
    /// The versions of up to three clients.
    pub versions: &'static [Version],
    /// The most evictions.
    pub evictions: u8,
    /// Whether another server may take over, once.
    pub fails_over: bool,
    /// The most restarts of a durable server. With any, its operator also changes its policy and
    /// resets its statistics.
    pub restarts: u8,
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// The version of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// It keeps entries, and ends them.
    New,
    /// Version 0.2.2.
    Old,
}

/// The client that has a key or an entry, and its life.
type Lock = Option<(usize, u8)>;

/// Everything that affects the next steps. Times are the ticks that are left.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    key: Lock,
    copy: Lock,
    /// The count of evictions in all runs of the server.
    evicted: u8,
    /// The count of evictions in the record.
    recorded: u8,
    /// The id of the notice.
    notice: Option<u8>,
    /// Changes when the counters are deleted.
    incarnation: u8,
    /// `None`: the server is open.
    quarantine: Option<u8>,
    /// The time for which the server sets no key again.
    blocked: u8,
    has_failed_over: bool,
    /// The time for which the previous server grants locks, and the life of its lock.
    previous: (u8, u8),
    run: Run,
    clients: [Client; 3],
}

/// The process of a durable server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Run {
    restarts: u8,
    /// The next call of the script begins a quarantine because of the restart.
    is_suspect: bool,
    has_noeviction: bool,
    /// Its statistics show an eviction.
    shows_eviction: bool,
    was_reset: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Client {
    /// The incarnation in the last report of an open server, and what the witness has to find.
    report: Option<(u8, Expected)>,
    /// The validity of a vote whose witness is not read yet.
    vote: Option<u8>,
    /// With [`Mutant::EvictionsFirst`]: it has read the witness for its next vote.
    has_compared: bool,
    lease: u8,
    /// It has set the missing key of this lease again.
    has_reclaimed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Expected {
    Count(u8),
    Notice(u8),
}

impl Client {
    fn keeps_copies(self) -> bool {
        matches!(self.report, Some((_, Expected::Notice(_))))
    }
}

/// A step of the model. The numbers are those of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A tick of time.
    Tick,
    /// The server evicts the key of the lock.
    EvictLock,
    /// The server evicts a key of another program.
    EvictOther,
    /// The server evicts its record, and a process begins a quarantine.
    EvictRecord,
    /// A server without the lock takes over, and its quarantine begins.
    FailOver,
    /// The server restarts with its data.
    Restart,
    /// The operator turns eviction off or on.
    ChangePolicy,
    /// The operator resets the statistics while locks have entries.
    ResetStatistics,
    /// A client reads the state of the server.
    Read(usize),
    /// A client ends the quarantine.
    EndQuarantine(usize),
    /// The server runs an acquisition.
    Acquire(usize),
    /// The same, behind a read of the state in the same batch. The batch was written by the earlier
    /// report.
    ReadAndAcquire(usize),
    /// The server runs an extension.
    Extend(usize),
    /// A client compares the witness with its report.
    Compare(usize),
    /// The quarantine script sets the key of a client again.
    Reclaim(usize),
    /// A client releases the lock, or the key of a failed attempt.
    Release(usize),
    /// A client acquires the lock on the previous server.
    LockPrevious(usize),
}

fn is_of(lock: Lock, client: usize) -> bool {
    lock.is_some_and(|(holder, _)| holder == client)
}

fn is_of_another(lock: Lock, client: usize) -> bool {
    lock.is_some() && !is_of(lock, client)
}

impl Evictions {
    fn has(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn length(&self) -> u8 {
        TTL + if self.fails_over { LEAVING } else { 0 }
    }

    /// The first step of each call of the quarantine script. Returns the notice, if the client
    /// knows notices.
    fn call_script(&self, state: &mut State, client: usize) -> Option<u8> {
        let is_suspect = take(&mut state.run.is_suspect);
        let has_evicted = state.evicted != state.recorded;
        state.recorded = state.evicted;
        let is_new = self.versions[client] != Version::Old;
        let begins = match state.notice {
            Some(_) => !is_new,
            None => has_evicted,
        };
        if begins || is_suspect {
            state.notice = is_new.then_some(state.evicted);
            let is_skipped = self.has(Mutant::CopiesWithoutQuarantine)
                || self.has(Mutant::FurtherEvictionIgnored) && state.quarantine.is_some();
            if !is_skipped {
                state.quarantine = Some(self.length());
            }
            if self.has(Mutant::EvictionEndsLeaving) {
                state.blocked = 0;
            }
        }
        state.notice.filter(|_| is_new)
    }

    fn read(&self, state: &mut State, client: usize) {
        let notice = self.call_script(state, client);
        let expected = notice.map_or(Expected::Count(state.evicted), Expected::Notice);
        let report = state.quarantine.is_none().then_some((state.incarnation, expected));
        state.clients[client].report = report;
    }

    fn acquire(state: &mut State, client: usize, keeps_copies: bool) {
        if keeps_copies && state.copy.is_some() {
            state.key = state.key.or(state.copy);
        } else if state.key.is_none() {
            Self::grant(state, client, keeps_copies);
        }
    }

    fn grant(state: &mut State, client: usize, keeps_copies: bool) {
        state.key = Some((client, TTL));
        if keeps_copies {
            state.copy = state.key;
        }
        let client = &mut state.clients[client];
        if client.has_compared {
            client.lease = TTL;
            client.has_compared = false;
        } else {
            client.vote = Some(TTL);
        }
    }

    fn is_confirmed(&self, state: &State, client: usize) -> bool {
        let Some((incarnation, expected)) = state.clients[client].report else { return false };
        incarnation == state.incarnation
            && match expected {
                Expected::Count(count) => count == state.evicted,
                Expected::Notice(id) => state.notice == Some(id) || self.has(Mutant::NoticeUnread),
            }
    }

    fn end_quarantine(&self, state: &mut State, client: usize) {
        self.call_script(state, client);
        let Run { has_noeviction, shows_eviction, was_reset, .. } = state.run;
        let ends_copies = self.versions[client] == Version::New
            && has_noeviction
            && (!shows_eviction || self.has(Mutant::CopiesEndAfterEviction))
            && (!was_reset || self.has(Mutant::CopiesEndAfterReset));
        if state.quarantine.take_if(|left| *left == 0).is_some() && ends_copies {
            state.notice = None;
        }
    }

    fn restart(&self, state: &mut State) {
        let Run { restarts, has_noeviction, is_suspect, .. } = state.run;
        if has_noeviction && self.has(Mutant::CopiesEndAtRestart) {
            state.notice = None;
        }
        let hides_eviction = !has_noeviction && !self.has(Mutant::RestartHidesEviction);
        let is_suspect = is_suspect || hides_eviction || state.notice.is_some();
        state.run = Run { restarts: restarts + 1, is_suspect, has_noeviction, ..Run::default() };
        state.recorded = state.evicted;
        for client in &mut state.clients {
            client.report = None;
            client.vote = None;
        }
    }

    fn lose_record(&self, state: &mut State) {
        state.copy = None;
        state.notice = None;
        state.recorded = state.evicted;
        state.quarantine = Some(self.length());
        state.incarnation += 1;
    }
}

impl Protocol for Evictions {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        State::default()
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        steps.push(Step::Tick);
        if state.evicted < self.evictions && !state.run.has_noeviction {
            steps.push(Step::EvictOther);
            steps.extend(state.key.map(|_| Step::EvictLock));
            steps.extend(state.notice.filter(|_| !self.fails_over).map(|_| Step::EvictRecord));
        }
        if self.restarts > 0 {
            steps.push(Step::ChangePolicy);
            steps.extend(state.notice.map(|_| Step::ResetStatistics));
            let is_noticed = state.evicted == state.recorded || state.notice.is_some();
            if state.run.restarts < self.restarts && (is_noticed || !state.run.has_noeviction) {
                steps.push(Step::Restart);
            }
        }
        if self.fails_over && !state.has_failed_over {
            steps.push(Step::FailOver);
        }
        for (index, client) in state.clients.iter().enumerate().take(self.versions.len()) {
            if client.vote.is_some() {
                steps.push(Step::Compare(index));
                continue;
            }
            steps.extend([Step::Read(index), Step::Reclaim(index), Step::Release(index)]);
            if state.quarantine == Some(0) {
                steps.push(Step::EndQuarantine(index));
            }
            if client.lease == 0 && matches!(state.previous, (1.., 0)) {
                steps.push(Step::LockPrevious(index));
            }
            if self.has(Mutant::EvictionsFirst) && !client.has_compared {
                steps.push(Step::Compare(index));
            } else if client.report.is_some() {
                steps.push(Step::Extend(index));
                if client.lease == 0 {
                    steps.extend([Step::Acquire(index), Step::ReadAndAcquire(index)]);
                }
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        let less = |ticks: u8| ticks.saturating_sub(1);
        let evicts = matches!(step, Step::EvictLock | Step::EvictOther | Step::EvictRecord);
        state.run.shows_eviction |= evicts;
        match *step {
            Step::Tick => {
                for lock in [&mut state.key, &mut state.copy] {
                    *lock = lock.map(|(holder, left)| (holder, less(left)));
                    *lock = lock.filter(|(_, left)| *left > 0);
                }
                state.quarantine = state.quarantine.map(less);
                state.blocked = less(state.blocked);
                state.previous = (less(state.previous.0), less(state.previous.1));
                for client in &mut state.clients {
                    client.vote = client.vote.map(less).filter(|left| *left > 0);
                    client.lease = less(client.lease);
                    client.has_reclaimed &= client.lease > 0;
                }
            }
            Step::EvictLock => {
                state.key = None;
                state.evicted += 1;
            }
            Step::EvictOther => state.evicted += 1,
            Step::EvictRecord => {
                state.evicted += 1;
                self.lose_record(&mut state);
            }
            Step::FailOver => {
                let is_intact = state.evicted == state.recorded || state.notice.is_some();
                if state.quarantine.is_none() && is_intact {
                    let lives = [state.key, state.copy].map(|lock| lock.map_or(0, |lock| lock.1));
                    state.previous = (LEAVING, lives[0].max(lives[1]));
                }
                self.lose_record(&mut state);
                state.key = None;
                state.blocked = LEAVING;
                state.has_failed_over = true;
            }
            Step::Restart => self.restart(&mut state),
            Step::ChangePolicy => state.run.has_noeviction ^= true,
            Step::ResetStatistics => {
                state.run.shows_eviction = false;
                state.run.was_reset = true;
            }
            Step::Read(index) => self.read(&mut state, index),
            Step::EndQuarantine(index) => self.end_quarantine(&mut state, index),
            Step::Acquire(index) => {
                let keeps_copies = state.clients[index].keeps_copies();
                Self::acquire(&mut state, index, keeps_copies);
            }
            Step::ReadAndAcquire(index) => {
                let kept_copies = state.clients[index].keeps_copies();
                self.read(&mut state, index);
                Self::acquire(&mut state, index, kept_copies);
                let client = &mut state.clients[index];
                if client.keeps_copies() != kept_copies && !self.has(Mutant::VoteWithoutCopy) {
                    client.vote = None;
                }
            }
            Step::Extend(index) => {
                let keeps_copies = state.clients[index].keeps_copies();
                let trusts_key = self.has(Mutant::ExtensionTrustsKey) && state.key.is_some();
                let locks = [state.key, state.copy.filter(|_| keeps_copies && !trusts_key)];
                if locks.iter().any(|lock| is_of(*lock, index))
                    && !locks.iter().any(|lock| is_of_another(*lock, index))
                {
                    Self::grant(&mut state, index, keeps_copies);
                }
            }
            Step::Compare(index) => {
                let is_confirmed = self.is_confirmed(&state, index);
                let client = &mut state.clients[index];
                match client.vote.take() {
                    Some(left) if is_confirmed => client.lease = client.lease.max(left),
                    Some(_) => {}
                    None => client.has_compared = is_confirmed,
                }
            }
            Step::Reclaim(index) => {
                let keeps_copies = self.call_script(&mut state, index).is_some();
                let reads_copy = keeps_copies && !self.has(Mutant::ReclaimIgnoresCopy);
                let is_taken = is_of_another(state.key, index)
                    || reads_copy && is_of_another(state.copy, index);
                if state.blocked == 0 && !is_taken {
                    let client = &mut state.clients[index];
                    if client.lease > 0 {
                        client.lease = TTL;
                        client.has_reclaimed |= state.key.is_none();
                    }
                    state.key = Some((index, TTL));
                    if keeps_copies && !self.has(Mutant::ReclaimWithoutCopy) {
                        state.copy = state.key;
                    }
                }
            }
            Step::Release(index) => {
                let client = &mut state.clients[index];
                client.lease = 0;
                client.has_reclaimed = false;
                let has_key = is_of(state.key, index);
                let has_copy =
                    is_of(state.copy, index) || has_key && self.has(Mutant::ReleaseTrustsKey);
                state.key = state.key.filter(|_| !has_key);
                state.copy = state.copy.filter(|_| !(has_copy && client.keeps_copies()));
            }
            Step::LockPrevious(index) => {
                state.previous.1 = TTL;
                state.clients[index].lease = TTL;
            }
        }
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        let holders = state.clients.iter().filter(|client| client.lease > 0);
        (holders.count() > 1).then_some("two clients hold the lock")
    }

    /// A holder has kept its lock through all evictions and their quarantine. Only its entry is
    /// left, if it can have one. On a durable server, entries have ended while a holder has kept
    /// its lock.
    fn is_witness(&self, state: &State) -> bool {
        if self.restarts > 0 {
            let run = Run { restarts: self.restarts, has_noeviction: true, ..Run::default() };
            return state.run == run
                && (state.notice, state.quarantine, state.incarnation) == (None, None, 0)
                && state.clients.iter().any(|client| client.has_reclaimed)
                && state.copy.is_some();
        }
        state.recorded == self.evictions
            && state.quarantine.is_none()
            && state.has_failed_over == self.fails_over
            && state.clients.iter().any(|client| client.has_reclaimed)
            && (state.key.is_none() || !self.versions.contains(&Version::New))
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        let name = |client: usize| {
            let version = match self.versions[client] {
                Version::New => "",
                Version::Old => " (0.2.2)",
            };
            format!("{}{version}", ["A", "B", "C"][client])
        };
        match *step {
            Step::Tick => "a tick passes".into(),
            Step::EvictLock => "the server evicts the key of the lock".into(),
            Step::EvictOther => "the server evicts another key".into(),
            Step::EvictRecord => "the server evicts its record".into(),
            Step::FailOver => "a server without the lock takes over".into(),
            Step::Restart => "the server restarts with its data".into(),
            Step::ChangePolicy if before.run.has_noeviction => "eviction is turned on".into(),
            Step::ChangePolicy => "eviction is turned off".into(),
            Step::ResetStatistics => "the statistics are reset".into(),
            Step::Read(client) => format!("{} reads the state of the server", name(client)),
            Step::EndQuarantine(client) => format!("{} tries to open the server", name(client)),
            Step::Acquire(client) => format!("{} tries to set the key", name(client)),
            Step::ReadAndAcquire(client) => {
                format!("{} reads the state and tries to set the key, in one batch", name(client))
            }
            Step::Extend(client) => format!("{} tries to extend the key", name(client)),
            Step::Compare(client) => format!("{} reads the witness", name(client)),
            Step::Reclaim(client) => format!("{} reclaims the key", name(client)),
            Step::Release(client) => format!("{} releases the key", name(client)),
            Step::LockPrevious(client) => {
                format!("{} HOLDS the lock on the previous server", name(client))
            }
        }
    }
}

impl fmt::Display for Evictions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failover = if self.fails_over { ", a failover" } else { "" };
        let versions = format!("{:?}", self.versions).to_lowercase();
        write!(f, "of 1, {versions}, evictions {}{failover}", self.evictions)?;
        match self.restarts {
            0 => Ok(()),
            restarts => write!(f, ", durable restarts {restarts}"),
        }
    }
}
