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
    ///
    /// # If something goes wrong
    ///
    /// The steps below are those of [`docs/operate/resharding.md`]. The *transitional settings*
    /// have both the new groups and `previous`, and `redlock finish-resharding` is the command that
    /// calls this method.
    ///
    /// ## You announced the wrong settings
    ///
    /// Suppose that you mistyped one address in step 2. The servers that you did reach have stored
    /// the list with that mistake, so they reject the corrected list with the error `RESHARDING`.
    ///
    /// Stop any process that runs with the mistaken settings. Then repeat step 2 with the corrected
    /// list and the next epoch, such as `REDLOCK_EPOCH=2`, and use that epoch in all later steps.
    ///
    /// ## The old server restarts or fails over
    ///
    /// If this happens before step 4, the old server may no longer know whether you have run
    /// step 4. To be safe, it may then accept only the transitional settings, so that processes
    /// with the old settings get no locks. Complete the deployment of step 3. Work that is running
    /// during the restart can lose its locks.
    ///
    /// ## New servers restart before step 4
    ///
    /// If one of three new servers restarts, you need to do nothing, because it learns of the
    /// resharding from the other two.
    ///
    /// If most of the new servers restart, even from snapshots, they may have forgotten your
    /// announcement. They could then accept a process with the new settings while old processes are
    /// still running. Repeat the two commands of step 2, with the same settings.
    ///
    /// A new server that is alone in its group, such as `us-1` in the example above, is the whole
    /// majority of that group. So repeat step 2 whenever it restarts. Running work can lose its
    /// locks in that restart.
    ///
    /// ## Step 4 fails
    ///
    /// `redlock finish-resharding` needs every old and new server, and fails if one of them is
    /// down. To complete the step:
    ///
    /// 1. Repair the server. If it is gone for good, start an empty server at the same address.
    /// 2. Run `redlock doctor --wait` with the transitional settings.
    /// 3. Run `redlock finish-resharding` again.
    ///
    /// Don't simply go back to the old settings after a failure. The command changes one server
    /// after another, so some servers may already reject those settings. Go back only if
    /// `redlock doctor` with the old settings says `keys can be locked`. That is the case, for
    /// example, if the server was already down before your first try, because the command then
    /// fails before it changes anything.
    ///
    /// ## A group loses its data and then rejects the new settings
    ///
    /// Suppose that you have run step 4, and that two of three new servers restart without their
    /// data while some processes still have the transitional settings. These processes tell the two
    /// servers that a resharding is under way, but the servers no longer know that step 4 is done.
    /// So they may reject processes with the new settings. This can happen whenever a majority of a
    /// group loses its data between steps 2 and 5.
    ///
    /// Run `redlock finish-resharding` again, with the transitional settings. If the servers stay
    /// in quarantine, first start a process that has the transitional settings, such as
    /// `redlock doctor --wait`, because only such a process can end this quarantine.
    ///
    /// ## You want to go back
    ///
    /// Before step 4, the old server still accepts the old settings, so deploy them again
    /// unchanged.
    ///
    /// The exception is an old server that has restarted or failed over since step 2, because it
    /// may now reject the old settings. In that case, restart all processes with a new epoch, as in
    /// [`docs/operate/servers.md#changing-the-list-of-servers-with-a-new-epoch`]. Give them the old
    /// settings, and an epoch above every epoch that you have used, such as 2.
    ///
    /// After step 4, the servers reject the old settings. Complete step 5, and then move the locks
    /// back with a second resharding.
    #[doc = manual_links!(
        "docs/operate/resharding.md",
        "docs/operate/servers.md#changing-the-list-of-servers-with-a-new-epoch",
    )]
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
