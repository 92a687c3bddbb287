//! Overloads services that have an `IdempotencyLayer` and default settings, and measures how they
//! come back.
//!
//! Each case has its own services, lock server and store, because the other faults would spoil the
//! measurement.

mod payments;
mod slow_store;

use std::time::Duration;

use futures_util::future::{join, join_all, join3};
use redlock_tests::RedisServer;
use serde::Serialize;
use tokio::time::sleep;

use self::payments::{Payment, Services};
use self::slow_store::CAPACITY;
use super::{Options, Records};

/// The usual load, as a share of the capacity.
const USUAL: f64 = 0.7;

/// The second at which a burst begins or the lock server restarts.
const EVENT: u64 = 5;

/// The load of a burst as a multiple of the capacity, and its seconds.
const BURST: (f64, u64) = (10.0, 5);

/// Payments are judged if they arrive within this many seconds after the event. That is twice the
/// default quarantine.
const WATCHED: u64 = 60;

/// Payments are judged in groups that arrive within this many seconds.
const PERIOD: u64 = 5;

/// The seconds of a lasting overload in which completed payments count. Before them, the queues
/// fill.
const LASTING: (u64, u64) = (20, 90);

/// The most seconds in which a service has to be back.
const BACK_WITHIN: u64 = 30;

/// The least percentage of its capacity that an overloaded service has to complete.
const LEAST_PERCENT: u64 = 80;

/// How services with one kind of store have fared under overload.
///
/// A service is back from the moment after which 90% of the new payments succeed, with the retries
/// of a default `RetryLayer`.
#[derive(Clone, Debug, Serialize)]
pub struct Overload {
    /// The store.
    pub records: Records,
    /// The seconds from the end of a burst until the services were back. `None` if they were not.
    pub seconds_after_burst: Option<u64>,
    /// The seconds from a restart of the lock server until the services were back. `None` if they
    /// were not.
    pub seconds_after_restart: Option<u64>,
    /// The percentage of the capacity that was completed under three times as much load.
    pub percent_of_capacity: u64,
    /// Payments whose handler has run more than once.
    pub made_twice: usize,
    /// Payments that got a 409, because they counted as interrupted.
    pub interrupted: usize,
}

impl Overload {
    /// Runs all cases with all stores of the options, at the same time.
    pub(crate) async fn of_all(options: &Options) -> Vec<Self> {
        let stores = options.records.iter().filter(|_| options.has_overload());
        join_all(stores.map(|records| Self::of(*records, options.clients))).await
    }

    async fn of(records: Records, instances: usize) -> Self {
        let start = async || {
            let locks = RedisServer::start().await;
            (Services::start(&locks, records, instances).await, locks)
        };
        let ((burst, _locks), (restart, locks), (lasting, _other_locks)) =
            Box::pin(join3(start(), start(), start())).await;
        let after_burst = EVENT + BURST.1;
        let until = EVENT + WATCHED;
        let with_burst =
            |second| if (EVENT..after_burst).contains(&second) { BURST.0 } else { USUAL };
        let restarted = async {
            sleep(Duration::from_secs(EVENT)).await;
            locks.restart().await;
        };
        let (of_burst, (of_restart, ()), of_lasting) = Box::pin(join3(
            burst.load(with_burst, until),
            join(restart.load(|_| USUAL, until), restarted),
            lasting.load_for(3.0, LASTING.1),
        ))
        .await;
        let completed = of_lasting.iter().filter(|paid| paid.is_made() && paid.ended >= LASTING.0);
        let possible = CAPACITY * (LASTING.1 - LASTING.0) as f64;
        let all = of_burst.iter().chain(&of_restart).chain(&of_lasting);
        Self {
            records,
            seconds_after_burst: seconds_until_back(&of_burst, after_burst, until),
            seconds_after_restart: seconds_until_back(&of_restart, EVENT, until),
            percent_of_capacity: (100.0 * completed.count() as f64 / possible) as u64,
            made_twice: [burst, restart, lasting].iter().map(Services::made_twice).sum(),
            interrupted: all.filter(|payment| payment.status == Some(409)).count(),
        }
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (event, seconds) in
            [("burst", self.seconds_after_burst), ("restart", self.seconds_after_restart)]
        {
            if seconds.is_none_or(|seconds| seconds > BACK_WITHIN) {
                problems.push(format!("not back within {BACK_WITHIN} s after a {event}"));
            }
        }
        let percent = self.percent_of_capacity;
        if percent < LEAST_PERCENT {
            problems.push(format!("{percent}% of the capacity, at least {LEAST_PERCENT} expected"));
        }
        for (what, payments) in [("made twice", self.made_twice), ("interrupted", self.interrupted)]
        {
            if payments > 0 {
                problems.push(format!("{payments} payments were {what}"));
            }
        }
        problems
            .iter()
            .map(|problem| format!("overload of {:?}: {problem}", self.records))
            .collect()
    }
}

/// The seconds from `since` to the end of the last period in which more than 10% of the new
/// payments failed. `None` if that is the last period before `until`.
fn seconds_until_back(payments: &[Payment], since: u64, until: u64) -> Option<u64> {
    let has_failed = |start: &u64| {
        let period = *start..start + PERIOD;
        let new = || payments.iter().filter(|payment| period.contains(&payment.arrived));
        10 * new().filter(|payment| !payment.is_made()).count() > new().count()
    };
    let last = (since..until).step_by(PERIOD as usize).filter(has_failed).max();
    let back = last.map_or(since, |start| start + PERIOD);
    (back < until).then(|| back - since)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_back_after_the_last_period_with_failures() {
        let back = |failing: &[u64]| {
            let payment = |arrived| {
                let status = Some(if failing.contains(&arrived) { 503 } else { 200 });
                Payment { arrived, ended: arrived, status }
            };
            seconds_until_back(&(0..40).map(payment).collect::<Vec<_>>(), 10, 40)
        };
        assert_eq!([back(&[3]), back(&[10, 27]), back(&[39])], [Some(0), Some(20), None]);
    }
}
