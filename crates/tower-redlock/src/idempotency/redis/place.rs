//! The records under one key prefix, and the calls of `records.lua` on their server.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Once};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use redlock_core::client_for_records::{CallError, Reply, SharedConnection};
use sha1::{Digest, Sha1};
use tokio::time::Instant;

use super::super::record::unix_seconds;
use super::super::record_id::RecordId;
use super::error::{Failure, Kind};
use super::format::Keys;
use super::info::Info;

const SCRIPT: &str = include_str!("records.lua");

static SCRIPT_SHA: LazyLock<String> =
    LazyLock::new(|| Sha1::digest(SCRIPT).iter().map(|byte| format!("{byte:02x}")).collect());

/// For how long the script gets the same settings, on a server whose scripts can't run `INFO`.
const INFO_AGE: Duration = Duration::from_secs(2);

/// The key prefix of locks in a cluster, unless another one is set.
const CLUSTER_PREFIX: &str = "{locks}:";

/// One operation of `records.lua`.
pub(super) struct Call {
    pub(super) operation: &'static str,
    pub(super) keys: Vec<String>,
    pub(super) arguments: Vec<Bytes>,
}

/// Where a key prefix comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// Neither the application nor a layer has given the store a prefix.
    Missing,
    Locks,
    Application,
}

#[derive(Debug)]
pub(super) struct Place {
    pub(super) prefix: String,
    pub(super) origin: Origin,
    pub(super) keys: Keys,
    connection: SharedConnection,
    /// Set if the URL has the parameter `db`, with which version 0.2.2 used database 0.
    pub(super) database_0: Option<Arc<SharedConnection>>,
    /// The settings for a script that can't read them, and when they were read.
    info: Mutex<Option<(Instant, Bytes)>>,
    is_inspected: AtomicBool,
    /// Shared by all places of a store, because they have the same server.
    warned_about_server: Arc<Once>,
}

impl Place {
    pub(super) fn new(server: &SharedConnection, prefix: &str, origin: Origin) -> Self {
        let keys = Keys::new(prefix);
        Self {
            prefix: prefix.into(),
            origin,
            connection: server.for_key(&keys.expiry()),
            keys,
            database_0: None,
            info: Mutex::default(),
            is_inspected: AtomicBool::new(false),
            warned_about_server: Arc::new(Once::new()),
        }
    }

    /// The records under another prefix on the same server.
    pub(super) fn with_prefix(&self, prefix: &str, origin: Origin) -> Self {
        let warned_about_server = Arc::clone(&self.warned_about_server);
        let database_0 = self.database_0.clone();
        Self { warned_about_server, database_0, ..Self::new(&self.connection, prefix, origin) }
    }

    /// Runs a call at most once.
    pub(super) async fn run(&self, call: &Call) -> Result<Reply, Failure> {
        // Boxed, because the future is large, and the futures of requests contain it.
        Box::pin(async {
            let info = self.info.lock().clone().filter(|(at, _)| at.elapsed() < INFO_AGE);
            let reply =
                match self.evaluate(call, &info.map(|(_, info)| info).unwrap_or_default()).await {
                    Err(CallError::Server { code, .. }) if code == "NOINFO" => {
                        let (asked_at, info) =
                            (Instant::now(), self.read_info().await?.for_script());
                        *self.info.lock() = Some((asked_at, info.clone()));
                        self.evaluate(call, &info).await
                    }
                    reply => reply,
                };
            let reply = reply.map_err(|error| self.failure(error))?;
            if !self.is_inspected.swap(true, Ordering::Relaxed) && self.inspect().await.is_err() {
                self.is_inspected.store(false, Ordering::Relaxed);
            }
            Ok(reply)
        })
        .await
    }

    /// Runs a call that changes no entry. Repeats it once if the connection was closed or has led to the wrong server.
    pub(super) async fn read(&self, call: &Call) -> Result<Reply, Failure> {
        match self.run(call).await {
            Err(Failure { kind: Kind::Disconnected | Kind::WrongServer, .. }) => {
                self.run(call).await
            }
            reply => reply,
        }
    }

    /// Fails if version 0.2.2 may have left an entry behind that is missing here. It is not replayed, because database 0 may
    /// belong to another service.
    pub(super) async fn check_database_0(&self, id: &RecordId) -> Result<(), Failure> {
        let Some(database_0) = &self.database_0 else { return Ok(()) };
        let key = self.keys.of(&[*id]).pop().unwrap_or_default();
        // Boxed, because the future is large.
        let asking = Box::pin(database_0.call(["HGET", &key, "expires_at"].map(Vec::from).into()));
        let Reply::Bytes(expires_at) = asking.await.map_err(|error| self.failure(error))? else {
            return Ok(());
        };
        match String::from_utf8_lossy(&expires_at).parse::<u64>() {
            Ok(at) if at <= unix_seconds(Duration::ZERO) => Ok(()),
            _ => Err(Failure::left_behind()),
        }
    }

    async fn evaluate(&self, call: &Call, info: &[u8]) -> Result<Reply, CallError> {
        let (count, now) = (call.keys.len().to_string(), unix_seconds(Duration::ZERO).to_string());
        let command = |name: &str, script: &str| {
            let words =
                [name, script, &count].into_iter().chain(call.keys.iter().map(String::as_str));
            let words =
                words.map(str::as_bytes).chain([call.operation.as_bytes(), info, now.as_bytes()]);
            words.chain(call.arguments.iter().map(Bytes::as_ref)).map(Vec::from).collect()
        };
        match self.connection.call(command("EVALSHA", &SCRIPT_SHA)).await {
            Err(CallError::Server { code, .. }) if code == "NOSCRIPT" => {
                self.connection.call(command("EVAL", SCRIPT)).await
            }
            reply => reply,
        }
    }

    fn failure(&self, error: CallError) -> Failure {
        Failure::of(error, self.connection.has_pool())
    }

    /// Reads the settings of the server, and warns once if it may lose records.
    pub(super) async fn read_info(&self) -> Result<Info, Failure> {
        let info = match self.connection.call(vec!["INFO".into()]).await {
            Ok(Reply::Bytes(text)) => Info(String::from_utf8_lossy(&text).into()),
            Ok(_) => Info::default(),
            // Servers and proxies refuse a command with many codes, so every error counts that is not temporary.
            Err(CallError::Server { code, .. }) if !matches!(&*code, "BUSY" | "LOADING") => {
                Info::default()
            }
            Err(error) => return Err(self.failure(error)),
        };
        self.warned_about_server.call_once(|| info.warn());
        Ok(info)
    }

    /// Warns about the server, and about a prefix under which the records are shared or under which earlier ones are not.
    async fn inspect(&self) -> Result<(), Failure> {
        let info = self.read_info().await?;
        match (self.origin, self.earlier_prefix()) {
            (Origin::Missing, _) => {
                tracing::warn!(
                    "`RedisRecords` has no key prefix, so it shares its records with other services on this Redis: call `key_prefix`, with \"\" to keep the records so far"
                );
            }
            // In a cluster, the other prefix has another slot.
            (Origin::Locks, Some(earlier)) if !info.is_cluster() => {
                let (index, now) =
                    (Keys::new(&earlier).expiry(), format!("({}", unix_seconds(Duration::ZERO)));
                let live = ["ZRANGEBYSCORE", &index, &now, "+inf", "LIMIT", "0", "1"];
                // The user may lack the permission for these keys.
                let live = self.connection.call(live.map(Vec::from).into()).await;
                if matches!(live, Ok(Reply::List(ids)) if !ids.is_empty()) {
                    tracing::warn!(
                        "Redis has idempotency records under the key prefix {earlier:?}, and `RedisRecords` uses that of the \
                         locks, {:?}: if these records are this service's, their retries are handled again until you set \
                         `RedisRecords::key_prefix({earlier:?})`",
                        self.prefix
                    );
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The prefix that the locks had if they have moved to a cluster, which needs a hash tag, or away from one.
    fn earlier_prefix(&self) -> Option<String> {
        match &*self.prefix {
            "" => Some(CLUSTER_PREFIX.into()),
            CLUSTER_PREFIX => Some(String::new()),
            prefix => prefix.contains('{').then(|| prefix.replace(['{', '}'], "")),
        }
    }
}
