//! Credentials that change while locks are held.

use std::collections::BTreeMap;
use std::future::{Ready, pending};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redlock_core::config::{Credentials, Safety, Server};
use redlock_core::locks::{LeaseState, Released};
use redlock_core::status::Provisioned;
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{
    Fleet, HANG, RedisServer, SlowClock, all_answer, all_vote, eventually, provision,
};
use tokio::task::JoinSet;
use tokio::time::sleep;

const RIGHTS: [&str; 3] = ["~*", "&*", "+@all"];

fn at(server: &RedisServer) -> Server {
    Server::new("127.0.0.1").port(server.port())
}

/// Two handles, which compete for keys like two processes.
async fn connected(servers: Vec<Server>) -> [Redlock; 2] {
    let config = Config::servers(servers)
        .key_prefix("")
        .ttl(Duration::from_secs(10))
        .server_deadline(Duration::from_secs(4))
        .reconnection_interval(Duration::from_millis(5), Duration::from_millis(50));
    let config = config.build().unwrap();
    let both = [config.clone(), config].map(Redlock::new);
    assert_eq!(provision(&both[0]).await, Provisioned::New);
    // The second handle learns of the provisioning only when it next reads the servers' states.
    for redlock in &both {
        all_vote(redlock).await;
    }
    both
}

/// Tasks that lock and release without a pause, on their own keys and on one that all want.
struct Load {
    tasks: JoinSet<usize>,
    ends: Arc<AtomicBool>,
}

impl Load {
    fn start(both: &[Redlock; 2]) -> Self {
        let ends = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for task in 0..8 {
            let redlock = both[task % 2].clone();
            let ends = Arc::clone(&ends);
            tasks.spawn(async move {
                let mut locks = 0;
                while !ends.load(Ordering::Relaxed) {
                    for key in [format!("own:{task}"), "common".to_owned()] {
                        // `try_lock` fails at the first attempt that gets no majority.
                        let request = match key.as_str() {
                            "common" => redlock.lock(key).wait(HANG),
                            _ => redlock.try_lock(key),
                        };
                        let guard = request.await.expect("no lock fails");
                        // `Indeterminate` if the test closed a connection with the release in
                        // flight.
                        assert_ne!(guard.release().await, Released::AlreadyExpired);
                        locks += 1;
                    }
                    sleep(Duration::from_millis(1)).await;
                }
                locks
            });
        }
        Self { tasks, ends }
    }

    /// Ends the tasks, and returns the number of locks. Panics if one failed.
    async fn end(self) -> usize {
        self.ends.store(true, Ordering::Relaxed);
        self.tasks.join_all().await.into_iter().sum()
    }
}

/// The servers know each new password before the process does.
#[tokio::test]
async fn no_lock_fails_while_the_password_is_rotated_three_times() {
    const OLD: &str = "s3cret-0";
    let options = RedisServer::options().acl(&format!("user locker on >{OLD} ~* &* +@all"));
    let fleet = Fleet::start_with(3, options.acl("user default off")).await;
    let password = Arc::new(Mutex::new(OLD.to_owned()));
    let servers = fleet.iter().map(|server| {
        let password = Arc::clone(&password);
        at(server).username("locker").credentials(move || {
            let credentials = Credentials::new(password.lock().clone());
            async { Ok::<_, io::Error>(credentials.expires_in(Duration::from_secs(1))) }
        })
    });
    let both = connected(servers.collect()).await;

    let held = both[0].lock("held").await.unwrap();
    let load = Load::start(&both);

    let mut old = OLD.to_owned();
    for rotation in 1..=3 {
        let new = format!("s3cret-{rotation}");
        for server in &fleet {
            server.run(&["ACL", "SETUSER", "locker", &format!(">{new}")]).await;
        }
        password.lock().clone_from(&new);
        for server in &fleet {
            server.run(&["ACL", "SETUSER", "locker", &format!("<{old}")]).await;
        }
        // Only new connections need the new password. Two servers suffice for a lock.
        for server in &fleet {
            server.run(&["CLIENT", "KILL", "USER", "locker"]).await;
            for redlock in &both {
                all_answer(redlock).await;
            }
        }
        old = new;
    }

    assert!(load.end().await > 20);
    assert_eq!(held.lease().state(), LeaseState::Held);
    assert_eq!(held.release().await, Released::Released);
    fleet.eventually_empty(HANG).await;
}

/// Tokens that are separate users. When one ends, its user is deleted, and the server closes
/// all connections that still use it.
#[derive(Clone, Default)]
struct Tokens {
    issued: Arc<AtomicUsize>,
    ended: Arc<AtomicUsize>,
}

impl Tokens {
    const LIFE: Duration = Duration::from_secs(2);

    /// Later than announced, because a busy machine may stop this process for seconds.
    const END: Duration = Duration::from_secs(10);

    async fn issue(self, fleet: Arc<Fleet>, server: usize) -> Result<Credentials, io::Error> {
        let user = format!("token-{}", self.issued.fetch_add(1, Ordering::Relaxed));
        let [keys, channels, commands] = RIGHTS;
        let set = ["ACL", "SETUSER", &user, "on", ">s3cret", keys, channels, commands];
        fleet[server].run(&set).await;
        let credentials = Credentials::new("s3cret").username(&user).expires_in(Self::LIFE);
        tokio::spawn(async move {
            sleep(Self::END).await;
            fleet[server].run(&["ACL", "DELUSER", &user]).await;
            self.ended.fetch_add(1, Ordering::Relaxed);
        });
        Ok(credentials)
    }
}

/// The user of each connection with a token, by the id of the connection.
async fn users(admin: &mut MultiplexedConnection) -> BTreeMap<String, String> {
    let list: String = redis::cmd("CLIENT").arg("LIST").query_async(admin).await.unwrap();
    let field = |line: &str, name: &str| {
        let value = line.split(' ').find_map(|field| field.strip_prefix(name));
        value.unwrap_or_default().to_owned()
    };
    let all = list.lines().map(|line| (field(line, "id="), field(line, "user=")));
    all.filter(|(_, user)| user.starts_with("token-")).collect()
}

#[tokio::test]
async fn open_connections_log_in_again_before_the_server_closes_them() {
    let fleet =
        Arc::new(Fleet::start_with(3, RedisServer::options().acl("user default off")).await);
    let tokens = Tokens::default();
    let servers = (0..3).map(|i| {
        let tokens = tokens.clone();
        let issuing = Arc::clone(&fleet);
        at(&fleet[i]).credentials(move || tokens.clone().issue(Arc::clone(&issuing), i))
    });
    let both = connected(servers.collect()).await;
    let held = both[0].lock("held").await.unwrap();
    let load = Load::start(&both);

    let mut at_first = Vec::new();
    for server in fleet.iter() {
        let mut admin = server.connection().await;
        // Each handle has one for locks, one for notifications and one for the standby.
        // Those that only compare the server's addresses end without a second login.
        let mut first_users = BTreeMap::new();
        let all = eventually(HANG, "all connections", async || {
            let users = users(&mut admin).await;
            let lasting = users.iter().filter(|&(id, user)| {
                first_users.entry(id.clone()).or_insert_with(|| user.clone()) != user
            });
            (lasting.count() == 6 && users.len() == 6).then_some(users)
        });
        at_first.push((all.await, admin));
    }
    let issued = tokens.issued.load(Ordering::Relaxed);
    eventually(HANG, "the end of these tokens", async || {
        tokens.ended.load(Ordering::Relaxed) >= issued
    })
    .await;

    for (at_first, mut admin) in at_first {
        let now = users(&mut admin).await;
        assert!(now.keys().eq(at_first.keys()), "replaced: {at_first:?}, {now:?}");
        assert!(now.iter().all(|(id, user)| at_first[id] != *user), "{at_first:?}, {now:?}");
    }

    assert!(load.end().await > 20);
    assert_eq!(held.lease().state(), LeaseState::Held);
    assert_eq!(held.release().await, Released::Released);
    fleet.eventually_empty(HANG).await;
}

/// Waits for an error of a lock that contains all of `words`.
async fn is_refused(redlock: &Redlock, words: &[&str]) {
    eventually(HANG, &format!("the reason {words:?}"), async || {
        let error = redlock.try_lock("order").await.expect_err("it has no credentials");
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        let shown = format!("{error} {error:?} {redlock:?}");
        assert!(!shown.contains("s3cret"), "{shown}");
        if words.iter().all(|word| shown.contains(word)) { Ok(()) } else { Err(shown) }
    })
    .await;
}

fn plain(server: Server) -> Redlock {
    let often = Duration::from_millis(20);
    let config = Config::servers([server])
        .key_prefix("")
        .safety(Safety::Plain)
        .server_deadline(Duration::from_secs(2))
        .reconnection_interval(often, often);
    Redlock::new(config.build().unwrap())
}

#[tokio::test]
async fn the_provider_is_called_again_after_the_server_refused_its_credentials() {
    let server = RedisServer::options().password("s3cret-new").start().await;
    let password = Arc::new(Mutex::new("s3cret-old"));
    let provided = Arc::clone(&password);
    let redlock = plain(at(&server).credentials(move || {
        let credentials = Credentials::new(*provided.lock());
        async { Ok::<_, io::Error>(credentials) }
    }));

    is_refused(&redlock, &["authentication failed", "provider is called again", "WRONGPASS"]).await;

    *password.lock() = "s3cret-new";
    all_answer(&redlock).await;
    assert_eq!(redlock.lock("order").await.unwrap().release().await, Released::Released);
}

#[tokio::test]
async fn the_error_of_a_lock_has_the_reason_why_there_are_no_credentials() {
    let server = RedisServer::start().await;
    let failing = at(&server)
        .credentials(async || Err::<Credentials, _>(io::Error::other("the vault is sealed")));
    let reason = "the credentials provider failed: the vault is sealed";
    is_refused(&plain(failing), &[reason]).await;

    let panicking = at(&server).credentials(|| -> Ready<Result<Credentials, io::Error>> {
        panic!("the token s3cret is malformed")
    });
    is_refused(&plain(panicking), &["the credentials provider panicked"]).await;

    let silent = plain(at(&server).credentials(pending::<Result<Credentials, io::Error>>));
    is_refused(&silent, &["the credentials provider has not answered"]).await;
    is_refused(&silent, &["the credentials provider did not answer within 5s"]).await;
}

#[tokio::test]
async fn the_end_of_a_runtime_releases_keys_over_a_new_connection_with_credentials() {
    let server = RedisServer::options().password("s3cret").start().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password");
    std::fs::write(&path, "s3cret").unwrap();
    // The runtime waits only a quarter of a second.
    let clock = SlowClock::build();
    let logins = [
        ("REDLOCK_PASSWORD_FILE", path.to_str().unwrap()),
        ("REDLOCK_PROVIDED_PASSWORD", "s3cret"),
    ];

    for (variable, value) in logins {
        let mut main = clock.command(env!("CARGO_BIN_EXE_exit_with_lock"));
        // Nothing runs on this runtime after `main`, so its end has to send the release.
        main.args(["current_thread", "drop", "plain"]).env(variable, value);
        let ended = main.arg(format!("redis://127.0.0.1:{}", server.port())).output().unwrap();
        assert!(ended.status.success(), "{variable}: {ended:?}");
        assert_eq!(server.keys().await, [""; 0], "{variable}");
    }
}
