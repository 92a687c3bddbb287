//! Lookups of host names.
//!
//! The resolver of a machine can take many seconds, because it waits for each name server that is down. So a lookup has
//! a thread of its own, and goes on when its caller gives up. The next connection to the same server gets the result.
//!
//! While the resolver gives no answer, a connection uses the addresses from the last answer. Every new answer replaces
//! these addresses, even the answer that the name does not exist.

mod last_known;

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::process;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

pub(crate) use self::last_known::Name;
use crate::cause::{Cause, CauseKind};
use crate::clock::{Moment, system_now};
use crate::config::{CheckedServer, Endpoint};

/// The longest wait of one caller.
const LOOKUP_WAIT: Duration = Duration::from_secs(30);

/// The longest wait for a lookup if the name had an address before. It is far shorter than a lease.
const KNOWN_NAME_WAIT: Duration = Duration::from_millis(500);

/// How long a result is kept for the next caller. An address can change.
const RESULT_LIFETIME: Duration = Duration::from_secs(30);

/// The lookups that run, and results that no caller has taken.
static LOOKUPS: Mutex<Vec<Lookup>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct Lookup {
    name: Name,
    began: Instant,
    /// A child process has no thread that ends the lookup of its parent.
    process: u32,
    /// A caller waits for it. Others begin their own, because a name can lead to several servers in turn.
    is_awaited: bool,
    answer: watch::Receiver<Option<Resolution>>,
}

#[derive(Clone, Debug)]
struct Resolution {
    addresses: Result<Vec<SocketAddr>, Cause>,
    /// The resolver reached no name server, so the error says nothing about the name.
    is_missing: bool,
    at: Instant,
}

/// The addresses of a server, and how they were found.
#[derive(Clone, Debug, Default)]
pub(crate) struct Route {
    pub(crate) addresses: Vec<SocketAddr>,
    /// `None` if no lookup was needed.
    pub(crate) name: Option<Name>,
    /// The resolver gave no answer, and the addresses come from an earlier answer.
    pub(crate) is_last_known: bool,
}

impl Route {
    /// Records the run of the server at the end of the route, or refuses it.
    ///
    /// Another server may have got a last known address, and would grant locks that others hold. So only the run that
    /// the name has led to is accepted there, as if the connection to it had never broken.
    pub(crate) fn reached(&self, run_id: Option<&Arc<str>>) -> Result<(), Cause> {
        let Some(name) = &self.name else { return Ok(()) };
        if !self.is_last_known {
            name.note_run(run_id);
        } else if run_id.is_none() || name.run_id().as_ref() != run_id {
            let doubt =
                "the server at its last known address has restarted, or may be a different server";
            let resolver = slow_resolver();
            return Err(resolver.reworded(format!("{resolver}, and {doubt}")));
        }
        Ok(())
    }
}

/// Why there is no connection while a lookup runs.
pub(crate) fn slow_resolver() -> Cause {
    Cause::new(
        CauseKind::SlowResolver,
        "the resolver of this machine has not answered for its host name",
    )
}

/// Names the resolver in the cause of a failure if the resolver has not answered yet for this server.
pub(crate) fn blame_resolver(server: &CheckedServer, cause: Cause) -> Cause {
    let resolver = slow_resolver();
    match is_looking_up(server) && cause.kind != resolver.kind {
        true => resolver.reworded(format!("{cause}: {resolver}")),
        false => cause,
    }
}

/// Returns the addresses of a server. None for a server without a host name, or behind a pool.
pub(crate) async fn addresses(server: &CheckedServer) -> Result<Vec<SocketAddr>, Cause> {
    Ok(route(server).await?.addresses)
}

/// Returns the current addresses of a server, or the last known ones while the resolver gives no answer.
pub(crate) async fn route(server: &CheckedServer) -> Result<Route, Cause> {
    if server.has_pool() {
        return Ok(Route::default());
    }
    let Endpoint::Tcp { host, port, .. } = &server.endpoint else { return Ok(Route::default()) };
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(Route { addresses: vec![(address, *port).into()], ..Route::default() });
    }
    let name = Name { server: server.address().to_owned(), host: host.clone() };
    let mut route = Awaited::begin(&name)?.route(name).await?;
    route.addresses.iter_mut().for_each(|address| address.set_port(*port));
    Ok(route)
}

/// Returns the last answer for a name, and when its lookup began. If that is `max_age` ago or longer, asks again first, and
/// waits briefly for the resolver. All callers share one lookup.
pub(crate) async fn refresh(name: &Name, max_age: Duration) -> Option<(Moment, Vec<IpAddr>)> {
    let is_recent =
        name.last_answer().is_some_and(|(asked_at, _)| system_now().since(asked_at) < max_age);
    if !is_recent && let Ok((mut answer, began)) = join_lookup(name) {
        let patience = KNOWN_NAME_WAIT.saturating_sub(began.elapsed());
        drop(timeout(patience, answer.wait_for(Option::is_some)).await);
    }
    name.last_answer()
}

/// Returns the answer and the start of the latest lookup that runs for the name, or of a new one.
fn join_lookup(name: &Name) -> io::Result<(watch::Receiver<Option<Resolution>>, Instant)> {
    let mut lookups = LOOKUPS.lock();
    lookups.retain(Lookup::is_useful);
    let running = lookups.iter().filter(|lookup| lookup.name == *name && lookup.is_running());
    if let Some(latest) = running.max_by_key(|lookup| lookup.began) {
        return Ok((latest.answer.clone(), latest.began));
    }
    let lookup = Lookup { is_awaited: false, ..Lookup::begin(name)? };
    let joined = (lookup.answer.clone(), lookup.began);
    lookups.push(lookup);
    Ok(joined)
}

/// Whether the resolver has not answered yet for this server.
pub(crate) fn is_looking_up(server: &CheckedServer) -> bool {
    let lookups = LOOKUPS.lock();
    lookups.iter().any(|lookup| lookup.name.server == server.address() && lookup.is_running())
}

impl Lookup {
    fn begin(name: &Name) -> io::Result<Self> {
        let (answered, answer) = watch::channel(None);
        let (asked, began, moment) = (name.clone(), Instant::now(), system_now());
        thread::Builder::new().name("redlock-lookup".into()).spawn(move || {
            let addresses = resolve(&asked.host);
            let is_missing = addresses.as_ref().is_err_and(is_no_answer);
            if !is_missing {
                asked.note_answer((began, moment), addresses.as_deref().unwrap_or_default());
            }
            let kind = if is_missing { CauseKind::SlowResolver } else { CauseKind::UnknownHost };
            let addresses = addresses.map_err(|error| Cause::new(kind, error.to_string()));
            answered.send_replace(Some(Resolution { addresses, is_missing, at: Instant::now() }));
        })?;
        Ok(Self { name: name.clone(), began, process: process::id(), is_awaited: true, answer })
    }

    fn is_running(&self) -> bool {
        // An error means that the thread has ended.
        self.process == process::id()
            && self.answer.borrow().is_none()
            && self.answer.has_changed().is_ok()
    }

    /// Whether a caller can still get a result, and no better one is known.
    fn is_useful(&self) -> bool {
        // With a last known address, nothing is lost by asking again.
        let is_fresh = |answer: &Resolution| {
            answer.at.elapsed() < RESULT_LIFETIME
                && (!answer.is_missing || self.name.addresses().is_none())
        };
        let has_result =
            || self.is_running() || self.answer.borrow().as_ref().is_some_and(is_fresh);
        self.is_awaited || has_result() && !self.name.has_answer_after(self.began)
    }
}

/// A lookup for which a caller waits. When the caller leaves, the next one gets it.
struct Awaited {
    answer: watch::Receiver<Option<Resolution>>,
    began: Instant,
    is_taken: bool,
}

impl Awaited {
    /// Continues an earlier lookup for the server, or begins one.
    fn begin(name: &Name) -> io::Result<Self> {
        let mut lookups = LOOKUPS.lock();
        lookups.retain(Lookup::is_useful);
        let is_left = |one: &&mut Lookup| !one.is_awaited && one.name == *name;
        let (answer, began) = if let Some(left) = lookups.iter_mut().find(is_left) {
            left.is_awaited = true;
            (left.answer.clone(), left.began)
        } else {
            let lookup = Lookup::begin(name)?;
            let awaited = (lookup.answer.clone(), lookup.began);
            lookups.push(lookup);
            awaited
        };
        Ok(Self { answer, began, is_taken: false })
    }

    async fn route(mut self, name: Name) -> Result<Route, Cause> {
        let mut answer = self.within(KNOWN_NAME_WAIT.saturating_sub(self.began.elapsed())).await;
        if answer.is_none() && name.addresses().is_none() {
            answer = self.within(LOOKUP_WAIT).await;
        }
        if answer.as_ref().is_none_or(|answer| answer.is_missing)
            && let Some(addresses) = name.addresses()
        {
            return Ok(Route { addresses, name: Some(name), is_last_known: true });
        }
        let addresses = answer.ok_or_else(slow_resolver)?.addresses?;
        Ok(Route { addresses, name: Some(name), is_last_known: false })
    }

    /// Takes the result, unless the lookup still runs after this time.
    async fn within(&mut self, patience: Duration) -> Option<Resolution> {
        let answered = timeout(patience, self.answer.wait_for(Option::is_some)).await.ok()?;
        self.is_taken = true;
        answered.ok().and_then(|answer| answer.clone()).or_else(|| {
            let failed = Cause::other("the lookup of its host name failed");
            Some(Resolution { addresses: Err(failed), is_missing: true, at: Instant::now() })
        })
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        let mut lookups = LOOKUPS.lock();
        let own = lookups.iter().position(|lookup| lookup.answer.same_channel(&self.answer));
        match own {
            Some(own) if self.is_taken => drop(lookups.swap_remove(own)),
            Some(own) => lookups[own].is_awaited = false,
            None => {}
        }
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

/// Whether a lookup failed because no name server answered. An unknown error counts as the answer of one.
fn is_no_answer(error: &io::Error) -> bool {
    /// `WSATRY_AGAIN`. On Windows, answers have an error code as well.
    const TRY_AGAIN: i32 = 11_002;
    // The standard library has only the message of `EAI_AGAIN`, in the wording of glibc and the BSDs, or of musl.
    let text = error.to_string();
    error.raw_os_error().is_some_and(|code| cfg!(unix) || code == TRY_AGAIN)
        || ["Temporary failure", "Try again"].iter().any(|again| text.contains(again))
}

/// Resolvers of tests, which ask no name server.
#[cfg(feature = "__verify")]
pub(crate) mod replaced {
    use std::collections::BTreeMap;
    use std::io;
    use std::net::IpAddr;
    use std::sync::Arc;

    use parking_lot::Mutex;

    type Resolver = Arc<dyn Fn() -> io::Result<Vec<IpAddr>> + Send + Sync>;

    static RESOLVERS: Mutex<BTreeMap<String, Resolver>> = Mutex::new(BTreeMap::new());

    /// Answers lookups of `host` in this process by `resolver`, which may block.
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
