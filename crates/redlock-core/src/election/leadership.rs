//! A view of an election: which process leads.

use std::fmt;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::election::Election;
use crate::error::{ErrorKind, LockError};
use crate::lease::{Lease, LeaseState};
use crate::protocol::votes::majority;
use crate::report::{ServerAnswer, ServerReport};
use crate::tasks::yielding::cooperate;

/// The role of one process in an [`Election`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// This process leads, through a call of `run` on the watched [`Election`] or on one of its
    /// clones.
    Leading,
    /// Another candidate leads, or there is no leader.
    Following {
        /// The [label](Election::label) of the leader. `None` while there is no leader, or if
        /// another library holds the key.
        leader: Option<Arc<str>>,
    },
    /// The leader is unknown, because no majority of the servers votes.
    Unknown,
}

/// A view of an [`Election`], as [`Election::watch`] returns it.
///
/// It tells whether this process leads, and if not, which process does. It runs no background task.
/// Only [`changed`](Self::changed) reads from the servers.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
/// # let redlock = redlock_core::Redlock::in_memory();
/// use redlock_core::election::Role;
///
/// let mut leadership = redlock.election("mailer").watch();
/// assert_eq!(leadership.role(), Role::Unknown);
/// assert_eq!(leadership.changed().await?, Role::Following { leader: None });
/// # Ok(()) }
/// ```
#[must_use = "a view of an election does nothing until it is read"]
pub struct Leadership {
    election: Election,
    latest: watch::Receiver<Option<Lease>>,
    role: Role,
    next_read: Instant,
    /// The number of reads from the servers since the role last changed. The pause between two
    /// reads grows with this number.
    reads: u32,
}

impl Leadership {
    pub(super) fn new(election: Election, latest: watch::Receiver<Option<Lease>>) -> Self {
        Self { election, latest, role: Role::Unknown, next_read: Instant::now(), reads: 0 }
    }

    /// Returns the role of this process, without sending a command to the servers.
    ///
    /// [`Role::Leading`] is always up to date: it is returned exactly while the lease of a term is
    /// valid. Other roles may be outdated. If this process does not lead, the result is the role
    /// that [`changed`](Self::changed) returned last. It is [`Role::Unknown`] if `changed` has not
    /// returned yet, or last returned `Leading`.
    #[must_use]
    pub fn role(&self) -> Role {
        match (&self.role, self.valid_term()) {
            (_, Some(_)) => Role::Leading,
            (Role::Leading, None) => Role::Unknown,
            (role, None) => role.clone(),
        }
    }

    /// Waits until the role differs from the one that this method returned last, and returns it.
    /// The first call returns as soon as the role is known.
    ///
    /// This method returns at once when a term of this process begins or ends. To notice when other
    /// processes begin or stop leading, it polls the key on the servers. The pauses between two
    /// polls follow [`retry_interval`](crate::config::ConfigBuilder::retry_interval), and are at
    /// most 3 seconds by default.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// use std::time::Duration;
    /// use redlock_core::election::Role;
    ///
    /// let mut leadership = redlock.election("mailer").watch();
    /// let log = tokio::spawn(async move {
    ///     while let Ok(role) = leadership.changed().await {
    ///         println!("the role of this process: {role:?}");
    ///     }
    /// });
    /// redlock.shutdown(Duration::from_secs(5)).await;
    /// log.await.unwrap(); // ends when the handle is closed
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Invalid`](ErrorKind::Invalid) if the key is not valid, and [`Closed`](ErrorKind::Closed)
    /// once [`Redlock::shutdown`](crate::Redlock::shutdown) was called.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no change is lost: the next call returns it.
    pub async fn changed(&mut self) -> Result<Role, LockError> {
        cooperate().await;
        loop {
            let role = match self.valid_term() {
                Some(term) if self.role == Role::Leading => {
                    term.0.wait_for(|state| (!is_valid(state)).then_some(())).await;
                    continue;
                }
                Some(_) => {
                    // Cancel the pause that began before this term, so that the servers are read as
                    // soon as the term ends.
                    self.next_read = Instant::now();
                    Role::Leading
                }
                None => tokio::select! {
                    biased;
                    _ = self.latest.changed() => continue,
                    role = read_role(&self.election, &mut self.next_read, &mut self.reads) => role?,
                },
            };
            if role != self.role {
                self.reads = 0;
                self.role = role.clone();
                return Ok(role);
            }
        }
    }

    /// Returns the lease of the current term, if this process leads the election.
    fn valid_term(&self) -> Option<Lease> {
        self.latest.borrow().clone().filter(|lease| is_valid(lease.state()))
    }
}

fn is_valid(state: LeaseState) -> bool {
    matches!(state, LeaseState::Held | LeaseState::Jeopardy)
}

/// Polls the servers until they show that the key is free, or that one leader has the key on a
/// majority. Returns `Role::Unknown` if too few servers vote. The state of the backoff is kept in
/// `next_read` and `reads`, so that it is not lost if this future is dropped.
async fn read_role(
    election: &Election,
    next_read: &mut Instant,
    reads: &mut u32,
) -> Result<Role, LockError> {
    loop {
        election.pause_until(*next_read).await;
        let key = election.key.clone().map_err(LockError::invalid)?;
        let inspected = election.redlock.inspect(key).await;
        *next_read =
            Instant::now() + election.redlock.config().settings.retry_interval.delay(*reads);
        *reads = reads.saturating_add(1);
        match inspected {
            Ok(inspection) if !inspection.held => return Ok(Role::Following { leader: None }),
            Ok(inspection) => {
                if let Some(leader) = leader(&inspection.servers) {
                    return Ok(Role::Following { leader });
                }
            }
            Err(error) if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Closed) => {
                return Err(error);
            }
            Err(_) => return Ok(Role::Unknown),
        }
    }
}

/// Returns the label of the holder that has the key on a majority of the servers. A minority is not
/// enough, because a candidate that fails to acquire the lock may have the key on a minority for a
/// moment. Returns `None` if no holder has a majority, and `Some(None)` if the holder has no label
/// because it uses another library.
fn leader(servers: &[ServerReport]) -> Option<Option<Arc<str>>> {
    let labels = || {
        servers.iter().filter_map(|report| match &report.answer {
            ServerAnswer::Held { label, .. } => Some(label),
            _ => None,
        })
    };
    let leads =
        |leader: &&_| labels().filter(|label| label == leader).count() >= majority(servers.len());
    labels().find(leads).cloned()
}

impl fmt::Debug for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leadership")
            .field("election", &self.election)
            .field("role", &self.role())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_leader_has_the_key_on_a_majority() {
        let held = |label: Option<&str>, secs| {
            let label = label.map(Arc::from);
            let remaining = Some(Duration::from_secs(secs));
            ServerReport::new("n:1", ServerAnswer::Held { label, remaining })
        };
        let free = || ServerReport::new("n:1", ServerAnswer::NotHeld);

        let one = held(Some("one"), 7);
        let two = held(Some("two"), 10);

        assert_eq!(leader(&[two.clone(), one.clone(), one.clone()]), Some(Some("one".into())));
        assert_eq!(leader(&[two, one, free()]), None);
        assert_eq!(leader(&[held(None, 5), held(None, 5), free()]), Some(None));
    }
}
