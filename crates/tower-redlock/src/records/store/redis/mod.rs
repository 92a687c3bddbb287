//! The store in Redis or Valkey.
//!
//! The script `records.lua` implements the operations, and `keyspace` runs it through the Redis
//! client of `redlock-core`. `format` encodes and decodes the stored entries, `reply` and `info`
//! parse the replies of the server, and `error` defines the errors.

mod error;
mod format;
mod info;
mod keyspace;
mod persistence;
mod reply;
mod url;

use std::collections::BTreeSet;
#[cfg(feature = "bb8-redis")]
use std::fmt;
use std::io;
use std::sync::{Arc, OnceLock};

#[cfg(feature = "bb8-redis")]
use bb8_redis::bb8::{ManageConnection, Pool};
#[cfg(feature = "bb8-redis")]
use bb8_redis::redis::aio::MultiplexedConnection;
use parking_lot::Mutex;
use redlock_core::__private::client::{Reply, SharedConnection};
use redlock_core::{Config, FencingToken, Redlock};
use tokio::time::{Instant, sleep};

pub(crate) use self::error::is_refused;
pub use self::error::lacks_append_only_file;
use self::error::{Failure, Kind};
use self::format::{Argument, Fields, argument};
use self::keyspace::{Call, Keyspace, PrefixSource};
pub use self::persistence::Persistence;
use super::admission::Admission;
use super::cleanup::EveryMinute;
use super::overdue::Overdue;
use super::readable::Listing;
use super::record::Record;
use super::{Begun, Entry, Existing, RecordStore, WriteResult};
use crate::BoxError;
use crate::records::attempt::Attempt;
use crate::records::id::RecordId;

/// The maximum number of entries that one script call reads or deletes, because a script blocks
/// Redis while it runs.
const PAGE: usize = 250;

/// The pause after deleting a page of expired records, as a multiple of the time that the deletion
/// took. With a factor of 3, the cleanup is active for at most a quarter of the time.
const PAUSE_FACTOR: u32 = 3;

/// The maximum number of concurrent lookups of new requests. The connection allows twice as many
/// calls, which leaves room for writes.
const MAX_LOOKUPS: usize = 512;

/// A store of records in Redis or Valkey.
///
/// **Records are only as durable as this Redis server.** If it loses a record in a restart or a
/// failover, a retry of that request runs the handler again.
///
/// ```no_run
/// # async fn records() -> Result<(), Box<dyn std::error::Error>> {
/// use tower_redlock::records::{Persistence, RedisRecords};
/// use tower_redlock::{Config, Redlock};
///
/// let redlock = Redlock::new(Config::from_env()?.build()?);
/// let records = RedisRecords::from_redlock(&redlock, Persistence::Required).await?;
/// # Ok(()) }
/// ```
///
/// See [`docs/operate/records-in-redis.md`] for the required server settings and permissions, and
/// for the behavior in failovers and clusters.
///
/// # Checks of the server
///
/// Before a handler runs, the store checks that the server can keep its response. It notices a
/// missing permission, a full server and a read-only replica at once. It reads the other settings
/// from `INFO`, on each new connection and then once a second, so it can miss a change for up to a
/// second. If the server evicts a record in that second, a retry of that request runs the handler
/// again. If the server has just become a writable replica, the responses that the store writes to
/// it in that second are lost.
///
/// If a server forbids `INFO` only inside scripts, the checks still work, but each takes two more
/// round trips.
///
/// With `safe_to_repeat`, the store sends its first `HSET` only after the handler has run. It
/// can notice a missing permission for that command beforehand only on Redis 7 or later, and on
/// Valkey.
///
/// # Connections that fail or stall
///
/// All requests share one connection, which the store replaces when necessary to follow a failover.
/// If it can't open the new connection, for example because DNS is down, it logs a warning, keeps
/// using the old connection, and tries again after a second. A request waits at most two seconds
/// for each try to connect. Until a new connection works, the store can miss a failover.
///
/// If the server leaves a command unanswered for four seconds, the store never uses that connection
/// again, because such a stall may have caused a failover. Requests then get a 503 until a new
/// connection works. After a shorter stall, the store may stay on the old primary until it notices
/// the failover. See [`docs/operate/records-in-redis.md#when-the-store-leaves-the-old-primary`] for
/// how long that takes.
///
/// With a pool or behind a proxy, the write of an in-progress record can still reach the server
/// after the request has been rejected with a 503. That request then looks interrupted, although
/// its handler never ran.
///
/// # Redis Cluster
///
/// With a `redis+cluster://` URL and the permission `+cluster|nodes`, the store asks the cluster
/// which node owns the hash slot of the records. With the `redis://` URL of one node, or without
/// that permission, the store only follows redirects. If a network partition then isolates the
/// owner, the store stays with it for `cluster-node-timeout`, 15 seconds by default. Keep that
/// timeout shorter than the quarantine of the locks.
///
/// A `bb8-redis` pool can't follow the hash slot at all, so it works only if a proxy stands in
/// front of the cluster.
///
/// # Stored format
///
/// The tables describe version 1 of the format. Each key begins with the [key
/// prefix](Self::key_prefix). An `<id>` is a `RecordId` in 64 lowercase hexadecimal digits. Numbers
/// are decimal strings, and times are seconds since the Unix epoch.
///
/// | key | type | content |
/// |---|---|---|
/// | `{redlock}:records:<id>` | hash | one record, with the fields below |
/// | `{redlock}:records:expiry` | sorted set | the ids of all records, with `expires_at` as the score |
/// | `{redlock}:records:unfinished` | sorted set | the ids of all in-progress records, with `started_at` as the score |
///
/// | field | value |
/// |---|---|
/// | `version` | `1` |
/// | `state` | `attempt` for an in-progress record, `response` for a completed record, or `no-body` for a completed record whose body was not stored |
/// | `token` | the fencing token of the lock under which the record was written, or `0` if the lock had none |
/// | `expires_at` | the time from which the record counts as missing |
/// | `fingerprint` | the 32 bytes of the `Fingerprint` |
/// | `started_at` | the time at which the first run began; empty in a completed record |
/// | `status` | the HTTP status; empty in an in-progress record |
/// | `headers`, `trailers` | one line `name: value\r\n` for each value; an in-progress record has its `Label` in `headers`, and its [`RunInfo`](crate::records::RunInfo#stored-format) in `trailers` |
/// | `body` | in the `response` state, the bytes of the body; in the `attempt` state, the time `Attempt::latest_at`, or empty if that is unknown; otherwise empty |
///
/// The store ignores other fields. `version` and `expires_at` will keep their meaning in all later
/// versions of the format. If a record has another `version`, the store neither decodes nor
/// replaces it, and requests with its id get a 503 until the record expires.
///
/// ## Labels
///
/// An in-progress record has its [`Label`](crate::records::Label) in `headers`, as the line
/// `redlock-label: TEXT\r\n`. The text has at most 127 bytes of UTF-8, and its control characters
/// are escaped. The label of a request consists of its method and its route pattern, and with
/// `log_requests` also of its caller and its path. The label of a call of `Once` consists of the
/// name and the key. An in-progress record that version 0.4.0 wrote has no label.
///
/// ## Records of `Once`
///
/// A [`Once`](crate::Once) uses the same keys and fields, so its records need no migration.
/// Their id is a hash of the tag `once`, the name and the key. Their `fingerprint` is one of two
/// constants of 32 ASCII characters, by which a recovery task recognizes and skips them:
///
/// | the run | `state` | `fingerprint` | `body` |
/// |---|---|---|---|
/// | is in progress, or its process has crashed | `attempt` | `redlock once: the run has begun.` | the time at which it began |
/// | has ended without a result | `attempt` | `redlock once: the run has ended.` | the time at which it ended |
/// | has returned a value | `response` | `redlock once: the run has ended.` | the value as JSON |
/// | has returned a value that can't be stored | `no-body` | `redlock once: the run has ended.` | empty |
///
/// A completed record of a `Once` has the `status` 200, and the header
/// `content-type: application/vnd.redlock.once+json`. If its call had an input, the trailer `input`
/// has the [hash of that input](crate::once::Input#stored-format). An in-progress record of a `Once`
/// never expires.
#[doc = redlock_core::manual_links!(
    "docs/operate/records-in-redis.md",
    "docs/operate/records-in-redis.md#when-the-store-leaves-the-old-primary",
)]
#[derive(Clone, Debug)]
pub struct RedisRecords {
    /// The keyspace without a key prefix, which is used until `prefixed` is set.
    unprefixed: Arc<Keyspace>,
    /// The keyspace with the key prefix. It is set by `from_redlock` or `key_prefix`, or else by
    /// the first layer that gets this store. All clones of the store share this keyspace, so that
    /// they find the records that the layer has stored.
    prefixed: Arc<OnceLock<Keyspace>>,
    /// The periodic deletion of expired records. It is `None` after `keep_expired`.
    cleanup: Option<Arc<Mutex<EveryMinute>>>,
    overdue: Arc<Overdue>,
    admission: Arc<Admission>,
}

impl RedisRecords {
    /// Creates a store on the Redis server that `redlock` uses for its locks, with the same
    /// credentials, TLS settings and key prefix.
    ///
    /// If the server is down, this function still succeeds, after waiting for at most four seconds,
    /// so that the service can start. Requests get a 503 until the store has reached the server and
    /// checked its settings.
    ///
    /// If you later change the server, the database or the key prefix of the locks, the store moves
    /// with them, and can't find its earlier records. Before such a change, give the records their
    /// own address, by the steps in [`docs/operate/records-in-redis.md#when-the-locks-move`].
    ///
    /// # Errors
    ///
    /// - The locks are in memory or on several servers. Use [`connect`](Self::connect) to choose
    ///   the server of the records.
    /// - `persistence` is [`Persistence::Required`], and the server reports that it has no
    ///   append-only file.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time.
    #[doc = redlock_core::manual_links!("docs/operate/records-in-redis.md#when-the-locks-move")]
    pub async fn from_redlock(redlock: &Redlock, persistence: Persistence) -> io::Result<Self> {
        let fix = "idempotency records need exactly one server or cluster: pass its URL to \
                   `RedisRecords::connect`; if the service has records already, choose the server \
                   and the database that have them";
        let server = SharedConnection::to_server_of(redlock.config(), fix)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let records = Self::on(&server, persistence);
        records.inherit_key_prefix(redlock.config().key_prefix());
        records.keyspace().check_persistence().await?;
        Ok(records)
    }

    /// Creates a store on the server that a `bb8-redis` 0.26 pool connects to.
    ///
    /// This function needs the `bb8-redis` feature. Like [`from_redlock`](Self::from_redlock), it
    /// succeeds even if the server is down.
    ///
    /// The store opens one connection with the settings of the pool: the address, the credentials,
    /// the database and TLS. All requests share this connection, which is replaced every few
    /// seconds to follow a failover. The connection does not count toward the size of the pool, so
    /// the store and your handlers never wait for each other's connections.
    ///
    /// The `redis` crate leaves `TCP_NODELAY` off by default, which can delay concurrent requests.
    /// Turn it on with `ConnectionInfo::set_tcp_settings`, or use [`connect`](Self::connect), which
    /// always sets it.
    ///
    /// # Errors
    ///
    /// Fails if `persistence` is [`Persistence::Required`], and the server reports that it has no
    /// append-only file.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time.
    #[cfg(feature = "bb8-redis")]
    pub async fn new<M>(pool: Pool<M>, persistence: Persistence) -> io::Result<Self>
    where
        M: ManageConnection<Connection = MultiplexedConnection>,
        M::Error: fmt::Display,
    {
        let records = Self::on(&SharedConnection::through(pool), persistence);
        records.keyspace().check_persistence().await?;
        Ok(records)
    }

    /// Creates a store on the server with this URL, after connecting to it and checking its
    /// settings.
    ///
    /// The URL has the same form as that of a [lock server](redlock_core::config::Server), such as
    /// `rediss://user:password@host:6379/0`. It may also name Sentinels or a cluster.
    ///
    /// # If the URL has a `db` parameter
    ///
    /// This function rejects a URL such as `redis://host?db=3`, with an error that begins with
    /// ``the URL of `RedisRecords` has the parameter `db` ``. Only the URL of Sentinels or of a
    /// Unix socket may name the database in that way.
    ///
    /// If your service has never stored a record, simply write `redis://host/3`. **Otherwise, find
    /// out which database has the records before you change the URL.** Some Redis clients obey
    /// `db`, while others ignore it and use the database in the path, or database 0 if there is no
    /// path. If you pick the wrong database, retries of earlier payments are charged again.
    ///
    /// 1. Run this command twice, with the database from `db` and with the database from the path.
    ///    In the example, `DATABASE` is first 3 and then 0. Add the options for your port, password
    ///    and TLS.
    ///
    ///    ```text
    ///    redis-cli -h HOST -n DATABASE --scan --pattern '*{redlock}:records:expiry'
    ///    ```
    ///
    /// 2. Look for the key that begins with your key prefix, such as
    ///    `locks:{redlock}:records:expiry`. The database that has this key has your records.
    /// 3. If both databases have the key, your service has used both at different times. While the
    ///    deployed version is serving requests, run `ZCARD` on the key a few times in each
    ///    database. The database in which the count changes is the one in use. You will lose the
    ///    records in the other database, so before you go on, wait until no client retries those
    ///    older requests.
    /// 4. Remove `db` from the URL, and put the database that has the records into the path, as in
    ///    `redis://host/3` or `redis://host/0`.
    ///
    /// # Errors
    ///
    /// - The URL is invalid or not supported. See [`docs/operate/records-in-redis.md#the-url`] for
    ///   the rules.
    /// - The server can't be reached within four seconds, or rejects the credentials.
    /// - The server may evict records, or is a replica outside of a cluster.
    /// - `persistence` is [`Persistence::Required`], and the server reports that it has no
    ///   append-only file.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any time.
    #[doc = redlock_core::manual_links!("docs/operate/records-in-redis.md#the-url")]
    pub async fn connect(url: &str, persistence: Persistence) -> io::Result<Self> {
        url::connect(url, persistence).await.map(Self::at)
    }

    /// For the `redlock` CLI: creates a store on the lock server with this address, with the
    /// key prefix of the locks.
    pub(crate) fn on_lock_server(config: &Config, address: &str) -> Option<Self> {
        let server = SharedConnection::to_address_in(config, address)?;
        let records = Self::on(&server, Persistence::NotRequired);
        records.inherit_key_prefix(config.key_prefix());
        Some(records)
    }

    /// For `redlock doctor`: returns the reasons why the store rejects its server or warns about
    /// it, as pairs of a short name and a message. The list is empty if the server does not answer.
    pub(crate) async fn diagnose(&self) -> Vec<(&'static str, String)> {
        self.keyspace().read_info().await.map(|info| info.diagnose()).unwrap_or_default()
    }

    /// For `redlock records`: searches the server for at most 2 seconds, and returns the key
    /// prefixes that have records, except for the store's own prefix.
    pub(crate) async fn other_key_prefixes(&self) -> BTreeSet<String> {
        self.keyspace().other_prefixes().await
    }

    /// For the `redlock` CLI: like `unfinished`, but returns damaged records in the list instead of
    /// failing. They count toward `limit`.
    pub(crate) async fn listing(&self, limit: usize) -> Result<Listing, BoxError> {
        let Listing { mut attempts, mut damaged } = Listing::default();
        let mut last = Vec::new();
        while attempts.len() + damaged.len() < limit {
            let page = self.call("unfinished_ids", &[], [argument(PAGE)].into_iter().chain(last));
            let Fields(members) = reply::fields(self.keyspace().read(&page).await?)?;
            let mut ids = Vec::new();
            for (member, _score) in &members {
                match format::indexed_id(member) {
                    Ok(id) => ids.push(id),
                    Err(error) => damaged.push(error),
                }
            }
            let read = self.call("read", &ids, []);
            let entries = reply::list(self.keyspace().read(&read).await?)?;
            for (id, hash) in ids.iter().zip(entries) {
                let entry = match hash {
                    Reply::Integer(0) => Err(format::no_hash(id)),
                    hash => format::decode(id, reply::fields(hash)?.if_live()),
                };
                match entry {
                    Ok(Some(Entry::Unfinished(attempt))) => attempts.push((*id, attempt)),
                    Ok(_) => {}
                    Err(error) => damaged.push(error),
                }
            }
            let Some((member, score)) = members.into_iter().nth(PAGE - 1) else { break };
            last = vec![Argument::from(member), Argument::from(score)];
        }
        attempts.sort_unstable_by_key(|(id, attempt)| (attempt.started_at, *id));
        attempts.dedup_by_key(|(id, _)| *id);
        attempts.truncate(limit);
        Ok(Listing { attempts, damaged })
    }

    fn on(server: &SharedConnection, persistence: Persistence) -> Self {
        Self::at(Keyspace::new(server, persistence))
    }

    fn at(unprefixed: Keyspace) -> Self {
        Self {
            unprefixed: unprefixed.into(),
            prefixed: Arc::default(),
            cleanup: Some(Arc::default()),
            overdue: Arc::default(),
            admission: Admission::new(MAX_LOOKUPS).into(),
        }
    }

    fn keyspace(&self) -> &Keyspace {
        self.prefixed.get().unwrap_or(&self.unprefixed)
    }

    /// Sets the prefix of all Redis keys of this store.
    ///
    /// Default: the key prefix of the locks, which the store learns from
    /// [`from_redlock`](Self::from_redlock), or from the first layer or `Once` that uses it. If
    /// your program uses none of these, set the prefix of the locks here.
    ///
    /// If you change the prefix, the store does not find earlier records, so retries of those
    /// requests run the handler again. The prefix does not choose the server or the database.
    /// Before you move the locks to another server, database or prefix, read
    /// [`docs/operate/records-in-redis.md#when-the-locks-move`].
    ///
    /// The store logs a warning if it is used without having learned any prefix. If it has the
    /// prefix of the locks, it also warns if it finds records under the prefix that the locks
    /// probably had before a move to or from a cluster, such as `app:` for `{app}:`. It does not
    /// search for such records if its server is a cluster.
    #[doc = redlock_core::manual_links!("docs/operate/records-in-redis.md#when-the-locks-move")]
    #[must_use]
    pub fn key_prefix(self, prefix: impl AsRef<str>) -> Self {
        // Do not share the keyspace and the cleanup with the clones of `self`. Another prefix has
        // other records, which in a cluster may be on another node.
        let prefixed = Arc::new(OnceLock::from(
            self.unprefixed.with_prefix(prefix.as_ref(), PrefixSource::Application),
        ));
        let cleanup = self.cleanup.map(|_| Arc::default());
        Self { prefixed, cleanup, overdue: Arc::default(), ..self }
    }

    /// Turns off the automatic deletion of expired records, for example to keep them for an audit.
    ///
    /// By default, the store deletes expired records once a minute while it gets requests. With
    /// this setting, they stay in Redis until you call [`delete_expired`](Self::delete_expired).
    /// Set it in all instances, because any instance without it deletes the expired records of all.
    #[must_use]
    pub fn keep_expired(self) -> Self {
        Self { cleanup: None, ..self }
    }

    /// Deletes the expired records now, and returns their number. A record is deleted only if it
    /// has expired by the clocks of both this process and the server. If the server lacks or
    /// forbids the `TIME` command, the clock of this process decides alone.
    ///
    /// # Errors
    ///
    /// An error of Redis.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some of the records may be deleted.
    pub async fn delete_expired(&self) -> Result<u64, BoxError> {
        let mut deleted = 0;
        while let Some(entries) = self.delete_page().await? {
            deleted += entries;
        }
        Ok(deleted)
    }

    /// Deletes the expired records with pauses, so that requests get most of the server's time.
    async fn delete_slowly(self) -> Result<(), BoxError> {
        loop {
            let started = Instant::now();
            if self.delete_page().await?.is_none() {
                return Ok(());
            }
            sleep(started.elapsed() * PAUSE_FACTOR).await;
        }
    }

    /// Deletes up to [`PAGE`] expired entries. Returns how many were deleted, or `None` if no entry
    /// has expired.
    async fn delete_page(&self) -> Result<Option<u64>, BoxError> {
        let ids = self.ids(&self.call("expired_ids", &[], [argument(PAGE)])).await?;
        if ids.is_empty() {
            return Ok(None);
        }
        let delete = self.call("delete_expired", &ids, ids.iter().map(argument));
        Ok(Some(reply::number(&self.keyspace().run(&delete).await?)?))
    }

    /// Reads record ids from an index. Accessing the entries with these ids takes a second script
    /// call, because a script call has to declare all of its keys in advance.
    async fn ids(&self, call: &Call<'_>) -> Result<Vec<RecordId>, BoxError> {
        let ids = reply::strings(self.keyspace().read(call).await?)?;
        Ok(ids.iter().map(|id| String::from_utf8_lossy(id).parse()).collect::<Result<_, _>>()?)
    }

    fn call<'a>(
        &self,
        operation: &'static str,
        ids: &[RecordId],
        arguments: impl IntoIterator<Item = Argument<'a>>,
    ) -> Call<'a> {
        let keys = &self.keyspace().keys;
        Call {
            operation,
            entries: ids.iter().map(|id| keys.entry(id)).collect(),
            arguments: arguments.into_iter().collect(),
            admits: false,
        }
    }

    fn write_call<'a>(
        &self,
        id: &RecordId,
        entry: &'a Entry,
        existing: &'static str,
        token: Option<FencingToken>,
    ) -> Call<'a> {
        let arguments = [argument(id), existing.as_bytes().into()].into_iter();
        let write = self.call("write", &[*id], arguments.chain(format::encode(entry, token)));
        Call { admits: matches!(entry, Entry::Unfinished(_)), ..write }
    }

    /// Starts the deletion of expired records and the count of overdue requests, if they are due.
    /// Call this before a lookup and not after it. On a server that is out of memory the lookup
    /// fails, and the deletion has to start anyway, because it may be the only way to free memory.
    fn start_due_tasks(&self) {
        if let Some(cleanup) = &self.cleanup {
            // `cleanup` owns the task, so the task gets a clone of the store without `cleanup`. A
            // clone with `cleanup` would form a reference cycle.
            cleanup.lock().start_if_due(|| self.clone().keep_expired().delete_slowly());
        }
        self.overdue.count_if_due(self);
    }
}

impl RecordStore for RedisRecords {
    async fn find(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        self.start_due_tasks();
        let find = Call { admits: true, ..self.call("find", &[*id], []) };
        let fields = reply::fields(self.keyspace().read(&find).await?)?;
        Ok(format::decode(id, fields)?)
    }

    async fn peek(&self, id: &RecordId) -> Result<Option<Entry>, BoxError> {
        self.start_due_tasks();
        match self.keyspace().read_unchecked(id).await {
            Some(hash) => Ok(format::decode(id, reply::fields(hash)?.if_live())?),
            // The future is boxed because it is large and seldom needed.
            None => Box::pin(self.find(id)).await,
        }
    }

    async fn begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        existing: Existing,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        let existing = match existing {
            Existing::Keep => "keep",
            Existing::Replace => "replace",
        };
        let entry = Entry::Unfinished(attempt);
        let begin = self.write_call(id, &entry, existing, token);
        Ok(reply::write_result(&self.keyspace().run(&begin).await?)?)
    }

    async fn find_or_begin(
        &self,
        id: &RecordId,
        attempt: Attempt,
        token: Option<FencingToken>,
    ) -> Result<Begun, BoxError> {
        let entry = Entry::Unfinished(attempt);
        let begin = self.write_call(id, &entry, "find", token);
        let run = async || self.keyspace().run(&begin).await;
        let (reply, is_repeated) = match run().await {
            Err(Failure { kind: Kind::WrongServer, .. }) => (run().await?, false),
            // The first try may have stored the `Attempt` before the connection broke, and a second
            // try would then find it. So repeat the call only with a fencing token, by which the
            // request can recognize its own `Attempt`. If the second try fails too, return the
            // first error, which says that the outcome is unknown.
            Err(lost @ Failure { kind: Kind::Disconnected, .. }) if token.is_some() => {
                (run().await.map_err(|_| lost)?, true)
            }
            reply => (reply?, false),
        };
        let Reply::List(_) = reply else { return Ok(reply::write_result(&reply)?.into()) };
        let fields = reply::fields(reply)?;
        let is_own = is_repeated && format::has_token(&fields, token);
        Ok(match format::decode(id, fields)? {
            Some(Entry::Unfinished(found)) if is_own && found == attempt => Begun::Stored,
            found => found.map_or(Begun::Superseded, Begun::Found),
        })
    }

    async fn save(
        &self,
        id: &RecordId,
        record: Record,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        let entry = Entry::Finished(record);
        let save = self.write_call(id, &entry, "replace", token);
        // Try a second time if the connection was closed while the handler ran. The store can't
        // leave this to the layer, because the layer does not repeat every failed write: it tries
        // to save a 5xx response only once.
        let run = async || reply::write_result(&self.keyspace().run(&save).await?);
        Ok(match run().await {
            Err(Failure { kind: Kind::WrongServer, .. }) => run().await?,
            Err(lost @ Failure { kind: Kind::Disconnected, .. }) => match run().await? {
                // The second try was blocked by an existing entry. The first try may have written
                // that entry before the connection broke, so report the outcome as unknown.
                WriteResult::Superseded => return Err(lost.into()),
                stored => stored,
            },
            result => result?,
        })
    }

    async fn abort(
        &self,
        id: &RecordId,
        token: Option<FencingToken>,
    ) -> Result<WriteResult, BoxError> {
        let abort = self.call("abort", &[*id], [argument(id), format::token(token)]);
        Ok(reply::write_result(&self.keyspace().run(&abort).await?)?)
    }

    async fn unfinished(&self, limit: usize) -> Result<Vec<(RecordId, Attempt)>, BoxError> {
        self.listing(limit).await?.complete()
    }

    fn admission(&self) -> Option<&Admission> {
        Some(&self.admission)
    }

    fn inherit_key_prefix(&self, prefix: &[u8]) {
        let prefix = String::from_utf8_lossy(prefix);
        let keyspace =
            self.prefixed.get_or_init(|| self.unprefixed.with_prefix(&prefix, PrefixSource::Locks));
        if keyspace.prefix_source == PrefixSource::Locks && keyspace.prefix != prefix {
            tracing::warn!(
                "locks with different key prefixes, {0:?} and {prefix:?}, share the records of one \
                 `RedisRecords`: call `key_prefix({0:?})` on the store, which keeps the records so \
                 far",
                keyspace.prefix
            );
        }
    }
}
