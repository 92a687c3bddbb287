//! Rejects a server if other processes use it with our key prefix, but have not stripped the quotes
//! around that prefix.
//!
//! Docker passes `REDLOCK_KEY_PREFIX="shop:"` on with its quotes. `Config::from_env` and the CLI
//! strip them, but a service that passes the variable to `key_prefix` itself keeps them. One
//! process would then lock `shop:order` and another `"shop:"order`, so they would not exclude each
//! other. The check also keeps a process from silently leaving behind the fencing counters that are
//! stored under the quoted prefix. It does not run if the prefix had no quotes.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::decode::describe;
use crate::cause::{Cause, CauseKind};
use crate::client::PrimaryConnection;
use crate::client::error::error_code;
use crate::client::resp::Frame;
use crate::config::{Config, Safety};
use crate::key::Key;

const SCRIPT: &str = include_str!("scripts/quoted_prefix.lua");

/// If both the quoted and the unquoted prefix have a server record, the quoted prefix counts as
/// abandoned once it has had no lock for this long. The time is longer than the interval of a daily
/// job.
const UNUSED_AFTER: Duration = Duration::from_hours(25);

/// How long the server is still rejected after the server record of the quoted prefix has vanished,
/// as in a restart. Processes that still use that prefix write their server record again within
/// this time.
const HEAD_START: Duration = Duration::from_secs(5);

/// Checks whether other processes use one server with the quoted key prefix.
#[derive(Debug)]
pub(crate) struct QuotedPrefix {
    /// The keys that the script reads: the server record and the fencing counters of the quoted
    /// prefix, and the server record of our own prefix.
    keys: [Key; 3],
    /// The error if only the quoted prefix is in use.
    refusal: String,
    /// The error if both prefixes are in use. Unlike `refusal`, it does not advise keeping the
    /// quotes, because this process would then miss the locks under the unquoted prefix.
    refusal_of_both: String,
    seen: Mutex<Seen>,
}

/// Whether earlier connections found the quoted prefix in use.
#[derive(Clone, Copy, Debug)]
enum Seen {
    Never,
    InUse,
    Gone { since: Instant },
}

impl QuotedPrefix {
    /// Creates the check. Returns `None` if no quotes were stripped from the prefix, and in the
    /// plain mode, which has no server records.
    pub(crate) fn of(config: &Config) -> Option<Self> {
        if config.safety() != Safety::Guarded {
            return None;
        }
        let written = config.written_prefix.as_deref()?;
        let [record, counters] =
            ["node", "fence"].map(|name| Key::internal(written.as_bytes(), name));
        let kept =
            if written.contains('\'') { format!("\"{written}\"") } else { format!("'{written}'") };
        let deletion = format!(
            "wait one max_ttl, and delete the keys {} and {} on each server; idempotency records \
             in Redis are then found only if `RedisRecords::key_prefix` keeps their prefix",
            String::from_utf8_lossy(record.as_bytes()),
            String::from_utf8_lossy(counters.as_bytes()),
        );
        let refusal = format!(
            "PREFIX other processes use the server with the key prefix {written}, quotes included, but this process \
             strips the quotes and would lock other keys; to share their locks, write key_prefix \
             (REDLOCK_KEY_PREFIX) as {kept} in this process; or stop all of them, {deletion}"
        );
        let refusal_of_both = format!(
            "PREFIX within the last day, processes have used the server both with the key prefix {written}, quotes \
             included, and without the quotes, so they lock different keys; stop the processes that keep the \
             quotes, {deletion}"
        );
        let keys = [record, counters, Key::internal(config.key_prefix(), "node")];
        Some(Self { keys, refusal, refusal_of_both, seen: Mutex::new(Seen::Never) })
    }

    /// Fails if other processes use the quoted prefix. Call it before the handshake, which writes a
    /// server record for our prefix.
    pub(super) async fn check(&self, connection: &mut PrimaryConnection) -> Result<(), Cause> {
        let [record, counters, own] = self.keys.each_ref().map(Key::as_bytes);
        connection
            .requests()
            .command(7)
            .arg("EVAL")
            .arg(SCRIPT)
            .arg("3")
            .arg(record)
            .arg(counters)
            .arg(own)
            .number(UNUSED_AFTER.as_secs());
        let records = match connection.reply().await? {
            // `LOADING` and `BUSY` are temporary. If they were ignored, the handshake could succeed
            // without this check.
            Frame::Error(error) if matches!(error_code(error), "LOADING" | "BUSY") => {
                return Err(describe(error));
            }
            Frame::Integer(records) => records,
            // Treat an error as "not in use". A user without permission for the keys of the quoted
            // prefix can't have locked them, and the handshake reports all other errors.
            _ => 0,
        };
        let mut seen = self.seen.lock();
        *seen = match (*seen, records > 0) {
            (_, true) => Seen::InUse,
            (Seen::InUse, false) => Seen::Gone { since: Instant::now() },
            (Seen::Gone { since }, false) if since.elapsed() < HEAD_START => Seen::Gone { since },
            (Seen::Gone { .. } | Seen::Never, false) => Seen::Never,
        };
        match *seen {
            Seen::Never => Ok(()),
            Seen::InUse if records == 2 => {
                Err(Cause::new(CauseKind::QuotedPrefix, &*self.refusal_of_both))
            }
            Seen::InUse | Seen::Gone { .. } => {
                Err(Cause::new(CauseKind::QuotedPrefix, &*self.refusal))
            }
        }
    }
}
