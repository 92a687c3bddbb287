//! Ends a connection whose server may no longer be the primary.

use std::fmt;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;

use crate::cause::{Cause, CauseKind};
use crate::clock::{Moment, system_now};
use crate::config::OLD_PRIMARY_GRACE;

/// The interval at which the [`Source`] is asked who the primary is. A confirmation lasts for
/// [`OLD_PRIMARY_GRACE`] (3 s), so one unanswered query does not end a connection.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// How long a DNS lookup confirms that a host name still resolves to the connected server, counted
/// from the start of the lookup. After that, replies wait for the next lookup.
const LOOKUP_LIFETIME: Duration = Duration::from_secs(2);

/// Checks continuously that the server of one connection is still the primary.
pub(in crate::client) struct PrimaryCheck {
    source: Source,
    confirmed: Arc<Confirmed>,
    /// The future that keeps querying `source`. It is replaced by `Err` once the primary has moved.
    watching: Result<Pin<Box<dyn Future<Output = Cause> + Send>>, Cause>,
}

/// The third party that says which server is the primary. Each variant holds the answer that this
/// party gave when the connection was opened.
#[derive(Debug)]
pub(super) enum Source {
    Sentinels(Primary),
    /// The primaries of a Redis Cluster, which name the owner of the hash slot of the locks.
    Cluster(Primary),
    HostName(IpAddr),
}

/// The primary that a majority of the Sentinels, or of the primaries of a cluster, has named.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::client) struct Primary {
    pub(in crate::client) host: String,
    pub(in crate::client) port: u16,
    /// The epoch of the failover that made this server the primary. In a cluster, it is the config
    /// epoch of the node.
    pub(in crate::client) failover: u64,
}

/// When the latest query was sent whose answer confirmed the primary, measured with [`system_now`].
/// `None` before the first confirmation.
pub(super) struct Confirmed(Mutex<Option<Moment>>);

impl Confirmed {
    pub(super) fn new(sent_at: Option<Moment>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(sent_at)))
    }

    /// Records that the source has confirmed the primary, in its answer to a query that was sent at
    /// `sent_at`.
    pub(super) fn renew(&self, sent_at: Moment) {
        let mut at = self.0.lock();
        *at = Some(sent_at).max(*at);
    }

    fn age(&self) -> Duration {
        self.0.lock().map_or(Duration::MAX, |at| system_now().since(at))
    }
}

impl PrimaryCheck {
    /// Creates a check. The future `watching` has to renew `confirmed` at each confirmation, and to
    /// end when the source names another primary.
    pub(super) fn new(
        source: Source,
        confirmed: Arc<Confirmed>,
        watching: impl Future<Output = Cause> + Send + 'static,
    ) -> Self {
        Self { source, confirmed, watching: Ok(Box::pin(watching)) }
    }

    /// The primary that Sentinels or a cluster have named.
    pub(in crate::client) const fn primary(&self) -> Option<&Primary> {
        match &self.source {
            Source::Sentinels(primary) | Source::Cluster(primary) => Some(primary),
            Source::HostName(_) => None,
        }
    }

    /// The address to which the host name resolved, if the source is a host name.
    pub(in crate::client) const fn address_of_name(&self) -> Option<IpAddr> {
        match self.source {
            Source::HostName(address) => Some(address),
            Source::Sentinels(_) | Source::Cluster(_) => None,
        }
    }

    /// Adds the address that Sentinels or a cluster have named to `cause`, a failure to connect to
    /// that address.
    pub(in crate::client) fn explain(&self, cause: &Cause) -> Cause {
        let Some(primary) = self.primary() else { return cause.clone() };
        cause.reworded(format!("{cause} ({} name the address {primary})", self.source))
    }

    /// Returns `Ready` if the server was recently confirmed as the primary, so that its replies can
    /// be trusted. Fails if the connection must not be used any longer.
    ///
    /// Call this after reading a reply, not before. If the check came first, the process could be
    /// suspended after it, and then accept a reply that the server sent after a failover.
    ///
    /// With Sentinels or a cluster, this fails once the last confirmation is [`OLD_PRIMARY_GRACE`]
    /// old. If the last lookup of a host name is older than [`LOOKUP_LIFETIME`], this returns
    /// `Pending` until the next lookup has finished, because an outage of the resolver must not end
    /// connections.
    pub(in crate::client) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Cause>> {
        let watching = self.watching.as_mut().map_err(|moved| moved.clone())?;
        if let Poll::Ready(moved) = watching.as_mut().poll(cx) {
            self.watching = Err(moved.clone());
            return Poll::Ready(Err(moved));
        }
        let age = self.confirmed.age();
        match &self.source {
            // `watching` wakes the task when its next lookup is complete.
            Source::HostName(_) if age > LOOKUP_LIFETIME => Poll::Pending,
            source if age >= OLD_PRIMARY_GRACE => Poll::Ready(Err(Cause::new(
                CauseKind::NotPrimary,
                format!(
                    "no majority of {source} has confirmed its address for {OLD_PRIMARY_GRACE:?}, \
                     and it may not be the primary any more"
                ),
            ))),
            _ => Poll::Ready(Ok(())),
        }
    }
}

/// Runs one `step` of connecting, and polls `check` meanwhile. Otherwise the confirmation of the
/// primary could expire during a slow step.
pub(in crate::client) async fn while_checking<T>(
    check: &mut Option<PrimaryCheck>,
    step: impl Future<Output = Result<T, Cause>>,
) -> Result<T, Cause> {
    let mut step = pin!(step);
    poll_fn(|cx| {
        if let Some(check) = check {
            let _confirmed = check.poll(cx)?;
        }
        step.as_mut().poll(cx)
    })
    .await
}

/// Chooses the `CauseKind` to report when no majority of the `asked` Sentinels or cluster nodes
/// names a primary.
///
/// The usual result is `otherwise`. The kind of one of the `failures` is returned instead in two
/// cases:
///
/// - The resolver is slow for any of the servers.
/// - At least half of the servers fail in the same way, and the failure is not an outage: it is
///   permanent, or an unknown host, or outdated credentials. For example, two `WrongLogin` failures
///   among three Sentinels give `WrongLogin`, but one gives `otherwise`.
pub(super) fn kind_without_majority<'a>(
    failures: impl Iterator<Item = &'a Cause> + Clone,
    asked: usize,
    otherwise: CauseKind,
) -> CauseKind {
    let kinds = failures.map(|failure| failure.kind);
    let explains = |kind: &CauseKind| match kind {
        CauseKind::SlowResolver => true,
        _ if 2 * kinds.clone().filter(|other| other == kind).count() < asked => false,
        CauseKind::UnknownHost | CauseKind::OutdatedLogin => true,
        _ => kind.is_permanent(),
    };
    kinds.clone().find(explains).unwrap_or(otherwise)
}

impl fmt::Debug for PrimaryCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PrimaryCheck").field("source", &self.source).finish_non_exhaustive()
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Sentinels(_) => "its Sentinels",
            Self::Cluster(_) => "the primaries of the cluster",
            Self::HostName(_) => "its host name",
        })
    }
}

impl fmt::Display for Primary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{} since failover {}", self.host, self.port, self.failover)
        } else {
            write!(f, "{}:{} since failover {}", self.host, self.port, self.failover)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_permanent_failure_decides_the_kind_only_if_it_rules_out_a_majority() {
        use CauseKind::{ConnectionRefused, NoSentinelMajority, SlowResolver, WrongLogin};
        for (failures, kind) in [
            (&[WrongLogin, WrongLogin][..], WrongLogin),
            (&[WrongLogin, ConnectionRefused], NoSentinelMajority),
            (&[ConnectionRefused, ConnectionRefused], NoSentinelMajority),
            (&[ConnectionRefused, SlowResolver], SlowResolver),
            (&[], NoSentinelMajority),
        ] {
            let causes: Vec<Cause> = failures.iter().map(|kind| Cause::new(*kind, "")).collect();
            assert_eq!(kind_without_majority(causes.iter(), 3, NoSentinelMajority), kind);
        }
    }

    #[tokio::test]
    async fn connecting_fails_once_the_primary_has_moved() {
        let source = Source::HostName([127, 0, 0, 1].into());
        let moved = async { Cause::new(CauseKind::NotPrimary, "it has moved") };
        let mut check = Some(PrimaryCheck::new(source, Confirmed::new(Some(system_now())), moved));
        for _ in 0..2 {
            let step = while_checking(&mut check, async { Ok(()) }).await;
            assert_eq!(step.map_err(|cause| cause.kind), Err(CauseKind::NotPrimary));
        }
    }

    /// If a reused lookup counted from the time of its reuse, a connection could trust a previous
    /// primary for longer than the quarantine of the new primary allows for.
    #[cfg(feature = "__verify")]
    #[tokio::test]
    async fn a_reused_lookup_confirms_the_primary_as_of_the_time_when_it_began() {
        use crate::client::{lookup, primary::host_name};

        let address = IpAddr::from([127, 0, 0, 1]);
        crate::internals::resolve_by("reused.test", move || Ok(vec![address]));
        let server = crate::config::Server::from("redis://reused.test").check().unwrap();
        let began = system_now();
        let route = lookup::route(&server).await.unwrap();
        let answered = system_now();
        let mut check = host_name::check(&server, route, address).unwrap();
        poll_fn(|cx| check.poll(cx)).await.unwrap();
        let may_have_asked_again = system_now().since(began) >= INTERVAL;
        assert!(check.confirmed.0.lock().unwrap() <= answered || may_have_asked_again);
    }
}
