//! The conversion to a `Redlock` that the constructors of the layers accept.

use redlock_core::Redlock;

/// A type that the constructors of the layers accept as their first argument: a [`Redlock`] or a
/// [`Config`](redlock_core::Config).
///
/// A `Redlock` opens its own connections, so the rest of your application is free to use any Redis
/// client:
///
/// ```
/// use tower_redlock::{Config, Redlock, RedlockLayer, key};
///
/// let config = Config::servers(["redis://redis.example.com"]).key_prefix("locks:");
/// let redlock = Redlock::new(config.build()?);
/// let layer = RedlockLayer::new(redlock, key::path());
/// # assert!(format!("{layer:?}").contains("RedlockLayer"));
/// # Ok::<(), redlock_core::config::ConfigError>(())
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be converted to a `Redlock`",
    label = "neither a `Redlock` nor a `Config`",
    note = "pass `Config::servers([url]).key_prefix(prefix).build()?`; a pool of `bb8-redis` 0.26 \
            can take the place of the URL, with the feature `bb8-redis`",
    note = "if the service has run without a prefix, as on a bare pool, its prefix is `\"\"`",
    note = "for a `&Redlock` or a `&Config`, pass a clone"
)]
pub trait IntoRedlock: Into<Redlock> {}

#[diagnostic::do_not_recommend]
impl<T: Into<Redlock>> IntoRedlock for T {}
