//! A real database that runs a fixed number of statements a second, for all its clients together.
//!
//! Statements wait instead of using the processor, so the capacity does not depend on the speed of
//! the machine.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlock_tests::{HANG, Postgres, RedisServer, eventually};
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep_until};
use tower_redlock::idempotency::{Persistence, RedisRecords, SqlRecords};

use crate::Records;

/// The time for which a statement occupies the database.
const STATEMENT: Duration = Duration::from_millis(50);

/// The payments a second. Each has a lookup, an attempt and a response.
pub(super) const CAPACITY: f64 = 1.0 / (3.0 * STATEMENT.as_secs_f64());

/// The bytes that a client of PostgreSQL sends once for each statement: the start of the message
/// `Execute`.
const EXECUTE: &[u8] = b"E\0\0\0\x09\0";

/// The same for Redis, where each operation is a script.
const EVALSHA: &[u8] = b"EVALSHA";

pub(super) enum Store {
    Sql(SqlRecords),
    Redis(RedisRecords),
}

pub(super) struct SlowStore {
    database: Database,
    worker: Worker,
    /// The port of the relay in front of a server.
    port: u16,
    _relay: JoinSet<()>,
}

enum Database {
    Postgres { _server: Postgres },
    Redis { _server: Box<RedisServer> },
    Sqlite(TempDir),
}

impl SlowStore {
    pub(super) async fn start(records: Records) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        let worker = Worker(Arc::new(Mutex::new(Instant::now())));
        let mut relay = JoinSet::new();
        let database = match records {
            Records::Postgres => {
                let server = spawn_blocking(Postgres::start).await.expect("PostgreSQL starts");
                let socket = server.socket();
                let url = server.url("postgres");
                let connect = async || SqlRecords::connect(&url).await;
                let records = eventually(HANG, "PostgreSQL accepts connections", connect).await;
                records.create_table().await.expect("the table can be created");
                let connect = move || UnixStream::connect(socket.clone());
                relay.spawn(worker.clone().relay(listener, connect, EXECUTE));
                Database::Postgres { _server: server }
            }
            Records::Redis => {
                let server = RedisServer::start().await;
                let address = ("127.0.0.1", server.port());
                let connect = move || TcpStream::connect(address);
                relay.spawn(worker.clone().relay(listener, connect, EVALSHA));
                Database::Redis { _server: Box::new(server) }
            }
            Records::Sqlite => Database::Sqlite(TempDir::new().expect("a temporary directory")),
        };
        Self { database, worker, port, _relay: relay }
    }

    /// Returns the store of one more instance.
    pub(super) async fn connect(&self) -> Store {
        let port = self.port;
        match &self.database {
            Database::Postgres { .. } => {
                let url = format!("postgres://redlock@127.0.0.1:{port}/postgres?sslmode=disable");
                let connect = async || SqlRecords::connect(&url).await;
                Store::Sql(eventually(HANG, "PostgreSQL answers through the relay", connect).await)
            }
            Database::Redis { .. } => {
                let records = RedisRecords::connect(
                    &format!("redis://127.0.0.1:{port}"),
                    Persistence::NotRequired,
                )
                .await;
                Store::Redis(records.expect("Redis answers"))
            }
            Database::Sqlite(folder) => {
                let file = SqliteConnectOptions::new()
                    .filename(folder.path().join("records.db"))
                    .create_if_missing(true)
                    .journal_mode(SqliteJournalMode::Wal)
                    .synchronous(SqliteSynchronous::Off);
                let worker = self.worker.clone();
                // One connection, as with `SqlRecords::connect`.
                let pool =
                    SqlitePoolOptions::new().max_connections(1).before_acquire(move |_, _| {
                        let done = worker.finishes_next();
                        Box::pin(async move {
                            sleep_until(done).await;
                            Ok(true)
                        })
                    });
                let records = SqlRecords::from_pool(pool.connect_with(file).await.expect("a file"));
                records.create_table().await.expect("the table can be created");
                Store::Sql(records)
            }
        }
    }
}

/// Runs one statement at a time, in the order of their arrival. It has the time at which the last
/// one ends.
#[derive(Clone)]
struct Worker(Arc<Mutex<Instant>>);

impl Worker {
    /// Returns the time at which one more statement ends. The real work between two statements
    /// costs no capacity.
    fn finishes_next(&self) -> Instant {
        let mut last = self.0.lock();
        *last = (*last + STATEMENT).max(Instant::now() + STATEMENT / 2);
        *last
    }

    /// Forwards connections to a server. Each occurrence of `statement` waits for the worker.
    async fn relay<S, F>(
        self,
        listener: TcpListener,
        connect: impl Fn() -> F,
        statement: &'static [u8],
    ) where
        S: AsyncReadExt + AsyncWriteExt + Send + 'static,
        F: Future<Output = io::Result<S>>,
    {
        let mut connections = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            let (Ok(()), Ok(server)) = (client.set_nodelay(true), connect().await) else {
                continue;
            };
            let worker = self.clone();
            connections.spawn(async move {
                let (from_client, mut to_client) = client.into_split();
                let (mut from_server, to_server) = tokio::io::split(server);
                let _closed = tokio::join!(
                    worker.forward(from_client, to_server, statement),
                    copy(&mut from_server, &mut to_client)
                );
            });
        }
    }

    async fn forward(
        &self,
        mut client: impl AsyncReadExt + Unpin,
        mut server: impl AsyncWriteExt + Unpin,
        statement: &[u8],
    ) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(1 << 20);
        while client.read_buf(&mut bytes).await? > 0 {
            let mut sent = 0;
            for start in (0..bytes.len()).filter(|start| bytes[*start..].starts_with(statement)) {
                server.write_all(&bytes[sent..start]).await?;
                sleep_until(self.finishes_next()).await;
                sent = start;
            }
            server.write_all(&bytes[sent..]).await?;
            bytes.clear();
        }
        server.shutdown().await
    }
}
