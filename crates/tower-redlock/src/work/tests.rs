//! Checks `Work::mark_if_nothing_done` for every combination of its inputs: whether the response is
//! marked so that a retry runs the handler again, and which warnings are due.

use std::time::Duration;

use http::HeaderValue;

use super::*;

/// What has happened in one request, and the response of its handler.
#[derive(Clone, Copy, Debug)]
struct Case {
    has_begun: bool,
    has_asked: bool,
    is_refused: bool,
    is_after_work: bool,
    needs_503: bool,
    waits_before_lock: bool,
    waits_after_refusal: bool,
    /// True if an inner layer has already noted that the handler waited before a refused lock.
    has_warned: bool,
    is_rejection: bool,
    own_lock: OwnLock,
    status: u16,
    grpc_status: Option<&'static str>,
    mark: Option<ResponseMark>,
}

/// When the handler requested a lock directly from a `Redlock`, relative to its first wait.
#[derive(Clone, Copy, Debug, PartialEq)]
enum OwnLock {
    Never,
    WithoutWait,
    BeforeWait,
    AfterWait,
}

#[derive(Debug, PartialEq)]
struct Outcome {
    mark: Option<ResponseMark>,
    warns_of_wait: bool,
    warns_of_failure: Option<u16>,
}

const MARKS: &[Option<ResponseMark>] = &[
    None,
    Some(ResponseMark::NothingDone),
    Some(ResponseMark::KeptBelow),
    Some(ResponseMark::Discarded),
    Some(ResponseMark::Unfinished),
    #[cfg(feature = "sql")]
    Some(ResponseMark::Saved { expires_at: 1 }),
];

/// Reads `number` in base `values.len()`. Removes its lowest digit, and returns the element of
/// `values` that has this digit as its index.
fn pick<T: Copy>(number: &mut usize, values: &[T]) -> T {
    let value = values[*number % values.len()];
    *number /= values.len();
    value
}

impl Case {
    /// Returns the combination with this number, or `None` after the last one.
    fn nth(mut number: usize) -> Option<Self> {
        use OwnLock::{AfterWait, BeforeWait, Never, WithoutWait};

        let either = [false, true];
        let case = Self {
            has_begun: pick(&mut number, &either),
            has_asked: pick(&mut number, &either),
            is_refused: pick(&mut number, &either),
            is_after_work: pick(&mut number, &either),
            needs_503: pick(&mut number, &either),
            waits_before_lock: pick(&mut number, &either),
            waits_after_refusal: pick(&mut number, &either),
            has_warned: pick(&mut number, &either),
            is_rejection: pick(&mut number, &either),
            own_lock: pick(&mut number, &[Never, WithoutWait, BeforeWait, AfterWait]),
            status: pick(&mut number, &[200, 399, 400, 423, 500, 503]),
            grpc_status: pick(&mut number, &[None, Some("0"), Some("10")]),
            mark: pick(&mut number, MARKS),
        };
        (number == 0).then_some(case)
    }

    /// Returns the expected outcome. It restates the rules independently of the code under test.
    fn expected(self) -> Outcome {
        let is_error = self.status >= 400 || self.grpc_status == Some("10");
        let has_said_it_worked = self.has_begun || self.is_after_work;
        let follows_refusal = self.is_refused && is_error && !has_said_it_worked;
        let is_undecided = follows_refusal && !self.is_rejection && self.mark.is_none();
        let refusals: &[u16] = if self.needs_503 { &[423, 503] } else { &[423] };
        let has_continued = self.waits_after_refusal && !refusals.contains(&self.status);
        let gets_mark = is_undecided && !has_continued;

        let had_mark = self.mark == Some(ResponseMark::NothingDone);
        let is_marked_rejection = follows_refusal && self.is_rejection && had_mark;
        let runs_again = gets_mark || is_marked_rejection;
        let waited_before_scope = runs_again && self.waits_before_lock && self.has_asked;
        let waited_before_own_lock = match self.own_lock {
            _ if self.has_begun => self.has_warned,
            OwnLock::Never | OwnLock::WithoutWait => self.has_warned,
            OwnLock::BeforeWait => false,
            OwnLock::AfterWait => had_mark,
        };
        Outcome {
            mark: if gets_mark { Some(ResponseMark::NothingDone) } else { self.mark },
            warns_of_wait: waited_before_scope || waited_before_own_lock,
            warns_of_failure: (is_undecided && has_continued).then_some(self.status),
        }
    }

    fn work(self) -> Work {
        let work = Work::new(self.needs_503, false, None);
        if self.has_warned {
            let own_lock = OwnLock::AfterWait;
            Self { own_lock, mark: Some(ResponseMark::NothingDone), ..self }.respond(&work);
        }
        if self.has_begun {
            work.begin();
        }
        if self.has_asked {
            work.note_lock_request();
        }
        work.refused(self.is_refused);
        if self.is_after_work {
            work.note_after_work();
        }
        work
    }

    /// Builds the response of this case, passes it to `Work::mark_if_nothing_done`, and returns the
    /// mark that the response has afterwards.
    fn respond(self, work: &Work) -> Option<ResponseMark> {
        let earlier = Instant::now();
        let later = earlier + Duration::from_secs(1);
        let (asked_at, first_wait) = match self.own_lock {
            OwnLock::Never => (None, Some(earlier)),
            OwnLock::WithoutWait => (Some(earlier), None),
            OwnLock::BeforeWait => (Some(earlier), Some(later)),
            OwnLock::AfterWait => (Some(later), Some(earlier)),
        };
        let waits = Waits {
            before_lock: self.waits_before_lock,
            after_refusal: self.waits_after_refusal,
            first: first_wait,
        };
        let mut response = Response::builder().status(self.status).body(()).unwrap();
        if let Some(status) = self.grpc_status {
            response.headers_mut().insert(grpc::STATUS, HeaderValue::from_static(status));
        }
        if let Some(mark) = self.mark {
            mark.set(&mut response);
        }
        if let Some(asked_at) = asked_at {
            response.extensions_mut().insert(OwnLockAskedAt(asked_at));
        }
        let is_rejection: IsRejection = if self.is_rejection { |_| true } else { |_| false };

        work.mark_if_nothing_done(&mut response, &waits, is_rejection);

        assert!(response.extensions().get::<OwnLockAskedAt>().is_none(), "{self:?}");
        ResponseMark::take(&mut response)
    }
}

#[test]
fn only_an_error_for_a_refused_first_lock_lets_a_retry_run() {
    let mut count = 0;
    for case in (0..).map_while(Case::nth) {
        let work = case.work();

        let mark = case.respond(&work);

        let outcome = Outcome {
            mark,
            warns_of_wait: work.has_waited_before_its_lock(),
            warns_of_failure: work.failure_after_refusal().map(|status| status.as_u16()),
        };
        assert_eq!(outcome, case.expected(), "{case:?}");
        // The first response has reset `is_refused`, so the mark of a second response stays
        // unchanged.
        assert_eq!(case.respond(&work), case.mark, "{case:?}");
        count += 1;
    }
    assert_eq!(count, 512 * 4 * 6 * 3 * MARKS.len());
}
