//! The SQL, for SQLite and PostgreSQL. Each change is one statement, so it needs no lock.

pub const CREATE_TABLE: &str = "
    CREATE TABLE IF NOT EXISTS orders (
        id        INTEGER PRIMARY KEY,
        buyer     TEXT NOT NULL,
        cents     BIGINT NOT NULL,
        is_paid   BOOLEAN NOT NULL DEFAULT FALSE,
        -- The payment that is open or has paid. Both are NULL at first, and after a decline.
        reference TEXT,
        card      TEXT,
        -- An order that was paid in another way needs both too, or the next click would take it for its own payment.
        CHECK (NOT is_paid OR (reference IS NOT NULL AND card IS NOT NULL))
    )";

// Without this index, `OPEN_ORDERS` reads every order that was ever placed. In PostgreSQL, create it
// once with `CREATE INDEX CONCURRENTLY`, because this statement would block writers at each start.
pub const CREATE_INDEX: &str = "
    CREATE INDEX IF NOT EXISTS orders_open ON orders (id)
    WHERE reference IS NOT NULL AND NOT is_paid";

pub const OPEN_PAYMENT: &str = "
    UPDATE orders SET reference = coalesce(reference, $3), card = coalesce(card, $4)
    WHERE id = $1 AND buyer = $2
    RETURNING cents, reference, card, is_paid";

pub const MARK_AS_PAID: &str = "
    UPDATE orders SET is_paid = TRUE
    WHERE id = $1 AND reference = $2 AND NOT is_paid";

pub const IS_PAID_BY: &str = "
    SELECT EXISTS (SELECT 1 FROM orders WHERE id = $1 AND reference = $2 AND is_paid)";

pub const REMOVE_PAYMENT: &str = "
    UPDATE orders SET reference = NULL, card = NULL
    WHERE id = $1 AND reference = $2 AND NOT is_paid";

// The id is cast to `BIGINT`, because the program reads an `i64`, and an `INTEGER` has only 32 bits
// in PostgreSQL. The column itself has to be an `INTEGER`, because SQLite numbers new rows only for
// an `INTEGER` key.
pub const OPEN_ORDERS: &str = "
    SELECT CAST(id AS BIGINT), cents, reference, card FROM orders
    WHERE reference IS NOT NULL AND NOT is_paid
    ORDER BY id";
