//! A model of a lane that keeps a connection after a missed deadline, and opens a new one beside
//! it.
//!
//! The lane locks and releases one key on one server, and sends one command at a time. A rival
//! process locks the same key. The server may be flushed once. A second server may also take its
//! place, and grants locks after a quarantine. That happens in one of two ways:
//!
//! - **A failover** follows a long silence of the first server. The address leads to no server for
//!   a while, and the lane may never reach the second server. The model assumes that the lane
//!   misses a deadline during the silence, that the second server is not at `maxclients`, and that
//!   no handshake waits for the first server after the late connection was closed.
//! - **A move** needs no silence, and happens while a connection is late. The model assumes that
//!   the lane sees the second server before the quarantine ends: nothing protects a process that
//!   never notices the move.

use std::collections::VecDeque;
use std::fmt;

use super::mutant::Mutant;
use super::search::Protocol;

/// How often the lane tries to lock the key.
const ATTEMPTS: u8 = 3;

/// How often a reply misses its deadline.
const MISSES: u8 = 3;

/// How many connections the lane opens.
const CONNECTIONS: usize = 3;

/// The protocol.
#[derive(Clone, Debug)]
pub struct Late {
    /// The deliberate mistake, if any.
    pub mutant: Option<Mutant>,
}

/// Everything that affects the next steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    servers: [Server; 2],
    /// The server to which new connections lead. `None` in the middle of a failover.
    address: Option<usize>,
    /// Whether the first server has been silent for long enough to cause a failover.
    is_silent: bool,
    has_failed_over: bool,
    connections: Vec<Connection>,
    lane: Lane,
    rival_holds: bool,
    misses: u8,
    has_resumed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Server {
    key: Option<Holder>,
    was_flushed: bool,
    is_quarantined: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Holder {
    Attempt(u8),
    Rival,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Connection {
    server: usize,
    /// Whether the lane knows of the flush. The witness of each reply is compared with this.
    knows_flush: bool,
    commands: VecDeque<Command>,
    replies: VecDeque<Reply>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Command {
    Acquire(u8),
    Release(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Reply {
    is_granted: bool,
    /// The witness: whether the server had been flushed when it ran the command.
    was_flushed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Lane {
    /// The connection that takes commands.
    current: Option<usize>,
    /// The connection that has missed a deadline.
    late: Option<usize>,
    /// Whether the reply for which `late` is kept has been read.
    has_caught_up: bool,
    /// Whether the server has recently answered a command, or refused a connection because of
    /// `maxclients`.
    has_sign_of_life: bool,
    /// Whether the handshake of a new connection waits for the silent first server.
    has_dialed: bool,
    /// The server that the latest handshake has reached.
    seen: usize,
    /// The command whose reply the lane waits for.
    awaited: Option<Command>,
    /// The attempt whose release is not confirmed.
    pending: Option<u8>,
    /// The attempt that holds the lock.
    held: Option<u8>,
    attempts: u8,
}

/// A step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A handshake shows the lane which server is at the address.
    Greet,
    /// The lane begins to use a new connection.
    Connect,
    /// A new connection reaches the silent first server, which does not answer its handshake.
    Dial,
    /// The first server has woken up and completes that handshake, and the lane uses the connection.
    Complete,
    /// The lane sends its pending release, or else the next acquisition.
    Send,
    /// The server runs the next command of this connection.
    Run(usize),
    /// The lane reads a reply in time.
    Read,
    /// The deadline passes, and the caller gets no vote.
    Miss,
    /// The lane reads the late reply.
    ReadLate,
    /// The lane uses the late connection again.
    Resume,
    /// The lane closes the late connection, whose command may still arrive.
    GiveUp,
    /// The work under the lane's lock ends.
    Unlock,
    /// The rival locks the key, or releases it.
    Rival,
    /// The first server loses its data.
    Flush,
    /// The first server has been silent for longer than a short stall.
    Silence,
    /// The first server refuses a new connection because of `maxclients`.
    Full,
    /// An attempt to connect fails, because the address leads to no server.
    Fail,
    /// The second server becomes the primary, and the address leads to no server.
    Promote,
    /// The address moves to the second server.
    Move,
    /// The quarantine of the server at the address ends.
    EndQuarantine,
}

impl Protocol for Late {
    type State = State;
    type Step = Step;

    fn begin(&self) -> State {
        let mut state = State { address: Some(0), ..State::default() };
        state.servers[1].is_quarantined = true;
        state
    }

    fn steps(&self, state: &State, steps: &mut Vec<Step>) {
        let lane = state.lane;
        let server = state.servers[state.primary()];
        let has_reply = |number: usize| !state.connections[number].replies.is_empty();
        let has_seen_server = Some(lane.seen) == state.address;
        let is_at_first_server = state.address == Some(0);
        let is_late = lane.late.is_some();
        let needs_connection = lane.current.is_none();
        let may_connect = has_seen_server && !server.is_quarantined;
        let has_room = state.connections.len() < CONNECTIONS;
        let is_first_voting = !state.servers[0].is_quarantined;
        let is_idle = lane.current.is_some() && lane.awaited.is_none() && lane.held.is_none();
        let has_work = lane.pending.is_some() || lane.attempts < ATTEMPTS;
        let is_free = server.key.is_none() && !server.is_quarantined;
        // A lease counts from its request, so a quarantine also outlasts an awaited acquisition.
        let may_get_lock = matches!(lane.awaited, Some(Command::Acquire(_)));
        let leases_have_ended = lane.held.is_none() && !may_get_lock && !state.rival_holds;
        let may_end_quarantine = has_seen_server || state.has_failed_over;
        let is_unanswered = is_late || lane.current.is_some_and(|number| !has_reply(number));
        let may_move = is_late && is_at_first_server;
        let possible = [
            (Step::Greet, needs_connection && state.address.is_some() && !has_seen_server),
            (Step::Connect, needs_connection && may_connect && has_room),
            (Step::Dial, is_late && !lane.has_caught_up && is_at_first_server && state.is_silent),
            (Step::Complete, lane.has_dialed && lane.has_caught_up && is_first_voting && has_room),
            (Step::Send, is_idle && has_work),
            (Step::Read, lane.awaited.is_some() && lane.current.is_some_and(has_reply)),
            (Step::Miss, lane.awaited.is_some() && state.misses < MISSES),
            (Step::ReadLate, !lane.has_caught_up && lane.late.is_some_and(has_reply)),
            (Step::Resume, self.may_resume(state)),
            (Step::GiveUp, is_late),
            (Step::Unlock, lane.held.is_some()),
            (Step::Rival, state.rival_holds || is_free),
            (Step::Flush, !state.servers[0].was_flushed),
            (Step::Silence, is_at_first_server && is_unanswered && !state.is_silent),
            (Step::Full, is_late && is_at_first_server),
            (Step::Fail, is_late && state.address.is_none()),
            (Step::Promote, is_at_first_server && state.is_silent),
            (Step::Move, may_move || state.address.is_none()),
            (Step::EndQuarantine, server.is_quarantined && may_end_quarantine && leases_have_ended),
        ];
        for (step, is_possible) in possible {
            if is_possible {
                steps.push(step);
            }
        }
        // A silent server wakes only after the lane has missed a deadline.
        let is_frozen = state.is_silent && lane.current.is_some();
        for (number, connection) in state.connections.iter().enumerate() {
            if !connection.commands.is_empty() && !is_frozen {
                steps.push(Step::Run(number));
            }
        }
    }

    fn take(&self, state: &State, step: &Step) -> State {
        let mut state = state.clone();
        match *step {
            Step::Greet => state.lane.seen = state.primary(),
            Step::Connect => {
                let server = state.primary();
                self.connect(&mut state, server);
            }
            Step::Dial => state.lane.has_dialed = true,
            Step::Complete => self.connect(&mut state, 0),
            Step::Send => state.send(),
            Step::Run(connection) => state.run(connection),
            Step::Read => state.read(),
            Step::Miss => {
                state.misses += 1;
                state.lane.abandon_command();
                state.lane.late = state.lane.current.take();
                state.lane.has_caught_up = false;
                state.lane.has_sign_of_life |= self.makes(Mutant::SilenceFromDeadline);
            }
            Step::ReadLate => self.read_late(&mut state),
            Step::Resume => {
                state.has_resumed = true;
                state.hear_server();
                state.lane.current = state.lane.late.take();
            }
            Step::GiveUp => state.lane.late = None,
            Step::Unlock => state.lane.pending = state.lane.held.take(),
            Step::Rival => state.toggle_rival(),
            Step::Flush => {
                state.servers[0] = Server { key: None, was_flushed: true, is_quarantined: true };
            }
            Step::Silence => {
                state.is_silent = true;
                state.lane.has_sign_of_life = false;
            }
            Step::Full => state.hear_server(),
            Step::Fail => state.lane.has_sign_of_life |= self.makes(Mutant::AnyFailureIsFull),
            Step::Promote => {
                state.has_failed_over = true;
                state.address = None;
            }
            Step::Move => state.address = Some(1),
            Step::EndQuarantine => state.servers[state.primary()].is_quarantined = false,
        }
        state.lane.has_dialed &= state.lane.late.is_some();
        state
    }

    fn fault(&self, state: &State) -> Option<&'static str> {
        let lane = state.lane;
        if lane.held.is_some() && state.rival_holds {
            return Some("two clients hold the lock");
        }
        let server = state.connections[lane.current?].server;
        let is_done = lane.held.is_none() && lane.awaited.is_none() && lane.pending.is_none();
        let has_our_key = matches!(state.servers[server].key, Some(Holder::Attempt(_)));
        (is_done && has_our_key).then_some("a released key stays locked")
    }

    /// The lane has used a late connection again, and holds the lock after a flush and a move.
    fn is_witness(&self, state: &State) -> bool {
        let has_moved = state.lane.seen == 1;
        state.has_resumed && state.servers[0].was_flushed && has_moved && state.lane.held.is_some()
    }

    fn describe(&self, before: &State, step: &Step) -> String {
        let after = self.take(before, step);
        let text = match *step {
            Step::Greet => "a handshake reaches server 2",
            Step::Connect => "the lane uses a new connection",
            Step::Dial => "a new connection waits for the silent server 1",
            Step::Complete => "server 1 completes that handshake, and the lane uses the connection",
            Step::Send if before.lane.pending.is_some() => "the lane sends a release",
            Step::Send => "the lane sends an acquisition",
            Step::Run(connection) => {
                return format!("the next command of connection {} arrives", connection + 1);
            }
            Step::Read if after.lane.held.is_some() => "the lane reads a reply, and HOLDS the lock",
            Step::Read => "the lane reads a reply",
            Step::Miss => "the deadline passes",
            Step::ReadLate => "the lane reads the late reply",
            Step::Resume => "the lane uses the late connection again",
            Step::GiveUp => "the lane closes the late connection",
            Step::Unlock => "the work under the lane's lock ends",
            Step::Rival if before.rival_holds => "the rival releases the lock",
            Step::Rival => "the rival HOLDS the lock",
            Step::Flush => "server 1 is flushed",
            Step::Silence => "server 1 has been silent for a long time",
            Step::Full => "server 1 refuses a connection because of maxclients",
            Step::Fail => "an attempt to connect reaches no server",
            Step::Promote => "server 2 becomes the primary, and the address leads to no server",
            Step::Move => "the address moves to server 2",
            Step::EndQuarantine => "the quarantine ends",
        };
        text.to_owned()
    }
}

impl Late {
    fn makes(&self, mistake: Mutant) -> bool {
        self.mutant == Some(mistake)
    }

    fn may_resume(&self, state: &State) -> bool {
        let Some(late) = state.lane.late else { return false };
        let is_drained = state.lane.has_caught_up || self.makes(Mutant::ResumedEarly);
        let is_same_server = state.connections[late].server == state.lane.seen;
        let is_not_refuted = is_same_server || self.makes(Mutant::ResumedOnReplaced);
        let is_vouched_for = state.lane.has_sign_of_life || self.makes(Mutant::ResumedAfterSilence);
        is_drained && is_not_refuted && is_vouched_for
    }

    /// Kills the earlier connections to the server, and makes a new one current.
    fn connect(&self, state: &mut State, server: usize) {
        let late = state.lane.late.take();
        state.hear_server();
        for (number, earlier) in state.connections.iter_mut().enumerate() {
            let is_spared = late == Some(number) && self.makes(Mutant::LateNotKilled);
            if earlier.server == server && !is_spared {
                *earlier = Connection::default();
            }
        }
        state.lane.current = Some(state.connections.len());
        state.connections.push(Connection {
            server,
            knows_flush: state.servers[server].was_flushed,
            ..Connection::default()
        });
    }

    /// Reads the late reply, which is no vote, and checks its witness.
    fn read_late(&self, state: &mut State) {
        state.lane.has_dialed &= self.makes(Mutant::HandshakeOutlastsSilence);
        let connection = &mut state.connections[state.lane.late.unwrap()];
        let reply = connection.replies.pop_front().unwrap();
        if self.makes(Mutant::LateUnchecked) {
            connection.knows_flush = reply.was_flushed;
        }
        if reply.was_flushed == connection.knows_flush {
            state.lane.has_caught_up = true;
        } else {
            state.lane.late = None;
        }
    }
}

impl Lane {
    /// Stops waiting for a reply. An acquisition may have set the key, so it needs a release.
    fn abandon_command(&mut self) {
        if let Some(Command::Acquire(attempt)) = self.awaited.take() {
            self.pending = Some(attempt);
        }
    }
}

impl State {
    /// The server that the rival uses, and that the address leads to or is about to lead to.
    fn primary(&self) -> usize {
        self.address.unwrap_or(1)
    }

    fn hear_server(&mut self) {
        self.is_silent = false;
        self.lane.has_sign_of_life = true;
    }

    fn send(&mut self) {
        let command = match self.lane.pending {
            Some(attempt) => Command::Release(attempt),
            None => {
                self.lane.attempts += 1;
                Command::Acquire(self.lane.attempts)
            }
        };
        self.lane.awaited = Some(command);
        self.connections[self.lane.current.unwrap()].commands.push_back(command);
    }

    fn run(&mut self, connection: usize) {
        let connection = &mut self.connections[connection];
        let server = &mut self.servers[connection.server];
        let (needed, next) = match connection.commands.pop_front().unwrap() {
            Command::Acquire(attempt) => (None, Some(Holder::Attempt(attempt))),
            Command::Release(attempt) => (Some(Holder::Attempt(attempt)), None),
        };
        let is_granted = server.key == needed;
        if is_granted {
            server.key = next;
        }
        connection.replies.push_back(Reply { is_granted, was_flushed: server.was_flushed });
    }

    fn read(&mut self) {
        let connection = &mut self.connections[self.lane.current.unwrap()];
        let reply = connection.replies.pop_front().unwrap();
        if reply.was_flushed != connection.knows_flush {
            self.lane.abandon_command();
            self.lane.current = None;
            return;
        }
        match self.lane.awaited.take().unwrap() {
            Command::Acquire(attempt) if reply.is_granted => self.lane.held = Some(attempt),
            Command::Acquire(_) => {}
            Command::Release(_) => self.lane.pending = None,
        }
    }

    fn toggle_rival(&mut self) {
        self.rival_holds = !self.rival_holds;
        if self.rival_holds {
            self.servers[self.primary()].key = Some(Holder::Rival);
            return;
        }
        for server in &mut self.servers {
            server.key.take_if(|holder| *holder == Holder::Rival);
        }
    }
}

impl fmt::Display for Late {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replies, {ATTEMPTS} attempts on {CONNECTIONS} connections")
    }
}
