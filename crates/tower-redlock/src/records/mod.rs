//! Stores for idempotency records, which remember which work was done.
//!
//! A lock keeps two processes from doing the same work at the same time. But once the lock is
//! released, nothing shows that the work was done, and a retry would do it again. So each piece of
//! work also gets an [`Entry`] in a store, under its [`RecordId`]:
//!
//! ```text
//!             the work begins                    the work has ended
//! no entry ─────────────────────► Attempt ──────────────────────────► Record
//!     ▲                              │                                (replayed until it expires)
//!     └──────────────────────────────┘
//!          no work was done
//! ```
//!
//! An [`Attempt`] is an *in-progress record*. It is written before the work begins, by the process
//! that holds the lock of the id. A [`Record`] is a *completed record*, which holds the result.
//!
//! If a process acquires the lock and finds an `Attempt` in the store, the previous holder lost or
//! released the lock without storing a result, for example in a crash. Such work is called
//! *interrupted*, and its outcome is unknown.
//!
//! [`IdempotencyLayer`](crate::IdempotencyLayer) writes these entries for HTTP requests, and
//! [`Once`](crate::Once) for queue messages and scheduled jobs. Both can share one store.
//!
//! # Choosing a store
//!
//! All instances of a service need the same store, because a retry may reach any of them.
//!
//! - Choose `SqlRecords` if the service has a database. A handler can then commit its own writes
//!   and its record in one transaction. `SqlRecords` needs the `postgres` or `sqlite` feature.
//! - Choose `RedisRecords` if the service has only Redis or Valkey. The records are as durable as
//!   that server.
//! - Choose [`MemoryRecords`] for tests. It loses all records when the process ends.
//!
//! For any other database, implement [`RecordStore`].

pub(crate) mod attempt;
pub(crate) mod begin;
pub(crate) mod call;
pub(crate) mod clock;
pub(crate) mod fingerprint;
pub(crate) mod id;
mod label;
mod late_write;
pub(crate) mod locked;
pub(crate) mod rerun;
pub(crate) mod run_info;
pub(crate) mod running;
pub(crate) mod store;
pub(crate) mod writer;

pub use self::attempt::Attempt;
pub use self::fingerprint::Fingerprint;
pub use self::id::{InvalidRecordId, RecordId};
pub use self::label::Label;
pub use self::run_info::RunInfo;
pub use self::store::admission::Admission;
pub use self::store::memory::MemoryRecords;
pub use self::store::record::Record;
pub use self::store::redis::{Persistence, RedisRecords};
#[cfg(feature = "sql")]
pub use self::store::sql::{RecordPool, SqlRecords};
pub use self::store::{Begun, Entry, Existing, RecordStore, WriteResult};
