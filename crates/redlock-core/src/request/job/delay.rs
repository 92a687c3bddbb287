//! Measures how long a machine was unable to see the key of a scheduled job. After too long a
//! delay, another machine may have run the job unnoticed, so this machine skips the job.

use std::time::Duration;

use tokio::time::Instant;

use crate::cause::CauseKind;
use crate::error::LockError;
use crate::report::ServerReport;

/// The reason why a machine can't read the key: the lock servers don't answer, or the machine's DNS
/// resolver is slow to look up their host names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    Servers,
    Resolver,
}

impl Obstacle {
    pub(super) fn of(error: &LockError) -> Self {
        let mut causes = error.servers().iter().map(ServerReport::cause);
        if causes.any(|cause| cause == Some(CauseKind::SlowResolver)) {
            Self::Resolver
        } else {
            Self::Servers
        }
    }
}

/// For how long this machine could not reach the lock servers. Meanwhile another machine may have
/// run the job, and its lock may have expired.
#[derive(Debug)]
pub(super) struct Delay {
    by_servers: Duration,
    by_resolver: Duration,
    /// When `count` was last called. The time since then has not been added to the delay yet.
    counted: Instant,
    /// The cause of the current wait, or `None` if the wait does not count as a delay. A wait does
    /// not count if the servers answer, but are in quarantine or have no free permit of a
    /// semaphore.
    pub(super) obstacle: Option<Obstacle>,
}

impl Delay {
    pub(super) fn begin() -> Self {
        Self {
            by_servers: Duration::ZERO,
            by_resolver: Duration::ZERO,
            counted: Instant::now(),
            obstacle: Some(Obstacle::Servers),
        }
    }

    /// Adds the time since the last call to the delay of the current obstacle.
    pub(super) fn count(&mut self) {
        let now = Instant::now();
        match self.obstacle {
            Some(Obstacle::Servers) => self.by_servers += now - self.counted,
            Some(Obstacle::Resolver) => self.by_resolver += now - self.counted,
            None => {}
        }
        self.counted = now;
    }

    /// Fails if the delay was so long that another machine may have run the job meanwhile, and its
    /// lock may have expired again.
    ///
    /// A machine that runs the job keeps the key for `min_hold`. Half of that time is reserved for
    /// differences between the machines' clocks, so the delay may take the other half.
    ///
    /// If the resolver is slow, the delay may take a further tenth of `min_hold`. The reason is
    /// that a slow resolver usually delays all machines, and if all of them gave up, none would run
    /// the job. The extra time is only a tenth, because it is taken from the half that is reserved
    /// for clock differences.
    ///
    /// For example, with a `min_hold` of 30 s, the servers may cause a delay of up to 15 s, and the
    /// servers and the resolver together a delay of up to 18 s.
    pub(super) fn check(&self, min_hold: Duration) -> Result<(), LockError> {
        let whole = self.by_servers + self.by_resolver;
        let reason = if self.by_servers > min_hold / 2 {
            format!("the lock servers were out of reach for {whole:.1?}, which is more than half")
        } else if whole > min_hold / 5 * 3 {
            format!(
                "the resolver of this machine was slow, and the lock servers were out of reach \
                 for {whole:.1?}, which is more than three fifths"
            )
        } else {
            return Ok(());
        };
        Err(LockError::skipped(format_args!("{reason} of min_hold")))
    }
}

#[cfg(all(test, feature = "__verify"))]
mod tests {
    use std::io;
    use std::sync::Mutex;
    use std::sync::mpsc::channel;

    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::config::Safety;
    use crate::internals::resolve_by;
    use crate::testing::Cluster;
    use crate::{Config, Redlock};

    #[tokio::test(start_paused = true)]
    async fn a_slow_resolver_may_take_more_of_min_hold_than_an_outage() {
        for (resolver, servers, runs) in [
            (16, 0, true),
            (17, 1, true),
            (19, 0, false),
            (0, 15, true),
            (0, 16, false),
            (1, 16, false),
            (15, 8, false),
        ] {
            let mut delay = Delay::begin();
            for (obstacle, seconds) in [
                (Some(Obstacle::Resolver), resolver),
                (Some(Obstacle::Servers), servers),
                (None, 30),
            ] {
                delay.obstacle = obstacle;
                sleep(Duration::from_secs(seconds)).await;
                delay.count();
            }
            let checked = delay.check(Duration::from_secs(30));
            assert_eq!(checked.is_ok(), runs, "{resolver} s and {servers} s: {checked:?}");
        }
    }

    #[tokio::test]
    async fn a_slow_resolver_is_told_apart_from_a_server_that_hangs() {
        let (ends_on_drop, end) = channel::<()>();
        let end = Mutex::new(end);
        resolve_by("late.test", move || {
            let _dropped = end.lock().map(|end| end.recv());
            Err(io::ErrorKind::NotFound.into())
        });
        let obstacle =
            async |redlock: &Redlock| Obstacle::of(&redlock.try_lock("k").await.unwrap_err());
        let is_named = async |url: &str, after: Duration| {
            let redlock = Redlock::new(
                Config::servers([url]).key_prefix("").safety(Safety::Plain).build().unwrap(),
            );
            let began = Instant::now();
            while obstacle(&redlock).await != Obstacle::Resolver {
                sleep(Duration::from_millis(10)).await;
            }
            while began.elapsed() < after {
                assert_eq!(obstacle(&redlock).await, Obstacle::Resolver, "{url}");
                sleep(Duration::from_millis(100)).await;
            }
        };
        let all = async {
            tokio::join!(
                is_named("redis://late.test", Duration::ZERO),
                // With Sentinel and Cluster, the first attempt to connect times out while the DNS
                // lookup is still running. The resolver must still be the obstacle afterwards.
                is_named("redis+sentinel://late.test/main", Duration::from_secs(2)),
                is_named("redis+cluster://late.test", Duration::from_secs(5)),
            )
        };

        timeout(Duration::from_secs(60), all).await.expect("the resolver is the obstacle");
        drop(ends_on_drop);

        let cluster = Cluster::new(1);
        cluster.server(0).pause();
        assert_eq!(obstacle(&cluster.redlock()).await, Obstacle::Servers);
    }
}
