//! Calls for operators: set up new servers, and move keys to other groups.

use crate::config::ConfigError;
use crate::error::LockError;
use crate::redlock::Redlock;
use crate::supervisor::provision::provision;
use crate::supervisor::resharding;
use crate::tasks::yielding::cooperate;

/// The result of `Redlock::provision`, which needs the feature `test-util`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Provisioned {
    /// All servers were new. Their quarantine was ended, so they grant locks from now on.
    New,
    /// Some servers were in use already, and nothing was done. In
    /// [`Safety::Plain`](crate::config::Safety::Plain) this is always the result, because that mode
    /// has no quarantine to end.
    InUse,
}

/// # New servers and resharding
impl Redlock {
    /// For tests: declares that the servers are new, so that they grant locks at once.
    ///
    /// A new server looks like a server that has lost its data. Without this call, a new server is
    /// therefore in [quarantine](crate::config::Safety::Guarded) until it has run for one
    /// [`max_ttl`](crate::config::ConfigBuilder::max_ttl). On a server with a replica, on a Redis
    /// Cluster and with Redis 6.2, this time counts from the server's first use instead of from its
    /// start.
    ///
    /// Call this only on servers that the test has just started. Servers that have lost their data
    /// look the same, and would grant locks that are still held. So in production, run
    /// `redlock provision` once, in the script that sets the servers up. The call does nothing if
    /// any server of a group is in use already.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlock_core::LockError> {
    /// # let redlock = redlock_core::Redlock::in_memory();
    /// use redlock_core::status::Provisioned;
    ///
    /// assert_eq!(redlock.provision().await?, Provisioned::InUse); // new servers: New
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Unavailable`](crate::ErrorKind::Unavailable) unless all servers answer;
    /// [`Closed`](crate::ErrorKind::Closed).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, only some of the servers may have left their quarantine. The other
    /// servers grant locks once their quarantine has run out.
    #[cfg(feature = "test-util")]
    #[cfg_attr(docsrs, doc(cfg(feature = "test-util")))]
    pub async fn provision(&self) -> Result<Provisioned, LockError> {
        self.provision_for_cli().await
    }

    /// Does the work of `provision`, without needing the `test-util` feature. The
    /// `redlock provision` command calls this after it has looked for locks that the servers may
    /// have forgotten.
    pub(crate) async fn provision_for_cli(&self) -> Result<Provisioned, LockError> {
        cooperate().await;
        let context = &self.context;
        context.prepare()?;
        if !context.is_guarded() || !context.groups.iter().any(|group| group.may_lose_data()) {
            return Ok(Provisioned::InUse);
        }
        // Make a dry run first, so that no quarantine is ended unless all groups are new.
        for dry in [true, false] {
            for group in &context.groups {
                let is_new = tokio::select! {
                    is_new = provision(group, dry) => is_new?,
                    () = context.closing.wait() => return Err(LockError::closed()),
                };
                if !is_new {
                    return Ok(Provisioned::InUse);
                }
            }
        }
        Ok(Provisioned::New)
    }

    /// Ends a resharding. Afterwards, the servers reject processes that know only the
    /// [`previous`](crate::config::ConfigBuilder::previous) groups, and accept processes that know
    /// only the new groups.
    ///
    /// This is step 4 of moving locks to other servers, so first follow the earlier steps in
    /// [`docs/operate/resharding.md`]. Call it in one process, after all processes have been
    /// configured with both the new groups and `previous`. It takes one
    /// [`max_ttl`](crate::config::ConfigBuilder::max_ttl), and about 2 seconds more for each
    /// server. In [`Safety::Plain`](crate::config::Safety::Plain), it does nothing.
    ///
    /// ```no_run
    /// # async fn finish() -> Result<(), Box<dyn std::error::Error>> {
    /// use redlock_core::config::Group;
    /// use redlock_core::{Config, Redlock};
    ///
    /// let old = [Group::named("eu", ["redis://eu-1"])];
    /// let new = [Group::named("eu", ["redis://eu-1"]), Group::named("us", ["redis://us-1"])];
    /// let config = Config::cluster(new).key_prefix("locks:").previous(old).epoch(1).build()?;
    /// let redlock = Redlock::connect(config).await?;
    /// redlock.finish_resharding().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Unavailable`](crate::ErrorKind::Unavailable): a server does not vote. Other servers may
    ///   already reject the old configuration, so repair the server and call this method again.
    /// - [`Invalid`](crate::ErrorKind::Invalid): the configuration has no `previous` groups.
    /// - [`Closed`](crate::ErrorKind::Closed): [`shutdown`](Self::shutdown) was called.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some servers may already reject processes that know only the
    /// previous groups. Processes that have the `previous` setting are not affected. Call this
    /// method again to finish the resharding.
    #[doc = manual_links!("docs/operate/resharding.md")]
    pub async fn finish_resharding(&self) -> Result<(), LockError> {
        cooperate().await;
        let context = &self.context;
        context.prepare()?;
        if context.config.previous.is_empty() {
            let fix = "this process knows no earlier groups: set them with ConfigBuilder::previous";
            return Err(LockError::invalid(ConfigError::new("previous", "(none)", fix)));
        }
        if !context.is_guarded() {
            return Ok(());
        }
        tokio::select! {
            finished = resharding::finish(&context.groups) => finished,
            () = context.closing.wait() => Err(LockError::closed()),
        }
    }
}
