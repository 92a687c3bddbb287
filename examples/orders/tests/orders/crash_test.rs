//! Crash-tests a payment handler in virtual time, without Redis.
//!
//! It tries each way in which the calls of your handler can fail. A call is done, lost or late, and the service crashes
//! or gets an error. The buyer retries after a second or after two days. A failure prints what led to it.
//!
//! 1. Copy this file to `src/crash_test.rs`, and add `#[cfg(test)] mod crash_test;` to `main.rs` or `lib.rs`.
//! 2. Run `cargo add --dev tokio tower --features tokio/full,tokio/test-util,tower/util`.
//! 3. In tests, let your handler call [`charge`] and [`find`] instead of your provider, for example through a
//!    `#[cfg(test)] mod provider`. If your requests name no card, pass [`card`] to `charge`. If the handler also uses a
//!    database, write a fake that wraps each statement in [`call`].
//! 4. Build your router in a function, describe your service as below, and run [`retries`]. If the service pays orders, also
//!    run [`second_clicks`].
//!
//! ```ignore
//! #[cfg(test)]
//! mod tests {
//!     use axum::{Router, http::Request};
//!     use redlock_core::Redlock;
//!     use tower_redlock::idempotency::MemoryRecords;
//!
//!     use crate::crash_test;
//!
//!     struct Shop;
//!
//!     impl crash_test::Service for Shop {
//!         fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router {
//!             crate::app(redlock, records) // your router, with its `IdempotencyLayer`
//!         }
//!
//!         fn request(&self, card: &str) -> Request<String> {
//!             // a request that your service accepts, with its credentials and its body
//!             let request = Request::post("/payments").header("authorization", "Bearer demo");
//!             request.body(card.to_owned()).unwrap()
//!         }
//!     }
//!
//!     #[test]
//!     fn a_payment_is_charged_once() {
//!         crash_test::retries(|| Shop);
//!     }
//! }
//! ```
//!
//! Not covered: your real database and provider, handlers that call `save_in`, wrong amounts, a missing `finish` (the log
//! warns of that), and failures of the records or the locks. `SystemTime` does not follow the virtual time, so the result of
//! `unfinished_since` always looks recent. A crash is a panic during a call, so destructors run, and statics and spawned
//! tasks survive it.

#![allow(dead_code, reason = "a project may need only a part of this file")]

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use axum::http::{Request, StatusCode};
use axum::{Router, body::to_bytes};
use redlock_core::Redlock;
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;
use tower_redlock::idempotency::{EXPIRES_IN, MemoryRecords};

const HOUR: Duration = Duration::from_secs(3600);
/// The provider forgets an idempotency key after this time.
const KEY_LIFETIME: Duration = HOUR.saturating_mul(24);
/// The provider's search shows a charge after this time.
const SEARCH_LAG: Duration = HOUR;
/// Each call takes this time.
const CALL: Duration = Duration::from_millis(10);
/// A late call arrives this long after the service has given up on it.
const LATE: Duration = Duration::from_secs(30);

// ---- The tests ----

/// Your service. It has to answer with a 2xx if the buyer has paid, and with a 402 if the card was declined.
pub trait Service {
    /// Builds the router. Each request gets a new one, as after a restart, so keep a fake database in `self`.
    fn router(&self, redlock: Redlock, records: MemoryRecords) -> Router;

    /// Returns the request of a signed-in buyer who pays with this card. The test adds the `Idempotency-Key`.
    fn request(&self, card: &str) -> Request<String>;

    /// Returns the number of payments in your own database, if you have one. It has to equal the number of charges.
    fn booked_payments(&self) -> Option<usize> {
        None
    }
}

/// A buyer sends one payment, and retries it with the same key. Tries up to two faults.
///
/// `service` is called for each run, and returns a service with fresh fakes. Call this from a plain `#[test]`, because it
/// starts its own runtime.
#[track_caller]
pub fn retries<S: Service>(service: impl Fn() -> S) {
    each_run(2, async || {
        let mut buyer = Buyer::new(service());
        let click = Click { key: 1, card: choose(&["good-card", "bad-card"]) };
        let answer = buyer.retry(click).await?;
        buyer.check(&[answer]).await?;

        click.note("That answer is lost on its way, and the buyer waits for 2 days.");
        sleep(48 * HOUR).await;
        // Records expire by the real clock, so the test has to forget them.
        if buyer.kept_for.get().is_some_and(|time| time < 48 * HOUR) {
            click.note("The stored response has expired. `keep_for` sets how long it is kept.");
            buyer.records = MemoryRecords::new();
        }
        buyer.check(&[buyer.retry(click).await?]).await
    });
}

/// A buyer clicks twice to pay one order, with two keys and two cards. Tries one fault, or as many as the environment
/// variable `FAULTS` says. Two faults take minutes.
#[track_caller]
pub fn second_clicks<S: Service>(service: impl Fn() -> S) {
    let faults = std::env::var("FAULTS").map_or(Ok(1), |faults| faults.parse());
    each_run(faults.expect("FAULTS must be a number, such as 2"), async || {
        let buyer = Buyer::new(service());
        let first = Click { key: 1, card: choose(&["good-card", "bad-card"]) };
        let second = Click { key: 2, card: choose(&["good-card-2", "bad-card-2"]) };

        // The second click comes after the first, or during one of its first five calls.
        let answers = match choose(&[None, Some(0), Some(1), Some(2), Some(3), Some(4)]) {
            None => {
                buyer.send(first).await?;
                first.pause().await;
                let answer = buyer.retry(second).await?;
                // The first click may never be retried, so all has to be right already.
                buyer.check(&[answer]).await?;
                (buyer.retry(first).await?, answer)
            }
            Some(calls) => tokio::try_join!(buyer.retry(first), async {
                sleep(calls * CALL + CALL / 2).await;
                buyer.retry(second).await
            })?,
        };
        buyer.check(&[answers.0, answers.1]).await
    });
}

// ---- The fakes ----

/// The provider's final answer to a payment.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Decision {
    Paid,
    Declined,
}

#[derive(Clone)]
struct Charge {
    key: String,
    reference: String,
    decision: Decision,
    at: Instant,
}

/// Charges a card at the fake provider, unless it remembers the idempotency key. Only a card `good…` pays.
pub async fn charge(key: &str, reference: &str, card: &str) -> Result<Decision, NoAnswer> {
    let (key, reference, card) = (key.to_owned(), reference.to_owned(), card.to_owned());
    call("charge", move || {
        match charges().iter().rfind(|charge| charge.key == key) {
            Some(old) if old.at.elapsed() < KEY_LIFETIME => {
                note(format!("    The provider knows the key, and repeats: {:?}.", old.decision));
                return old.decision;
            }
            Some(_) => note("    The provider has forgotten the key, which is over a day old."),
            None => note("    The provider has never seen this key."),
        }
        let (decision, verb) = match card.starts_with("good") {
            true => (Decision::Paid, "CHARGES"),
            false => (Decision::Declined, "declines"),
        };
        note(format!("    The provider {verb} {card}."));
        let charge = Charge { key, reference, decision, at: Instant::now() };
        RUN.with_borrow_mut(|run| run.charges.push(charge));
        decision
    })
    .await
}

/// Searches the fake provider for the latest charge with this reference, paid or declined.
pub async fn find(reference: &str) -> Result<Option<Decision>, NoAnswer> {
    let reference = reference.to_owned();
    call("find", move || {
        let (own, others): (Vec<_>, Vec<_>) =
            charges().into_iter().partition(|charge| charge.reference == reference);
        let shown = own.iter().rfind(|charge| charge.at.elapsed() >= SEARCH_LAG);
        match (shown, others.last()) {
            (Some(charge), _) => note(format!("    The search finds: {:?}.", charge.decision)),
            _ if !own.is_empty() => note("    The search finds nothing, because it lags by an hour."),
            (None, Some(other)) => note(format!(
                "    The search finds nothing for {reference}. The last charge has the reference {}.",
                other.reference
            )),
            (None, None) => note("    The search finds nothing."),
        }
        shown.map(|charge| charge.decision)
    })
    .await
}

/// Returns the card of the current request. Pass it to [`charge`] if your requests name no card.
pub fn card() -> &'static str {
    current_click().card
}

/// Makes one call to another system, such as one SQL statement, and lets it fail in each way.
///
/// `effect` is what that system does when the call arrives. `name` appears in the story of a failure.
pub async fn call<T: 'static>(
    name: &'static str,
    effect: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NoAnswer> {
    let click = current_click();
    sleep(CALL).await;
    note(format!("  The service calls `{name}`."));
    let Some((delivery, crashes)) = choose_fault() else { return Ok(effect()) };

    let what = match delivery {
        Delivery::Done => {
            effect();
            "the call is done, but its answer is lost"
        }
        Delivery::Lost => "the call never arrives",
        Delivery::Late => {
            tokio::spawn(async move {
                RUN.with_borrow_mut(|run| run.tasks.insert(tokio::task::try_id(), click));
                sleep(LATE).await;
                note(format!("  The delayed call `{name}` arrives now."));
                effect();
            });
            "the call is delayed by 30 seconds"
        }
    };
    if crashes {
        note(format!("  FAULT: {what}, and the service crashes."));
        RUN.with_borrow_mut(|run| run.unnoticed_crashes += 1);
        // Unlike `panic!`, this prints nothing.
        std::panic::resume_unwind(Box::new(Crash));
    }
    note(format!("  FAULT: {what}, and the service gets an error."));
    Err(NoAnswer)
}

/// The error of a call, like a timeout. The call may be done, or may still arrive.
#[derive(Debug)]
pub struct NoAnswer;

impl std::fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the call got no answer")
    }
}

impl std::error::Error for NoAnswer {}

// ---- The buyer ----

/// What has gone wrong in a run.
type Problem = String;

/// A click on "Pay". Its retries have the same key and card.
#[derive(Clone, Copy, Default)]
struct Click {
    key: u16,
    card: &'static str,
}

impl Click {
    async fn pause(self) {
        let (time, words) = choose(&[(Duration::from_secs(1), "1 second"), (48 * HOUR, "2 days")]);
        self.note(format!("The buyer waits for {words}."));
        sleep(time).await;
    }

    /// Adds a line to the story.
    fn note(self, event: impl AsRef<str>) {
        let line = format!("  click {} | {}\n", self.key, event.as_ref().trim_end());
        RUN.with_borrow_mut(|run| run.story.push_str(&line));
    }
}

/// The final answer to a click.
type Answer = (Click, StatusCode);

struct Buyer<S> {
    service: S,
    redlock: Redlock,
    records: MemoryRecords,
    /// How long the service keeps its latest response.
    kept_for: Cell<Option<Duration>>,
}

impl<S: Service> Buyer<S> {
    fn new(service: S) -> Self {
        let (redlock, records) = (Redlock::in_memory(), MemoryRecords::new());
        Self { service, redlock, records, kept_for: Cell::new(None) }
    }

    /// Sends a request once. Returns `None` if the service crashes.
    async fn send(&self, click: Click) -> Result<Option<StatusCode>, Problem> {
        let router = self.service.router(self.redlock.clone(), self.records.clone());
        let mut request = self.service.request(click.card);
        request.headers_mut().insert("idempotency-key", click.key.into());

        RUN.with_borrow_mut(|run| run.latest_click = click);
        click.note(format!("The buyer sends {} with Idempotency-Key {}.", click.card, click.key));
        let handled = timeout(2 * HOUR, tokio::spawn(router.oneshot(request))).await;
        let response = match handled.map_err(|_| "The service has not answered for 2 hours.")? {
            Ok(Ok(response)) => response,
            Err(error) => {
                if !error.into_panic().is::<Crash>() {
                    return Err("The service has panicked, with the message above.".into());
                }
                RUN.with_borrow_mut(|run| run.unnoticed_crashes -= 1);
                return Ok(None);
            }
        };
        let (head, body) = response.into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
        let seconds =
            head.headers.get(EXPIRES_IN).and_then(|time| time.to_str().ok()?.parse().ok());
        self.kept_for.set(seconds.map(Duration::from_secs));
        let is_stored = head.headers.contains_key("idempotent-replayed");
        let what = if is_stored { "the stored response " } else { "" };
        let body = String::from_utf8_lossy(&body);
        click.note(format!("The buyer gets {what}{}. {body}", head.status));
        Ok(Some(head.status))
    }

    /// Sends a request, and repeats it after a crash, a 423 or a 5xx.
    async fn retry(&self, click: Click) -> Result<Answer, Problem> {
        for _ in 0..6 {
            match self.send(click).await? {
                Some(status) if status != StatusCode::LOCKED && !status.is_server_error() => {
                    return Ok((click, status));
                }
                _ => click.pause().await,
            }
        }
        Err("The buyer has no final answer after 6 tries.".into())
    }

    /// Waits for delayed calls. Then compares the answers, the provider's charges and the service's database.
    async fn check(&self, answers: &[Answer]) -> Result<(), Problem> {
        sleep(2 * LATE).await;
        let charged = charges().iter().filter(|charge| charge.decision == Decision::Paid).count();
        if charged > 1 {
            return Err(format!("The buyer was charged {charged} times."));
        }
        let is_told_paid = answers.iter().any(|(_, status)| status.is_success());
        if is_told_paid && charged == 0 {
            return Err("The buyer was told that the payment is done, but was not charged.".into());
        }
        if !is_told_paid && charged == 1 {
            return Err("The buyer was charged, but was told that the payment has failed.".into());
        }
        for (Click { card, .. }, status) in answers {
            let is_declined = card.starts_with("bad") && *status == StatusCode::PAYMENT_REQUIRED;
            if !status.is_success() && !is_declined {
                return Err(format!("The final answer for {card} is {status}."));
            }
        }
        match self.service.booked_payments() {
            Some(booked) if booked != charged => Err(format!(
                "The number of charges is {charged}, but the service has booked {booked}."
            )),
            _ => Ok(()),
        }
    }
}

// ---- Trying each combination ----

/// One run of a test. All its tasks are on one thread.
#[derive(Default)]
struct Run {
    /// The option to take at each choice. Further choices take their first option.
    plan: Vec<usize>,
    /// The number of options at each choice so far.
    choices: Vec<usize>,
    faults_left: usize,
    has_offered_a_fault: bool,
    /// Crashes that have not ended a request.
    unnoticed_crashes: usize,
    charges: Vec<Charge>,
    latest_click: Click,
    /// The click that each task handles.
    tasks: HashMap<Option<tokio::task::Id>, Click>,
    story: String,
}

thread_local!(static RUN: RefCell<Run> = RefCell::default());

struct Crash;

#[derive(Clone, Copy)]
enum Delivery {
    Done,
    Lost,
    Late,
}

/// Runs `test` once for each combination of its choices, the simplest first. Panics at the first problem.
#[track_caller]
fn each_run(max_faults: usize, test: impl AsyncFn() -> Result<(), Problem>) {
    let (mut plans, mut runs) = (VecDeque::from([Vec::new()]), 0);
    while let Some(plan) = plans.pop_front() {
        RUN.set(Run { plan, faults_left: max_faults, ..Run::default() });
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let result = runtime.enable_time().start_paused(true).build().unwrap().block_on(test());
        let run = RUN.take();
        runs += 1;

        let problem = if !run.has_offered_a_fault {
            Some("Nothing was interrupted: the handler has to reach `charge`, `find` or `call`.")
        } else if run.unnoticed_crashes > 0 {
            Some("A crash was swallowed. Test without `CatchPanicLayer`, and spawn no calls.")
        } else if result.is_ok() && run.choices.len() < run.plan.len() {
            Some("The service makes other calls than in an earlier run. Give each run new fakes.")
        } else {
            result.as_ref().err().map(String::as_str)
        };
        if let Some(problem) = problem {
            panic!("{problem}\n\nWhat happened in run {runs}:\n{}", run.story);
        }

        // Beyond its plan, this run took each first option. Plan a run for each of the other options.
        for (step, &options) in run.choices.iter().enumerate().skip(run.plan.len()) {
            for option in 1..options {
                let mut plan = run.plan.clone();
                plan.resize(step, 0);
                plan.push(option);
                plans.push_back(plan);
            }
        }
    }
    println!("{runs} runs have passed");
}

/// Returns one of the options. Other runs get the others.
fn choose<T: Copy>(options: &[T]) -> T {
    RUN.with_borrow_mut(|run| {
        let option = run.plan.get(run.choices.len()).copied().unwrap_or(0);
        run.choices.push(options.len());
        *options.get(option).expect("the service makes other calls than in an earlier run")
    })
}

/// Returns what happens to a call and whether the service crashes, or `None` if all goes well.
fn choose_fault() -> Option<(Delivery, bool)> {
    if RUN.with_borrow(|run| run.faults_left == 0) {
        return None;
    }
    RUN.with_borrow_mut(|run| run.has_offered_a_fault = true);
    let delivery =
        choose(&[None, Some(Delivery::Done), Some(Delivery::Lost), Some(Delivery::Late)])?;
    RUN.with_borrow_mut(|run| run.faults_left -= 1);
    Some((delivery, choose(&[true, false])))
}

fn charges() -> Vec<Charge> {
    RUN.with_borrow(|run| run.charges.clone())
}

/// The layer runs each request in a new task, so a task that is seen for the first time handles the latest click.
fn current_click() -> Click {
    RUN.with_borrow_mut(|run| *run.tasks.entry(tokio::task::try_id()).or_insert(run.latest_click))
}

fn note(event: impl AsRef<str>) {
    current_click().note(event);
}
