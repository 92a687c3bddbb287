//! The lookups of host names, which all connections of the process share. At most one lookup runs
//! for each name.

use std::collections::VecDeque;
use std::io;
use std::mem::take;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::process;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cause::{Cause, CauseKind};
use crate::clock::{Moment, system_now};

/// For how long new connections reuse the result of a lookup, instead of asking the resolver again.
pub(super) const REUSE: Duration = Duration::from_secs(1);

/// How long a connection waits for the lookup of a name that has a last known address. The time is
/// far shorter than a lease, so that no lock expires while its renewal waits for a slow resolver.
const KNOWN_NAME_WAIT: Duration = Duration::from_millis(500);

/// How long the result of a slow lookup is kept for the next connection. The time is limited
/// because the address of a name can change.
const RESULT_LIFETIME: Duration = Duration::from_secs(30);

/// The maximum number of remembered names. When another name is added, the name with the oldest
/// lookup is forgotten.
const MAX_HOSTS: usize = 1_024;

/// The lookup state of each host name, ordered by the start of its latest lookup, oldest first.
static HOSTS: Mutex<VecDeque<Host>> = Mutex::new(VecDeque::new());

#[derive(Debug)]
struct Host {
    name: String,
    latest: Lookup,
    /// The result of the last lookup that has ended.
    result: Option<Kept>,
    /// The addresses from the resolver's last answer. Empty if the name does not exist.
    addresses: Vec<SocketAddr>,
}

#[derive(Debug)]
struct Kept {
    resolution: Resolution,
    /// New connections use the result for [`REUSE`] from this moment.
    since: Moment,
    /// True if the result is saved for the next connection: the lookup took at least
    /// [`KNOWN_NAME_WAIT`], so its callers may have given up, and no connection has used the result
    /// yet. If a connection asks within [`RESULT_LIFETIME`], `since` restarts at that moment.
    is_late: bool,
}

/// One query to the resolver.
#[derive(Clone, Debug)]
pub(super) struct Lookup {
    pub(super) began: Moment,
    /// The id of the process that began the lookup. A forked child lacks the thread of the lookup,
    /// so it must not wait for the result.
    process: u32,
    result: watch::Receiver<Option<Resolution>>,
}

#[derive(Clone, Debug)]
pub(super) struct Resolution {
    pub(super) addresses: Result<Vec<SocketAddr>, Cause>,
    /// True if the resolver gave no answer, because it reached no name server. The error in
    /// `addresses` then does not mean that the host name doesn't exist.
    pub(super) is_unanswered: bool,
}

/// Returns the latest lookup of a name if it is still running, or began less than `max_age` ago.
/// Otherwise begins a new lookup.
pub(super) fn look_up(name: &str, max_age: Duration) -> io::Result<Lookup> {
    let mut hosts = HOSTS.lock();
    let index = hosts.iter().position(|host| host.name == name);
    if let Some(Host { latest, .. }) = index.and_then(|index| hosts.get(index))
        && latest.process == process::id()
        && (latest.is_running() || system_now().since(latest.began) < max_age)
    {
        return Ok(latest.clone());
    }
    let lookup = Lookup::begin(name.to_owned())?;
    let earlier = index.and_then(|index| hosts.remove(index));
    let (result, addresses) = earlier.map(|host| (host.result, host.addresses)).unwrap_or_default();
    if hosts.len() >= MAX_HOSTS {
        hosts.pop_front();
    }
    hosts.push_back(Host { name: name.to_owned(), latest: lookup.clone(), result, addresses });
    Ok(lookup)
}

/// Returns the last result for a name, if it is recent enough for a new connection to reuse.
pub(super) fn take_recent(name: &str) -> Option<Resolution> {
    let recent = with(name, |host| {
        let kept = host.result.as_mut()?;
        let now = system_now();
        if take(&mut kept.is_late) && now.since(kept.since) < RESULT_LIFETIME {
            kept.since = now;
        }
        (now.since(kept.since) < REUSE).then(|| kept.resolution.clone())
    });
    recent.flatten()
}

/// The addresses in the last answer for a name.
pub(super) fn last_addresses(name: &str) -> Vec<SocketAddr> {
    with(name, |host| host.addresses.clone()).unwrap_or_default()
}

/// The IPs of [`last_addresses`] in canonical form, for comparison with the peer of a connection.
pub(super) fn last_ips(name: &str) -> Vec<IpAddr> {
    last_addresses(name).iter().map(|address| address.ip().to_canonical()).collect()
}

pub(super) fn is_running(name: &str) -> bool {
    with(name, |host| host.latest.is_running()).unwrap_or(false)
}

fn with<T>(name: &str, visit: impl FnOnce(&mut Host) -> T) -> Option<T> {
    HOSTS.lock().iter_mut().find(|host| host.name == name).map(visit)
}

impl Host {
    fn keep(&mut self, resolution: Resolution, began: Moment) {
        if !resolution.is_unanswered {
            self.addresses = resolution.addresses.clone().unwrap_or_default();
        }
        let since = system_now();
        // The result of a slow lookup is saved for the next connection. The exception is a lookup
        // that reached no name server while a last known address exists: instead of that failure,
        // the next connection should use the known address and begin a new lookup.
        let is_news = !resolution.is_unanswered || self.addresses.is_empty();
        let is_late = is_news && since.since(began) >= KNOWN_NAME_WAIT;
        self.result = Some(Kept { resolution, since, is_late });
    }
}

impl Lookup {
    fn begin(name: String) -> io::Result<Self> {
        let (ended, result) = watch::channel(None);
        let began = system_now();
        thread::Builder::new().name("redlock-lookup".into()).spawn(move || {
            let addresses = resolve(&name);
            let is_unanswered = addresses.as_ref().is_err_and(is_no_answer);
            let kind = if is_unanswered { CauseKind::SlowResolver } else { CauseKind::UnknownHost };
            let addresses = addresses.map_err(|error| Cause::new(kind, error.to_string()));
            let resolution = Resolution { addresses, is_unanswered };
            with(&name, |host| host.keep(resolution.clone(), began));
            ended.send_replace(Some(resolution));
        })?;
        Ok(Self { began, process: process::id(), result })
    }

    fn is_running(&self) -> bool {
        // `has_changed` fails once the thread of the lookup has ended and dropped its sender.
        self.process == process::id()
            && self.result.borrow().is_none()
            && self.result.has_changed().is_ok()
    }

    /// Waits for the result until [`KNOWN_NAME_WAIT`] after the start of the lookup.
    pub(super) async fn briefly(&mut self) -> Option<Resolution> {
        self.within(KNOWN_NAME_WAIT.saturating_sub(system_now().since(self.began))).await
    }

    /// Waits up to `max_wait` for the result. Returns `None` if the lookup is still running then.
    pub(super) async fn within(&mut self, max_wait: Duration) -> Option<Resolution> {
        let ended = timeout(max_wait, self.result.wait_for(Option::is_some)).await.ok()?;
        ended.ok().and_then(|result| result.clone()).or_else(|| {
            let failed = Cause::other("the lookup of its host name failed");
            Some(Resolution { addresses: Err(failed), is_unanswered: true })
        })
    }
}

/// Asks the resolver of the machine.
fn resolve(host: &str) -> io::Result<Vec<SocketAddr>> {
    #[cfg(feature = "__verify")]
    if let Some(resolver) = replaced::of(host) {
        return Ok(resolver()?.into_iter().map(|address| (address, 0).into()).collect());
    }
    Ok((host, 0).to_socket_addrs()?.collect())
}

/// Whether a lookup failed because no name server answered. Any unrecognized error counts as the
/// answer that the name does not exist.
fn is_no_answer(error: &io::Error) -> bool {
    /// `WSATRY_AGAIN`. On Windows, "no such host" has an OS error code too, so only this code means
    /// that no name server answered.
    const TRY_AGAIN: i32 = 11_002;
    // On Unix, the standard library reveals `EAI_AGAIN` only by its message. glibc and the BSDs use
    // the first wording below, and musl uses the second.
    let text = error.to_string();
    error.raw_os_error().is_some_and(|code| cfg!(unix) || code == TRY_AGAIN)
        || ["Temporary failure", "Try again"].iter().any(|again| text.contains(again))
}

/// Replacements for the system's resolver, with which tests answer lookups themselves.
#[cfg(feature = "__verify")]
pub(crate) mod replaced {
    use std::collections::BTreeMap;
    use std::io;
    use std::net::IpAddr;
    use std::sync::Arc;

    use parking_lot::Mutex;

    type Resolver = Arc<dyn Fn() -> io::Result<Vec<IpAddr>> + Send + Sync>;

    static RESOLVERS: Mutex<BTreeMap<String, Resolver>> = Mutex::new(BTreeMap::new());

    /// Makes this process call `resolver` instead of the system's resolver to look up `host`.
    /// `resolver` runs on the thread of the lookup, so it may block.
    pub fn resolve_by(
        host: &str,
        resolver: impl Fn() -> io::Result<Vec<IpAddr>> + Send + Sync + 'static,
    ) {
        RESOLVERS.lock().insert(host.to_owned(), Arc::new(resolver));
    }

    pub(crate) fn of(host: &str) -> Option<Resolver> {
        RESOLVERS.lock().get(host).cloned()
    }
}
