//! `redlock records`: lists, shows and settles the requests that an `IdempotencyLayer` has not finished.

mod ids;
mod settle;
mod store;
mod view;

use std::time::Duration;

use clap::{Args, Subcommand};
use humantime::parse_duration;
use tower_redlock::idempotency::{RecordId, RecordStore};

use self::settle::Settle;
use self::store::{Store, StoreOptions};
pub(crate) use self::view::{age, unfinished};
use crate::failure::Failure;
use crate::report::Format;
use crate::servers::Servers;

#[derive(Debug, Args)]
pub(crate) struct Records {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    store: StoreOptions,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the unfinished requests, the oldest first
    ///
    /// Each line has the id of a record, the start of the request's first attempt, and the time since then. The list
    /// includes requests that are still running. This command is read-only.
    #[command(visible_alias = "ls")]
    List {
        /// List only requests that began at least this long ago, such as 15m
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        older_than: Option<Duration>,
        /// Maximum number of requests
        #[arg(long, value_name = "NUMBER", default_value_t = 10_000)]
        limit: usize,
        #[command(flatten)]
        format: Format,
    },
    /// Show the state of one request
    ///
    /// This command is read-only, and prints no headers or body. The exit code is 65 if the store has no such record.
    Show {
        /// The id of the record: the member `record_id` of a 409, or the field `id` in the service's log
        #[arg(value_parser = ids::parse)]
        id: RecordId,
        #[command(flatten)]
        format: Format,
    },
    /// Store whether the work of interrupted requests was done
    ///
    /// First find that out, for example by searching for the id among the idempotency keys of your payment provider. If
    /// you can't find it out, change nothing.
    ///
    /// The command takes the lock of each request, so it needs the same settings as your service. It leaves running
    /// requests and stored responses unchanged.
    ///
    /// The exit code is 0 if all requests were settled, 65 if an id is not that of an unfinished request, and otherwise
    /// 75 if a request is still locked.
    Settle(Settle),
}

impl Records {
    pub(crate) async fn execute(&self, servers: &Servers) -> Result<u8, Failure> {
        // Boxed, because the futures are large.
        match Box::pin(self.store.open(servers)).await? {
            (Store::Redis(store), name) => Box::pin(self.act(store, &name, servers)).await,
            #[cfg(feature = "sql")]
            (Store::Sql(store), name) => Box::pin(self.act(store, &name, servers)).await,
        }
    }

    /// `name` describes the store.
    async fn act(
        &self,
        store: impl RecordStore + Clone,
        name: &str,
        servers: &Servers,
    ) -> Result<u8, Failure> {
        match &self.action {
            Action::List { older_than, limit, format } => {
                view::list(&store, name, older_than.unwrap_or_default(), *limit, format).await
            }
            Action::Show { id, format } => view::show(&store, name, id).await?.print(format),
            Action::Settle(settle) => settle.execute(store, name, servers).await,
        }
    }
}
