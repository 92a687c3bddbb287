//! Processes of the last release and of this version, on the same servers.
//!
//! `scripts/build-released` builds the released program beforehand, so that no compiler runs beside
//! these tests.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use redlock_tests::{
    CounterResets, Event, Fleet, HANG, History, Proxy, RedisServer, check, check_tokens,
    clean_command, eventually,
};
use tempfile::TempDir;

/// The holds of a process that show that it is at work.
const SOME: usize = 5;

/// The `peer` program, built with this version of the library.
const CURRENT: &str = env!("CARGO_BIN_EXE_peer");

/// The `peer` program of the last release.
fn released() -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap();
    let program = target.join("released/debug/peer");
    assert!(program.exists(), "{} is missing: run scripts/build-released", program.display());
    program
}

/// A process that locks until it is stopped, and its history.
struct Peer<'a> {
    name: &'static str,
    process: Child,
    histories: &'a TempDir,
}

impl<'a> Peer<'a> {
    fn start(name: &'static str, program: &Path, fleet: &Fleet, histories: &'a TempDir) -> Self {
        Self::start_at(name, program, fleet.urls(), histories)
    }

    fn start_at(
        name: &'static str,
        program: &Path,
        urls: Vec<String>,
        histories: &'a TempDir,
    ) -> Self {
        let history = File::create(histories.path().join(name)).unwrap();
        let process = clean_command(program)
            .arg(name)
            .args(urls)
            .stdin(Stdio::piped())
            .stdout(history)
            .spawn()
            .unwrap();
        Self { name, process, histories }
    }

    fn holds(&self) -> usize {
        // The last line may be incomplete.
        let history = History::read(&self.histories.path().join(self.name));
        let events = history.map(|history| history.events()).unwrap_or_default();
        events.iter().filter(|event| matches!(event, Event::Acquired { .. })).count()
    }

    /// Waits until the process has locked some more keys.
    async fn works(&self, when: &str) {
        let before = self.holds();
        let what = format!("locks of the {} version {when}", self.name);
        eventually(HANG, &what, async || self.holds() >= before + SOME).await;
    }

    /// Stops the process, and waits until it has released its locks.
    fn stop(mut self) {
        drop(self.process.stdin.take());
        assert!(self.process.wait().unwrap().success(), "the {} version failed", self.name);
    }
}

impl Drop for Peer<'_> {
    fn drop(&mut self) {
        // It has ended already, unless the test failed.
        let _ended = self.process.kill();
        let _status = self.process.wait();
    }
}

/// The identifier of the time since the last loss of data, under which the votes of a server count.
async fn incarnation(server: &RedisServer) -> String {
    let mut connection = server.connection().await;
    let mut get = redis::cmd("HGET");
    get.arg("{redlock}:node").arg("id").query_async(&mut connection).await.unwrap()
}

fn assert_exclusive(histories: &TempDir) {
    let history = History::read_all(histories.path()).unwrap();
    check(&history).assert_exclusive();
    // Both processes have the same clock, so it orders the tokens after a loss of all counters.
    let tokens = check_tokens(&history, &CounterResets::default());
    assert_eq!(tokens.duplicates, []);
    assert_eq!(tokens.regressions, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the programs of scripts/build-released: run by .ci/run"]
async fn each_version_takes_over_the_servers_of_the_other() {
    let program = released();
    let released = ("released", program.as_path());
    let current = ("current", Path::new(CURRENT));
    for (servers, pair) in [(1, [released, current]), (3, [current, released])] {
        for [(first, opener), (second, follower)] in [pair, [pair[1], pair[0]]] {
            let fleet = Fleet::start(servers).await;
            let histories = TempDir::new().unwrap();
            let peer = Peer::start(first, opener, &fleet, &histories);
            peer.works("on new servers").await;
            peer.stop();
            let opened = incarnation(&fleet[0]).await;
            let peer = Peer::start(second, follower, &fleet, &histories);
            peer.works("on the servers of the other version").await;
            peer.stop();
            assert_eq!(incarnation(&fleet[0]).await, opened, "a quarantine after {first}");
            assert_exclusive(&histories);
        }
    }
}

async fn exclude_each_other_on(servers: usize) {
    let fleet = Fleet::start(servers).await;
    let histories = TempDir::new().unwrap();
    let replica = RedisServer::start().await;
    let peers = [
        Peer::start("released", &released(), &fleet, &histories),
        Peer::start("current", Path::new(CURRENT), &fleet, &histories),
    ];
    let work = async |when: &str| {
        for peer in &peers {
            peer.works(when).await;
        }
    };
    work("at first").await;
    fleet.restart(0).await;
    work("after a restart").await;
    fleet[0].run(&["FLUSHALL"]).await;
    work("after a loss of data").await;
    replica.follow(fleet[0].port()).await;
    work("with a replica").await;
    fleet[0].run(&["FLUSHALL"]).await;
    fleet.restart(0).await;
    work("after two losses").await;
    peers.into_iter().for_each(Peer::stop);
    assert_exclusive(&histories);
}

/// Both runs spend their time in quarantines, so they run at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the programs of scripts/build-released: run by .ci/run"]
async fn both_versions_exclude_each_other() {
    tokio::join!(exclude_each_other_on(1), exclude_each_other_on(3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the programs of scripts/build-released: run by .ci/run"]
async fn both_versions_exclude_each_other_through_evictions() {
    let server = RedisServer::options().maxmemory(32 << 20, "volatile-lru");
    let fleet = Fleet::start_with(1, server).await;
    let histories = TempDir::new().unwrap();
    let evict = async || {
        loop {
            fleet[0].evict_all().await;
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    let works_during_evictions = async |peer: &Peer<'_>, when| {
        tokio::select! {
            () = peer.works(when) => {}
            () = evict() => {}
        }
        fleet[0].config_set("maxmemory", "32mb").await;
    };
    let current = Peer::start("current", Path::new(CURRENT), &fleet, &histories);
    current.works("at first").await;
    works_during_evictions(&current, "on a full cache").await;
    // It arrives while locks have entries.
    let released = Peer::start("released", &released(), &fleet, &histories);
    works_during_evictions(&released, "beside the current one").await;
    works_during_evictions(&current, "beside the released one").await;
    released.stop();
    works_during_evictions(&current, "after the released one has left").await;
    current.stop();
    assert_exclusive(&histories);
}

/// One process follows the address to the new primary. The other one stays with the previous primary
/// while its new connections are refused. Each is given as its name and its program.
async fn fail_over_between(follower: (&'static str, &Path), straggler: (&'static str, &Path)) {
    let options = RedisServer::options().config("repl-diskless-sync-delay", "0");
    let servers = Fleet::start_with(2, options).await;
    servers[1].follow(servers[0].port()).await;
    let address = Proxy::in_front_of(&servers[0]).await;
    let cut_off = Proxy::in_front_of(&servers[0]).await;
    let histories = TempDir::new().unwrap();
    let follower = Peer::start_at(follower.0, follower.1, vec![address.url()], &histories);
    let straggler = Peer::start_at(straggler.0, straggler.1, vec![cut_off.url()], &histories);
    follower.works("at first").await;
    straggler.works("at first").await;

    cut_off.refuse().await;
    straggler.works("while its new connections fail").await;

    servers[1].promote().await;
    address.lead_to(&[&servers[1]]).await;
    follower.works("on the new primary").await;
    follower.works("while the other version is cut off").await;

    cut_off.lead_new_connections_to(&[&servers[1]]);
    cut_off.accept().await;
    straggler.works("on the new primary").await;

    follower.stop();
    straggler.stop();
    assert_exclusive(&histories);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the programs of scripts/build-released: run by .ci/run"]
async fn both_versions_exclude_each_other_through_a_failover_behind_a_fixed_address() {
    let program = released();
    let released = ("released", program.as_path());
    let current = ("current", Path::new(CURRENT));

    tokio::join!(fail_over_between(released, current), fail_over_between(current, released));
}
