//! Runs `records.lua` for a *keyspace*: the records under one key prefix on one server.

use core::fmt::NumBuffer;
use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Once};
use std::time::Duration;

use parking_lot::Mutex;
use redlock_core::__private::client::{CallError, Command, PipelineId, Reply, SharedConnection};
use sha1::{Digest, Sha1};
use tokio::time::{Instant, timeout};

use super::error::{Failure, Kind};
use super::format::{Argument, Keys};
use super::info::Info;
use super::persistence::Persistence;
use super::reply;
use crate::records::clock::unix_now;
use crate::records::id::RecordId;
use crate::store_call::STORE_WAIT;

const SCRIPT: &str = include_str!("records.lua");

static SCRIPT_SHA: LazyLock<String> =
    LazyLock::new(|| base16ct::lower::encode_string(&Sha1::digest(SCRIPT)));

/// For how long a successful check of the server's settings is cached. The check runs `INFO`,
/// which costs more than the rest of a call.
const CHECK_AGE: Duration = Duration::from_secs(1);

/// The default key prefix of locks in a Redis Cluster.
const CLUSTER_PREFIX: &str = "{locks}:";

/// The time limit for the `SCAN` in `other_prefixes`.
const LONG_SEARCH: Duration = Duration::from_secs(2);

/// The time after which the `SCAN` in `other_prefixes` ends early if the store's own prefix has
/// records.
const SHORT_SEARCH: Duration = Duration::from_millis(200);

type ScriptResult = Result<Option<(PipelineId, Reply)>, CallError>;

/// A boxed future that is also `Sync`. The futures of the public API have to be `Sync`, so the
/// futures that they contain must be too.
pub(super) type SyncFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + Sync + 'a>>;

/// One operation of `records.lua`.
pub(super) struct Call<'a> {
    pub(super) operation: &'static str,
    /// The Redis keys of the entries that the operation accesses. `Keyspace::evaluate` adds the
    /// keys of the two indexes, `expiry` and `unfinished`.
    pub(super) entries: Vec<String>,
    pub(super) arguments: Vec<Argument<'a>>,
    /// True if a handler may run as a result of this call. The script then first checks the
    /// server's settings: the server must be a primary, must not evict records, and must have the
    /// required persistence.
    pub(super) admits: bool,
}

/// A successful check of the server's settings: on which connection it ran, and when it was sent.
#[derive(Clone, Copy, Debug)]
struct Passed {
    pipeline: PipelineId,
    sent_at: Instant,
}

/// Where a key prefix comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PrefixSource {
    /// Neither the application nor a layer has given the store a prefix.
    Missing,
    Locks,
    Application,
}

#[derive(Debug)]
pub(super) struct Keyspace {
    pub(super) prefix: String,
    pub(super) prefix_source: PrefixSource,
    pub(super) keys: Keys,
    connection: SharedConnection,
    persistence: Persistence,
    /// The latest successful check of the server's settings. Any failed call clears this field.
    passed: Mutex<Option<Passed>>,
    /// True if `inspect` is running or has succeeded, so that its warnings are logged only once.
    is_inspected: AtomicBool,
    /// Makes sure that the warnings about the server's settings are logged only once. All keyspaces
    /// of a store share this `Once`, because they use the same server.
    warned_about_server: Arc<Once>,
}

impl Keyspace {
    /// Returns the keyspace without a prefix.
    pub(super) fn new(server: &SharedConnection, persistence: Persistence) -> Self {
        let keys = Keys::new("");
        Self {
            prefix: String::new(),
            prefix_source: PrefixSource::Missing,
            connection: server.for_key(&keys.expiry),
            persistence,
            keys,
            passed: Mutex::default(),
            is_inspected: AtomicBool::new(false),
            warned_about_server: Arc::new(Once::new()),
        }
    }

    /// Returns the keyspace with another prefix on the same server. It has its own connection.
    pub(super) fn with_prefix(&self, prefix: &str, prefix_source: PrefixSource) -> Self {
        let keys = Keys::new(prefix);
        Self {
            prefix: prefix.into(),
            prefix_source,
            connection: self.connection.for_key(&keys.expiry),
            persistence: self.persistence,
            keys,
            passed: Mutex::default(),
            is_inspected: AtomicBool::new(false),
            warned_about_server: Arc::clone(&self.warned_about_server),
        }
    }

    /// Fails if an append-only file is required, and the server reports that it has none. Succeeds
    /// if the server does not answer, because the script makes the same check before the first
    /// handler runs.
    ///
    /// This is a build boundary (see ARCHITECTURE.md): it must not become an `async fn`, whose body
    /// would be compiled in the application's crate.
    pub(super) fn check_persistence(&self) -> SyncFuture<'_, io::Result<()>> {
        Box::pin(async {
            if self.persistence == Persistence::NotRequired {
                return Ok(());
            }
            // Use a temporary connection. If the store gets another prefix later, this keyspace is
            // not used any more, and its own connection would stay open for nothing.
            let keyspace = self.with_prefix(&self.prefix, self.prefix_source);
            let Ok(Ok(info)) = timeout(STORE_WAIT, keyspace.read_info()).await else {
                return Ok(());
            };
            info.check_persistence(self.persistence).map_err(io::Error::other)
        })
    }

    /// Runs an operation of the script, and does not repeat it after a failure. The first success
    /// also logs any warnings about the server and the key prefix.
    ///
    /// This is a build boundary (see ARCHITECTURE.md): it must not become an `async fn`, whose body
    /// would be compiled in the application's crate.
    pub(super) fn run<'a>(&'a self, call: &'a Call<'_>) -> SyncFuture<'a, Result<Reply, Failure>> {
        // Boxing also keeps this large future from increasing the size of each request's future.
        Box::pin(async {
            let reply = self
                .check_and_evaluate(call)
                .await
                .inspect_err(|_| self.forget_settings_check())?;
            if !self.is_inspected.swap(true, Ordering::Relaxed) && self.inspect().await.is_err() {
                self.is_inspected.store(false, Ordering::Relaxed);
            }
            Ok(reply)
        })
    }

    /// Runs a read-only call. Repeats it once if the connection was closed, or led to a server that
    /// is not the primary for the records.
    pub(super) async fn read(&self, call: &Call<'_>) -> Result<Reply, Failure> {
        match self.run(call).await {
            Err(Failure { kind: Kind::Disconnected | Kind::WrongServer, .. }) => {
                self.run(call).await
            }
            reply => reply,
        }
    }

    /// Reads an entry with a plain `HGETALL`, which is cheaper than the script but does not check
    /// the server's settings.
    ///
    /// Returns `None` if the command fails, if the server's settings have not passed their check
    /// yet, or if a call has failed since that check. `peek` then falls back to the script, which
    /// checks the settings. So if the server is unsafe for records, a request is rejected before it
    /// takes its lock.
    pub(super) async fn read_unchecked(&self, id: &RecordId) -> Option<Reply> {
        self.passed.lock().as_ref()?;
        let key = self.keys.entry(id);
        let command = Command::new([b"HGETALL", key.as_bytes()].into_iter());
        let answer = self.connection.call_on(None, &command).await;
        answer.inspect_err(|_| self.forget_settings_check()).ok()?.map(|(_, reply)| reply)
    }

    /// Forgets the last successful check of the server's settings, so that the check is repeated.
    fn forget_settings_check(&self) {
        *self.passed.lock() = None;
    }

    /// Runs the script. The script skips its check of the server's settings if that check has
    /// passed on the same connection within [`CHECK_AGE`].
    async fn check_and_evaluate(&self, call: &Call<'_>) -> Result<Reply, Failure> {
        let sent_at = Instant::now();
        let passed = *self.passed.lock();
        if call.admits
            && let Some(passed) = passed
            && sent_at - passed.sent_at < CHECK_AGE
        {
            let answer = self.evaluate(call, b"safe", Some(passed.pipeline)).await;
            if let Some((_, reply)) = answer.map_err(|error| self.failure(error))? {
                return Ok(reply);
            }
        }
        let requires_file = call.admits && self.persistence == Persistence::Required;
        let settings: &[u8] = if requires_file { b"file" } else { b"" };
        let answer = match self.evaluate(call, settings, None).await {
            Err(CallError::Server { code, .. }) if code == "NOINFO" => {
                return self.evaluate_with_info(call).await;
            }
            answer => answer,
        };
        self.note_check(call, sent_at, answer)
    }

    /// Runs `INFO` and passes the result to the script, for servers that forbid `INFO` inside
    /// scripts.
    async fn evaluate_with_info(&self, call: &Call<'_>) -> Result<Reply, Failure> {
        let sent_at = Instant::now();
        let (pipeline, info) = self.read_info_and_pipeline().await?;
        if call.admits {
            info.check_persistence(self.persistence)?;
        }
        let answer = self.evaluate(call, &info.for_script(), pipeline).await;
        self.note_check(call, sent_at, answer)
    }

    /// Returns the script's reply. If the reply proves that the server has passed the check of its
    /// settings, stores that result in `passed`.
    fn note_check(
        &self,
        call: &Call<'_>,
        sent_at: Instant,
        answer: ScriptResult,
    ) -> Result<Reply, Failure> {
        let answer = answer.map_err(|error| self.failure(error))?;
        let (pipeline, reply) = answer.ok_or_else(Failure::replaced)?;
        // Only two replies prove that the script has checked the server's settings: an empty list,
        // which means "no entry", and 1, which means "stored". Other replies prove nothing, because
        // the script skips the check if it finds a stored response.
        let is_new = matches!(&reply, Reply::List(fields) if fields.is_empty());
        if call.admits && (is_new || reply == Reply::Integer(1)) {
            *self.passed.lock() = Some(Passed { pipeline, sent_at });
        }
        Ok(reply)
    }

    /// Sends the script with `EVALSHA`, or with `EVAL` if the server has not cached it.
    ///
    /// The top of `records.lua` explains `settings`. If `only` is set and that connection has been
    /// replaced, nothing is sent, and the result is `Ok(None)`.
    async fn evaluate(
        &self,
        call: &Call<'_>,
        settings: &[u8],
        only: Option<PipelineId>,
    ) -> ScriptResult {
        let now = unix_now();
        let command = |name: &str, script: &str| {
            let Keys { expiry, unfinished, .. } = &self.keys;
            let mut key_count = NumBuffer::new();
            let mut time = NumBuffer::new();
            let key_count = (2 + call.entries.len()).format_into(&mut key_count);
            let mut words = Vec::with_capacity(8 + call.entries.len() + call.arguments.len());
            words.extend([name, script, key_count, expiry, unfinished].map(str::as_bytes));
            words.extend(call.entries.iter().map(String::as_bytes));
            words.extend([
                call.operation.as_bytes(),
                settings,
                now.format_into(&mut time).as_bytes(),
            ]);
            words.extend(call.arguments.iter().map(|argument| &**argument));
            Command::new(words.iter().copied())
        };
        match self.connection.call_on(only, &command("EVALSHA", &SCRIPT_SHA)).await {
            Err(CallError::Server { code, .. }) if code == "NOSCRIPT" => {
                self.connection.call_on(only, &command("EVAL", SCRIPT)).await
            }
            answer => answer,
        }
    }

    fn failure(&self, error: CallError) -> Failure {
        Failure::of(error, self.connection.has_pool())
    }

    /// Reads the server's settings with `INFO`. Warns once if the server does not report a setting
    /// that the store needs to check.
    pub(super) async fn read_info(&self) -> Result<Info, Failure> {
        Ok(self.read_info_and_pipeline().await?.1)
    }

    /// Like `read_info`, and also returns the id of the connection that answered `INFO`.
    async fn read_info_and_pipeline(&self) -> Result<(Option<PipelineId>, Info), Failure> {
        let command = Command::new([&b"INFO"[..]].into_iter());
        let (pipeline, info) = match self.connection.call_on(None, &command).await {
            Ok(Some((pipeline, Reply::Bytes(text)))) => {
                (Some(pipeline), Info(String::from_utf8_lossy(&text).into()))
            }
            Ok(_) => (None, Info::default()),
            // Servers and proxies use many error codes for a forbidden command. So any error that
            // is not temporary means that `INFO` is not available.
            Err(CallError::Server { code, .. }) if !matches!(&*code, "BUSY" | "LOADING") => {
                (None, Info::default())
            }
            Err(error) => return Err(self.failure(error)),
        };
        self.warned_about_server.call_once(|| info.warn(self.persistence));
        Ok((pipeline, info))
    }

    /// Warns if the server hides a setting that the store needs to check, if the store has no key
    /// prefix, or if there are records under the prefix that the service probably used before.
    async fn inspect(&self) -> Result<(), Failure> {
        let info = self.read_info().await?;
        match (self.prefix_source, self.previous_prefix()) {
            (PrefixSource::Missing, _) => {
                tracing::warn!(
                    "`RedisRecords` has no key prefix, so it shares its records with other \
                     services on this Redis: call `key_prefix`, with \"\" to keep the records so \
                     far"
                );
            }
            // A cluster is not searched, because the previous prefix belongs to another hash slot,
            // which this cluster node may not own.
            (PrefixSource::Locks, Some(previous)) if !info.is_cluster() => {
                let index = Keys::new(&previous).expiry;
                let after_now = format!("({}", unix_now());
                let live = ["ZRANGEBYSCORE", &index, &after_now, "+inf", "LIMIT", "0", "1"];
                // Errors are ignored, because the Redis user may lack the permission for keys with
                // that prefix.
                let live = self.connection.call(live.map(Vec::from).into()).await;
                if matches!(live, Ok(Reply::List(ids)) if !ids.is_empty()) {
                    tracing::warn!(
                        "Redis has idempotency records under the key prefix {previous:?}, and \
                         `RedisRecords` uses that of the locks, {:?}: if these records are this \
                         service's, their retries are handled again until you set \
                         `RedisRecords::key_prefix({previous:?})`, which in turn hides the newer \
                         records from their retries",
                        self.prefix
                    );
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Scans the server for up to [`LONG_SEARCH`], and returns the other key prefixes that have
    /// records.
    ///
    /// In a cluster, only the cluster node that owns this keyspace is scanned. An error ends the
    /// search and is not reported, because the Redis user may simply lack the permission for
    /// `SCAN`.
    pub(super) async fn other_prefixes(&self) -> BTreeSet<String> {
        let call = async |words: &[&str]| {
            self.connection.call(words.iter().map(|word| Vec::from(*word)).collect()).await.ok()
        };
        let index = Keys::new("").expiry;
        let mut found = BTreeSet::new();
        let start = Instant::now();
        let search = async {
            let own = reply::list(call(&["ZRANGE", &self.keys.expiry, "0", "0"]).await?).ok()?;
            let pattern = format!("*{index}");
            let mut cursor = String::from("0");
            loop {
                let page = call(&["SCAN", &cursor, "MATCH", &pattern, "COUNT", "1000"]).await?;
                let Ok([Reply::Bytes(next), keys]) = <[_; 2]>::try_from(reply::list(page).ok()?)
                else {
                    return None;
                };
                for key in reply::strings(keys).ok()? {
                    found.extend(
                        String::from_utf8_lossy(&key).strip_suffix(&index).map(String::from),
                    );
                }
                cursor = String::from_utf8(next).ok()?;
                let is_complete = cursor == "0";
                let has_searched_enough = !own.is_empty() && start.elapsed() > SHORT_SEARCH;
                if is_complete || has_searched_enough {
                    return Some(());
                }
            }
        };
        let _complete_or_not = timeout(LONG_SEARCH, Box::pin(search)).await;
        found.remove(&self.prefix);
        found
    }

    /// Guesses which key prefix the service had before it moved to or from Redis Cluster. Such a
    /// move adds or removes a hash tag, as from `app:` to `{app}:`.
    fn previous_prefix(&self) -> Option<String> {
        match &*self.prefix {
            "" => Some(CLUSTER_PREFIX.into()),
            CLUSTER_PREFIX => Some(String::new()),
            prefix => prefix.contains('{').then(|| prefix.replace(['{', '}'], "")),
        }
    }
}
