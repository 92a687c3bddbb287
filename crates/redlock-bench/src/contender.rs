//! The compared libraries, and services that use them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::Pool;
use bb8_redis::redis::io::tcp::TcpSettings;
use bb8_redis::redis::{ConnectionInfo, IntoConnectionInfo};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1::SendRequest;
use redlock_core::config::{ConfigBuilder, Safety, Server};
use redlock_core::{Config, Redlock};
use redlock_tests::{all_answer, provision};
use rslock::LockManager;
use tokio::sync::Mutex;

use crate::Result;
use crate::idempotency::{pay, repeated_key};
use crate::once::Worker;

pub(crate) const TTL: Duration = Duration::from_secs(10);

/// A compared library.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Library {
    /// This library in the plain mode, which is the published Redlock algorithm that rslock uses
    /// too.
    Plain,
    /// This library with its defaults.
    Guarded,
    /// The plain mode, with connections on a dedicated thread.
    OwnThread,
    /// The default mode, on connections from a pool of the application. The pool sets
    /// `TCP_NODELAY`.
    Pool,
    /// The default mode, on a pool with the defaults of the `redis` crate, which include Nagle's
    /// algorithm.
    NaglePool,
    /// The published algorithm on a pool with `TCP_NODELAY`.
    PlainPool,
    Rslock,
}

/// A library that is connected to the servers, or a service that uses one.
#[derive(Clone)]
pub(crate) enum Contender {
    Ours(Redlock),
    Rslock(LockManager),
    /// An HTTP service, with one connection to it for each task.
    Service(Arc<Vec<Mutex<SendRequest<Empty<Bytes>>>>>),
    /// A payment service that is called directly, without an HTTP connection. If `replays` is set,
    /// each task sends the same idempotency key again and again.
    Payments {
        app: Router,
        replays: bool,
    },
    /// A worker that runs its work once for each key. `replays` has the same meaning as above.
    Calls {
        worker: Arc<Worker>,
        replays: bool,
    },
}

impl Contender {
    pub(crate) async fn connect(library: Library, urls: &[String]) -> Result<Self> {
        Ok(match library {
            Library::Rslock => Self::Rslock(rslock(urls)?),
            ours => Self::Ours(connect(settings(urls, ours)?).await?),
        })
    }

    /// Locks and releases a free key. If the contender is a service, sends one request to it
    /// instead.
    pub(crate) async fn cycle(&self, task: usize, key: &str) -> Result<()> {
        match self {
            Self::Ours(redlock) => {
                redlock.lock(key).await?.release().await;
            }
            Self::Rslock(manager) => {
                let lock = manager.lock(key.as_bytes(), TTL).await?;
                manager.unlock(&lock).await;
            }
            Self::Service(connections) => {
                let mut connection = connections[task].lock().await;
                connection.ready().await?;
                let request = hyper::Request::get(format!("/{key}")).header("host", "bench");
                let response = connection.send_request(request.body(Empty::new())?).await?;
                if !response.status().is_success() {
                    return Err(format!("the service responded with {}", response.status()).into());
                }
                response.into_body().collect().await?;
            }
            Self::Payments { app, replays: false } => pay(app, key, false).await?,
            Self::Payments { app, replays: true } => pay(app, &repeated_key(task), true).await?,
            Self::Calls { worker, replays: false } => worker.handle(key, false).await?,
            Self::Calls { worker, replays: true } => {
                worker.handle(&repeated_key(task), true).await?;
            }
        }
        Ok(())
    }
}

pub(crate) fn settings(urls: &[String], library: Library) -> Result<ConfigBuilder> {
    let safety = match library {
        Library::Guarded | Library::Pool | Library::NaglePool => Safety::Guarded,
        _ => Safety::Plain,
    };
    let mut servers = Vec::new();
    for url in urls {
        let server = Server::from(url.as_str());
        let manager = match library {
            Library::Pool | Library::PlainPool => RedisConnectionManager::new(without_nagle(url)?)?,
            Library::NaglePool => RedisConnectionManager::new(url.as_str())?,
            _ => {
                servers.push(server);
                continue;
            }
        };
        servers.push(server.pool(Pool::builder().build_unchecked(manager)));
    }
    Ok(Config::servers(servers)
        .key_prefix("")
        .safety(safety)
        .ttl(TTL)
        .own_thread(library == Library::OwnThread))
}

/// Creates a client of rslock. Its connections get `TCP_NODELAY`, with which it is fastest.
pub(crate) fn rslock(urls: &[String]) -> Result<LockManager> {
    Ok(LockManager::new(urls.iter().map(|url| without_nagle(url)).collect::<Result<_>>()?))
}

/// Sets `TCP_NODELAY`. By default, the `redis` crate holds a command back until the previous one
/// was acknowledged.
pub(crate) fn without_nagle(url: &str) -> Result<ConnectionInfo> {
    Ok(url.into_connection_info()?.set_tcp_settings(TcpSettings::default().set_nodelay(true)))
}

/// Connects this library to new servers.
pub(crate) async fn connect(settings: ConfigBuilder) -> Result<Redlock> {
    let redlock = Redlock::new(settings.build()?);
    provision(&redlock).await;
    all_answer(&redlock).await;
    Ok(redlock)
}

/// Connects with a long deadline for the replies of servers. Even on a slow machine no command then
/// times out and is sent again, so the counted numbers of commands are exact.
pub(crate) async fn connect_patiently(urls: &[String], library: Library) -> Result<Redlock> {
    connect(settings(urls, library)?.server_deadline(TTL * 9 / 20)).await
}

impl Library {
    /// The name in a plot, which has to make sense without the tables.
    pub(crate) const fn legend(self) -> &'static str {
        match self {
            Self::Plain => "this library, plain mode",
            Self::Guarded => "this library, default mode",
            Self::OwnThread => "plain mode with own_thread",
            Self::Pool => "default mode on a pool with TCP_NODELAY",
            Self::NaglePool => "default mode on a pool without TCP_NODELAY",
            Self::PlainPool => "plain mode on a pool with TCP_NODELAY",
            Self::Rslock => "rslock with TCP_NODELAY",
        }
    }
}

impl fmt::Display for Library {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Plain => "plain",
            Self::Guarded => "guarded",
            Self::OwnThread => "own thread",
            Self::Pool => "pool",
            Self::NaglePool => "Nagle pool",
            Self::PlainPool => "plain pool",
            Self::Rslock => "rslock",
        })
    }
}
