//! The kinds of lock that a handler argument can take.

use crate::lock::Access;

/// The kind of lock that [`Locked`](crate::Locked) takes for its argument: [`Exclusive`], [`Read`],
/// [`Write`] or [`Permits`].
#[diagnostic::on_unimplemented(
    message = "an argument can't be locked with `{Self}`",
    note = "use `Exclusive`, `Read`, `Write` or `Permits<N>`"
)]
pub trait LockAccess: sealed::HasAccess {}

/// An ordinary lock: only one request holds the key at a time. This is the default of
/// [`Locked`](crate::Locked).
///
/// An ordinary lock blocks neither readers nor permit holders. Use it only for keys that are never
/// locked with [`Read`] or [`Permits`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Exclusive;

/// The read side of a read-write lock: shares the key with other readers, and excludes
/// [writers](Write).
///
/// Use `Read` or `Write` wherever the key is locked, including in other processes. An ordinary lock
/// does not block readers.
///
/// ```
/// use axum::{Router, body::Body, extract::Path, routing::get};
/// use http::{Request, StatusCode};
/// use tower::ServiceExt;
/// use tower_redlock::extract::{Read, Write};
/// use tower_redlock::{Key, LockResource, Locked, Redlock, RedlockLayer};
/// # use serde::Deserialize;
/// # #[derive(Deserialize)] struct CatalogId(String);
/// # impl LockResource for CatalogId {
/// #     fn lock_key(&self) -> Key { Key::hashed(format!("catalog:{}", self.0)) }
/// # }
///
/// async fn show(catalog: Locked<Path<CatalogId>, Read>) {}
/// async fn replace(catalog: Locked<Path<CatalogId>, Write>) {}
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let redlock = Redlock::in_memory();
/// let locks = RedlockLayer::scope_only(redlock.clone());
/// let app: Router = Router::new()
///     .route("/catalogs/{id}", get(show).put(replace).route_layer(locks));
/// let show = || Request::get("/catalogs/7").body(Body::empty());
/// let replace = || Request::put("/catalogs/7").body(Body::empty());
///
/// let reader = redlock.lock("catalog:7").read().await?;
/// assert_eq!(app.clone().oneshot(show()?).await?.status(), StatusCode::OK);
/// assert_eq!(app.clone().oneshot(replace()?).await?.status(), StatusCode::LOCKED);
/// reader.release().await;
/// assert_eq!(app.oneshot(replace()?).await?.status(), StatusCode::OK);
/// # Ok(()) }
/// ```
///
/// Up to [`max_readers`](redlock_core::config::ConfigBuilder::max_readers) requests (32 by default)
/// can read at the same time, counted across all instances. Further readers get a 423, or wait if
/// the layer has a `wait`.
#[doc(alias = "rwlock")]
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Read;

/// The write side of a read-write lock: excludes all [readers](Read), writers and ordinary locks of
/// the key.
///
/// Set a [`wait`](crate::RedlockLayer::wait) on the layer. Without a wait, a writer gets a 423
/// whenever any request is reading, so it may never get the lock of a busy key.
///
/// On the servers, a writer holds several locks: one for each possible reader, and one that only
/// writers take. [`Locked::lease`](crate::Locked::lease) returns the lease of the lock that only
/// writers take, because its fencing token grows from one writer to the next. If any of the locks
/// is lost, the layer cancels the handler. With [`Lost::Continue`](crate::layer::Lost::Continue),
/// the handler keeps running instead. It should then call [`Locked::ensure`](crate::Locked::ensure)
/// before each write, because `ensure` checks all of these locks, whereas the lease shows the state
/// of only one.
#[doc(alias = "rwlock")]
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Write;

/// A semaphore with `N` permits: up to `N` requests hold the key at the same time, counted across
/// all instances. Further requests get a 429, or wait if the layer has a `wait`. `N` must be
/// between 1 and 1,000.
///
/// Use the same `N` wherever the key is locked.
/// [`LockRequest::permits`](redlock_core::LockRequest::permits) has the details.
///
/// Each [tenant](crate::RedlockLayer::tenant) gets its own `N` permits, even if it is an outer
/// layer that sets the tenant. [`RedlockLayer::permits`](crate::RedlockLayer::permits) describes
/// how to limit all tenants together.
///
/// Permits limit how many requests run at once, not how many run per second. For a rate limit of
/// one call per second, lock a key with a [`min_hold`](redlock_core::LockRequest::min_hold) of one
/// second before each call.
///
/// ```
/// use axum::{Router, body::Body, extract::Path, routing::post};
/// use http::{Request, StatusCode};
/// use tower::ServiceExt;
/// use tower_redlock::extract::Permits;
/// use tower_redlock::{Key, LockResource, Locked, Redlock, RedlockLayer};
/// # use serde::Deserialize;
/// # #[derive(Deserialize)] struct Provider(String);
/// # impl LockResource for Provider {
/// #     fn lock_key(&self) -> Key { Key::hashed(format!("provider:{}", self.0)) }
/// # }
///
/// async fn charge(provider: Locked<Path<Provider>, Permits<2>>) {}
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let redlock = Redlock::in_memory();
/// let locks = RedlockLayer::scope_only(redlock.clone());
/// let app: Router = Router::new()
///     .route("/charges/{provider}", post(charge).route_layer(locks));
/// let charge = || Request::post("/charges/acme").body(Body::empty());
///
/// let _first = redlock.lock("provider:acme").permits(2).await?;
/// assert_eq!(app.clone().oneshot(charge()?).await?.status(), StatusCode::OK);
/// let _second = redlock.lock("provider:acme").permits(2).await?;
/// assert_eq!(app.oneshot(charge()?).await?.status(), StatusCode::TOO_MANY_REQUESTS);
/// # Ok(()) }
/// ```
///
/// An `N` of 0 or above 1,000 does not compile:
///
/// ```compile_fail,E0080
/// # use axum::{Router, extract::Path, routing::post};
/// # use redlock_core::Key;
/// # use tower_redlock::extract::Permits;
/// # use tower_redlock::{LockResource, Locked};
/// # #[derive(serde::Deserialize)] struct Provider(String);
/// # impl LockResource for Provider { fn lock_key(&self) -> Key { Key::hashed(&self.0) } }
/// async fn charge(provider: Locked<Path<Provider>, Permits<0>>) {}
/// let app: Router = Router::new().route("/charges/{provider}", post(charge));
/// ```
#[doc(alias = "semaphore")]
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Permits<const N: u32>;

#[diagnostic::do_not_recommend]
impl<T: sealed::HasAccess> LockAccess for T {}

impl sealed::HasAccess for Exclusive {
    const ACCESS: Access = Access::Exclusive;
}

impl sealed::HasAccess for Read {
    const ACCESS: Access = Access::Read;
}

impl sealed::HasAccess for Write {
    const ACCESS: Access = Access::Write;
}

impl<const N: u32> sealed::HasAccess for Permits<N> {
    const ACCESS: Access = {
        assert!(1 <= N && N <= 1000, "`Permits<N>` needs a number from 1 to 1000");
        Access::Permits(N)
    };
}

mod sealed {
    use crate::lock::Access;

    #[expect(
        unnameable_types,
        reason = "a trait without a public path can't be implemented by other crates"
    )]
    pub trait HasAccess {
        const ACCESS: Access;
    }
}
