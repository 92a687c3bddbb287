//! Credentials that change while the process runs.

use std::error::Error;
use std::fmt;
use std::mem::DropGuard;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::timeout;

use crate::config::server::{Password, Server, non_empty};
use crate::config::text;
use crate::panic::caught;

/// The timeout for one call of the application's credentials provider.
const PROVIDER_DEADLINE: Duration = Duration::from_secs(5);

/// A password or token for a server, as returned by a [credentials provider](Server::credentials).
/// `Debug` shows neither the password nor the user name.
///
/// ```
/// use std::time::Duration;
/// use redlock_core::config::Credentials;
///
/// let credentials = Credentials::new("a token")
///     .username("locker")
///     .expires_in(Duration::from_mins(15));
/// assert_eq!(format!("{credentials:?}"), "Credentials { expires_in: Some(900s), .. }");
/// ```
#[derive(Clone)]
pub struct Credentials {
    pub(super) username: Option<Arc<str>>,
    pub(super) password: Arc<str>,
    pub(super) expires_in: Option<Duration>,
}

impl Credentials {
    /// Creates credentials with a password or a token. A trailing newline is stripped.
    #[must_use]
    pub fn new(password: impl Into<String>) -> Self {
        let password = password.into();
        Self { username: None, password: text::secret(&password).into(), expires_in: None }
    }

    /// Sets the name of the ACL user. An empty name means the default user.
    ///
    /// Default: the [username of the server](Server::username).
    #[must_use]
    pub fn username(mut self, username: impl Into<String>) -> Self {
        let username = username.into();
        self.username = non_empty(text::secret(&username));
        self
    }

    /// Sets how long the credentials remain valid, counted from now.
    ///
    /// When three quarters of this time have passed, each open connection calls the provider and
    /// authenticates again. For example, with 20 minutes, that happens after 15 minutes. A time
    /// below one second counts as one second.
    ///
    /// Default: the credentials don't expire, and open connections never authenticate again.
    #[must_use]
    pub fn expires_in(mut self, time: Duration) -> Self {
        self.expires_in = Some(time);
        self
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("expires_in", &self.expires_in).finish_non_exhaustive()
    }
}

impl Server {
    /// Sets an async function that provides the credentials, and is called for each new connection.
    /// Rotated passwords and expiring tokens then work without a restart. This replaces an earlier
    /// call of [`auth`](Self::auth) or [`password_file`](Self::password_file).
    ///
    /// ```
    /// use std::time::Duration;
    /// use redlock_core::config::{Credentials, Server};
    /// use redlock_core::Config;
    ///
    /// # struct Tokens;
    /// # impl Tokens { async fn token(&self) -> Result<String, std::io::Error> { Ok("s3cret".into()) } }
    /// # let tokens = std::sync::Arc::new(Tokens);
    /// let server = Server::new("locks-1").ssl(true).username("locker").credentials(move || {
    ///     let tokens = tokens.clone();
    ///     async move {
    ///         let token = tokens.token().await?;
    ///         Ok::<_, std::io::Error>(Credentials::new(token).expires_in(Duration::from_secs(900)))
    ///     }
    /// });
    /// let config = Config::servers([server]).key_prefix("locks:").build()?;
    /// # assert!(!format!("{config:?}").contains("s3cret"));
    /// # Ok::<(), redlock_core::config::ConfigError>(())
    /// ```
    ///
    /// - A call times out after 5 s. It runs on the task of a connection, so it must not block the
    ///   thread. While the application's runtime shuts down, the call may run on another runtime,
    ///   which the library uses to release the last locks.
    /// - If the call for a new connection fails, the server does not vote, and the next attempt to
    ///   connect calls the provider again. If the call for an open connection fails, that
    ///   connection keeps its old credentials, and calls the provider again later.
    /// - Calls may overlap, and may repeat within a second. A provider that asks a rate-limited
    ///   service should cache the credentials, and subtract their age from
    ///   [`expires_in`](Credentials::expires_in).
    /// - If the provider returns an error, its message appears in lock errors and in logs, so it
    ///   must not contain a secret. If the provider panics, the library does not repeat the panic
    ///   message there.
    ///
    /// Default: none.
    #[must_use]
    pub fn credentials<F, E>(mut self, provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Credentials, E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        let call = move || -> CredentialsFuture {
            let answer = provider();
            Box::pin(async { answer.await.map_err(|error| error.into().to_string()) })
        };
        self.password = Password::Provided(Arc::new(Provider {
            call: Box::new(call),
            waiting: AtomicUsize::new(0),
        }));
        self
    }
}

type CredentialsFuture = Pin<Box<dyn Future<Output = Result<Credentials, String>> + Send>>;

/// The application's source of credentials.
pub(crate) struct Provider {
    call: Box<dyn Fn() -> CredentialsFuture + Send + Sync>,
    /// The number of calls of the provider that have not returned yet.
    waiting: AtomicUsize,
}

impl Provider {
    pub(super) async fn credentials(&self) -> Result<Credentials, String> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _until_returned_or_cancelled =
            DropGuard::new(&self.waiting, |waiting| _ = waiting.fetch_sub(1, Ordering::Relaxed));
        let answer = caught("the credentials provider", async { (self.call)().await });
        match timeout(PROVIDER_DEADLINE, answer).await {
            Ok(Ok(Ok(credentials))) => Ok(credentials),
            Ok(Ok(Err(error))) => Err(format!("the credentials provider failed: {error}")),
            // Leave the panic message out. It may contain a secret, because `unwrap` puts the
            // provider's error into that message.
            Ok(Err(_)) => Err("the credentials provider panicked".into()),
            Err(_) => {
                Err(format!("the credentials provider did not answer within {PROVIDER_DEADLINE:?}"))
            }
        }
    }

    /// True while at least one call of the provider has not returned yet.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }
}
