//! Health checks. They find out whether locks can be acquired now by locking a dedicated key.

use std::time::Duration;

use crate::error::LockError;
use crate::key::Key;
use crate::lock::claim::Claim;
use crate::protocol::votes::{ServerAnswer, Verdict};
use crate::redlock::Redlock;
use crate::report::GroupHealth;
use crate::supervisor::end_quarantine::quarantines_end_at_once;
use crate::tasks::yielding::cooperate;
use crate::token::Token;

/// The time to live of the key that a health check locks. The key expires after this time if its
/// release is lost.
const CHECK_TTL: Duration = Duration::from_secs(1);

/// # Health checks
impl Redlock {
    /// Checks that a majority of every group would grant a lock on a free key now.
    ///
    /// The check locks a dedicated key, and releases it again. Servers that are full, reject writes
    /// or are in quarantine therefore do not count as ready.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// assert!(redlock.ready().await.is_ok());
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Unavailable`](crate::ErrorKind::Unavailable) with the answers of the first group without a
    /// majority; [`Closed`](crate::ErrorKind::Closed).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future may leave a key of this library on the servers for a second.
    pub async fn ready(&self) -> Result<(), LockError> {
        cooperate().await;
        match self.check_once().await {
            // Retry once. A restart or a backup of a server breaks the connection, but a new
            // connection is opened at once, so the second check can succeed.
            Err(error) if error.was_interrupted() => self.check_once().await,
            ready => ready,
        }
    }

    async fn check_once(&self) -> Result<(), LockError> {
        self.context.prepare()?;
        let mut ready = Ok(());
        for claim in self.health_checks()? {
            let verdict = claim.acquired.verdict().await;
            claim.release();
            if verdict != Verdict::Granted && ready.is_ok() {
                ready = Err(self.context.unavailable(&claim.group, &claim.acquired));
            }
        }
        ready
    }

    /// Returns the health of every group of servers, for example for a readiness endpoint. The
    /// groups are in the order of the configuration. During a resharding, the list ends with the
    /// groups that only the previous configuration has.
    ///
    /// Unlike [`ready`](Self::ready), this method waits for the answers of all servers. A server
    /// that does not answer is listed in the result, and causes no error. The method waits for such
    /// a server for one server deadline (500 ms by default), or for at least 1 second if it has
    /// never been connected.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// let groups = redlock.health().await?;
    /// assert!(groups.iter().all(|group| group.has_majority()));
    /// assert_eq!(groups[0].voting(), groups[0].servers.len());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Closed`](crate::ErrorKind::Closed); [`Unavailable`](crate::ErrorKind::Unavailable) if the
    /// operating system returns no random bytes.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future may leave a key of this library on the servers for a second.
    pub async fn health(&self) -> Result<Vec<GroupHealth>, LockError> {
        cooperate().await;
        self.context.prepare()?;
        let config = self.config();
        let mut health = Vec::with_capacity(self.context.groups.len());
        for (claim, group) in self.health_checks()?.into_iter().zip(config.all_groups()) {
            claim.acquired.complete().await;
            claim.release();
            let mut servers = claim.group.report(&claim.acquired);
            if config.read_only && quarantines_end_at_once(&claim.group) {
                servers.iter_mut().for_each(|server| server.answer = ServerAnswer::Granted);
            }
            health.push(GroupHealth { name: group.name().to_owned(), servers });
        }
        Ok(health)
    }

    /// Enqueues a command to each group that locks a new random key. Returns a [`Claim`] for each
    /// group, through which the caller awaits the votes and releases the key.
    fn health_checks(&self) -> Result<Vec<Claim>, LockError> {
        let config = self.config();
        let ttl = CHECK_TTL.min(config.max_ttl());
        let check = |group| {
            let name = format!("probe:{:016x}", fastrand::u64(..));
            let key = Key::internal(config.key_prefix(), &name);
            let token = Token::generate(config.label()).map_err(LockError::no_randomness)?;
            Ok(Claim::health_check(group, &key, &token, ttl))
        };
        self.context.groups.iter().map(check).collect()
    }
}
