//! The state of the lease model: three servers, their timers, and up to four attempts.

use super::super::clients::{ATTEMPTS, SERVERS, Set, contains, set_of};

/// Everything that affects the next steps.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) servers: [Server; SERVERS],
    pub(super) attempts: [Attempt; ATTEMPTS],
    pub(super) crashes: u8,
}

/// A server, and its links to the attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Server {
    /// The attempt whose token is under the key.
    pub(super) holder: Option<u8>,
    /// The time until the key expires.
    pub(super) key: Timer,
    /// The time until the quarantine ends. The server votes again at that moment.
    pub(super) quarantine: Timer,
    pub(super) links: [Link; ATTEMPTS],
}

/// A timer on the clock of a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Timer {
    /// The remaining ticks of the clock of the server; 0 if the timer does not run.
    pub(super) left: u8,
    /// The ticks that the clock has gained since the start of the timer.
    pub(super) gained: u8,
}

/// The relation between an attempt and a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Link {
    /// The SET has run. Until then it may be delayed or lost.
    pub(super) acquired: bool,
    /// Nothing was lost since the client learned the id that the raise behind this SET carries.
    pub(super) is_provable: bool,
    /// The raise was answered 1 under that id.
    pub(super) is_proven: bool,
    pub(super) extend: Extend,
    /// A repair is in flight: a SET with this time to live.
    pub(super) repair: Option<u8>,
    /// A release is in flight.
    pub(super) release: bool,
    /// The present validity of the lease relies on this server. Recorded only if extensions reclaim
    /// keys.
    pub(super) has_confirmed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Extend {
    #[default]
    None,
    Sent,
    Done,
    /// The server did not have the key.
    Missed,
}

/// An attempt to lock the key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Attempt {
    pub(super) phase: Phase,
    /// The time since the first command was sent, by the clock of the client.
    pub(super) lease: Stopwatch,
    /// The time since the extension was sent.
    pub(super) extension: Option<Stopwatch>,
    pub(super) extensions: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    #[default]
    Idle,
    Asking,
    Holding,
    Ended,
}

impl Phase {
    pub(super) const fn is_under_way(self) -> bool {
        matches!(self, Self::Asking | Self::Holding)
    }
}

/// The ticks of the clock of a client, and the ticks that it has missed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Stopwatch {
    pub(super) elapsed: u8,
    pub(super) missed: u8,
}

impl Stopwatch {
    pub(super) fn tick(&mut self, is_missed: bool) {
        if is_missed {
            self.missed += 1;
        } else {
            self.elapsed += 1;
        }
    }
}

impl Timer {
    pub(super) const fn new(ticks: u8) -> Self {
        Self { left: ticks, gained: 0 }
    }

    pub(super) const fn is_running(self) -> bool {
        self.left > 0
    }

    /// Advances the clock of the server by one tick.
    fn tick(&mut self) {
        *self = if self.left > 1 { Self { left: self.left - 1, ..*self } } else { Self::new(0) };
    }
}

impl Server {
    /// Advances the clock of the server by one tick.
    pub(super) fn tick(&mut self) {
        self.key.tick();
        if !self.key.is_running() {
            self.holder = None;
        }
        self.quarantine.tick();
    }

    /// The clock of the server gains a tick.
    pub(super) fn gain(&mut self) {
        self.key.gained += 1;
        self.quarantine.gained += 1;
        self.tick();
    }

    /// Whether the clock may gain a tick without exceeding `gain` for any running timer.
    pub(super) fn may_gain(&self, gain: u8) -> bool {
        let timers = [self.key, self.quarantine];
        let is_running = timers.iter().any(|timer| timer.is_running());
        is_running && timers.iter().all(|timer| !timer.is_running() || timer.gained < gain)
    }

    /// Sets the key with the token of `attempt`.
    pub(super) fn put(&mut self, attempt: usize, ticks: u8) {
        self.holder = Some(attempt as u8);
        self.key = Timer::new(ticks);
    }

    /// Deletes the key.
    pub(super) fn delete(&mut self) {
        self.holder = None;
        self.key = Timer::default();
    }

    pub(super) const fn is_voting(&self) -> bool {
        !self.quarantine.is_running()
    }
}

impl State {
    pub(super) fn begin() -> Self {
        Self {
            servers: [Server::default(), Server::default(), Server::default()],
            attempts: [Attempt::default(); ATTEMPTS],
            crashes: 0,
        }
    }

    /// The servers whose link to `attempt` satisfies `is`.
    pub(super) fn servers_where(&self, attempt: usize, is: impl Fn(&Link) -> bool) -> Set {
        set_of(SERVERS, |server| is(&self.servers[server].links[attempt]))
    }

    /// Whether the key of `attempt` was extended on a server that only a repair can have set it on.
    pub(super) fn was_repaired(&self, attempt: usize, ttl: u8) -> bool {
        self.servers.iter().any(|server| {
            let is_ours = server.holder == Some(attempt as u8);
            is_ours && !server.links[attempt].acquired && server.key.left == ttl
        })
    }

    /// The validity of the lease relies on these servers from now on.
    pub(super) fn confirm(&mut self, attempt: usize, by: Set) {
        for (index, server) in self.servers.iter_mut().enumerate() {
            server.links[attempt].has_confirmed = contains(by, index);
        }
    }

    pub(super) fn holding(&self) -> Set {
        set_of(ATTEMPTS, |attempt| self.attempts[attempt].phase == Phase::Holding)
    }

    /// Removes everything without a further effect, so that equivalent states are equal.
    pub(super) fn tidy(&mut self, repairs: bool, reclaims: bool) {
        for (index, attempt) in self.attempts.iter_mut().enumerate() {
            let is_repaired = repairs && attempt.phase == Phase::Holding;
            for server in &mut self.servers {
                let link = &mut server.links[index];
                if attempt.phase == Phase::Ended || attempt.phase == Phase::Holding {
                    link.is_proven = false;
                    link.is_provable = false;
                }
                link.has_confirmed &= attempt.phase == Phase::Holding;
                // Only a repair or a reclaim can set a deleted key with its token again.
                let is_reclaimed =
                    reclaims && (link.extend == Extend::Sent || attempt.phase == Phase::Holding);
                let is_gone = link.acquired && server.holder != Some(index as u8) && !is_reclaimed;
                if is_gone && link.repair.is_none() && !is_repaired {
                    link.release = false;
                    if link.extend == Extend::Sent || attempt.extension.is_none() {
                        link.extend = Extend::None;
                    }
                }
                let is_answered = matches!(link.extend, Extend::Done | Extend::Missed);
                if is_answered && attempt.extension.is_none() {
                    link.extend = Extend::None;
                }
            }
        }
    }
}
