//! The conversion to a `Redlock` that the constructors of the layers accept.

use redlock_core::Redlock;

/// The first argument of a layer: a [`Redlock`], or any value that converts to a `Redlock`. With
/// the `bb8-redis` feature, this includes a pool of `bb8-redis` 0.26.
///
/// If your application uses another Redis client, create a `Redlock` from the URL of the server.
/// The `Redlock` opens its own connections:
///
/// ```
/// use tower_redlock::redlock_core::{Config, Redlock};
/// use tower_redlock::{RedlockLayer, key};
///
/// let redlock = Redlock::new(Config::servers(["redis://redis.example.com"]).build()?);
/// let layer = RedlockLayer::new(redlock, key::path());
/// # assert!(format!("{layer:?}").contains("RedlockLayer"));
/// # Ok::<(), redlock_core::config::ConfigError>(())
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be converted to a `Redlock`",
    label = "neither a `Redlock` nor a pool of `bb8-redis` 0.26",
    note = "pass `Redlock::new(Config::servers([url]).build()?)`; it opens its own connections, \
            and works alongside `deadpool-redis`, `fred`, a `ConnectionManager` and any version \
            of `bb8-redis`",
    note = "a pool of `bb8-redis` 0.26 needs the feature `bb8-redis` of `tower-redlock`",
    note = "for a `&Redlock` or a `&Pool`, pass a clone"
)]
pub trait IntoRedlock: Into<Redlock> {}

#[diagnostic::do_not_recommend]
impl<T: Into<Redlock>> IntoRedlock for T {}
