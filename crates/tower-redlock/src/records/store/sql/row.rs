//! The rows of the `idempotency_records` table.

use http::StatusCode;
use redlock_core::FencingToken;
use sqlx::{ColumnIndex, Decode, Row, Type};

use super::statement::Statement;
use crate::BoxError;
use crate::records::attempt::Attempt;
use crate::records::clock::unix_now;
use crate::records::fingerprint::Fingerprint;
use crate::records::id::RecordId;
use crate::records::label::Label;
use crate::records::run_info::RunInfo;
use crate::records::store::header_lines;
use crate::records::store::readable::DamagedRecord;
use crate::records::store::record::Record;
use crate::records::store::{Entry, Existing};

/// Builds a query that selects the columns of an entry, and whether the server is read-only.
///
/// The SQL comment makes Pgpool-II send the query to the primary, and has to be at the very start
/// of the query for that. In Pgpool-II 4.3 and later, the text of the comment does not matter: any
/// leading comment has this effect, but only while `allow_sql_comments` is off.
macro_rules! select {
    ($is_read_only:literal, $from:literal) => {
        concat!(
            "/*NO LOAD BALANCE*/ ",
            "SELECT id, fingerprint, status, headers, body, trailers, kept, unfinished_since, \
             expires_at, ",
            $is_read_only,
            " AS read_only ",
            $from
        )
    };
}

/// Looks up an entry. The `LEFT JOIN` returns a row even if the entry is missing. That row says
/// whether the server is read-only. The row also proves that this query has really run. That proof
/// is needed because a faulty pooler may run another prepared statement in place of the query.
const FIND: &str = select!(
    "current_setting('transaction_read_only')",
    "FROM (SELECT 1) AS one LEFT JOIN idempotency_records ON id = $1 AND expires_at > $2"
);

const FIND_ON_SQLITE: &str = select!(
    "'off'",
    "FROM (SELECT 1) AS one LEFT JOIN idempotency_records ON id = $1 AND expires_at > $2"
);

const UNFINISHED: &str = select!(
    "'off'",
    "FROM idempotency_records WHERE unfinished_since IS NOT NULL AND expires_at > $1 \
     ORDER BY unfinished_since, id LIMIT $2"
);

/// Deletes an in-progress record.
///
/// The `+ 0` keeps PostgreSQL from using the index on `unfinished_since`, so that it finds the row
/// by its id. Otherwise, if that index was empty when the table was last analyzed, the planner
/// would choose to read the whole index.
const ABORT: &str = "DELETE FROM idempotency_records \
    WHERE id = $1 AND token = $2 AND unfinished_since + 0 IS NOT NULL";

/// Deletes up to `$2` expired rows. The batch is limited because SQLite has a single writer.
///
/// The outer `WHERE` repeats the conditions of the subquery. A request may replace an expired row
/// while the statement runs, and PostgreSQL then rechecks only the outer conditions. Without them,
/// it would delete the new row. A row must also have expired by the database's clock, so that an
/// instance whose clock is far ahead deletes no live records.
///
/// The statement also has to stay fast if PostgreSQL's statistics wrongly say that no row has
/// expired. The subquery should run once, and the rows should then be found by their ids. So for
/// PostgreSQL, the ids are collected with `= ANY(ARRAY(…))`, because with `IN` it may repeat the
/// subquery for each expired row. The `+ 0` keeps the outer conditions from using the index on
/// `expires_at`, through which each batch would read all expired rows.
macro_rules! delete_expired {
    (now: $database_time:literal, id: $before_ids:literal .. $after_ids:literal) => {
        concat!(
            "DELETE FROM idempotency_records WHERE expires_at + 0 <= $1 AND expires_at + 0 <= ",
            $database_time,
            " AND id ",
            $before_ids,
            "SELECT id FROM idempotency_records WHERE expires_at <= $1 AND expires_at <= ",
            $database_time,
            " ORDER BY expires_at LIMIT $2",
            $after_ids
        )
    };
}

const DELETE_EXPIRED: &str = delete_expired!(
    now: "CAST(floor(extract(epoch FROM now())) AS BIGINT)",
    id: "= ANY(ARRAY(" .. "))"
);

const DELETE_EXPIRED_ON_SQLITE: &str = delete_expired!(
    now: "CAST(strftime('%s', 'now') AS INTEGER)",
    id: "IN (" .. ")"
);

/// Builds the statement that writes an entry. It inserts a row, or replaces the existing row in
/// these cases:
///
/// - The row has expired. `$11` is the current time.
/// - The row is an in-progress record with a token of at most `$12`.
/// - The statement is retried after a lost reply (`$13 = 1`), and the row is the one that its
///   earlier try has written. Writing the row again makes the retry report success.
macro_rules! write_row {
    ($returning:literal) => {
        concat!(
            "INSERT INTO idempotency_records \
             (id, fingerprint, status, headers, body, trailers, kept, token, unfinished_since, expires_at) \
             VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10) \
             ON CONFLICT (id) DO UPDATE SET fingerprint = excluded.fingerprint, \
             status = excluded.status, headers = excluded.headers, body = excluded.body, \
             trailers = excluded.trailers, kept = excluded.kept, token = excluded.token, \
             unfinished_since = excluded.unfinished_since, expires_at = excluded.expires_at \
             WHERE idempotency_records.expires_at <= $11 \
             OR (idempotency_records.unfinished_since IS NOT NULL \
                 AND idempotency_records.token <= $12) \
             OR ($13 = 1 AND idempotency_records.token = excluded.token \
                 AND idempotency_records.fingerprint = excluded.fingerprint \
                 AND idempotency_records.status = excluded.status \
                 AND idempotency_records.body = excluded.body \
                 AND idempotency_records.expires_at = excluded.expires_at)",
            $returning
        )
    };
}

/// Writes an entry in PostgreSQL.
///
/// If `synchronous_commit` is off, the `RETURNING` clause turns it on, so that the commit waits for
/// the disk and for synchronous standbys. That takes no extra round trip. The setting is local to
/// the transaction, so it needs no reset, and does not affect other clients of a pooler.
const WRITE: &str = write_row!(
    " RETURNING CASE current_setting('synchronous_commit') WHEN 'off' \
     THEN set_config('synchronous_commit', 'on', true) END"
);

const WRITE_ON_SQLITE: &str = write_row!("");

pub(super) fn find(id: &RecordId) -> Result<Statement, BoxError> {
    let find = Statement::read(FIND).on_sqlite(FIND_ON_SQLITE);
    Ok(find.text(id.to_string()).number(now()?))
}

/// Returns the entry in the result of [`find`]. That query always returns a row, so an empty result
/// is an error.
pub(super) fn found(mut rows: Vec<Stored>) -> Result<Option<Decoded>, BoxError> {
    let lost =
        "the database has not run the query of the store: a pooler loses prepared statements";
    Ok(rows.pop().ok_or(lost)?.entry)
}

pub(super) fn unfinished(limit: usize) -> Result<Statement, BoxError> {
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    Ok(Statement::read(UNFINISHED).number(now()?).number(limit))
}

pub(super) fn abort(id: &RecordId, token: Option<FencingToken>) -> Result<Statement, BoxError> {
    Ok(Statement::write(ABORT).text(id.to_string()).number(number(token)?))
}

pub(super) fn delete_expired(now: i64, limit: i64) -> Statement {
    let delete = Statement::write(DELETE_EXPIRED).on_sqlite(DELETE_EXPIRED_ON_SQLITE);
    delete.number(now).number(limit)
}

/// Returns the statement that writes an entry. It changes no row if the existing entry must not be
/// replaced.
pub(crate) fn write(
    id: &RecordId,
    entry: Entry,
    existing: Existing,
    token: Option<FencingToken>,
) -> Result<Statement, BoxError> {
    let token = number(token)?;
    // An existing in-progress record is replaced if its token is at most this value. Tokens are
    // never negative, so -1 replaces none.
    let max_replaced = match existing {
        Existing::Keep => -1,
        Existing::Replace => token,
    };
    // An expiry that is too large for the column is stored as the largest value, so the record
    // never expires.
    let expires_at = saturated(entry.expires_at());
    let write = Statement::write(WRITE).on_sqlite(WRITE_ON_SQLITE).text(id.to_string());
    let write = match entry {
        Entry::Finished(record) => write
            .bytes(record.fingerprint.as_bytes().to_vec())
            .number(i64::from(record.status.as_u16()))
            .bytes(header_lines::encode(&record.headers))
            .bytes(record.body.clone().unwrap_or_default())
            .bytes(header_lines::encode(&record.trailers))
            .number(i64::from(record.body.is_some()))
            .number(token)
            .number(None),
        Entry::Unfinished(attempt) => write
            .bytes(attempt.fingerprint.as_bytes().to_vec())
            .number(0)
            .bytes(attempt.label.encode())
            .bytes(Vec::new())
            .bytes(attempt.run_info.encode())
            // An in-progress record stores `latest_at` in the `kept` column. It can't move to a
            // column of its own: existing rows have it in `kept`, and during a rolling deployment
            // older processes read and overwrite it there.
            .number(attempt.latest_at.map_or(0, saturated))
            .number(token)
            .number(saturated(attempt.started_at)),
    };
    let write = write.number(expires_at).number(now()?).number(max_replaced);
    // Repeat the write after a lost reply only if it has a fencing token. Without a token, the
    // write can't tell its own row from the row of another request.
    Ok(if token == 0 { write.number(0) } else { write.repeatable() })
}

pub(super) fn now() -> Result<i64, BoxError> {
    Ok(i64::try_from(unix_now())?)
}

/// Converts a fencing token to the value of the `token` column, which is 0 if the lock has no
/// token.
fn number(token: Option<FencingToken>) -> Result<i64, BoxError> {
    Ok(token.map_or(Ok(0), |token| i64::try_from(token.get()))?)
}

fn saturated(seconds: u64) -> i64 {
    i64::try_from(seconds).unwrap_or(i64::MAX)
}

type Decoded = Result<(RecordId, Entry), DamagedRecord>;

/// One row of a query's result. `entry` is `None` if the table has no live entry with the requested
/// id.
#[derive(Debug)]
pub(super) struct Stored {
    pub(super) entry: Option<Decoded>,
    is_read_only: bool,
}

impl Stored {
    /// Returns whether this row comes from a read-only server that may lag behind the primary. The
    /// result is `false` for a row with a stored response, because a stored response never changes,
    /// and so can't be outdated.
    pub(super) fn may_be_outdated(&self) -> bool {
        self.is_read_only && !matches!(self.entry, Some(Ok((_, Entry::Finished(_)))))
    }
}

pub(super) fn stored<'r, R>(row: &'r R) -> Result<Stored, BoxError>
where
    R: Row,
    &'static str: ColumnIndex<R>,
    String: Decode<'r, R::Database> + Type<R::Database>,
    Vec<u8>: Decode<'r, R::Database> + Type<R::Database>,
    i64: Decode<'r, R::Database> + Type<R::Database>,
{
    let is_read_only = row.try_get::<String, _>("read_only")? == "on";
    let id = row.try_get::<Option<String>, _>("id").or_else(|error| {
        // SQLite allows a blob in a text column. Such an id is shown as `0x…`. That text is no
        // valid id, so the row counts as damaged.
        let blob = row.try_get::<Vec<u8>, _>("id").map_err(|_| error);
        blob.map(|blob| Some(format!("0x{:x}", base16ct::HexDisplay(&blob))))
    })?;
    let decode = |id: &str| Ok::<_, BoxError>((id.parse()?, entry(row)?));
    let entry = id.map(|id| {
        decode(&id).map_err(|cause| {
            let id = id.escape_debug();
            let message = format!(
                "the record {id} in the table `idempotency_records` is damaged ({cause}): delete \
                 this row only if its request did no work or is no longer retried, because a \
                 retry is then handled again"
            );
            DamagedRecord::new(id, message)
        })
    });
    Ok(Stored { entry, is_read_only })
}

fn entry<'r, R>(row: &'r R) -> Result<Entry, BoxError>
where
    R: Row,
    &'static str: ColumnIndex<R>,
    Vec<u8>: Decode<'r, R::Database> + Type<R::Database>,
    i64: Decode<'r, R::Database> + Type<R::Database>,
{
    let fingerprint = row.try_get::<Vec<u8>, _>("fingerprint")?;
    let fingerprint: [u8; 32] =
        fingerprint.try_into().map_err(|_| "its fingerprint does not have 32 bytes")?;
    let fingerprint = Fingerprint::from_bytes(fingerprint);
    let expires_at = u64::try_from(row.try_get::<i64, _>("expires_at")?)?;
    let kept = row.try_get::<i64, _>("kept")?;
    if let Some(since) = row.try_get::<Option<i64>, _>("unfinished_since")? {
        let since = u64::try_from(since).map_err(|_| "its `unfinished_since` is negative")?;
        let attempt = Attempt::new(fingerprint, since, expires_at);
        // In an in-progress record, the `kept` column holds `latest_at`. In a completed record, it
        // is a flag that says whether the body is stored. So the values 0 and 1 are never read as
        // times: in an in-progress record, they mean that `latest_at` is not stored.
        let latest_at = u64::try_from(kept).ok().filter(|time| *time > 1);
        let label = Label::decode(&row.try_get::<Vec<u8>, _>("headers").unwrap_or_default());
        let run_info = RunInfo::decode(&row.try_get::<Vec<u8>, _>("trailers").unwrap_or_default());
        let attempt = attempt.with_latest_at(latest_at).with_label(label).with_run_info(run_info);
        return Ok(Entry::Unfinished(attempt));
    }
    let status = u16::try_from(row.try_get::<i64, _>("status")?)?;
    let body = row.try_get::<Vec<u8>, _>("body")?;
    let trailers = header_lines::decode(&row.try_get::<Vec<u8>, _>("trailers")?)?;
    let record = Record::new(
        fingerprint,
        StatusCode::from_u16(status)?,
        header_lines::decode(&row.try_get::<Vec<u8>, _>("headers")?)?,
        (kept == 1).then(|| body.into()),
        expires_at,
    );
    Ok(Entry::Finished(record.with_trailers(trailers)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If an empty result counted as a missing record, the handler could run again.
    #[test]
    fn an_answer_without_a_row_is_an_error_and_not_a_missing_record() {
        let missing = Stored { entry: None, is_read_only: false };
        assert!(found(vec![missing]).unwrap().is_none());
        assert!(found(Vec::new()).is_err());
    }
}
