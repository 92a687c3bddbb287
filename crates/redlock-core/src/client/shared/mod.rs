//! A connection that concurrent callers share. The idempotency records of `tower-redlock` use it.
//!
//! Callers put their commands into a bounded queue. One task, the [`driver`], sends them, and
//! replaces the underlying connection when it breaks or expires. [`route`] decides which server to
//! connect to next.
//!
//! A *pipeline* is one underlying connection, with the queue of callers that wait for its replies.

mod command;
mod driver;
mod route;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "bb8-redis")]
use bb8_redis::redis::aio::MultiplexedConnection;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

pub use self::command::Command;
use self::driver::{CONNECT_WAIT, Call, CallResult, Driver, MAX_CALLS, WaitingSince};
use self::route::ServerPicker;
use crate::cause::CauseKind;
use crate::client::error::split_error;
use crate::client::resp::Frame;
use crate::config::{CheckedServer, Config, ConfigError, Server};

/// The deadline for a reply. It is long, because even after a slow write the caller has to learn
/// whether the write took effect.
const REPLY_WAIT: Duration = Duration::from_secs(120);

/// If the driver task has not run for this long after a call has arrived, the next call starts a
/// new driver task. A task stalls like that if its runtime still exists but runs no tasks, such as
/// a current-thread runtime between two calls of `block_on`.
const STALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The upper bound of `SharedConnection::age`. It is half of the default `max_ttl`.
const MAX_AGE: Duration = Duration::from_secs(15);

/// The lower bound of `SharedConnection::age`. It leaves time to open the next connection before
/// the current one expires.
const MIN_AGE: Duration = Duration::from_secs(2);

/// A connection to one server that concurrent callers share. It connects at the first call, and
/// reconnects when needed. Dropping it ends its background task.
///
/// Only for `tower-redlock`. It is not part of the documented API.
pub struct SharedConnection {
    server: CheckedServer,
    /// How long an underlying connection is used if it may miss a failover. Behind a proxy, for
    /// example, only a new connection reaches the new primary. The old connection has to be
    /// replaced before the new primary ends its quarantine and grants locks.
    age: Duration,
    task: Mutex<Option<Task>>,
}

struct Task {
    calls: mpsc::Sender<Call>,
    waiting_since: WaitingSince,
    /// Owns the current driver task. This set also owns replaced driver tasks until they have
    /// delivered their last replies.
    owner: JoinSet<()>,
}

/// Identifies one of the underlying connections that a [`SharedConnection`] opens over time.
/// Callers need to tell them apart, because each new connection may reach another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PipelineId(u64);

/// A successful reply of the server.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reply {
    /// An integer.
    Integer(i64),
    /// A string.
    Bytes(Vec<u8>),
    /// An array. A map is flattened into a list in which names and values alternate.
    List(Vec<Self>),
    /// Nil, or a type that no caller needs.
    Other,
}

/// The reason why a call has no [`Reply`].
#[derive(Clone, Debug)]
#[expect(clippy::exhaustive_enums, reason = "a caller has to decide about each case")]
pub enum CallError {
    /// The command was not sent, for this reason.
    NotSent(CauseKind, String),
    /// The command may or may not have run, because the connection ended or no reply arrived in
    /// time. The string gives the reason.
    Lost(String),
    /// The server has answered with an error.
    Server {
        /// The error code of Redis, such as `OOM`.
        code: String,
        /// The error message, including the code.
        message: String,
    },
}

impl SharedConnection {
    /// Prepares a connection to a server.
    ///
    /// # Errors
    ///
    /// The settings of the server are invalid.
    pub fn to(server: &Server) -> Result<Self, ConfigError> {
        Ok(Self::new(server.check()?, MAX_AGE))
    }

    /// Prepares a connection to the only server of `config`.
    ///
    /// # Errors
    ///
    /// Fails unless `config` has exactly one server. The error then gives `fix` as its advice to
    /// the user.
    pub fn to_server_of(config: &Config, fix: &str) -> Result<Self, ConfigError> {
        let servers: Vec<_> = config.all_groups().flat_map(|group| group.servers()).collect();
        match servers[..] {
            [server] => Ok(Self::new(server.clone(), Self::age_for(config))),
            _ => Err(ConfigError::new("servers", format!("{} servers", servers.len()), fix)),
        }
    }

    /// Prepares a connection to the configured server that appears in reports as `address`. Returns
    /// `None` if there is no such server.
    #[must_use]
    pub fn to_address_in(config: &Config, address: &str) -> Option<Self> {
        let mut servers = config.all_groups().flat_map(|group| group.servers());
        let server = servers.find(|server| server.address() == address)?;
        Some(Self::new(server.clone(), Self::age_for(config)))
    }

    fn age_for(config: &Config) -> Duration {
        (config.max_ttl() / 2).clamp(MIN_AGE, MAX_AGE)
    }

    /// Prepares a connection that `pool` opens, with the address and the credentials of the pool.
    #[cfg(feature = "bb8-redis")]
    #[must_use]
    pub fn through<M>(pool: bb8_redis::bb8::Pool<M>) -> Self
    where
        M: bb8_redis::bb8::ManageConnection<Connection = MultiplexedConnection>,
        M::Error: fmt::Display,
    {
        Self::new(CheckedServer::of_pool(pool), MAX_AGE)
    }

    fn new(server: CheckedServer, age: Duration) -> Self {
        Self { server, age, task: Mutex::default() }
    }

    /// Prepares a separate connection to the same server. In a Redis Cluster, it connects to the
    /// node that owns the hash slot of `key`.
    #[must_use]
    pub fn for_key(&self, key: &str) -> Self {
        Self::new(self.server.for_key(key), self.age)
    }

    /// Returns `true` if a `bb8` pool opens the connection. Such a connection can't follow the
    /// `MOVED` redirects of a Redis Cluster.
    #[must_use]
    pub fn has_pool(&self) -> bool {
        self.server.has_pool()
    }

    /// Runs a command at most once.
    ///
    /// # Errors
    ///
    /// See [`CallError`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the command may or may not run.
    pub async fn call(&self, command: Vec<Vec<u8>>) -> Result<Reply, CallError> {
        let command = Command::new(command.iter().map(Vec::as_slice));
        let answer = self.call_on(None, &command).await?;
        answer.map(|(_, reply)| reply).ok_or_else(|| CallError::Lost("it has no reply".into()))
    }

    /// Runs a command at most once, and returns its reply with the id of the underlying connection
    /// that has answered.
    ///
    /// If `only` is set, the command may run only on the connection with that id. If that
    /// connection has been replaced, nothing runs, and the result is `Ok(None)`.
    ///
    /// # Errors
    ///
    /// See [`CallError`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the command may or may not run.
    pub async fn call_on(
        &self,
        only: Option<PipelineId>,
        command: &Command,
    ) -> Result<Option<(PipelineId, Reply)>, CallError> {
        // A cluster node that answers `MOVED` has not run the command, so the command can be sent
        // again. Follow up to two redirects: if the driver began to open the next connection before
        // the hash slot moved, that connection can reach a wrong node too.
        for _ in 0..2 {
            match self.send(only, command).await {
                Err(CallError::Server { code, .. }) if code == "MOVED" && !self.has_pool() => {}
                reply => return reply,
            }
        }
        self.send(only, command).await
    }

    async fn send(&self, only: Option<PipelineId>, command: &Command) -> CallResult {
        let (answer, answered) = oneshot::channel();
        let call = Call { command: command.clone(), only, answer };
        let queued = self.queue()?.send_timeout(call, CONNECT_WAIT).await;
        queued.map_err(|_| {
            CallError::NotSent(CauseKind::TimedOut, "too many commands are waiting".into())
        })?;
        match timeout(REPLY_WAIT, answered).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) => Err(CallError::Lost("the task of the connection has ended".into())),
            Err(_) => Err(CallError::Lost(format!("no answer within {REPLY_WAIT:?}"))),
        }
    }

    /// Returns the queue of the driver task. If no such task is running, starts one on the runtime
    /// of the caller.
    fn queue(&self) -> Result<mpsc::Sender<Call>, CallError> {
        let mut task = self.task.lock();
        if let Some(Task { calls, waiting_since, .. }) = &*task
            && !calls.is_closed()
            && waiting_since.lock().get_or_insert_with(Instant::now).elapsed() < STALL_TIMEOUT
        {
            return Ok(calls.clone());
        }
        let runtime = Handle::try_current()
            .map_err(|error| CallError::NotSent(CauseKind::Other, error.to_string()))?;
        let (calls, queue) = mpsc::channel(MAX_CALLS);
        let waiting_since = WaitingSince::default();
        let mut owner = task.take().map(|earlier| earlier.owner).unwrap_or_default();
        while owner.try_join_next().is_some() {}
        let driver = Driver::new(ServerPicker::new(self.server.clone(), self.age), queue);
        owner.spawn_on(driver.run(Arc::clone(&waiting_since)), &runtime);
        *task = Some(Task { calls: calls.clone(), waiting_since, owner });
        Ok(calls)
    }
}

impl fmt::Debug for SharedConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SharedConnection").field(&self.server).finish()
    }
}

impl Reply {
    /// The maximum depth of nested arrays that is converted. The limit prevents a stack overflow.
    const DEPTH: u8 = 2;

    fn of(frame: Frame<'_>) -> Result<Self, CallError> {
        match frame {
            Frame::Error(error) => Err(CallError::of(error)),
            frame => Ok(Self::nested(frame, Self::DEPTH)),
        }
    }

    fn nested(frame: Frame<'_>, depth: u8) -> Self {
        match frame {
            Frame::Integer(number) => Self::Integer(number),
            Frame::Simple(bytes) | Frame::Bulk(bytes) => Self::Bytes(bytes.into()),
            Frame::Array(frames) | Frame::Map(frames) if depth > 0 => {
                Self::List(frames.map(|frame| Self::nested(frame, depth - 1)).collect())
            }
            _ => Self::Other,
        }
    }
}

impl CallError {
    fn of(error: &[u8]) -> Self {
        let (code, details) = split_error(error);
        // If a command fails inside a script, Redis 6.2 answers with `ERR`. The code of the
        // command's own error then follows in the text, after a hyphen.
        let inner = match code {
            "ERR" => details.split(' ').find_map(|word| word.strip_prefix('-')),
            _ => None,
        };
        Self::Server { code: inner.unwrap_or(code).into(), message: format!("{code} {details}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_has_the_code_of_the_failed_command_and_no_arguments() {
        for (error, expected) in [
            ("OOM command not allowed", "OOM"),
            (
                "ERR Error running script (call to f_1): @user_script: 1: -OOM command not allowed",
                "OOM",
            ),
            ("NOPERM the user -OOM has no permissions", "NOPERM"),
            ("ERR unknown command 'EVAL', with args beginning with: -OOM s3cret", "ERR"),
        ] {
            let CallError::Server { code, message } = CallError::of(error.as_bytes()) else {
                panic!()
            };
            assert_eq!(code, expected);
            assert!(!message.contains("s3cret"));
        }
    }
}
