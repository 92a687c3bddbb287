//! Reads the keys of one server, for the `redlock` CLI.

mod lock_copies;
mod pattern;

use std::collections::HashMap;
use std::str;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use self::lock_copies::{LockCopy, copies_are_locks, field_of};
use crate::cause::Cause;
use crate::client::primary::cluster::ClusterFacts;
use crate::client::resp::Frame;
use crate::client::{Client, PrimaryConnection};
use crate::config::{CheckedServer, Config, Safety};
use crate::key::Key;
use crate::node::redis::cluster_mode::check_reader;
use crate::node::redis::decode::describe;
use crate::protocol::answer::Vote;
use crate::protocol::votes::ServerAnswer;
use crate::report::ServerReport;
use crate::token::{Token, label_of};

/// How long each method of a [`KeyReader`] waits for the server's answers.
const ANSWER_DEADLINE: Duration = Duration::from_secs(2);

/// The offset of the last byte that `GETRANGE` reads of a value. Longer values can't be tokens.
const END_OF_TOKEN: u64 = 128;

/// The bit that marks a cursor of `scan` as a page number. On a server with eviction-proof copies
/// of locks, `scan` first reads the copies page by page from the server record, and then continues
/// with the cursors of `SCAN`.
const PAGE_CURSOR_BIT: u64 = 1 << 63;
const FIELDS_OF_PAGE: u16 = 1_024;
const PAGES: u16 = 64;

/// A connection that only reads, for `redlock ls`, `redlock release --force` and `redlock doctor`.
/// This type is hidden from the documentation and may change in any release, which is why
/// `redlock-cli` requires an exact version of this crate.
///
/// It uses the credentials and the certificates of the configuration. Unlike the connections of a
/// [`Redlock`](crate::Redlock), it does not check the server and writes no server record to it.
///
/// A server that has evicted keys also keeps an eviction-proof copy of each lock. On such a server,
/// a lock counts as held if its key or its copy exists.
///
/// A call that fails closes the connection.
#[derive(Debug)]
pub struct KeyReader {
    pub(super) server: CheckedServer,
    /// The connection to the server. It is `None` after a call has failed or was cancelled, because
    /// the late replies to that call would be mistaken for the replies to the next call.
    pub(super) connection: Option<PrimaryConnection>,
    pub(super) cluster_facts: Option<ClusterFacts>,
    /// The key of the server record, if that record has eviction-proof copies of locks. Otherwise
    /// `None`.
    record_with_copies: Option<Key>,
}

impl KeyReader {
    /// Connects to all servers of the configuration. Returns a list for each group of servers, with
    /// a reader or an error for each server, in the order of the configuration. During a
    /// resharding, groups that exist only in the previous configuration are listed last.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connections.
    pub async fn connect(config: &Config) -> Vec<Vec<Result<Self, ServerReport>>> {
        let open = |server| Self::open(server, config);
        let groups = config.all_groups();
        join_all(groups.map(|group| join_all(group.servers().iter().map(open)))).await
    }

    /// Returns the next page of keys of type string whose names match the glob `pattern`, and the
    /// cursor for the next call. Begin with the cursor 0. The scan is complete when the returned
    /// cursor is 0 again. Both the pattern and the returned names include the configured key
    /// prefix.
    ///
    /// # Errors
    ///
    /// Fails if the server returns an error, or if the connection fails.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connection.
    pub async fn scan(
        &mut self,
        pattern: &[u8],
        cursor: u64,
    ) -> Result<(u64, Vec<Vec<u8>>), ServerReport> {
        let page = (cursor == 0 || cursor >= PAGE_CURSOR_BIT).then_some(cursor as u16);
        let cursor = match (self.record_with_copies.clone(), page) {
            (Some(record), Some(page @ ..PAGES)) => {
                return self.scan_page(&record, pattern, page).await;
            }
            (Some(_), Some(_)) => 0,
            _ => cursor,
        };
        self.scan_keys("string", pattern, cursor).await
    }

    /// Sends one `SCAN` for the keys of a type. Returns the next cursor and the names.
    pub(super) async fn scan_keys(
        &mut self,
        key_type: &str,
        pattern: &[u8],
        cursor: u64,
    ) -> Result<(u64, Vec<Vec<u8>>), ServerReport> {
        let scan = async |connection: &mut PrimaryConnection| {
            let requests = connection.requests();
            requests
                .command(8)
                .arg("SCAN")
                .number(cursor)
                .arg("MATCH")
                .arg(pattern)
                .arg("COUNT")
                .arg("1000")
                .arg("TYPE")
                .arg(key_type);
            let reply = connection.reply().await?;
            let Frame::Array(parts) = reply else { return Err(unexpected(reply)) };
            let Some([Frame::Bulk(next), Frame::Array(names)]) = parts.exactly::<2>() else {
                return Err(unexpected(reply));
            };
            let next = str::from_utf8(next).ok().and_then(|next| next.parse().ok());
            let names = names.map(|name| match name {
                Frame::Bulk(name) => Ok(name.to_vec()),
                other => Err(unexpected(other)),
            });
            Ok((next.ok_or_else(|| unexpected(reply))?, names.collect::<Result<_, _>>()?))
        };
        self.call(scan).await
    }

    /// Returns for each of `names` whether that key is held, and for how much longer. If this
    /// library has set the key, the answer also has the label of the holder.
    ///
    /// # Errors
    ///
    /// Fails if the server returns an error, or if the connection fails.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connection.
    pub async fn holders(&mut self, names: &[Vec<u8>]) -> Result<Vec<ServerAnswer>, ServerReport> {
        let copies = self.copies_of(names).await?;
        let holders = async |connection: &mut PrimaryConnection| {
            for name in names {
                let requests = connection.requests();
                requests.command(4).arg("GETRANGE").arg(name).arg("0").number(END_OF_TOKEN);
                requests.command(2).arg("PTTL").arg(name);
            }
            let mut answers = Vec::with_capacity(names.len());
            for name in names {
                let label = match connection.reply().await? {
                    Frame::Bulk(value) => label_of(value).map(Arc::from),
                    // The key is not a string, so it is not a lock of this library. Another program
                    // may keep a list under that name, for example.
                    Frame::Error(error) if error.starts_with(b"WRONGTYPE") => None,
                    other => return Err(unexpected(other)),
                };
                answers.push(match connection.reply().await? {
                    Frame::Integer(-2) => copies.get(name).map_or(ServerAnswer::NotHeld, |copy| {
                        let label = label_of(copy.token.as_str().as_bytes()).map(Arc::from);
                        ServerAnswer::Held { label, remaining: Some(copy.left) }
                    }),
                    // `PTTL` returns -1 for a key that never expires.
                    Frame::Integer(left) => ServerAnswer::Held {
                        label,
                        remaining: u64::try_from(left).ok().map(Duration::from_millis),
                    },
                    other => return Err(unexpected(other)),
                });
            }
            Ok(answers)
        };
        self.call(holders).await
    }

    /// Returns the token of the holder of the key `name`, or `None` if the key is free or its value
    /// is no token. It reads the key with `GET`, which every Redis user that can take locks may
    /// run.
    ///
    /// # Errors
    ///
    /// Fails if the server returns an error, or if the connection fails.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future closes the connection.
    pub async fn token(&mut self, name: &[u8]) -> Result<Option<Token>, ServerReport> {
        let token = async |connection: &mut PrimaryConnection| {
            connection.requests().command(2).arg("GET").arg(name);
            match connection.reply().await? {
                Frame::Bulk(value) => {
                    Ok(str::from_utf8(value).ok().and_then(|value| value.parse().ok()))
                }
                Frame::Nil => Ok(None),
                other => Err(unexpected(other)),
            }
        };
        match self.call(token).await? {
            None => Ok(self.copies_of(&[name.to_vec()]).await?.remove(name).map(|copy| copy.token)),
            token => Ok(token),
        }
    }

    async fn scan_page(
        &mut self,
        record: &Key,
        pattern: &[u8],
        page: u16,
    ) -> Result<(u64, Vec<Vec<u8>>), ServerReport> {
        let fields = (0..FIELDS_OF_PAGE).map(|field| page * FIELDS_OF_PAGE + field);
        let found = self
            .call(async |connection| lock_copies::read(connection, record, fields).await)
            .await?;
        let names = found.into_iter().map(|copy| copy.key);
        let names = names.filter(|name| pattern::matches(pattern, name));
        Ok((PAGE_CURSOR_BIT + u64::from(page) + 1, names.collect()))
    }

    /// Returns the eviction-proof copies of the locks with these names. Several locks can share a
    /// field of the server record, so the result may have copies of other locks too.
    async fn copies_of(
        &mut self,
        names: &[Vec<u8>],
    ) -> Result<HashMap<Vec<u8>, LockCopy>, ServerReport> {
        if names.is_empty() {
            return Ok(HashMap::new());
        }
        let Some(record) = self.record_with_copies.clone() else { return Ok(HashMap::new()) };
        let fields: Vec<u16> = names.iter().map(|name| field_of(name)).collect();
        let read = async |connection: &mut PrimaryConnection| {
            lock_copies::read(connection, &record, fields.into_iter()).await
        };
        Ok(self.call(read).await?.into_iter().map(|copy| (copy.key.clone(), copy)).collect())
    }

    pub(super) async fn open(
        server: &CheckedServer,
        config: &Config,
    ) -> Result<Self, ServerReport> {
        let client = Client::new(server.clone());
        match client.connect(config.connect_deadline()).await {
            Ok(connection) => {
                let mut reader = Self {
                    server: server.clone(),
                    connection: Some(connection),
                    cluster_facts: client.cluster_facts(),
                    record_with_copies: None,
                };
                let check = async |connection: &mut PrimaryConnection| {
                    check_reader(connection, server, config).await?;
                    let record = Key::internal(config.key_prefix(), "node");
                    let is_guarded = config.settings.safety == Safety::Guarded;
                    Ok((is_guarded && copies_are_locks(connection, &record).await?)
                        .then_some(record))
                };
                reader.record_with_copies = reader.call(check).await?;
                Ok(reader)
            }
            Err(cause) => Err(ServerReport::new(server.address(), Vote::refused(cause))),
        }
    }

    pub(super) async fn call<T>(
        &mut self,
        call: impl AsyncFnOnce(&mut PrimaryConnection) -> Result<T, Cause>,
    ) -> Result<T, ServerReport> {
        let answer = match self.connection.take() {
            None => Vote::refused(Cause::other("the connection is closed after an earlier error")),
            Some(mut connection) => match timeout(ANSWER_DEADLINE, call(&mut connection)).await {
                Ok(Ok(answer)) => {
                    self.connection = Some(connection);
                    return Ok(answer);
                }
                Ok(Err(cause)) => Vote::refused(cause),
                Err(_) => ServerAnswer::TimedOut.into(),
            },
        };
        Err(ServerReport::new(self.server.address(), answer))
    }
}

/// Converts a reply to a failure. The reply is either an error of the server, or has a type that
/// the command never returns.
pub(super) fn unexpected(reply: Frame<'_>) -> Cause {
    match reply {
        Frame::Error(error) => describe(error),
        other => Cause::other(format!("unexpected reply {}", other.kind())),
    }
}
