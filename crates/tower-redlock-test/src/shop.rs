//! The service during one run, and the steps of which the scenarios are made.

use std::any::Any;
use std::cell::Cell;
use std::env;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use axum::body::to_bytes;
use axum::http::StatusCode;
use futures_util::FutureExt;
use redlock_core::Redlock;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tower_redlock::idempotency::{EXPIRES_IN, MemoryRecords};
use tower_service::Service as _;

use crate::faults::{Crash, LATE};
use crate::provider;
use crate::run::{self, Actor, Click, HOUR, Problem, TWO_DAYS, choose, fail};
use crate::service::Service;
use crate::verdict::{Answer, judge};

pub(crate) struct Shop<S> {
    service: S,
    redlock: Redlock,
    records: MemoryRecords,
    /// How long the service keeps its latest response.
    kept_for: Cell<Option<Duration>>,
    pub(crate) max_faults: usize,
}

impl<S: Service> Shop<S> {
    pub(crate) fn new(service: S, default_faults: usize) -> Self {
        let max_faults = service.max_faults().or_else(faults_from_env).unwrap_or(default_faults);
        let call_timeout = Some(service.call_timeout());
        run::with(|run| (run.faults_left, run.call_timeout) = (max_faults, call_timeout));
        provider::reset();
        let (redlock, records) = (Redlock::in_memory(), MemoryRecords::new());
        Self { service, redlock, records, kept_for: Cell::new(None), max_faults }
    }

    /// Sends a request once. A crash, a 423 and a 5xx are no final answer.
    pub(crate) async fn send(&self, click: Click) -> Result<Answer, Problem> {
        let mut router = self.service.router(self.redlock.clone(), self.records.clone());
        let mut request = self.service.request(click.card);
        request.headers_mut().insert("idempotency-key", click.key.into());

        run::with(|run| (run.latest_actor, run.latest_card) = (Actor::Click(click), click.card));
        click.note(format!("The buyer sends {} with Idempotency-Key {}.", click.card, click.key));
        let handler = tokio::spawn(async move {
            // A router is always ready.
            let Ok(response) = router.call(request).await;
            let (head, body) = response.into_parts();
            (head, to_bytes(body, usize::MAX).await.unwrap_or_default())
        });
        let (head, body) = match timeout(2 * HOUR, handler).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return notice_crash(&*error.into_panic()).map(|()| (click, None)),
            Err(_) => return Err("The service has not answered for 2 hours.".into()),
        };
        let seconds =
            head.headers.get(EXPIRES_IN).and_then(|time| time.to_str().ok()?.parse().ok());
        self.kept_for.set(seconds.map(Duration::from_secs));
        let is_stored = head.headers.contains_key("idempotent-replayed");
        let what = if is_stored { "the stored response " } else { "" };
        let (status, body) = (head.status, String::from_utf8_lossy(&body));
        click.note(format!("The buyer gets {what}{status}. {body}"));
        let is_final = status != StatusCode::LOCKED && !status.is_server_error();
        Ok((click, is_final.then_some(status)))
    }

    /// Sends a request until it has a final answer.
    pub(crate) async fn retry(&self, click: Click) -> Result<Answer, Problem> {
        for _ in 0..6 {
            match self.send(click).await? {
                (_, None) => pause(click, "The buyer waits").await,
                answer => return Ok(answer),
            }
        }
        Err("The buyer has no final answer after 6 tries.".into())
    }

    /// Waits for two days. Records expire by the real clock, so the test has to forget them.
    pub(crate) async fn age_record(&mut self, click: Click) {
        sleep(TWO_DAYS).await;
        if self.kept_for.take().is_some_and(|time| time < TWO_DAYS) {
            click.note("The stored response has expired. `keep_for` sets how long it is kept.");
            self.records = MemoryRecords::new();
        }
    }

    /// Makes one pass of the job.
    pub(crate) async fn run_job(&self) -> Result<(), Problem> {
        if run::with(|run| run.has_no_job) {
            return Ok(());
        }
        let (crash, crashed) = oneshot::channel();
        run::with(|run| (run.latest_actor, run.crash_job) = (Actor::Job, Some(crash)));
        Actor::Job.note("It is time for the job.");
        let job = self.service.job(self.redlock.clone(), self.records.clone());
        let ended = tokio::select! {
            biased;
            _ = crashed => return Ok(()),
            ended = timeout(2 * HOUR, AssertUnwindSafe(job).catch_unwind()) => ended,
        };
        match ended
            .map_err(|_| "The job has not ended for 2 hours. Let `Service::job` make one pass.")?
        {
            Ok(Ok(())) if run::with(|run| run.has_no_job) => {
                Actor::Job
                    .note("The service has no job, because it does not implement `Service::job`.");
            }
            Ok(Ok(())) => Actor::Job.note("The job ends."),
            Ok(Err(error)) => Actor::Job.note(format!("The job fails: {error}")),
            Err(panic) => notice_crash(&*panic)?,
        }
        Ok(())
    }

    pub(crate) fn has_books(&self) -> bool {
        self.service.booked_payments().is_some()
    }

    /// Waits for delayed calls, and judges the run so far.
    pub(crate) async fn check(&self, answers: &[Answer]) -> Result<(), Problem> {
        sleep(2 * LATE).await;
        judge(answers, self.service.booked_payments())
    }
}

/// Waits so briefly that the provider's search still lags, or so long that the provider has forgotten its keys.
pub(crate) async fn pause(click: Click, event: &str) {
    let (time, words) = choose(&[(Duration::from_secs(1), "1 second"), (TWO_DAYS, "2 days")]);
    click.note(format!("{event} for {words}."));
    sleep(time).await;
}

fn notice_crash(panic: &(dyn Any + Send)) -> Result<(), Problem> {
    if !panic.is::<Crash>() {
        return Err("The service has panicked, with the message above.".into());
    }
    run::with(|run| run.unnoticed_crashes -= 1);
    Ok(())
}

fn faults_from_env() -> Option<usize> {
    let value = env::var_os("FAULTS")?;
    let faults = value.to_str().and_then(|text| text.parse().ok()).filter(|&faults| faults > 0);
    faults.or_else(|| fail(&format!("FAULTS is {value:?}. Set it to a number above 0, such as 2.")))
}
