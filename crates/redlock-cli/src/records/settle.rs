//! `redlock records settle`: stores the outcome of interrupted requests, each under its lock.

use std::error::Error;

use clap::{ArgGroup, Args};
use http::StatusCode;
use redlock_core::{Config, LockError, Redlock, Safety};
use serde_json::{Value, json};
use tower_redlock::idempotency::{
    IdempotencyLayer, LockedAttempt, RecordId, RecordStore, Recovery, WriteResult,
};

use super::store::in_time;
use super::{ids, view};
use crate::confirm::confirm;
use crate::failure::{Failure, LOCKED, NO_REQUEST, UNAVAILABLE, USAGE};
use crate::prefix::{self, Prefix};
use crate::report::{Format, Report, print_message};
use crate::retry::{is_passing, retry_until};
use crate::servers::Servers;
use crate::with;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("outcome").args(["done", "not_done"]).required(true))]
pub(super) struct Settle {
    /// The ids of the records [default: the first word of each line of standard input]
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// The work was done: retries are not handled, and get a 410 that names --status
    #[arg(long)]
    done: bool,
    /// The status that the response should have had
    #[arg(long, default_value = "201", value_parser = status, conflicts_with = "not_done")]
    status: StatusCode,
    /// The work was not done: the next retry is handled
    ///
    /// A killed process may have sent a call to the provider that has not arrived yet. The age of a record does not rule
    /// that out, because it is the age of the first attempt. So the command asks you to confirm it.
    #[arg(long)]
    not_done: bool,
    /// Confirm without a question that no call to the provider is still on its way
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    format: Format,
}

/// What has happened to one id.
struct Outcome {
    /// For scripts.
    result: &'static str,
    text: String,
    code: u8,
}

impl Settle {
    pub(super) async fn execute(
        &self,
        store: impl RecordStore + Clone,
        name: &str,
        servers: &Servers,
    ) -> Result<u8, Failure> {
        let config = servers.config(None)?;
        let ids = ids::read(&self.ids).await?;
        check_prefix(&config, servers).await?;
        if self.not_done && !self.yes && !ids.is_empty() {
            confirm_not_done().await?;
        }
        let locks = prefix::name(config.key_prefix());
        let settle_all = async |redlock: &Redlock| {
            let recovery = IdempotencyLayer::new(redlock.clone(), store.clone()).recovery();
            let mut outcomes = Vec::new();
            for id in &ids {
                match self.settle(id, &recovery, &store, name).await {
                    Ok(outcome) => outcomes.push(outcome),
                    // The others would wait for the same error.
                    Err(failure) => return Ok((outcomes, Some((*id, failure)))),
                }
            }
            Ok((outcomes, None))
        };
        let (outcomes, failed) = with(config, settle_all).await?;

        let settled = outcomes.iter().filter(|outcome| outcome.code == 0).count();
        let has = |code: &u8| outcomes.iter().any(|outcome| outcome.code == *code);
        let code = [NO_REQUEST, LOCKED].into_iter().find(has).unwrap_or(0);
        let text = outcomes.iter().map(|outcome| &*outcome.text).collect::<Vec<_>>().join("\n");
        let results = outcomes.iter().map(|outcome| outcome.result);
        let results = results.chain(["failed"]).chain(std::iter::repeat("skipped"));
        let request =
            |(id, result): (&RecordId, _)| json!({ "id": id.to_string(), "result": result });
        let requests: Vec<Value> = ids.iter().zip(results).map(request).collect();
        let json = json!({ "settled": settled, "requests": requests });
        Report { code, text, json }.print(&self.format)?;
        if !self.format.json {
            print_message(&format!(
                "settled {settled} of {} in {name}; the locks have {locks}",
                ids.len()
            ));
        }
        failed.map_or(Ok(code), |(id, failure)| {
            Err(Failure::new(failure.code, format!("stopped at {id}: {}", failure.message)))
        })
    }

    async fn settle<T: RecordStore>(
        &self,
        id: &RecordId,
        recovery: &Recovery<T>,
        store: &T,
        name: &str,
    ) -> Result<Outcome, Failure> {
        let is_final = |locked: &Result<_, Box<dyn Error + Send + Sync>>| {
            let error = locked.as_ref().err().and_then(|error| error.downcast_ref::<LockError>());
            !error.is_some_and(is_passing)
        };
        let locked = retry_until(async || recovery.lock(id).await, is_final).await;
        if let Some(attempt) = locked.map_err(failure)?
            && let Some(outcome) = self.store_outcome(attempt).await?
        {
            return Ok(outcome);
        }
        let entry = in_time(name, store.find(id)).await?;
        Ok(match view::describe(id, entry.as_ref(), name) {
            ("unfinished", _) => Outcome {
                result: "locked",
                text: format!(
                    "{id} is locked: it is running, or its process has only just ended (unchanged)"
                ),
                code: LOCKED,
            },
            (result, text) => {
                Outcome { result, text: format!("{text} (unchanged)"), code: NO_REQUEST }
            }
        })
    }

    /// Returns `None` if the lock was lost, and a request has changed the entry.
    async fn store_outcome(
        &self,
        attempt: LockedAttempt<impl RecordStore>,
    ) -> Result<Option<Outcome>, Failure> {
        let id = attempt.record().id();
        let (written, text) = match self.done {
            true => (attempt.complete_without_body(self.status).await, "done: retries get a 410"),
            false => (attempt.abort().await, "not done: the next retry is handled"),
        };
        let outcome =
            Outcome { result: "settled", text: format!("{id} is settled as {text}"), code: 0 };
        Ok((written.map_err(failure)? == WriteResult::Stored).then_some(outcome))
    }
}

/// Under another prefix than that of the service, the lock of a running request would be free. This check writes nothing, so
/// it refuses a second try too.
async fn check_prefix(config: &Config, servers: &Servers) -> Result<(), Failure> {
    let prefix = Prefix::look_up(config).await;
    prefix.print_notice();
    let (code, reason) = match prefix.is_used {
        // One stray command without a prefix makes that known too.
        Some(true) if !prefix.others.is_empty() && !servers.has_key_prefix_option() => (
            USAGE,
            "the lock servers also have other key prefixes. Pass that of your service as --key-prefix, or \
             --key-prefix '' if it has none",
        ),
        Some(true) => return Ok(()),
        Some(false) => (
            USAGE,
            "the lock servers don't know this key prefix. Use REDLOCK_KEY_PREFIX and REDLOCK_SAFETY as in your service. \
             If the servers have lost their data, start the service first",
        ),
        None if config.safety() == Safety::Guarded => {
            (UNAVAILABLE, "no lock server has confirmed the key prefix. Run `redlock doctor`")
        }
        None if servers.has_key_prefix_option() => return Ok(()),
        None => (
            USAGE,
            "in the plain mode, the lock servers can't confirm the key prefix. Pass that of your service as \
             --key-prefix, or --key-prefix '' if it has none",
        ),
    };
    Err(Failure::new(code, format!("nothing was settled: {reason}")))
}

async fn confirm_not_done() -> Result<(), Failure> {
    let question = "The next retry will do the work again. A call that an attempt has sent to the provider may still \
                    arrive, and the age of a record is only that of its first attempt.\nHave you ruled that out?";
    match confirm(question).await {
        true => Ok(()),
        false => Err(Failure::new(USAGE, "nothing was settled: answer y, or add --yes")),
    }
}

fn failure(error: Box<dyn Error + Send + Sync>) -> Failure {
    match error.downcast::<LockError>() {
        Ok(error) => Failure::from(*error),
        Err(error) => Failure::new(UNAVAILABLE, error.to_string()),
    }
}

fn status(text: &str) -> Result<StatusCode, &'static str> {
    match text.parse::<StatusCode>() {
        Ok(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => Err(
            "this status means that no work was done, so a retry with a new token may be handled: choose another one",
        ),
        Ok(status) if (200..600).contains(&status.as_u16()) => Ok(status),
        _ => Err("expected an HTTP status from 200 to 599"),
    }
}
