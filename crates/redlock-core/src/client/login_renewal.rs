//! Authenticates an open connection again, with new credentials, before the current ones expire.
//!
//! `AUTH` is sent between other requests, and no caller waits for its reply. If such a renewal
//! fails, the connection stays authenticated with its current credentials. The renewal is then
//! retried with the provider's next credentials, until it succeeds or the server closes the
//! connection.

use std::fmt;
use std::mem::replace;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::time::{Instant, sleep_until};

use super::resp::Requests;
use crate::cause::Cause;
use crate::config::{CheckedServer, Login, RenewalTime};
use crate::tasks::reporter;

/// Renews the credentials of one connection.
pub(crate) struct LoginRenewal {
    server: CheckedServer,
    step: Step,
    /// When the pending or latest renewal was due, and how long to pause before a retry.
    time: RenewalTime,
    /// Whether a failure was logged since the last successful renewal.
    is_logged: bool,
}

enum Step {
    /// The future waits until the renewal is due, and then gets the next credentials.
    Login(Pin<Box<dyn Future<Output = Result<Login, String>> + Send>>),
    /// `AUTH` has been sent. `reply` is the position of its reply among all replies on the
    /// connection, and `next` is the time of the following renewal.
    Sent { reply: u64, next: Option<RenewalTime> },
    /// The current credentials do not expire, so no further renewal is needed.
    Done,
}

impl LoginRenewal {
    pub(crate) fn new(server: &CheckedServer, time: RenewalTime) -> Self {
        let step = Step::login(server, time.at);
        Self { server: server.clone(), step, time, is_logged: false }
    }

    /// Adds `AUTH` to the requests as soon as new credentials are available.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, requests: &mut Requests) {
        while let Step::Login(next) = &mut self.step {
            match next.as_mut().poll(cx) {
                Poll::Pending => return,
                Poll::Ready(Ok(login)) => {
                    let reply = requests.written();
                    requests.command(3).arg("AUTH").arg(login.user()).arg(&*login.password);
                    self.step = Step::Sent { reply, next: login.renewal };
                }
                // `failed` schedules a retry. The loop goes on to poll that retry, so that its
                // timer wakes this task.
                Poll::Ready(Err(cause)) => self.failed(&cause),
            }
        }
    }

    /// Returns `true` if the reply at position `reply` on the connection, counted from zero,
    /// answers the `AUTH` of this renewal.
    pub(crate) fn awaits(&self, reply: u64) -> bool {
        matches!(self.step, Step::Sent { reply: awaited, .. } if awaited == reply)
    }

    /// Handles the reply to `AUTH`: schedules the next renewal, or a retry after an `error`.
    pub(crate) fn answered(&mut self, error: Option<&[u8]>) {
        let Step::Sent { next, .. } = self.step else { return };
        if let Some(error) = error {
            return self.failed(&Cause::refused(error, &self.server).message);
        }
        self.is_logged = false;
        self.step = match next {
            Some(time) => {
                self.time = time;
                Step::login(&self.server, time.at)
            }
            None => Step::Done,
        };
    }

    /// Schedules a retry of a failed renewal. Of several failures in a row, only the first is
    /// logged.
    fn failed(&mut self, cause: &str) {
        if !replace(&mut self.is_logged, true) {
            reporter::warn!(
                server = %self.server.address(), %cause,
                "credentials are not renewed; an open connection keeps the previous credentials and tries again"
            );
        }
        self.step = Step::login(&self.server, Instant::now() + self.time.retry);
    }
}

impl Step {
    fn login(server: &CheckedServer, at: Instant) -> Self {
        let server = server.clone();
        Self::Login(Box::pin(async move {
            sleep_until(at).await;
            server.login().await?.ok_or_else(|| "there are no credentials".into())
        }))
    }
}

impl fmt::Debug for LoginRenewal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginRenewal").field("time", &self.time).finish_non_exhaustive()
    }
}
