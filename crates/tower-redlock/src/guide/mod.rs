//! Guides to locks in a web service.
//!
//! Guides to the lock itself, to scheduled jobs and to leader election are in [`redlock_core::guide`].

// Links from one guide to another are defined here for rustdoc, and at the end of each file for a repository
// browser. The first definition of a link applies.

#[doc = include_str!("client.md")]
///
/// ## In the API
///
/// [`RetryLayer`](crate::client::RetryLayer), [`Tries`](crate::client::Tries),
/// [`RetryError`](crate::client::RetryError).
pub mod client {}

#[doc = include_str!("grpc.md")]
///
/// ## In the API
///
/// [`LockScope`](crate::LockScope), [`Rejection`](crate::Rejection), [the error responses](crate#error-responses).
pub mod grpc {}

/// [webhooks]: crate::guide::webhooks
/// [without caller]: crate::guide::without_caller
#[doc = include_str!("monitoring.md")]
///
/// ## In the API
///
/// [`RedlockLayer::name`](crate::RedlockLayer::name), [`RedlockLayer::log_keys`](crate::RedlockLayer::log_keys),
/// [`OnUnavailable`](crate::OnUnavailable), and the [events](redlock_core#events) and [metrics](redlock_core#metrics) of
/// `redlock-core`.
pub mod monitoring {}

/// [idempotency]: crate::idempotency
/// [scheduled jobs]: redlock_core::guide::scheduled_jobs
/// [sessions]: crate::guide::recipes#one-request-per-session
#[doc = include_str!("keys.md")]
///
/// ## In the API
///
/// [`key`](mod@crate::key), [`IntoResourceKey`](crate::IntoResourceKey), [`Key`](redlock_core::Key),
/// [`LockScope::lock_all`](crate::LockScope::lock_all), [`Permits`](crate::Permits), [`Read`](crate::Read),
/// [`Write`](crate::Write), [`RedlockLayer::tenant`](crate::RedlockLayer::tenant).
pub mod keys {}

/// [monitoring]: crate::guide::monitoring#metrics
/// [without caller]: crate::guide::without_caller
#[doc = include_str!("interrupted_requests.md")]
///
/// ## In the API
///
/// [`Unfinished`](crate::idempotency::Unfinished), [`PendingRecord`](crate::idempotency::PendingRecord),
/// [`Recovery`](crate::idempotency::Recovery).
pub mod interrupted_requests {}

/// [without caller]: crate::guide::without_caller#adding-a-caller-later
#[doc = include_str!("webhooks.md")]
///
/// ## In the API
///
/// [`IdempotencyLayer::webhooks`](crate::idempotency::IdempotencyLayer::webhooks),
/// [`EventId`](crate::idempotency::EventId).
pub mod webhooks {}

#[doc = include_str!("without_caller.md")]
///
/// ## In the API
///
/// [`IdempotencyLayer::caller`](crate::idempotency::IdempotencyLayer::caller),
/// [`IdempotencyLayer::previously_without_caller`](crate::idempotency::IdempotencyLayer::previously_without_caller).
pub mod without_caller {}

/// [limits]: crate::guide::placement#concurrency-limits
#[doc = include_str!("overload.md")]
///
/// ## In the API
///
/// [`Admission`](crate::idempotency::Admission), [`RetryLayer`](crate::client::RetryLayer).
pub mod overload {}

/// See [`client`].
#[deprecated(note = "read `tower_redlock::guide::client`")]
pub mod payment_apis {}

/// [sharing]: crate::guide::keys#sharing-a-key
#[doc = include_str!("placement.md")]
///
/// ## In the API
///
/// [`RedlockLayer`](crate::RedlockLayer), [`ReadBodyLayer`](crate::ReadBodyLayer),
/// [`Disconnect`](crate::Disconnect), [`Hold`](crate::Hold), [`OnUnavailable`](crate::OnUnavailable).
pub mod placement {}

#[doc = include_str!("recipes.md")]
///
/// ## In the API
///
/// [The error responses](crate#error-responses).
pub mod recipes {}

/// [servers]: redlock_core::guide::servers
/// [cut off]: redlock_core::guide::one_server#a-primary-that-is-cut-off
#[doc = include_str!("redis_records.md")]
pub mod redis_records {}

/// [core]: redlock_core::guide::testing
#[doc = include_str!("testing.md")]
///
/// ## In the API
///
/// [`Redlock::in_memory`](redlock_core::Redlock::in_memory), and the module `testing` of `redlock-core` with
/// the feature `test-util`.
pub mod testing {}
