//! The data of a server in memory, and the operations on it. A differential test runs the same
//! operations on a real server, and compares the results.

mod lock_copies;
#[cfg(any(test, feature = "test-util"))]
mod simulation;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use super::expiring::Expiring;
#[cfg(any(test, feature = "test-util"))]
use super::record::{Process, Record};
use crate::clock::millis;
use crate::fencing::bucket_of;
use crate::key::Key;
use crate::node::round::Request;
use crate::protocol::op::Op;
use crate::protocol::votes::{Counter, ServerAnswer, Vote};
use crate::quarantine::data_loss_check::DataLossCheck;
use crate::quarantine::state::{Incarnation, new_id};
use crate::token::{Token, has_writer_mark, label_of};

/// The data of a server.
#[derive(Clone, Debug, Default)]
pub(crate) struct Dataset {
    /// The number of restarts. It serves as the run id of the server.
    run: u64,
    /// The number of changes of the replication id.
    replid: u64,
    #[cfg(any(test, feature = "test-util"))]
    process: Process,
    #[cfg(any(test, feature = "test-util"))]
    record: Option<Record>,
    counters: Counters,
    held: Expiring<Key, Token>,
    /// The eviction-proof copies of the locks, which a real server keeps in its server record.
    lock_copies: Expiring<Key, Token>,
}

/// The fencing counters of one incarnation, which is a period in which the server has lost no data.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters {
    /// The id of the incarnation. It is `None` if the counters were deleted.
    pub(crate) id: Option<Arc<str>>,
    /// The value of each counter that is not in `raised`.
    pub(crate) value: u64,
    /// The counters that have been raised, by the number of their bucket.
    raised: HashMap<u64, u64>,
}

impl Counters {
    pub(crate) fn new(id: Arc<str>, value: u64) -> Self {
        Self { id: Some(id), value, raised: HashMap::new() }
    }

    fn get(&self, bucket: u64) -> u64 {
        self.raised.get(&bucket).copied().unwrap_or(self.value)
    }

    /// Raises a counter to `value`. Returns `false` if the counter had already reached that value.
    fn raise(&mut self, bucket: u64, value: u64) -> bool {
        let is_raised = value > self.get(bucket);
        if is_raised {
            self.raised.insert(bucket, value);
        }
        is_raised
    }
}

impl Dataset {
    /// The replication id.
    pub(crate) fn replid(&self) -> String {
        format!("{}-{}", self.run, self.replid)
    }

    /// Begins the first incarnation without a quarantine. The data is as old as this process, so no
    /// lock can have been forgotten.
    pub(crate) fn begin(&mut self) -> Incarnation {
        let id = new_id();
        self.counters = Counters::new(Arc::clone(&id), 0);
        Incarnation { id, replid: self.replid().into(), ..Incarnation::default() }
    }

    /// Runs the votes of a batch, and returns them with the result of the data-loss check, which
    /// says whether the server has lost data since the client learned of `incarnation`. The check
    /// notices deleted counters only if `reads_counter` is true. `micros` is the server's clock.
    pub(crate) fn vote(
        &mut self,
        incarnation: &Incarnation,
        micros: u64,
        reads_counter: bool,
        batch: &[Request],
    ) -> (Vec<Vote>, DataLossCheck) {
        let has_counters = self.counters.id.as_ref() == Some(&incarnation.id);
        let keeps_copies = incarnation.notice.is_some();
        let votes = batch
            .iter()
            .map(|request| self.run_vote(request, has_counters, keeps_copies, micros / 1_000))
            .collect();
        let mut raised = None;
        for Request { op, key, .. } in batch {
            if let Op::Acquire { proposal, .. } = *op {
                let is_raised = has_counters && self.counters.raise(bucket_of(key), proposal);
                raised = Some(raised.unwrap_or(0) + usize::from(is_raised));
            }
        }
        let lost = if reads_counter && !has_counters {
            Some("its counters are gone".into())
        } else if self.replid() != *incarnation.replid {
            Some("its data was replaced".into())
        } else {
            None
        };
        #[cfg(feature = "test-util")]
        let lost =
            lost.or_else(|| self.has_evicted_in(incarnation).then(|| "it has evicted keys".into()));
        (votes, DataLossCheck { raised: raised.map(Ok), lost, clock_skew: None })
    }

    fn run_vote(
        &mut self,
        request: &Request,
        has_counters: bool,
        keeps_copies: bool,
        now: u64,
    ) -> Vote {
        let bucket = || bucket_of(&request.key);
        match request.op {
            Op::Raise { to } if has_counters && self.counters.raise(bucket(), to) => {
                ServerAnswer::Granted.into()
            }
            Op::Raise { .. } => ServerAnswer::NotHeld.into(),
            Op::Count if has_counters => {
                Vote::granted(Some(Counter::At(self.counters.get(bucket()))))
            }
            Op::Count => ServerAnswer::Failed("its counters are gone".into()).into(),
            _ if keeps_copies => self.vote_by(Self::run_with_copies, request, now),
            // Run the extension as `Op::Renew`, which never shortens the TTL. A delayed extension
            // must not cut short a later one that was already confirmed.
            Op::Extend { ttl } => {
                self.run(&Request { op: Op::Renew { ttl }, ..request.clone() }, now).into()
            }
            _ => self.vote_by(Self::run, request, now),
        }
    }

    /// Runs a request with the `run` function. For an `Op::Inspect`, the vote also says whether the
    /// holder is the writer of a read-write lock.
    pub(crate) fn vote_by(
        &mut self,
        run: fn(&mut Self, &Request, u64) -> ServerAnswer,
        request: &Request,
        now: u64,
    ) -> Vote {
        let answer = run(self, request, now);
        let holder = matches!(request.op, Op::Inspect).then(|| self.token_of(&request.key, now));
        let is_writer =
            holder.flatten().is_some_and(|token| has_writer_mark(token.as_str().as_bytes()));
        Vote { is_writer, ..answer.into() }
    }

    /// Runs an operation on a key. `now` is the server's clock in milliseconds.
    pub(crate) fn run(&mut self, Request { op, key, token }: &Request, now: u64) -> ServerAnswer {
        match *op {
            Op::Acquire { .. } | Op::Restore { .. } if self.held.get(key, now).is_some() => {
                ServerAnswer::Held { label: None, remaining: None }
            }
            Op::Acquire { ttl, .. } | Op::Restore { ttl } => {
                self.held.set(key.clone(), token.clone(), now, now.saturating_add(millis(ttl)));
                ServerAnswer::Granted
            }
            // Only a server in quarantine gets a reclaim. To a server that votes, the client sends
            // `Op::Extend` instead.
            Op::Reclaim { ttl, .. } => match self.held.get(key, now) {
                Some(holder) if holder != token => ServerAnswer::Refused("TRYAGAIN".into()),
                _ => {
                    let left = self.held.remaining(key, now).unwrap_or_default();
                    let until = now.saturating_add(millis(ttl).max(left));
                    self.held.set(key.clone(), token.clone(), now, until);
                    ServerAnswer::Granted
                }
            },
            Op::Extend { ttl } | Op::Expire { ttl } => match self.held.get(key, now) {
                Some(holder) if holder == token => {
                    let until = now.saturating_add(millis(ttl));
                    self.held.set(key.clone(), token.clone(), now, until);
                    ServerAnswer::Granted
                }
                _ => self.holder_of(key, now),
            },
            Op::Renew { ttl } => {
                let left = self.held.remaining(key, now).unwrap_or_default();
                let op = Op::Extend { ttl: ttl.max(Duration::from_millis(left)) };
                self.run(&Request { op, key: key.clone(), token: token.clone() }, now)
            }
            Op::Release | Op::ReleaseAndRead => match self.held.get(key, now) {
                Some(holder) if holder == token => {
                    self.held.remove(key);
                    ServerAnswer::Granted
                }
                _ => self.holder_of(key, now),
            },
            Op::Inspect if self.held.get(key, now) == Some(token) => ServerAnswer::Granted,
            Op::Inspect
            | Op::Raise { .. }
            | Op::Count
            | Op::ReadState
            | Op::Backdate { .. }
            | Op::Distrust { .. }
            | Op::EndQuarantine { .. }
            | Op::Quarantine
            | Op::RefusePrevious
            | Op::AcceptNext { .. } => self.holder_of(key, now),
        }
    }

    pub(crate) fn token_of(&self, key: &Key, now: u64) -> Option<&Token> {
        self.held.get(key, now)
    }

    fn holder_of(&self, key: &Key, now: u64) -> ServerAnswer {
        match self.held.get(key, now) {
            None => ServerAnswer::NotHeld,
            Some(holder) => ServerAnswer::Held {
                label: label_of(holder.as_str().as_bytes()).map(Arc::from),
                remaining: self.held.remaining(key, now).map(Duration::from_millis),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::clock::{Clock, Moment};
    use crate::config::Config;
    use crate::protocol::op::QuarantineEndReason;
    use crate::protocol::stage::Stage;
    use crate::quarantine::parameters::QuarantineParameters;
    use crate::quarantine::report::Reason;
    use crate::quarantine::state::State;

    const START: u64 = 1_764_000_000_000_000;
    const TTL: Duration = Duration::from_secs(1);

    /// The clock of the clients. It always has the same time.
    #[derive(Debug)]
    struct Stopped;

    impl Clock for Stopped {
        fn now(&self) -> Moment {
            Moment::default()
        }

        fn unix_micros(&self) -> u64 {
            START
        }
    }

    struct Server {
        dataset: Dataset,
        parameters: QuarantineParameters,
        incarnation: Incarnation,
        micros: u64,
    }

    impl Server {
        fn new() -> Self {
            let dataset = Dataset::default();
            let parameters = parameters(0, TTL);
            let mut server =
                Self { dataset, parameters, incarnation: Incarnation::default(), micros: START };
            server.end_quarantine(0, QuarantineEndReason::New);
            server
        }

        fn state(&mut self, op: Op) -> State {
            self.dataset.state(&self.parameters, op, self.micros)
        }

        fn end_quarantine(&mut self, value: u64, reason: QuarantineEndReason) {
            let State::Quarantined(closed) = self.state(Op::ReadState) else {
                panic!("it is open")
            };
            let op = Op::EndQuarantine {
                number: closed.number,
                longest: 0,
                value,
                floor: 0,
                reason,
                stage: Stage::None,
            };
            match self.state(op) {
                State::Voting(voting) => self.incarnation = voting,
                other => panic!("{other:?}"),
            }
        }

        fn closed(&mut self) -> (Reason, Duration) {
            match self.state(Op::ReadState) {
                State::Quarantined(closed) => (closed.reason, closed.time_left),
                other => panic!("{other:?}"),
            }
        }

        fn vote(&mut self, op: Op, key: &str, token: &Token) -> (Vote, DataLossCheck) {
            let request = Request { op, key: Key::new(key).unwrap(), token: token.clone() };
            let (votes, data_loss_check) =
                self.dataset.vote(&self.incarnation, self.micros, true, &[request]);
            (votes.into_iter().next().unwrap(), data_loss_check)
        }

        fn answer(&mut self, op: Op, token: &Token) -> ServerAnswer {
            self.vote(op, "k", token).0.answer
        }

        fn raised(&mut self, proposal: u64) -> Option<usize> {
            let key = format!("k{proposal}");
            let (_, data_loss_check) = self.vote(acquire(proposal), &key, &token("me"));
            data_loss_check.raised.unwrap().ok()
        }

        fn pass(&mut self, time: Duration) {
            self.micros += time.as_micros() as u64;
        }
    }

    fn parameters(epoch: u32, max_ttl: Duration) -> QuarantineParameters {
        let config = Config::memory().clock(Stopped).ttl(TTL).epoch(epoch).max_ttl(max_ttl);
        QuarantineParameters::new(&config.build().unwrap()).unwrap()
    }

    fn token(label: &str) -> Token {
        format!("{label}:00112233445566778899aabbccddeeff").parse().unwrap()
    }

    fn acquire(proposal: u64) -> Op {
        Op::Acquire { ttl: TTL, proposal }
    }

    fn quarantine() -> Duration {
        Duration::from_millis(parameters(0, TTL).quarantine_ms)
    }

    #[test]
    fn expired_keys_are_removed_from_memory() {
        let mut server = Server::new();
        for round in 0..100 {
            for index in 0..50 {
                let key = format!("{round}:{index}");
                let answer = server.vote(acquire(0), &key, &token("me")).0.answer;
                assert_eq!(answer, ServerAnswer::Granted);
            }
            server.pass(TTL + Duration::from_millis(1));
        }
        assert!(server.dataset.held.entries.len() <= 128);
    }

    #[test]
    fn only_the_token_that_holds_a_key_extends_or_releases_it() {
        let mut server = Server::new();

        let mine = token("me");
        let other = token("you");
        let extend = Op::Extend { ttl: TTL };
        assert_eq!(server.answer(extend, &mine), ServerAnswer::NotHeld);
        assert_eq!(server.answer(acquire(0), &mine), ServerAnswer::Granted);

        server.pass(TTL / 4);
        let held = ServerAnswer::Held { label: Some("me".into()), remaining: Some(TTL * 3 / 4) };
        for op in [extend, Op::Release, Op::Inspect] {
            assert_eq!(server.answer(op, &other), held);
        }
        for op in [acquire(0), Op::Restore { ttl: TTL }] {
            assert!(server.answer(op, &other).is_held());
        }
        assert_eq!(server.answer(Op::Release, &mine), ServerAnswer::Granted);
        assert_eq!(server.answer(Op::Release, &mine), ServerAnswer::NotHeld);
        assert_eq!(server.answer(Op::Restore { ttl: TTL }, &mine), ServerAnswer::Granted);
    }

    #[test]
    fn a_counter_is_only_raised_to_a_larger_value() {
        let mut server = Server::new();
        let mut bucket = |op| server.vote(op, "k", &token("me")).0;

        assert_eq!(bucket(Op::Raise { to: 7 }).answer, ServerAnswer::Granted);
        assert_eq!(bucket(Op::Raise { to: 7 }).answer, ServerAnswer::NotHeld);
        assert_eq!(bucket(Op::Raise { to: 6 }).answer, ServerAnswer::NotHeld);
        assert_eq!(bucket(Op::Count).counter, Some(Counter::At(7)));
        assert_eq!([server.raised(5), server.raised(6)], [Some(1), Some(1)]);
    }

    #[test]
    fn a_flushed_server_raises_no_counter_and_can_be_opened_after_its_quarantine() {
        let mut server = Server::new();

        assert_eq!(server.raised(5), Some(1));

        server.dataset.flush();
        assert_eq!(server.raised(6), Some(0), "its counters are gone");
        assert_eq!(server.closed(), (Reason::New, quarantine()));

        server.pass(quarantine());
        assert_eq!(server.closed(), (Reason::New, Duration::ZERO));

        server.end_quarantine(90, QuarantineEndReason::Due);
        assert_eq!([server.raised(90), server.raised(91)], [Some(0), Some(1)]);
    }

    /// If a majority restarts, the new counters get their start value from the servers' clocks, and
    /// that value may be smaller than the old counters.
    #[test]
    fn counters_that_a_restarted_server_still_knows_do_not_go_back() {
        let mut server = Server::new();

        assert_eq!(server.raised(70), Some(1));

        for _ in 0..2 {
            server.dataset.restart();
            assert_eq!(server.closed().0, Reason::Restarted);
        }
        server.pass(quarantine());
        server.end_quarantine(5, QuarantineEndReason::Due);
        assert_eq!([server.raised(70), server.raised(71)], [Some(0), Some(1)]);
    }

    #[test]
    fn a_restart_and_a_replaced_dataset_begin_a_quarantine() {
        let mut server = Server::new();
        server.dataset.restart();
        assert_eq!(server.closed().0, Reason::Restarted);

        let mut server = Server::new();
        let copy = server.dataset.clone();
        server.dataset.replace_by(&copy);
        let (_, data_loss_check) = server.vote(acquire(5), "k", &token("me"));
        assert_eq!(data_loss_check.raised, Some(Ok(1)), "the old counters are back");
        assert!(data_loss_check.lost.is_some());
        assert_eq!(server.closed().0, Reason::Replaced);
    }

    #[test]
    fn a_larger_epoch_begins_a_quarantine_and_keeps_the_counters() {
        let mut server = Server::new();

        server.raised(70);
        server.parameters = parameters(1, 2 * TTL);
        let State::Quarantined(closed) = server.state(Op::ReadState) else { panic!("it is open") };
        assert_eq!(closed.reason, Reason::Epoch);
        assert_eq!(closed.highest_counter, Some(70));
        assert_eq!(closed.time_left, Duration::from_millis(server.parameters.quarantine_ms));

        server.parameters = parameters(0, TTL);
        let State::Refused(Vote { answer: refused, .. }) = server.state(Op::ReadState) else {
            panic!("it is not")
        };
        assert!(refused.to_string().contains("EPOCH 1"), "{refused}");
    }

    #[test]
    fn a_lock_for_a_longer_time_makes_quarantines_longer() {
        let mut server = Server::new();

        server.parameters = parameters(0, 5 * TTL);
        server.parameters.note_requested_ttl(5 * TTL);
        assert_matches!(server.state(Op::ReadState), State::Voting(_));

        let longest = Duration::from_millis(server.parameters.quarantine_ms);
        server.parameters = parameters(0, TTL);
        server.dataset.restart();
        assert_eq!(server.closed(), (Reason::Restarted, longest));
    }

    #[test]
    fn a_quarantine_for_a_wrong_clock_begins_at_the_right_time() {
        let mut server = Server::new();
        let year = Duration::from_hours(365 * 24);
        server.pass(year);
        let State::Quarantined(_) = server.state(Op::Quarantine) else { panic!("it is open") };
        server.micros = START;
        assert_eq!(server.closed(), (Reason::Clock, quarantine()));
    }
}
