//! The state of the fencing model: `N` servers, and up to four attempts to lock one key.

use redlock_core::internals::fence::{Counter, is_raised};
use redlock_core::internals::quarantine_end::ServerState;

use super::super::clients::{ATTEMPTS, Clients, Set, contains, members, set_of};

/// The most concurrent openings.
pub(super) const SUPERVISORS: usize = 2;

/// The most numbers that an attempt may propose.
pub(super) const TRIES: usize = 2;

/// Everything that affects the next steps.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State<const N: usize> {
    pub(super) servers: [Server; N],
    pub(super) attempts: [Attempt; ATTEMPTS],
    pub(super) losses: u8,
    pub(super) epochs: u8,
    pub(super) fault: Option<&'static str>,
}

/// A server with its links to attempts and supervisors. The links are part of the server, so that
/// states that differ only in the order of the servers are equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Server {
    pub(super) data: Data,
    pub(super) counter: u8,
    pub(super) floor: u8,
    /// The counter at the beginning of the incarnation. A stale copy has it.
    pub(super) base: u8,
    /// The clients that have a token of this incarnation.
    pub(super) familiar: Set,
    /// The attempts in progress when the data was lost. The quarantine lasts longer than they do.
    pub(super) quarantine: Set,
    pub(super) links: [Link; ATTEMPTS],
    pub(super) views: [View; SUPERVISORS],
}

/// The dataset of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Data {
    /// The counters are complete, and the id and the replication id match.
    Voting,
    /// The server is in quarantine for a reason other than a loss. The highest counter was kept.
    Kept,
    /// The counters are lost.
    Lost,
    /// The counters and the id are a stale copy. The replication id differs.
    Copied,
}

/// The relation between an attempt and a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Link {
    /// The id from the handshake no longer exists, so raises have no effect.
    pub(super) is_gone: bool,
    /// The floor in the answer of 1 to the current number.
    pub(super) raised: Option<u8>,
}

/// A server as a supervisor has read it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct View {
    pub(super) due: Due,
    pub(super) read: Option<Read>,
}

impl Server {
    /// Whether a raise to `number` can still have an effect.
    fn may_be_raised(&self, attempt: usize, number: u8) -> bool {
        let counter = if self.data == Data::Voting { self.counter } else { 0 };
        !self.links[attempt].is_gone && counter < number
    }
}

/// Whether a supervisor read that a quarantine is over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Due {
    #[default]
    No,
    /// Yes, and the server is still in the same quarantine.
    Now,
    /// Yes, but for an earlier quarantine of the same server.
    Earlier,
}

/// The state that a supervisor read from a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Read {
    Kept { highest: u8, floor: u8 },
    Lost,
}

impl From<Read> for ServerState {
    fn from(read: Read) -> Self {
        match read {
            Read::Kept { highest, floor } => {
                Self::Kept { highest: highest.into(), floor: floor.into() }
            }
            Read::Lost => Self::Lost,
        }
    }
}

/// An attempt to lock the key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Attempt {
    pub(super) phase: Phase,
    /// The numbers that were sent and may still have an effect, the current one last. 0 stands for
    /// none.
    pub(super) numbers: [u8; TRIES],
    pub(super) tries: u8,
    /// The token, after the attempt has returned.
    pub(super) token: u8,
    /// The largest clock floor of the servers that raised their counters to the token, or 0.
    pub(super) floor: u8,
    /// Whether the token reports that only clocks order it after earlier ones.
    pub(super) by_clock: bool,
    /// The attempts after whose loss by a majority this client received a token with `by_clock`. It
    /// was this token or an earlier one.
    pub(super) warned: Set,
    /// The attempts that had returned when this one began. Its token has to be larger than theirs.
    pub(super) after: Set,
    /// Whether a majority lacked its data at some time since this attempt began.
    pub(super) forgotten: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    #[default]
    Idle,
    Asking,
    Returned,
    /// The attempt was cancelled or its validity ended. Its commands may still arrive.
    Failed,
}

/// The rule by which a client reports that only clocks order a token.
#[derive(Clone, Copy, Debug)]
pub(super) struct Basis {
    pub(super) clients: Clients,
    pub(super) memory: Memory,
}

/// How a client decides whether its token is ordered by the clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Memory {
    /// A token with a floor is ordered by the clock.
    Nothing,
    /// The same, unless an earlier token of the client had the same floor.
    Floor,
    /// The same, unless the client has had a token from each incarnation with a floor that raised
    /// its counter.
    Incarnations,
}

impl Attempt {
    pub(super) fn number(&self) -> u8 {
        self.numbers[TRIES - 1]
    }

    /// Proposes a larger number.
    pub(super) fn propose(&mut self, number: u8) {
        self.numbers.rotate_left(1);
        self.numbers[TRIES - 1] = number;
        self.tries += 1;
    }

    pub(super) fn fail(&mut self) {
        if self.phase == Phase::Asking {
            self.phase = Phase::Failed;
        }
    }
}

impl<const N: usize> State<N> {
    pub(super) const QUORUM: usize = N / 2 + 1;

    pub(super) fn begin(floor: u8) -> Self {
        let server = Server {
            data: Data::Voting,
            counter: floor,
            floor,
            base: floor,
            familiar: 0,
            quarantine: 0,
            links: [Link::default(); ATTEMPTS],
            views: [View::default(); SUPERVISORS],
        };
        Self {
            servers: std::array::from_fn(|_| server.clone()),
            attempts: [Attempt::default(); ATTEMPTS],
            losses: 0,
            epochs: 0,
            fault: None,
        }
    }

    /// The state after the first attempt returned with `token` from a majority, and one of these
    /// servers then lost its data.
    pub(super) fn returned(mut self, token: u8) -> Self {
        self.attempts[0] = Attempt { phase: Phase::Returned, token, ..Attempt::default() };
        for (index, server) in self.servers.iter_mut().enumerate() {
            server.links[0].is_gone = true;
            if index < Self::QUORUM {
                server.counter = token;
            }
        }
        self.servers[0].data = Data::Lost;
        self.losses = 1;
        self
    }

    /// The attempts in `phase`.
    pub(super) fn attempts_in(&self, phase: Phase) -> Set {
        set_of(ATTEMPTS, |attempt| self.attempts[attempt].phase == phase)
    }

    /// The number of servers that lack their data.
    pub(super) fn lost(&self) -> usize {
        let is_lost = |server: &&Server| matches!(server.data, Data::Lost | Data::Copied);
        self.servers.iter().filter(is_lost).count()
    }

    pub(super) fn is_ending_quarantine(&self, supervisor: usize) -> bool {
        self.servers.iter().any(|server| server.views[supervisor] != View::default())
    }

    pub(super) fn is_reading(&self, supervisor: usize) -> bool {
        self.servers.iter().any(|server| server.views[supervisor].read.is_some())
    }

    /// Ends a quarantine. Attempts that may have relied on the lost data have ended by then.
    pub(super) fn end_quarantine(&mut self, server: usize) {
        for attempt in members(self.servers[server].quarantine) {
            self.attempts[attempt].fail();
        }
        self.servers[server].quarantine = 0;
    }

    /// Makes an attempt return once a majority raised its counter to the current number.
    pub(super) fn count(&mut self, attempt: usize, client: usize, basis: Basis) {
        let answers = self.servers.iter().map(|server| {
            let raised = server.links[attempt].raised;
            raised.map_or(Counter::NotRaised, |floor| Counter::Raised { by_clock: floor.into() })
        });
        if !is_raised(N.into(), answers.enumerate()) {
            return;
        }
        let floors = self.servers.iter().filter_map(|server| server.links[attempt].raised);
        let floor = floors.max().unwrap_or_default();
        let is_new = self.servers.iter().any(|server| {
            let floor = server.links[attempt].raised.unwrap_or_default();
            floor > 0 && !contains(server.familiar, client)
        });
        let clients = basis.clients;
        let earlier = (0..attempt).filter(|earlier| clients.client_of(*earlier) == client);
        let earlier: Vec<Attempt> = earlier.map(|earlier| self.attempts[earlier]).collect();
        let known = earlier.iter().map(|earlier| earlier.floor).max().unwrap_or_default();
        let forgotten = set_of(ATTEMPTS, |other| self.attempts[other].forgotten);
        let mine = &mut self.attempts[attempt];
        mine.phase = Phase::Returned;
        mine.token = mine.number();
        mine.floor = floor;
        mine.by_clock = match basis.memory {
            Memory::Nothing => floor > 0,
            Memory::Floor => mine.floor > 0 && mine.floor != known,
            Memory::Incarnations => is_new,
        };
        let warned = earlier.iter().fold(0, |warned, earlier| warned | earlier.warned);
        mine.warned = warned | if mine.by_clock { forgotten } else { 0 };
        for server in &mut self.servers {
            if server.links[attempt].raised.is_some() {
                server.familiar |= 1 << client;
            }
        }
        self.check(attempt);
    }

    /// Compares the token of an attempt that returns with all earlier ones. A token may be out of
    /// order only if a majority lacked its data in between, and if its client was warned.
    fn check(&mut self, attempt: usize) {
        let mine = self.attempts[attempt];
        for (index, other) in self.attempts.iter().enumerate() {
            if index == attempt || other.phase != Phase::Returned {
                continue;
            }
            let is_later = contains(mine.after, index);
            if is_later && mine.token <= other.token {
                if !other.forgotten || !contains(mine.warned, index) {
                    self.fault = Some("a later lock has a token that is not larger");
                }
            } else if mine.token == other.token {
                let was_warned = contains(mine.warned, index) || contains(other.warned, attempt);
                if !(mine.forgotten || other.forgotten) || !was_warned {
                    self.fault = Some("two locks have the same token");
                }
            }
        }
    }

    /// Removes everything without a further effect, so that equivalent states are equal.
    pub(super) fn tidy(&mut self, tries: u8, keeps_stale_quarantine_ends: bool) {
        for index in 0..ATTEMPTS {
            if self.attempts[index].tries >= tries {
                self.end_in_vain(index);
            }
            self.tidy_attempt(index);
        }
        let asking = self.attempts_in(Phase::Asking);
        for server in &mut self.servers {
            server.quarantine &= asking;
            if server.data == Data::Lost {
                server.counter = 0;
                server.floor = 0;
                server.base = 0;
                server.familiar = 0;
            }
        }
        for supervisor in 0..SUPERVISORS {
            let is_of_use = self.servers.iter().any(|server| match server.views[supervisor].due {
                Due::No => false,
                Due::Now => true,
                Due::Earlier => keeps_stale_quarantine_ends,
            });
            // A supervisor with the `EarlyRead` mistake reads before any quarantine is over.
            if !is_of_use
                && self.servers.iter().any(|server| server.views[supervisor].due != Due::No)
            {
                self.servers
                    .iter_mut()
                    .for_each(|server| server.views[supervisor] = View::default());
            }
        }
    }

    /// Fails an attempt that has no more numbers and can't get a majority.
    fn end_in_vain(&mut self, index: usize) {
        let number = self.attempts[index].number();
        let may_count = |server: &&Server| {
            server.links[index].raised.is_some() || server.may_be_raised(index, number)
        };
        if self.servers.iter().filter(may_count).count() < Self::QUORUM {
            self.attempts[index].fail();
        }
    }

    fn tidy_attempt(&mut self, index: usize) {
        let attempt = &mut self.attempts[index];
        if attempt.phase == Phase::Idle {
            return;
        }
        // The last number of an attempt in progress is the current one.
        let ended = TRIES - usize::from(attempt.phase == Phase::Asking);
        for number in &mut attempt.numbers[..ended] {
            if !self.servers.iter().any(|server| server.may_be_raised(index, *number)) {
                *number = 0;
            }
        }
        attempt.numbers.sort_unstable();
        if attempt.phase == Phase::Asking {
            return;
        }
        attempt.tries = 0;
        attempt.after = 0;
        if attempt.phase == Phase::Failed {
            let numbers = attempt.numbers;
            *attempt = Attempt { phase: Phase::Failed, numbers, ..Attempt::default() };
        }
        let is_gone = attempt.numbers == [0; TRIES];
        for server in &mut self.servers {
            let link = &mut server.links[index];
            *link = Link { is_gone: link.is_gone || is_gone, ..Link::default() };
        }
    }
}
