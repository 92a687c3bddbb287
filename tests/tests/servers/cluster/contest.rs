//! Processes that compete for locks while a cluster has a fault.

use std::time::Duration;

use redlock_core::{Config, Guard, Lease, LockError, Redlock};
use redlock_tests::{HANG, RedisCluster, eventually, plain_config, provision};
use tokio::time::sleep;

/// The prefix of all keys, and so the name of their slot.
pub(super) const PREFIX: &str = "{app}:";

/// The time to live of guarded locks. It is longer than a failover or a restart takes on an idle
/// machine.
pub(super) const TTL: Duration = Duration::from_secs(6);

/// The time between two attempts of the rival during a fault.
const RETRY: Duration = Duration::from_millis(20);

/// A holder and its rival in the default mode, and another such pair in the plain mode.
pub(super) struct Contest {
    holder: Redlock,
    rival: Redlock,
    plain_holder: Redlock,
    plain_rival: Redlock,
}

/// The locks of both holders.
pub(super) struct Held {
    /// Is not renewed, so its key stays missing after a loss of data.
    fixed: Guard,
    renewed: Guard,
    /// Outlasts the test.
    plain: Guard,
}

/// What a fault has done to the locks that it was allowed to break.
#[derive(Debug)]
pub(super) struct Outcome {
    /// Whether the plain mode gave its lock to a second holder, which shows that the fault has lost
    /// locks.
    pub(super) plain_has_two_holders: bool,
    /// Whether the holder lost its renewed lock.
    pub(super) renewed_was_lost: bool,
}

impl Contest {
    pub(super) async fn on(cluster: &RedisCluster) -> Self {
        Self::with_holder_at(cluster, &cluster.url()).await
    }

    /// Returns when the owner of the slot grants locks.
    pub(super) async fn with_holder_at(cluster: &RedisCluster, url: &str) -> Self {
        let plain = || {
            let config = plain_config([cluster.url()]).key_prefix(format!("{PREFIX}plain:"));
            Redlock::new(config.build().unwrap())
        };
        let holder = guarded(url);
        let rival = guarded(&cluster.url());
        provision(&holder).await;
        Self { holder, rival, plain_holder: plain(), plain_rival: plain() }
    }

    pub(super) async fn hold(&self) -> Held {
        let lock = async |redlock: &Redlock, key: &str, renew| {
            eventually(HANG, "a lock", async || redlock.try_lock(key).renew(renew).await).await
        };
        Held {
            plain: lock(&self.plain_holder, "plain", false).await,
            renewed: lock(&self.holder, "renewed", true).await,
            fixed: lock(&self.holder, "fixed", false).await,
        }
    }

    /// Lets the rival ask for the held locks during `fault` and afterwards, until it has got both.
    ///
    /// Panics if the rival gets a lock that the holder may still rely on, or a token that is not
    /// greater.
    pub(super) async fn survive(&self, held: Held, fault: impl Future<Output = ()>) -> Outcome {
        let Held { fixed, renewed, plain } = held;
        let contend = async {
            loop {
                let _may_fail = (self.take(&fixed).await, self.take(&renewed).await);
                sleep(RETRY).await;
            }
        };
        tokio::select! {
            () = Box::pin(fault) => {}
            () = Box::pin(contend) => {}
        }
        eventually(HANG, "the rival to get the lock that expires", async || {
            let _may_fail = self.take(&renewed).await;
            self.take(&fixed).await.map(drop)
        })
        .await;
        // The cluster grants locks again, so now it has to decide about the other ones.
        is_granted(async || self.take(&renewed).await).await;
        let outcome = Outcome {
            renewed_was_lost: renewed.is_lost(),
            plain_has_two_holders: is_granted(async || self.plain_rival.try_lock("plain").await)
                .await,
        };
        assert!(!plain.is_lost(), "the plain lock outlasts the test");
        let token = renewed.fencing_token();
        renewed.release().await;
        let next = eventually(HANG, "the rival to get the released lock", async || {
            self.rival.try_lock("renewed").await
        });
        assert!(next.await.fencing_token() > token, "the token has not grown");
        outcome
    }

    /// Checks that the holder gets locks again, from the present owner of the slot and with growing
    /// tokens.
    pub(super) async fn continues_on(&self, cluster: &RedisCluster, owner: usize) {
        let lock = async |redlock: &Redlock| {
            eventually(HANG, "a lock", async || redlock.try_lock("later").await).await
        };
        let of_rival = lock(&self.rival).await.fencing_token();
        let of_holder = lock(&self.holder).await;
        assert!(of_holder.fencing_token() > of_rival, "the token has not grown");
        assert!(cluster[owner].keys().await.contains(&format!("{PREFIX}later")));
    }

    /// Checks that neither rival gets a lock, not even of a free key.
    pub(super) async fn assert_no_new_lock(&self) {
        for rival in [&self.rival, &self.plain_rival] {
            let attempt = rival.try_lock("free").await;
            assert!(attempt.is_err(), "{attempt:?}");
        }
    }

    /// One attempt of the rival to get a lock that the holder has acquired.
    async fn take(&self, held: &Lease) -> Result<Guard, LockError> {
        let next = self.rival.try_lock(held.key().clone()).await?;
        assert!(held.remaining().is_zero(), "{:?} has two holders", held.key());
        assert!(next.fencing_token() > held.fencing_token(), "the token has not grown");
        Ok(next)
    }
}

fn guarded(url: &str) -> Redlock {
    let config = Config::servers([url])
        .key_prefix(PREFIX)
        .ttl(TTL)
        .max_ttl(TTL)
        .server_deadline(Duration::from_secs(2))
        .reconnection_interval(Duration::from_millis(20), Duration::from_millis(200));
    Redlock::new(config.build().unwrap())
}

/// Repeats an attempt until the lock is granted, or denied because it has a holder.
async fn is_granted(attempt: impl AsyncFn() -> Result<Guard, LockError>) -> bool {
    eventually(HANG, "a decision about a lock", async || match attempt().await {
        Ok(_) => Ok(true),
        Err(error) if error.is_contended() => Ok(false),
        Err(error) => Err(error),
    })
    .await
}
