//! While the resolver gives no answer, a broken connection is made again to the last known address.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use redlock_core::config::Safety;
use redlock_core::internals::resolve_by;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, LONG_TTL, Proxy, RedisServer, all_answer, eventually, provision};
use tokio::net::TcpListener;

/// The behavior of a resolver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reply {
    Address(Ipv4Addr),
    /// The text of an error of `getaddrinfo`.
    Error(&'static str),
    Hang,
}

const HERE: Reply = Reply::Address(Ipv4Addr::LOCALHOST);

/// A service whose only server has a host name, and is behind a proxy.
struct Service {
    redlock: Redlock,
    proxy: Proxy,
    resolver: Arc<(Mutex<Reply>, Condvar)>,
    _server: RedisServer,
}

impl Service {
    async fn start(host: &str, safety: Safety) -> Self {
        let resolver = Arc::new((Mutex::new(HERE), Condvar::new()));
        let shared = Arc::clone(&resolver);
        resolve_by(host, move || {
            let mut reply = shared.0.lock();
            loop {
                match *reply {
                    Reply::Address(address) => return Ok(vec![address.into()]),
                    Reply::Error(text) => return Err(io::Error::other(text)),
                    Reply::Hang => shared.1.wait(&mut reply),
                }
            }
        });
        let server = RedisServer::start().await;
        let proxy = Proxy::in_front_of(&server).await;
        let config = Config::servers([format!("redis://{host}:{}", proxy.port())])
            .key_prefix("")
            .safety(safety)
            .ttl(LONG_TTL)
            .max_ttl(LONG_TTL)
            .server_deadline(Duration::from_secs(4));
        let redlock = Redlock::new(config.build().unwrap());
        provision(&redlock).await;
        all_answer(&redlock).await;
        Self { redlock, proxy, resolver, _server: server }
    }

    fn resolve(&self, reply: Reply) {
        *self.resolver.0.lock() = reply;
        self.resolver.1.notify_all();
    }

    /// Connects again and again, until connections no longer share the last answer of the resolver.
    /// They do that for a second, which begins with the next connection if the lookup was late.
    async fn outlives_the_last_answer(&self) {
        let mut first_connection = None;
        eventually(HANG, "the last answer to be too old", async || {
            self.proxy.cut().await;
            all_answer(&self.redlock).await;
            first_connection.get_or_insert_with(Instant::now).elapsed() > Duration::from_secs(1)
        })
        .await;
    }

    /// Breaks connections until a new one fails with this reason. On a busy machine any lookup can
    /// be late.
    async fn is_refused(&self, reason: &str) {
        eventually(HANG, reason, async || {
            self.proxy.cut().await;
            let shown = format!("{:?}", self.redlock.inspect("job").await);
            if shown.contains(reason) { Ok(()) } else { Err(shown) }
        })
        .await;
    }
}

/// A new connection goes to the last known address. It counts only if the same server process
/// answers there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_outlives_broken_connections_while_the_resolver_gives_no_answer() {
    let outlives = async |host: &str, safety, reply| {
        let service = Service::start(host, safety).await;
        let guard = service.redlock.lock("job").wait(HANG).await.unwrap();
        service.resolve(reply);
        service.outlives_the_last_answer().await;
        for _ in 0..2 {
            service.proxy.cut().await;
            eventually(HANG, host, async || guard.extend(LONG_TTL).await).await;
        }
        service.resolve(HERE);
    };
    tokio::join!(
        outlives("hangs.test", Safety::Guarded, Reply::Hang),
        outlives("plain.test", Safety::Plain, Reply::Hang),
        outlives(
            "glibc.test",
            Safety::Guarded,
            Reply::Error("Temporary failure in name resolution")
        ),
        outlives("musl.test", Safety::Guarded, Reply::Error("Try again")),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_address_of_a_name_that_does_not_exist_any_more_is_forgotten() {
    let service = Service::start("deleted.test", Safety::Guarded).await;
    service.resolve(Reply::Error("Name or service not known"));
    service.is_refused("Name or service not known").await;
    service.resolve(Reply::Error("Temporary failure in name resolution"));
    service.is_refused("Temporary failure in name resolution").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_answer_of_the_resolver_replaces_the_last_known_address() {
    let service = Service::start("moved.test", Safety::Guarded).await;
    let new_address = Ipv4Addr::new(127, 0, 0, 2);

    let moved = TcpListener::bind((new_address, service.proxy.port())).await.unwrap();
    service.resolve(Reply::Hang);
    service.outlives_the_last_answer().await;
    service.resolve(Reply::Address(new_address));
    let reconnects = eventually(HANG, "a connection to the new address", async || {
        service.proxy.cut().await;
        let _answered_or_not = service.redlock.inspect("job").await;
        false
    });
    tokio::select! {
        accepted = moved.accept() => drop(accepted.unwrap()),
        _ = reconnects => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_server_at_the_last_known_address_grants_no_lock() {
    // No quarantine hides a mistake in the plain mode.
    let service = Service::start("reused.test", Safety::Plain).await;
    let other = RedisServer::start().await;

    service.resolve(Reply::Hang);
    service.outlives_the_last_answer().await;
    service.proxy.lead_to(&[&other]).await;
    eventually(HANG, "the refusal", async || {
        let shown = service.redlock.try_lock("job").await.unwrap_err().to_string();
        if shown.contains("may be a different server") { Ok(()) } else { Err(shown) }
    })
    .await;

    // The resolver confirms the address, as after a restart.
    service.resolve(HERE);
    service.redlock.lock("job").wait(HANG).await.unwrap().release().await;
}
