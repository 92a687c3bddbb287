//! Opens the store of the records. It never creates a file or a table, and never deletes expired records.

use std::env;
use std::fmt::Display;
use std::time::Duration;

use clap::Args;
use redlock_core::Config;
use tokio::time::timeout;
use tower_redlock::idempotency::RedisRecords;
#[cfg(feature = "sql")]
use tower_redlock::idempotency::SqlRecords;

use crate::failure::{Failure, UNAVAILABLE, USAGE};
use crate::prefix;
use crate::servers::Servers;

/// Its name does not begin with `REDLOCK_`, because services refuse such a variable unless they know it.
const VARIABLE: &str = "IDEMPOTENCY_STORE";

/// The deadline for a connection, and for each read.
const STORE_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(next_help_heading = "Store of the records")]
pub(super) struct StoreOptions {
    /// URL of the store: postgres://…, sqlite://… or redis://… [default: $IDEMPOTENCY_STORE, or the lock server]
    ///
    /// If the URL contains a password, use the variable instead, because other users of the machine can read
    /// command-line arguments.
    #[arg(long, global = true, value_name = "URL")]
    store: Option<String>,
    /// Key prefix of records in Redis, if the service calls `RedisRecords::key_prefix` [default: that of the locks]
    #[arg(long, global = true, value_name = "PREFIX")]
    store_prefix: Option<String>,
}

#[derive(Debug)]
pub(super) enum Store {
    Redis(RedisRecords),
    #[cfg(feature = "sql")]
    Sql(SqlRecords),
}

impl StoreOptions {
    /// Returns the store, and a description without secrets.
    pub(super) async fn open(&self, servers: &Servers) -> Result<(Store, String), Failure> {
        let variable = || Some(env::var_os(VARIABLE)?.to_string_lossy().into_owned());
        let url = self.store.clone().or_else(variable).unwrap_or_default();
        let url = url.trim().trim_matches(['"', '\'']);
        let (scheme, rest) = url.split_once(':').unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let is_redis =
            scheme.starts_with("redis") || scheme.starts_with("valkey") || scheme == "unix";
        let database = match &*scheme {
            _ if url.is_empty() || is_redis => return self.open_redis(url, servers).await,
            "postgres" | "postgresql" => "PostgreSQL",
            "sqlite" => "SQLite",
            _ => {
                let fix = "the URL has to begin with postgres://, sqlite:// or redis://";
                return Err(Failure::new(USAGE, format!("--store or {VARIABLE}: {fix}")));
            }
        };
        if self.store_prefix.is_some() {
            let fix = format!("records in {database} have no prefix: remove this option");
            return Err(Failure::new(USAGE, format!("--store-prefix: {fix}")));
        }
        Ok((open_sql(&format!("{scheme}:{rest}"), database).await?, database.into()))
    }

    /// An empty URL means the server of the locks.
    async fn open_redis(&self, url: &str, servers: &Servers) -> Result<(Store, String), Failure> {
        let prefix = match &self.store_prefix {
            Some(prefix) => prefix.clone(),
            None => String::from_utf8_lossy(servers.config(None)?.key_prefix()).into(),
        };
        let (records, server) = match url {
            "" => (on_lock_server(&servers.config(None)?)?, "the Redis of the locks"),
            url => (in_time("Redis", RedisRecords::connect(url)).await?, "Redis"),
        };
        let name = format!("{server} ({})", prefix::name(prefix.as_bytes()));
        Ok((Store::Redis(records.key_prefix(prefix).keep_expired()), name))
    }
}

fn on_lock_server(config: &Config) -> Result<RedisRecords, Failure> {
    let groups = config.groups().chain(config.previous());
    let records = match groups.flat_map(|(_, servers)| servers).collect::<Vec<_>>()[..] {
        [server] => RedisRecords::on_lock_server(config, server),
        _ => None,
    };
    let fix = format!(
        "there are several lock servers: set --store or {VARIABLE} to the URL of the records"
    );
    records.ok_or_else(|| Failure::new(USAGE, fix))
}

#[cfg(feature = "sql")]
async fn open_sql(url: &str, database: &str) -> Result<Store, Failure> {
    let url = match url.split_once('?').unwrap_or((url, "")) {
        // Otherwise a mistyped path would become a new file.
        (path, query) if path.starts_with("sqlite:") => {
            let is_kept = |one: &&str| !one.is_empty() && *one != "mode=rwc";
            let mut query: Vec<_> = query.split('&').filter(is_kept).collect();
            if !query.iter().any(|one| one.starts_with("mode=")) {
                query.push("mode=rw");
            }
            format!("{path}?{}", query.join("&"))
        }
        _ => url.into(),
    };
    Ok(Store::Sql(in_time(database, SqlRecords::connect(&url)).await?.keep_expired()))
}

#[cfg(not(feature = "sql"))]
async fn open_sql(_: &str, database: &str) -> Result<Store, Failure> {
    let fix = "install it with the feature `sql`, which is on by default";
    Err(Failure::new(USAGE, format!("this `redlock` was built without {database}: {fix}")))
}

/// Runs a call of the store with this name.
pub(super) async fn in_time<T>(
    name: &str,
    call: impl Future<Output = Result<T, impl Display>>,
) -> Result<T, Failure> {
    let cause = match timeout(STORE_WAIT, call).await {
        Ok(Ok(answer)) => return Ok(answer),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no answer within {STORE_WAIT:?}"),
    };
    let fix = format!(
        "Check that the store runs, and that --store or {VARIABLE} has the URL that your service uses"
    );
    Err(Failure::new(UNAVAILABLE, format!("can't read the records in {name}: {cause}\n{fix}")))
}
