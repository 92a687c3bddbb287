//! `redlock records settle`: stores the outcome of interrupted requests and calls, one after the
//! other.

mod one;
mod options;

use std::collections::HashSet;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use serde_json::json;
use tower_redlock::records::RecordStore;

use self::one::Outcome;
pub(super) use self::options::{RESULTS, Settle};
use super::interruption::Interruption;
use super::reference::{Name, Named, Resolver};
use super::store::Store;
use super::{ids, view};
use crate::confirm::confirm;
use crate::failure::{Failure, LOCKED, NO_REQUEST, UNAVAILABLE, USAGE};
use crate::prefix::{self, Prefix};
use crate::report::{print, print_message, printable, prints_into_a_pipe};
use crate::servers::Servers;
use crate::with_redlock;

/// How far the command has got.
#[derive(Default)]
struct Progress {
    results: Vec<&'static str>,
    codes: HashSet<u8>,
    /// The failure that has stopped the command before its last record.
    failure: Option<Failure>,
}

impl Settle {
    /// Settles the records, and returns the exit code. `records` is the backend of `store`.
    pub(super) async fn execute(
        &self,
        records: impl RecordStore,
        store: &Store,
        servers: &Servers,
    ) -> Result<u8, Failure> {
        let config = servers.config(None)?;
        let names = match self.call.name() {
            Some(call) => vec![call],
            None => ids::read(&self.ids).await?,
        };
        if self.value.is_some() && names.len() > 1 {
            // Otherwise one payment would get the receipt of another.
            let reason = "nothing was settled: --value is the result of one call, so pass one id";
            return Err(Failure::new(USAGE, reason));
        }
        check_prefix(&config, servers).await?;
        if self.needs_confirmation() && !names.is_empty() {
            confirm_not_done().await?;
        }
        let resolver = Resolver::of(&names, store).await?;
        let mut seen = HashSet::new();
        let requests = names.into_iter().map(|name| resolver.resolve(name));
        let requests: Vec<_> = requests.filter(|named| seen.insert(named.clearest())).collect();

        let locks = prefix::name(config.key_prefix());
        let interruption = Interruption::catch()?;
        let settle_all = async |redlock: &Redlock| {
            Ok(self.settle_all(&requests, redlock, &Arc::new(records), store, &interruption).await)
        };
        let Progress { results, codes, failure } = with_redlock(config, settle_all).await?;

        let settled = results.iter().filter(|result| **result == "settled").count();
        let printed = if self.format.json {
            print(|out| write_json(out, &requests, &results, settled)).err()
        } else {
            let all = requests.len();
            print_message(&format!(
                "settled {settled} of {all} in {store}; the locks have {locks}"
            ));
            None
        };
        view::tell_if_nothing_was_found(&results, store).await;
        match (interruption.signal(), failure.or(printed)) {
            (Some(signal), failure) => {
                // If standard output is a pipe, name the settled records on standard error too.
                // Ctrl-C also ends the program that reads the pipe, such as `tee` or `jq`, possibly
                // before it has shown the results.
                if prints_into_a_pipe() {
                    interruption.print_settled();
                }
                let next = requests.get(results.len()).map(Named::clearest);
                let stopped = next.map(|next| format!("stopped by a signal before {next}"));
                let mut ended = Failure::of_signal(signal);
                ended.message =
                    failure.map(|failure| failure.message).or(stopped).unwrap_or_default();
                Err(ended)
            }
            (None, Some(failure)) => Err(failure),
            (None, None) => {
                Ok([NO_REQUEST, LOCKED].into_iter().find(|code| codes.contains(code)).unwrap_or(0))
            }
        }
    }

    /// Settles one record after the other, and prints each result at once, because the process may
    /// be killed.
    async fn settle_all(
        &self,
        requests: &[Named],
        redlock: &Redlock,
        records: &Arc<impl RecordStore>,
        store: &Store,
        interruption: &Interruption,
    ) -> Progress {
        let mut progress = Progress::default();
        for named in requests.iter().take_while(|_| interruption.signal().is_none()) {
            let outcome = match named.id(store) {
                Ok(id) => self.settle_one(named.name, &id, redlock, records, store).await,
                Err(state) => Ok(Outcome::unchanged(NO_REQUEST, state)),
            };
            let result = outcome.as_ref().map_or("failed", |outcome| outcome.result);
            if result == "settled" {
                interruption.add_settled(named.clearest());
            }
            progress.results.push(result);
            progress.codes.extend(outcome.as_ref().map(|outcome| outcome.code));
            // Stop at the first failure. After an error of the store, the remaining records would
            // only wait for the same error. After an error of the output, they would be settled
            // without a report.
            if let Err(mut failure) = outcome.and_then(|outcome| self.print(&outcome)) {
                failure.message = format!("stopped at {}: {}", named.clearest(), failure.message);
                progress.failure = Some(failure);
                break;
            }
        }
        progress
    }

    fn print(&self, outcome: &Outcome) -> Result<(), Failure> {
        if self.format.json {
            return Ok(());
        }
        print(|out| writeln!(out, "{}", printable(&outcome.text)))
            .inspect_err(|_| print_message(&outcome.text))
    }
}

/// Writes one record after the other, because a tree of all of them takes a kilobyte for each.
fn write_json(
    out: &mut dyn Write,
    requests: &[Named],
    results: &[&str],
    settled: usize,
) -> io::Result<()> {
    let mut out = BufWriter::new(out);
    write!(out, r#"{{"requests":["#)?;
    for (at, named) in requests.iter().enumerate() {
        let result = results.get(at).unwrap_or(&"skipped");
        let mut request = json!({ "id": named.clearest().to_string(), "result": result });
        if let Name::Reference(_) = named.name {
            request["reference"] = json!(named.name.to_string());
        }
        let separator = if at == 0 { "" } else { "," };
        write!(out, "{separator}{request}")?;
    }
    writeln!(out, r#"],"settled":{settled}}}"#)?;
    out.flush()
}

/// Fails if the key prefix may differ from that of the service. Under a wrong prefix, the lock of a
/// running attempt would look free. The check writes nothing, so the servers don't learn the wrong
/// prefix from it. Repeating the command with that prefix therefore fails again.
async fn check_prefix(config: &Config, servers: &Servers) -> Result<(), Failure> {
    let prefix = Prefix::look_up(config).await;
    prefix.print_notice();
    let (code, reason) = match prefix.is_used {
        Some(true) => return Ok(()),
        Some(false) => (
            USAGE,
            "the lock servers don't know this key prefix. Start your service, and use its `key_prefix` \
             (REDLOCK_KEY_PREFIX) and `safety` (REDLOCK_SAFETY)",
        ),
        None if config.safety() == Safety::Guarded => {
            (UNAVAILABLE, "no lock server has confirmed the key prefix. Run `redlock doctor`")
        }
        None if servers.states_key_prefix() => return Ok(()),
        None => (
            USAGE,
            "in the plain mode, the lock servers can't confirm the key prefix. Pass the prefix of your service as \
             --key-prefix, or --key-prefix '' if it has none",
        ),
    };
    Err(Failure::new(code, format!("nothing was settled: {reason}")))
}

async fn confirm_not_done() -> Result<(), Failure> {
    let question = "The next retry will do the work again. A retry may have called the provider \
                    since your search, and an earlier call may still be on its way.\nHave you \
                    ruled both out?";
    if !confirm(question).await {
        return Err(Failure::new(
            USAGE,
            "nothing was settled: answer y, or add --older-than or --yes",
        ));
    }
    Ok(())
}
