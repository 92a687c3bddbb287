//! The store of records that `IDEMPOTENCY_STORE` names. Locks work without that store, so `doctor`
//! reports its faults only as warnings.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;
use tower_redlock::__private::RedisRecordsExt;
#[cfg(feature = "sql")]
use tower_redlock::{__private::id_of_call, records::RecordStore};

use super::records::{self, MAX_COUNTED, Unfinished};
use crate::failure::Failure;
use crate::records::{Backend, NO_APPEND_ONLY_FILE, StoreOptions, VARIABLE};
#[cfg(feature = "sql")]
use crate::records::{lacks_table, unreadable};
use crate::servers::Servers;

/// How long `doctor` waits in total to connect to the store, diagnose it and list its requests. That
/// takes many round trips, and an operator's laptop may be 200 ms away from the store. The time is
/// shorter than the deadline of `redlock records`, whose error advises an option that `doctor` lacks.
const TOTAL_WAIT: Duration = Duration::from_secs(9);

const STORE_IS_ACCEPTED: &str = "`redlock once` accepts this store";
#[cfg(feature = "sql")]
const NO_RECORDS_YET: &str = "the table idempotency_records does not exist. If a service or a job \
                              has already stored records, this is the wrong database";
#[cfg(feature = "sql")]
const NO_TABLE: &str = "`redlock once` creates the missing table, if its user may create tables";

/// The name of the finding of `diagnose` for a Redis that reports no append-only file.
const NO_APPEND_ONLY_FILE_FINDING: &str = "records without an append-only file";

/// What `doctor` has learned about the store within [`TOTAL_WAIT`].
#[derive(Debug, Default)]
pub(crate) struct NamedStore {
    name: Option<String>,
    unfinished: Option<Unfinished>,
    warnings: Vec<String>,
    /// Whether `redlock once` accepts the store, as a sentence. `None` if that is unknown.
    verdict_of_once: Option<&'static str>,
}

/// Returns `None` if the variable names no store.
pub(crate) async fn examine_store(servers: &Servers) -> Option<NamedStore> {
    let options = StoreOptions::default();
    let mut found = NamedStore::default();
    if options.url().is_empty() {
        return None;
    }
    let cause = match timeout(TOTAL_WAIT, Box::pin(found.read(&options, servers))).await {
        Ok(Ok(())) => None,
        Ok(Err(failure)) => Some(failure.message.replace('\n', ". ")),
        Err(_) => Some(format!(
            "no answer within {TOTAL_WAIT:?}. Check that the store runs, and that {VARIABLE} has \
             the URL that your service uses"
        )),
    };
    found.warnings.extend(cause);
    found.verdict_of_once = options.refusal_of_jobs().or(found.verdict_of_once);
    Some(found)
}

impl NamedStore {
    async fn read(&mut self, options: &StoreOptions, servers: &Servers) -> Result<(), Failure> {
        let store = options.open(servers).await?;
        self.name = Some(store.to_string());
        match &store.records {
            Backend::Redis(records) => {
                let findings = records.diagnose().await;
                let lacks_file =
                    findings.iter().any(|(name, _)| *name == NO_APPEND_ONLY_FILE_FINDING);
                self.verdict_of_once = if lacks_file {
                    Some(NO_APPEND_ONLY_FILE)
                } else {
                    findings.is_empty().then_some(STORE_IS_ACCEPTED)
                };
                self.warnings.extend(findings.into_iter().map(|(_, warning)| warning));
            }
            #[cfg(feature = "sql")]
            Backend::Sql(records) => {
                // Unlike the listing, a lookup says so if the table is missing.
                let id = id_of_call("doctor", "any key");
                if let Err(error) = Box::pin(records.find(&id)).await {
                    if !lacks_table(&*error) {
                        return Err(unreadable(&store.to_string(), error));
                    }
                    self.verdict_of_once = Some(NO_TABLE);
                    self.warnings.push(NO_RECORDS_YET.into());
                    return Ok(());
                }
                self.verdict_of_once = Some(STORE_IS_ACCEPTED);
            }
        }
        let unfinished = Unfinished::of(&store.list(MAX_COUNTED).await?);
        self.unfinished = Some(unfinished);
        self.warnings.extend(warning_of_overdue(unfinished.old));
        self.warnings.extend(unfinished.warning_of_damage());
        Ok(())
    }

    pub(super) fn text(&self) -> String {
        let mut text = format!("{VARIABLE}: {}\n", self.name.as_deref().unwrap_or("not connected"));
        text.extend(
            self.unfinished.map(|found| format!("  Unfinished records: {}.\n", found.count())),
        );
        text.extend(self.warnings.iter().map(|warning| format!("  Warning: {warning}\n")));
        text.extend(self.verdict_of_once.map(|verdict| format!("  {verdict}.\n")));
        text
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "name": self.name,
            "unfinished_requests": self.unfinished.map(records::json),
            "warnings": self.warnings,
            "once": self.verdict_of_once,
        })
    }
}

fn warning_of_overdue(count: usize) -> Option<String> {
    let (records, them) = match count {
        0 => return None,
        1 => ("1 record".into(), "it"),
        _ => (format!("{count} records"), "them"),
    };
    Some(format!(
        "{records} began more than 15 minutes ago, and nobody has finished {them}. `redlock \
         records list` shows {them}."
    ))
}
