//! Random commands for a server and its double.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fastrand::Rng;
use redlock_core::config::{CheckPolicy, Group, Safety, ServerCheck};
use redlock_core::internals::differential::{Op, QuarantineEndReason, Request, Stage};
use redlock_core::locks::Token;
use redlock_core::{Config, Key};

/// The key of the record that a server has about itself.
pub(super) const RECORD: &str = "{redlock}:node";

/// Longer than a short time to live and a short quarantine.
const LONG_ENOUGH: Duration = Duration::from_millis(35);

const SHORT: Duration = Duration::from_millis(20);
const LONG: Duration = Duration::from_hours(1);

/// The entries of the first three share a field of the record. Entries escape `%` and line breaks.
const KEYS: [&str; 6] = ["key 2423", "key 2996", "key 3762", "a\nb", "a%0Ab", "1 c1:1 \0"];
const TOKENS: usize = 10;

/// A page of the server's sweep that is far from those of the [`KEYS`], which are 4, 34, 41 and 63.
pub(super) const FREE_PAGE: u8 = 10;

/// Clients that agree with each other, clients that do not, clients with a later epoch, and those
/// of a resharding.
pub(super) fn clients() -> Vec<Config> {
    let client = || Config::memory().ttl(SHORT).max_ttl(SHORT);
    let guarded = |epoch| client().epoch(epoch).build().unwrap();
    let mut clients = Vec::from([0, 0, 0, 1, 1, 2].map(guarded));
    clients.push(client().check(ServerCheck::Eviction, CheckPolicy::Warn).build().unwrap());
    clients.extend(reshardings());
    clients.push(client().safety(Safety::Plain).build().unwrap());
    clients
}

/// Clients before, during and after a resharding from one group to two. None of them connects to
/// its servers.
fn reshardings() -> [Config; 3] {
    let old = || [Group::from(["redis://a"])];
    let new = || [["redis://a"], ["redis://b"]];
    [
        Config::cluster(old()).key_prefix("").epoch(3),
        Config::cluster(new()).key_prefix("").previous(old()).epoch(4),
        Config::cluster(new()).key_prefix("").epoch(4),
    ]
    .map(|builder| builder.ttl(SHORT).max_ttl(SHORT).build().unwrap())
}

#[derive(Debug)]
pub(super) enum Step {
    Batch {
        client: usize,
        batch: Vec<Request>,
    },
    /// Waits until short times to live have expired.
    Wait(Duration),
    Flush,
    /// The server evicts the keys of all locks.
    Evict,
    /// The server has the data of another one.
    Foreign,
    /// The server restarts without its data.
    Restart,
}

/// Generates the steps.
#[derive(Debug)]
pub(super) struct Plan {
    rng: Rng,
    keys: Vec<Key>,
    tokens: Vec<Token>,
    /// The client that sends most batches.
    preferred: usize,
    clients: usize,
    /// A key expires soon. The next step must wait until it has.
    waiting: bool,
    /// The largest number used for a counter so far.
    largest: u64,
}

impl Plan {
    pub(super) fn new(rng: Rng, clients: usize) -> Self {
        let keys = KEYS.map(|key| Key::new(key).unwrap()).into();
        let token = |token| match token {
            0 => "foreign".parse().unwrap(),
            _ => format!("c{token}:{token:032x}").parse().unwrap(),
        };
        Self {
            rng,
            keys,
            tokens: (0..TOKENS).map(token).collect(),
            preferred: 0,
            clients,
            waiting: false,
            largest: 0,
        }
    }

    pub(super) fn next(&mut self) -> Step {
        if std::mem::take(&mut self.waiting) {
            return Step::Wait(LONG_ENOUGH);
        }
        match self.rng.u16(..2_000) {
            0 => Step::Restart,
            1..=8 => Step::Flush,
            9..=14 => Step::Foreign,
            15..=50 => {
                self.preferred = self.rng.usize(..self.clients);
                Step::Wait(LONG_ENOUGH)
            }
            51..=90 => Step::Evict,
            _ => self.batch(),
        }
    }

    fn batch(&mut self) -> Step {
        let client = match self.rng.u8(..50) {
            0 => self.rng.usize(..self.clients),
            _ => self.preferred,
        };
        let is_plain = client == self.clients - 1;
        if !is_plain && self.rng.u8(..12) == 0 {
            let batch = (0..self.rng.usize(1..3)).map(|_| self.about_state()).collect();
            return Step::Batch { client, batch };
        }
        let size = [1, 2, 8, 40][self.rng.usize(..4)];
        let mut batch = Vec::with_capacity(2 * size);
        for _ in 0..size {
            match self.rng.u8(..12) {
                0 => batch.extend(self.hand_off()),
                1 => batch.extend(self.two_locks()),
                _ => batch.push(self.random_command()),
            }
        }
        // Keys that expire soon come last, so that earlier commands do not depend on the expiry.
        let expires_soon = |random_command: &Request| match random_command.op {
            Op::Acquire { ttl, .. }
            | Op::Extend { ttl }
            | Op::Renew { ttl }
            | Op::Expire { ttl }
            | Op::Restore { ttl } => ttl < Duration::from_secs(1),
            _ => false,
        };
        if is_plain {
            // The plain mode has no counters.
            batch.retain(|random_command| {
                !matches!(random_command.op, Op::Raise { .. } | Op::Count)
            });
        }
        batch.sort_by_key(expires_soon);
        self.waiting = batch.iter().any(expires_soon);
        Step::Batch { client, batch }
    }

    fn random_command(&mut self) -> Request {
        let key = self.keys[self.rng.usize(..KEYS.len())].clone();
        let token = self.tokens[self.rng.usize(..TOKENS)].clone();
        Request { op: self.op(), key, token }
    }

    /// The commands of a hand-off.
    fn hand_off(&mut self) -> [Request; 2] {
        let release = Request { op: Op::Release, ..self.random_command() };
        let acquire = Op::Acquire { ttl: self.ttl(), proposal: self.number() };
        let acquire = Request { op: acquire, key: release.key.clone(), ..self.random_command() };
        [release, acquire]
    }

    /// Two locks of one key with the same proposal, as if the clock of the client did not advance.
    fn two_locks(&mut self) -> [Request; 3] {
        self.largest += 1;
        let acquire = Op::Acquire { ttl: LONG, proposal: self.largest };
        let acquire = Request { op: acquire, ..self.random_command() };
        let release = Request { op: Op::Release, ..acquire.clone() };
        [acquire.clone(), release, acquire]
    }

    /// A command about the server itself.
    fn about_state(&mut self) -> Request {
        let reason =
            [QuarantineEndReason::Due, QuarantineEndReason::Kept, QuarantineEndReason::New]
                [self.rng.usize(..3)];
        let stage =
            [Stage::None, Stage::Previous(3), Stage::Both, Stage::Next][self.rng.usize(..4)];
        let op = match self.rng.u8(..10) {
            0 | 1 => Op::ReadState,
            8 => Op::RefusePrevious,
            9 => Op::AcceptNext { value: self.number(), floor: self.number() * self.rng.u64(..2) },
            // The number of a quarantine that does not exist.
            2 => Op::EndQuarantine {
                number: 1,
                longest: 0,
                value: self.number(),
                floor: 0,
                reason,
                stage,
            },
            // Zero stands for the number of the present quarantine.
            _ => {
                let floor = self.number() * self.rng.u64(..2);
                Op::EndQuarantine {
                    number: 0,
                    longest: 0,
                    value: self.number(),
                    floor,
                    reason,
                    stage,
                }
            }
        };
        Request { op, ..self.random_command() }
    }

    fn op(&mut self) -> Op {
        match self.rng.u16(..1_000) {
            0..=299 => Op::Acquire { ttl: self.ttl(), proposal: self.number() },
            300..=379 => Op::Extend { ttl: self.ttl() },
            380..=419 => Op::Renew { ttl: self.ttl() },
            420..=479 => Op::Restore { ttl: self.ttl() },
            480..=559 => Op::Raise { to: self.number() },
            560..=639 => Op::Count,
            640..=779 => Op::Release,
            780..=879 => Op::ReleaseAndRead,
            880..=909 => Op::Expire { ttl: self.ttl() },
            _ => Op::Inspect,
        }
    }

    /// Mostly minutes to an hour, rarely milliseconds.
    fn ttl(&mut self) -> Duration {
        match self.rng.u16(..1_500) {
            0 => Duration::from_millis(self.rng.u64(15..=20)),
            _ => Duration::from_secs(self.rng.u64(600..=3_600)),
        }
    }

    /// A token or a proposal: a small number, or one close to the present time.
    fn number(&mut self) -> u64 {
        let number = if self.rng.bool() {
            self.rng.u64(..1_000)
        } else {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as u64;
            now.saturating_add_signed(self.rng.i64(-90_000_000..=30_000_000))
        };
        self.largest = self.largest.max(number);
        number
    }
}
