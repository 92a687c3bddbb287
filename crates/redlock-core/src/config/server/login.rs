//! The credentials with which a connection authenticates, and where they come from.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::config::server::CheckedServer;
use crate::config::server::credentials::{Credentials, Provider};
use crate::config::server::file::{in_background, read_password};

/// The deadline for reading a file with a password.
const FILE_DEADLINE: Duration = Duration::from_secs(1);

/// Credentials count as valid for at least this time. With a shorter lifetime, connections would
/// authenticate again and again without a pause.
const MIN_LIFE: Duration = Duration::from_secs(1);

/// The shortest pause before a connection retries a failed renewal of its credentials.
const MIN_RETRY: Duration = Duration::from_millis(100);

/// The source of the password of a server.
#[derive(Clone)]
pub(crate) enum Password {
    /// A password that never changes, or `None` if the server needs no password.
    Fixed(Option<Arc<str>>),
    /// The first line of a file, which is read for each connection.
    File(Arc<Path>),
    /// The application's provider, which is called for each connection.
    Provided(Arc<Provider>),
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(None) => f.write_str("none"),
            Self::Fixed(Some(_)) => f.write_str("***"),
            Self::File(path) if path.is_absolute() => write!(f, "in {}", path.display()),
            Self::File(_) => f.write_str("in a file"),
            Self::Provided(_) => f.write_str("from a provider"),
        }
    }
}

/// The user name and the password with which one connection authenticates.
#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) username: Option<Arc<str>>,
    pub(crate) password: Arc<str>,
    /// When the connection has to authenticate again, or `None` if the credentials do not expire.
    pub(crate) renewal: Option<RenewalTime>,
}

impl Login {
    pub(crate) fn user(&self) -> &str {
        self.username.as_deref().unwrap_or("default")
    }
}

/// When a connection has to authenticate again, because its credentials are about to expire.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RenewalTime {
    pub(crate) at: Instant,
    /// The pause before a failed renewal of the credentials is retried. It is a fortieth of their
    /// lifetime, but at least `MIN_RETRY`. The first renewal is due after three quarters of the
    /// lifetime, so about ten retries fit in before the credentials expire.
    pub(crate) retry: Duration,
}

impl RenewalTime {
    fn before_the_end_of(life: Duration) -> Option<Self> {
        let life = life.max(MIN_LIFE);
        // The addition overflows only for credentials that last for centuries, which need no
        // renewal.
        let at = Instant::now().checked_add(life / 4 * 3)?;
        Some(Self { at, retry: MIN_RETRY.max(life / 40) })
    }
}

impl CheckedServer {
    /// Returns the credentials for a new connection, or `None` if the server needs none. The error
    /// is a message for the operator, and contains no secret.
    pub(crate) async fn login(&self) -> Result<Option<Login>, String> {
        let username = self.username.clone();
        let login = match &self.password {
            // `AUTH` can't send a user name alone, so send an empty password. A user with `nopass`
            // accepts any password.
            Password::Fixed(None) if username.is_some() => {
                Login { username, password: Arc::from(""), renewal: None }
            }
            Password::Fixed(None) => return Ok(None),
            Password::Fixed(Some(password)) => {
                Login { username, password: Arc::clone(password), renewal: None }
            }
            Password::File(path) => {
                let file = Arc::clone(path);
                let password = timeout(FILE_DEADLINE, in_background(move || read_password(&file)));
                let late = |_| format!("{} was not read within {FILE_DEADLINE:?}", path.display());
                Login { username, password: password.await.map_err(late)??, renewal: None }
            }
            Password::Provided(provider) => {
                let Credentials { username: name, password, expires_in } =
                    provider.credentials().await?;
                let renewal = expires_in.and_then(RenewalTime::before_the_end_of);
                Login { username: name.or(username), password, renewal }
            }
        };
        Ok(Some(login))
    }

    /// True if a credentials provider was called and has not answered yet.
    pub(crate) fn waits_for_credentials(&self) -> bool {
        matches!(&self.password, Password::Provided(provider) if provider.is_waiting())
    }

    /// True if the password comes from a file or a provider, so that the next connection may get a
    /// different one.
    pub(crate) const fn has_rotating_login(&self) -> bool {
        matches!(self.password, Password::File(_) | Password::Provided(_))
    }

    /// Returns advice on how to correct credentials that the server has rejected.
    pub(crate) fn login_fix(&self) -> String {
        match &self.password {
            _ if self.has_pool() => {
                "set the username and the password in the pool, and not on its `Server`".into()
            }
            // Mention unexpanded variables for every password. If the hint appeared only for
            // passwords that look like a variable, it would reveal something about a real password
            // of that form.
            Password::Fixed(Some(_)) => {
                "check username and password; variables and templates are not expanded".into()
            }
            // A common mistake is `redis://secret@host`, which names a user and no password.
            Password::Fixed(None) => {
                "check username and password; in a URL, write a colon before the password".into()
            }
            Password::File(path) => format!(
                "check the username and the password in {}, which is read again for the next connection",
                path.display()
            ),
            Password::Provided(_) => {
                "the credentials provider is called again for the next connection".into()
            }
        }
    }
}
