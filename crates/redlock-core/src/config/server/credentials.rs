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

/// The deadline for one call of a provider.
const PROVIDER_DEADLINE: Duration = Duration::from_secs(5);

/// A password or token for a server, from a [provider](Server::credentials). `Debug` shows neither
/// the password nor the user.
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

    /// Sets how long the server accepts the credentials from now on. Open connections log in again
    /// with new credentials when three quarters of this time have passed. A time below one second
    /// counts as one second.
    ///
    /// Default: unlimited. Open connections keep their login.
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
    /// Sets a provider of credentials, which is called for each new connection. Passwords that are
    /// rotated and tokens that expire then work without a restart. Replaces [`auth`](Self::auth)
    /// and [`password_file`](Self::password_file).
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
    /// - Each call may take up to 5 s. It runs on the task of a connection, so it must not block
    ///   the thread. While the application's runtime shuts down, the call may run on another
    ///   runtime, which sends the last releases.
    /// - If a call fails, the server does not vote, and the next attempt to connect calls the
    ///   provider again. An open connection keeps its login and tries again.
    /// - Calls may overlap and repeat within a second. A provider that asks a rate-limited service
    ///   should cache the credentials, and subtract their age from `expires_in`.
    /// - The message of an error that the provider returns appears in the errors of locks and in
    ///   logs, so it must not contain a secret. The message of a panic does not appear.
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
            // Don't repeat the panic message. It may contain a secret, because `unwrap` prints the
            // error.
            Ok(Err(_)) => Err("the credentials provider panicked".into()),
            Err(_) => {
                Err(format!("the credentials provider did not answer within {PROVIDER_DEADLINE:?}"))
            }
        }
    }

    /// Whether any call of the provider has not returned yet.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }
}
