//! The stores that remember which work was done.
//!
//! A lock keeps two processes from doing the same work at the same time, but it forgets the work
//! when it is released. So the work also gets an [`Entry`] in a store, under its [`RecordId`]:
//!
//! ```text
//!             the work begins                    the work has ended
//! no entry ─────────────────────► Attempt ──────────────────────────► Record
//!     ▲                              │                                (replayed until it expires)
//!     └──────────────────────────────┘
//!          no work was done
//! ```
//!
//! An [`Attempt`] is an in-progress record, and is written only under the lock of its id. If a
//! process gets that lock and finds an `Attempt`, the earlier work was interrupted, and its outcome
//! is unknown. A [`Record`] has the result of finished work.
//!
//! [`IdempotencyLayer`](crate::IdempotencyLayer) writes these entries for HTTP requests, and
//! [`Once`](crate::Once) for queue messages and scheduled jobs. Both can share one store.
//!
//! # Choosing a store
//!
//! All instances of a service need the same store, because a retry may reach any of them.
//!
//! - Choose `SqlRecords` if the service has a database. A handler can then commit its work and its
//!   record together. It needs the `postgres` or `sqlite` feature.
//! - Choose `RedisRecords` if the service has only Redis or Valkey. The records are as durable as
//!   that server.
//! - Choose [`MemoryRecords`] for tests. It loses all records when the process ends.
//!
//! For any other database, implement [`RecordStore`].

pub(crate) mod begin;
pub(crate) mod call;
pub(crate) mod fingerprint;
pub(crate) mod id;
mod label;
mod late_write;
pub(crate) mod locked;
pub(crate) mod running;
pub(crate) mod store;
pub(crate) mod writer;

pub use self::fingerprint::Fingerprint;
pub use self::id::{InvalidRecordId, RecordId};
pub use self::label::Label;
pub use self::store::admission::Admission;
pub use self::store::memory::MemoryRecords;
pub use self::store::record::Record;
pub use self::store::redis::{Persistence, RedisRecords};
#[cfg(feature = "sql")]
pub use self::store::sql::{RecordPool, SqlRecords};
pub use self::store::{Attempt, Begun, Entry, Existing, RecordStore, WriteResult};
