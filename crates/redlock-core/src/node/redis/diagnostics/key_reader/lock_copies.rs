//! Reads the eviction-proof copies of locks from the server record. `scripts/entries.lua` defines
//! their format.

use std::str;
use std::time::Duration;

use percent_encoding::percent_decode;
use sha1::{Digest, Sha1};

use super::unexpected;
use crate::cause::Cause;
use crate::client::PrimaryConnection;
use crate::client::resp::Frame;
use crate::key::Key;
use crate::node::redis::votes::decode_time;
use crate::token::Token;

/// The copy of a lock in the server record, which outlasts the eviction of the lock's key.
#[derive(Debug)]
pub(super) struct LockCopy {
    pub(super) key: Vec<u8>,
    pub(super) token: Token,
    pub(super) left: Duration,
}

/// Returns true if the copies in the server record stand for held locks.
///
/// They do while the server record has an eviction notice, which tells all processes to write
/// copies. A quarantine may have removed that notice while locks were held. So the copies also
/// count during a quarantine, until the quarantine script's `sweep` has removed all of them.
pub(super) async fn copies_are_locks(
    connection: &mut PrimaryConnection,
    record: &Key,
) -> Result<bool, Cause> {
    let requests = connection.requests();
    requests
        .command(6)
        .arg("HMGET")
        .arg(record.as_bytes())
        .arg("evicted")
        .arg("id")
        .arg("number")
        .arg("swept");
    let Frame::Array(fields) = connection.reply().await? else { return Ok(false) };
    let Some([Frame::Bulk(evicted), Frame::Bulk(id), Frame::Bulk(number), swept]) =
        fields.exactly()
    else {
        return Ok(false);
    };
    let has_notice = evicted.split(|byte| *byte == b' ').any(|part| part.starts_with(b"notice="));
    let is_swept = matches!(swept, Frame::Bulk(swept) if swept.strip_prefix(b"#") == Some(number));
    let is_quarantined = id.is_empty();
    Ok(has_notice || (is_quarantined && !is_swept))
}

/// Returns the number of the field in the server record that stores the copy of the lock `key`.
pub(super) fn field_of(key: &[u8]) -> u16 {
    let hash = Sha1::digest(key);
    u16::from_be_bytes([hash[0], hash[1]])
}

/// Returns the unexpired copies in these fields of the server record.
pub(super) async fn read(
    connection: &mut PrimaryConnection,
    record: &Key,
    fields: impl ExactSizeIterator<Item = u16>,
) -> Result<Vec<LockCopy>, Cause> {
    let requests = connection.requests();
    requests.command(1).arg("TIME");
    {
        let mut read = requests.command(2 + fields.len());
        read.arg("HMGET").arg(record.as_bytes());
        for field in fields {
            read.arg(format!("entries:{field:04x}"));
        }
    }
    let time = connection.reply().await?;
    let now = decode_time(&time).ok_or_else(|| unexpected(time))? / 1_000;
    let reply = connection.reply().await?;
    let Frame::Array(fields) = reply else { return Err(unexpected(reply)) };
    let fields = fields.filter_map(|field| match field {
        Frame::Bulk(lines) => Some(lines.split(|byte| *byte == b'\n')),
        _ => None,
    });
    Ok(fields.flatten().filter_map(|line| parse(line, now)).collect())
}

fn parse(line: &[u8], now: u64) -> Option<LockCopy> {
    let mut parts = line.splitn(3, |byte| *byte == b' ');
    let ends: u64 = str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    let token = str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    let left = Duration::from_millis(ends.checked_sub(now)?);
    Some(LockCopy { key: percent_decode(parts.next()?).collect(), token, left })
}
