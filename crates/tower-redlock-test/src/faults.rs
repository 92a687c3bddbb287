//! Calls to other systems, and the ways in which they fail.

use std::fmt::{self, Debug, Display};
use std::future::pending;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use tokio::task;
use tokio::time::sleep;

use crate::real_time;
use crate::run::{self, Actor, choose, fail, note};

/// Each call to another system takes this much virtual time.
pub(crate) const CALL: Duration = Duration::from_millis(10);
/// A late call arrives at most this long after the service has given up on it.
pub(crate) const LATE: Duration = Duration::from_secs(30);
/// The largest number of calls in one run. A run with more calls fails, because the service is
/// probably in an endless loop.
const MAX_CALLS: usize = 1000;

/// The payload of the panic that stands for a crash.
pub(crate) struct Crash;

#[derive(Clone, Copy)]
enum Delivery {
    Done,
    Lost,
    Late(Duration, &'static str),
}

/// Makes one call to a fake of another system. Across the runs of a scenario, the call fails in
/// each way: it is lost, its answer is lost, or it is delayed.
///
/// `effect` is what that system does when the call arrives. `name` appears in the story of a
/// failure, which is the list of events that a failed test prints. Outside of a scenario and in
/// [`block_on`](crate::block_on), the call is simply done, so your setup and your other tests can
/// use the same code.
///
/// ```
/// use std::sync::{Arc, Mutex};
/// use tower_redlock_test::{NoAnswer, call};
///
/// async fn mark_as_paid(is_paid: Arc<Mutex<bool>>) -> Result<(), NoAnswer> {
///     call("mark_as_paid", move || *is_paid.lock().unwrap() = true).await
/// }
/// ```
///
/// # Errors
///
/// [`NoAnswer`] in the runs in which this call fails without a crash.
///
/// # Panics
///
/// A crash of a request is a panic, which the scenario catches.
///
/// # Cancel safety
///
/// A call takes 10 ms of virtual time. If it is dropped earlier, it has no effect.
pub async fn call<T>(
    name: &'static str,
    effect: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NoAnswer> {
    if !run::is_active() {
        return Ok(effect());
    }
    let actor = Actor::current();
    sleep(CALL).await;
    count_call();
    note(format!("  The service calls `{name}`."));
    let Some((delivery, crashes)) = choose_fault(actor) else { return Ok(effect()) };

    let what = match delivery {
        Delivery::Done => {
            effect();
            "the call is done, but its answer is lost"
        }
        Delivery::Lost => "the call never arrives",
        Delivery::Late(delay, what) => {
            // Deliver the late call from a spawned task. The task can't outlive this run, because
            // the run's runtime is dropped at its end.
            let late = tokio::spawn(async move {
                sleep(delay).await;
                note(format!("  The delayed call `{name}` arrives now."));
                if catch_unwind(AssertUnwindSafe(effect)).is_err() {
                    fail(&format!("The call `{name}` has panicked, with the message above."));
                }
            });
            run::with(|run| run.tasks.insert(late.id(), actor));
            what
        }
    };
    if crashes {
        note(format!("  FAULT: {what}, and the service crashes."));
        crash().await;
    }
    note(format!("  FAULT: {what}, and the service gets an error."));
    Err(NoAnswer)
}

/// Makes one call to a real system, such as your database. Across the runs of a scenario, the call
/// fails in each way: it is lost, its answer is lost, or it is delayed.
///
/// The future runs on a second runtime in real time, while virtual time stands still. Its output
/// appears in the story of a failure. Open the connections that the future uses with
/// [`block_on`](crate::block_on), so that they belong to that runtime. Outside of a scenario and in
/// `block_on`, the future is simply awaited.
///
/// **One call is one statement or one whole transaction.** Calls run one after the other, so a call
/// would wait for ever for a transaction that another call has left open. Also, the test injects no
/// fault in the middle of a call. If one call had two statements without a transaction, the test
/// would never try a crash between them.
///
/// ```
/// # #[derive(Clone)] struct Database;
/// # impl Database { async fn mark_as_paid(&self, _: i64) -> std::io::Result<()> { Ok(()) } }
/// use tower_redlock_test::call_async;
///
/// async fn mark_as_paid(database: &Database, order: i64) -> Result<(), axum::BoxError> {
///     // The future owns its values, because a late call outlives its request.
///     let database = database.clone();
///     Ok(call_async("mark_as_paid", async move { database.mark_as_paid(order).await }).await??)
/// }
/// ```
///
/// # Errors
///
/// [`NoAnswer`] in the runs in which this call fails without a crash.
///
/// # Panics
///
/// Like [`call`]. If the future panics or exceeds [`call_timeout`](crate::Service::call_timeout),
/// the test fails with a message that contains `name`.
///
/// # Cancel safety
///
/// Like [`call`].
pub async fn call_async<T: Debug + Send + 'static>(
    name: &'static str,
    effect: impl Future<Output = T> + Send + 'static,
) -> Result<T, NoAnswer> {
    let effect = Box::pin(effect);
    if !run::is_active() {
        return Ok(effect.await);
    }
    call(name, move || {
        let output = real_time::complete(name, effect);
        let text = format!("{output:?}");
        note(format!("    The result is {text:.400}."));
        output
    })
    .await
}

/// The error of a call that got no answer, as after a timeout. The call may be done, or may still
/// arrive. If a handler returns this error, the response is a 502.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NoAnswer;

impl Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the call got no answer")
    }
}

impl std::error::Error for NoAnswer {}

impl IntoResponse for NoAnswer {
    fn into_response(self) -> Response {
        StatusCode::BAD_GATEWAY.into_response()
    }
}

fn count_call() {
    let (calls, problem) = run::with(|run| {
        run.calls += 1;
        (run.calls, run.problem.clone())
    });
    // Once a run has failed, further calls fail at once. If one call has hung, each further call
    // could otherwise wait just as long.
    if let Some(problem) = problem {
        fail(&problem);
    }
    if calls > MAX_CALLS {
        fail(&format!(
            "The service has made {MAX_CALLS} calls in one run. Look for an endless loop."
        ));
    }
}

/// Returns what happens to a call and whether the service crashes, or `None` if all goes well.
fn choose_fault(actor: Actor) -> Option<(Delivery, bool)> {
    if run::with(|run| run.faults_left == 0 || run.spared == Some(actor)) {
        return None;
    }
    let mut options = vec![
        None,
        Some(Delivery::Done),
        Some(Delivery::Lost),
        Some(Delivery::Late(LATE, "the call is delayed by 30 seconds")),
    ];
    if run::with(|run| run.is_concurrent) {
        // With this short delay, the late call arrives between two calls of whoever works at the
        // same time: the buyer's other click, or the job.
        options.push(Some(Delivery::Late(3 * CALL, "the call is delayed by 30 milliseconds")));
    }
    let delivery = choose(&options)?;
    run::with(|run| run.faults_left -= 1);
    Some((delivery, choose(&[true, false])))
}

/// Ends the current request or pass of the job, as a crash would. It never returns.
async fn crash() {
    // A request crashes by a panic. The job is crashed by dropping its future instead, because a
    // well-written job catches the panic of a single payment and continues. The job is the only actor
    // that runs outside of a task.
    if task::try_id().is_none() {
        if let Some(job) = run::with(|run| run.crash_job.take()) {
            _ = job.send(());
        }
        return pending().await;
    }
    run::with(|run| run.unnoticed_crashes += 1);
    // Unlike `panic!`, `resume_unwind` prints nothing.
    resume_unwind(Box::new(Crash))
}
