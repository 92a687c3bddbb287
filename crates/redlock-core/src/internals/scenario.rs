//! Support for the scenarios in `tests/data/quarantine`. Each scenario runs against the quarantine
//! script on a real server ([`Script`]), and against the script's Rust version in memory
//! ([`Double`]).

#![allow(missing_docs, clippy::exhaustive_structs, reason = "public to checkers only")]

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::differential::{Op, Request, Stage, Wire};
use crate::client::resp::Frame;
use crate::clock::{Clock, Moment, millis};
use crate::config::Config;
use crate::key::Key;
use crate::node::memory::dataset::Dataset;
use crate::node::memory::record::{self, refusal};
use crate::node::redis::quarantine::{RECLAIM_ARGUMENTS, arguments, decode_report, encode_reclaim};
use crate::node::redis::scripts::QUARANTINE;
use crate::protocol::votes::{ServerAnswer, Vote};
use crate::quarantine::parameters::{QuarantineParameters, Resharding};
use crate::quarantine::state::State;

/// The reply to an [`Op::Reclaim`] that has set its key.
const GRANTED: &str = "granted";

/// Separates the answers to the reclaims of one call.
const SEPARATOR: &str = "; ";

/// Returns the source of the quarantine script, as it is sent to servers.
#[must_use]
pub fn script() -> &'static str {
    &QUARANTINE.source
}

/// The settings of a process that calls the script. The top of `quarantine.lua` describes the
/// arguments that they become. The durations reach the script unchanged, without a margin for clock
/// drift.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// The length of a quarantine.
    pub length: Duration,
    /// The longest lifetime of this process's locks.
    pub asked: Duration,
    /// For how long after a failover other processes may still use the previous primary.
    pub leaving: Duration,
    pub epoch: u32,
    pub config: String,
    /// The configuration fingerprints before and after a resharding.
    pub resharding: Option<(String, String)>,
    pub is_in_previous: bool,
    pub group: Option<String>,
    pub previous_group: Option<String>,
    pub durable: bool,
    pub read_only: bool,
    pub accepts_evictions: bool,
    pub failover: Option<u64>,
    pub is_handshake: bool,
    /// The time on the caller's clock, in microseconds since 1970.
    pub micros: u64,
}

impl Caller {
    fn parameters(&self) -> Result<QuarantineParameters, String> {
        let config = Config::memory().clock(Stopped(self.micros)).build();
        let config = config.map_err(|error| error.to_string())?;
        let mut ours = QuarantineParameters::new(&config).ok_or("the mode is not guarded")?;
        ours.requested_lifetime_ms.store(millis(self.asked), Ordering::Relaxed);
        ours.quarantine_ms = millis(self.length);
        ours.leaving_time_ms = millis(self.leaving);
        ours.epoch = self.epoch;
        ours.config = self.config.as_str().into();
        ours.group = self.group.as_deref().map(Arc::from);
        ours.durable = self.durable;
        ours.read_only = self.read_only;
        ours.watches_evictions = !self.accepts_evictions;
        ours.resharding = self.resharding.as_ref().map(|(previous, next)| Resharding {
            previous: previous.as_str().into(),
            next: next.as_str().into(),
            is_in_previous: self.is_in_previous,
            previous_group: self.previous_group.as_deref().map(Arc::from),
        });
        Ok(ours)
    }
}

#[derive(Debug)]
struct Stopped(u64);

impl Clock for Stopped {
    fn now(&self) -> Moment {
        Moment::default()
    }

    fn unix_micros(&self) -> u64 {
        self.0
    }
}

/// Numbers a server's quarantines as 1, 2 and so on, and likewise its incarnations (the periods
/// without a loss of data). Scenarios use these ordinals, because the real ids are random.
#[derive(Debug, Default)]
struct Names {
    quarantines: Vec<u64>,
    incarnations: Vec<Arc<str>>,
}

impl Names {
    /// Replaces a scenario's ordinal of a quarantine (1, 2, …) in `op` with that quarantine's
    /// random number.
    fn resolve(&self, mut op: Op) -> Op {
        if let Op::EndQuarantine { number, .. } | Op::Backdate { number } = &mut op {
            let named = (1..).zip(&self.quarantines).find(|(count, _)| *count == *number);
            *number = named.map_or(0, |(_, named)| *named);
        }
        op
    }

    /// Describes a state in one line, in the format that scenarios expect, such as `open #1
    /// highest=70`. Parts that are zero or missing are left out. `length` is the length of a
    /// quarantine according to the caller's settings.
    fn describe(&mut self, state: &State, length: Duration) -> String {
        let number = |name: &str, value: u64| (value > 0).then(|| format!("{name}={value}"));
        let time = |name: &str, time: Duration| match time.subsec_millis() {
            0 => format!("{name}={}s", time.as_secs()),
            _ => format!("{name}={}ms", time.as_millis()),
        };
        let longest = |ms: u64| (ms > 0).then(|| time("longest", Duration::from_millis(ms)));
        let stage = |stage: Stage| {
            (stage != Stage::None).then(|| format!("stage={stage:?}").to_lowercase())
        };
        let parts = match state {
            State::Voting(voting) => vec![
                Some(format!("open #{}", count(&mut self.incarnations, &voting.id))),
                number("highest", voting.highest_counter),
                number("floor", voting.floor),
                longest(voting.longest_lifetime_ms),
                (voting.longest_lifetime_ms > 0)
                    .then(|| time("remembered", voting.lifetime_remembered_for)),
                voting
                    .covered_lifetime_ms
                    .map(Duration::from_millis)
                    .filter(|covers| *covers < length)
                    .map(|covers| time("covers", covers)),
                voting.notice.as_ref().map(|_| "entries".to_owned()),
                voting.too_short().map(|ms| time("shortest", Duration::from_millis(ms))),
                stage(voting.stage),
            ],
            State::Quarantined(quarantined) => vec![
                Some(match quarantined.number {
                    0 => "quarantine unrecorded".to_owned(),
                    number => format!("quarantine #{}", count(&mut self.quarantines, &number)),
                }),
                Some(format!("why={:?}", quarantined.reason).to_lowercase()),
                Some(time("left", quarantined.time_left)),
                quarantined.time_left_if_fresh.map(|left| time("if-fresh", left)),
                quarantined.highest_counter.map(|highest| format!("highest={highest}")),
                number("least", quarantined.counter_high_water),
                number("floor", quarantined.floor),
                longest(quarantined.longest_lifetime_ms),
                (quarantined.may_have_copies != state.has_evicted())
                    .then(|| "earlier-entries".to_owned()),
                stage(quarantined.stage),
            ],
            State::Refused(Vote { answer: ServerAnswer::Refused(why), .. }) => {
                vec![Some(format!("refused {why}"))]
            }
            State::Refused(Vote { answer, .. }) => vec![Some(answer.to_string())],
        };
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }
}

/// Returns the ordinal of `name` in `seen`, starting at 1. Appends `name` first if it is new.
fn count<T: Clone + PartialEq>(seen: &mut Vec<T>, name: &T) -> usize {
    if !seen.contains(name) {
        seen.push(name.clone());
    }
    1 + seen.iter().take_while(|earlier| *earlier != name).count()
}

fn first_op(requests: &[Request]) -> Result<Op, String> {
    Ok(requests.first().ok_or("a call needs a command")?.op)
}

/// Runs the quarantine script on a real server. The arguments are encoded and the replies decoded
/// by the production code.
#[derive(Debug)]
pub struct Script {
    wire: Wire,
    source: String,
    names: Names,
}

impl Script {
    /// Creates a runner for `source`, which is [`script`] with the test's own Lua code in front.
    /// Each call passes the literal names `record` and `counters` as its first keys.
    #[must_use]
    pub fn new(wire: Wire, source: String) -> Self {
        Self { wire, source, names: Names::default() }
    }

    /// Runs one command, or several reclaims, and returns a one-line description of the reply.
    /// `last` is appended to the arguments, for the test's Lua code in front of the script. That
    /// code must remove it from `ARGV`.
    ///
    /// # Errors
    ///
    /// Returns the error message if the connection fails or the reply can't be decoded.
    pub async fn call(
        &mut self,
        caller: &Caller,
        requests: &[Request],
        last: &str,
    ) -> Result<String, String> {
        let parameters = caller.parameters()?;
        let op = self.names.resolve(first_op(requests)?);
        let reclaims = if matches!(op, Op::Reclaim { .. }) { requests } else { &[] };
        let pairs = arguments(&parameters, caller.failover, caller.is_handshake, op);
        let count = 6 + 2 * pairs.len() + (1 + RECLAIM_ARGUMENTS) * reclaims.len();
        let mut call = self.wire.0.requests().command(count);
        call.arg("EVAL").arg(&self.source).number(2 + reclaims.len() as u64);
        call.arg("record").arg("counters");
        for reclaim in reclaims {
            call.arg(reclaim.key.as_bytes());
        }
        for (name, value) in pairs {
            call.arg(name).arg(value);
        }
        for reclaim in reclaims {
            encode_reclaim(&mut call, &parameters, reclaim.op, &reclaim.token);
        }
        call.arg(last);
        drop(call);
        let answers = match self.wire.0.reply().await.map_err(|cause| cause.to_string())? {
            Frame::Array(answers) if !reclaims.is_empty() => answers.collect(),
            reply => vec![reply; requests.len()],
        };
        let mut described = Vec::new();
        for answer in answers {
            described.push(describe_reply(&mut self.names, answer, &parameters)?);
        }
        Ok(described.join(SEPARATOR))
    }
}

/// Describes the state that the script has returned, or its answer to one reclaim.
fn describe_reply(
    names: &mut Names,
    reply: Frame<'_>,
    parameters: &QuarantineParameters,
) -> Result<String, String> {
    let state = match reply {
        Frame::Integer(1) => return Ok(GRANTED.to_owned()),
        Frame::Error(error) => State::Refused(refusal(parameters, &String::from_utf8_lossy(error))),
        reply => {
            let report = decode_report(reply, parameters, Instant::now());
            report.map_err(|cause| cause.to_string())?.state
        }
    };
    Ok(names.describe(&state, Duration::from_millis(parameters.quarantine_ms)))
}

/// Runs the Rust version of the quarantine script on an in-memory server. In all methods, `micros`
/// is the server's clock in microseconds.
#[derive(Debug, Default)]
pub struct Double {
    dataset: Dataset,
    names: Names,
}

impl Double {
    /// Runs a command and describes the reply, as [`Script::call`] does on a real server.
    ///
    /// # Errors
    ///
    /// Returns the error message if the settings of `caller` are not valid.
    pub fn call(
        &mut self,
        caller: &Caller,
        requests: &[Request],
        micros: u64,
    ) -> Result<String, String> {
        let parameters = &caller.parameters()?;
        let op = self.names.resolve(first_op(requests)?);
        let Caller { failover, is_handshake, .. } = *caller;
        let caller = record::Caller { parameters, failover, is_handshake, op };
        let length = Duration::from_millis(parameters.quarantine_ms);
        if !matches!(op, Op::Reclaim { .. }) {
            return Ok(self.names.describe(&self.dataset.call(caller, micros), length));
        }
        let answers = self.dataset.reclaim(caller, requests, micros);
        let describe = |answer| match answer {
            ServerAnswer::Granted => GRANTED.to_owned(),
            refusal => self.names.describe(&State::Refused(refusal.into()), length),
        };
        Ok(answers.into_iter().map(describe).collect::<Vec<_>>().join(SEPARATOR))
    }

    /// Restarts the server with its data.
    pub fn restart(&mut self, micros: u64) {
        self.dataset.restart();
        self.dataset.start_at(micros);
    }

    pub fn flush(&mut self) {
        self.dataset.flush();
    }

    pub fn flush_scripts(&mut self) {
        self.dataset.spoil_history();
    }

    pub fn delete_counters(&mut self) {
        self.dataset.delete_counters();
    }

    pub fn set_evicting(&mut self, may_evict: bool) {
        self.dataset.process().may_evict = may_evict;
    }

    pub fn count_eviction(&mut self) {
        self.dataset.process().evictions += 1;
    }

    pub fn evict_lock(&mut self) {
        self.dataset.evict();
    }

    pub fn attach_replica(&mut self) {
        self.dataset.back_up();
    }

    /// Simulates that the server was a replica, and has been promoted to primary.
    pub fn promote(&mut self) {
        let copy = self.dataset.clone();
        self.dataset.replace_by(&copy);
    }

    /// Raises one fencing counter to `value`, as a vote for a lock does.
    pub fn vote(&mut self, value: u64) {
        self.dataset.raise_counter(value);
    }

    /// Returns the token and the remaining milliseconds of a lock twice: from its key, and from its
    /// eviction-proof copy in the server record.
    #[must_use]
    pub fn key_and_copy(&self, key: &Key, micros: u64) -> [Option<(String, u64)>; 2] {
        self.dataset.key_and_copy(key, micros)
    }
}
