//! Processes of each released version and of this one, on the same servers.
//!
//! `scripts/build-released` builds their programs beforehand, so that no compiler runs beside these
//! tests.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use redlock_core::Redlock;
use redlock_tests::{
    CounterResets, Event, Fleet, HANG, History, RedisServer, check, check_tokens, clean_command,
    eventually, plain_config,
};
use tempfile::TempDir;

/// Creates a module of tests for each release. Two tests run for every release. A `+` adds a
/// further test, which older releases can't pass.
macro_rules! releases {
    ($($version:ident: $commit:literal $(+ $further:ident)*,)*) => {
        $(mod $version {
            pub(super) const COMMIT: &str = $commit;

            tests!(take_over_the_servers_of_each_other, exclude_each_other $(, $further)*);
        })*
    };
}

/// Creates a test for each function, which calls it with the program of the module's release.
macro_rules! tests {
    ($($function:ident),*) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "needs the programs of scripts/build-released: run by .ci/full"]
            async fn $function() {
                super::$function(&super::released(COMMIT)).await;
            }
        )*
    };
}

// `scripts/build-released` reads the commits from these lines. `.ci/run` takes 0.2.0, 0.2.7 and the
// last line, so add a new release at the end.
releases! {
    version_0_2_0: "d5efa79",
    version_0_2_1: "5f2d8eb",
    version_0_2_2: "3317d7b" + exclude_each_other_through_evictions,
    version_0_2_3: "f3b14870" + exclude_each_other_through_evictions,
    version_0_2_4: "cc9ef387" + exclude_each_other_through_evictions,
    version_0_2_5: "befa7a87" + exclude_each_other_through_evictions,
    version_0_2_6: "8fcd7ee1" + exclude_each_other_through_evictions,
    version_0_2_7: "fab66fd7" + exclude_each_other_through_evictions,
    version_0_2_8: "3d288785" + exclude_each_other_through_evictions,
    version_0_2_9: "0acdd6f2" + exclude_each_other_through_evictions,
    version_0_2_10: "272f8fa6" + exclude_each_other_through_evictions,
    version_0_2_11: "e8a78245" + exclude_each_other_through_evictions,
    version_0_2_12: "d45cfa77" + exclude_each_other_through_evictions,
    version_0_2_13: "4cdc284d" + exclude_each_other_through_evictions,
    version_0_2_14: "752b3228" + exclude_each_other_through_evictions,
    version_0_2_15: "f16f2156" + exclude_each_other_through_evictions,
    version_0_2_16: "c7022488" + exclude_each_other_through_evictions,
    version_0_2_17: "790ea453" + exclude_each_other_through_evictions,
    version_0_2_18: "953c1537" + exclude_each_other_through_evictions,
    version_0_2_19: "3e47940c" + exclude_each_other_through_evictions,
    version_0_2_20: "bc13667a" + exclude_each_other_through_evictions,
    version_0_2_21: "ce9669d9" + exclude_each_other_through_evictions,
    version_0_2_22: "2fbcc8b4" + exclude_each_other_through_evictions,
}

/// The holds of a process that show that it is at work.
const SOME: usize = 5;

/// The `peer` program, built with this version of the library.
const CURRENT: &str = env!("CARGO_BIN_EXE_peer");

/// The `peer` program, built with the library of this commit.
fn released(commit: &str) -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap();
    let program = target.join(format!("released/debug/peer-{commit}"));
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
        let history = File::create(histories.path().join(name)).unwrap();
        let process = clean_command(program)
            .arg(name)
            .args(fleet.urls())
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

async fn take_over_the_servers_of_each_other(released: &Path) {
    let released = ("released", released);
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

async fn exclude_each_other_on(servers: usize, released: &Path) {
    let fleet = Fleet::start(servers).await;
    let histories = TempDir::new().unwrap();
    let replica = RedisServer::start().await;
    let peers = [
        Peer::start("released", released, &fleet, &histories),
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
async fn exclude_each_other(released: &Path) {
    tokio::join!(exclude_each_other_on(1, released), exclude_each_other_on(3, released));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the programs of scripts/build-released: run by .ci/run"]
async fn a_waiting_reader_of_version_0_2_7_is_not_taken_for_a_writer() {
    let fleet = Fleet::start(1).await;
    let histories = TempDir::new().unwrap();
    let process = || Redlock::new(plain_config(fleet.urls()).build().unwrap());
    let ours = process();
    let theirs = process();
    let mut held = Vec::new();
    for _ in 0..32 {
        held.push(theirs.lock("catalog").read().wait(HANG).await.unwrap());
    }
    let reader = Peer::start("--read", &released(version_0_2_7::COMMIT), &fleet, &histories);
    let has_its_turn = async || fleet[0].get("catalog#w").await.is_some();

    eventually(HANG, "the reader to lock the writer key", has_its_turn).await;
    // It is killed, so it keeps that key and takes no slot.
    drop(reader);
    held.pop().unwrap().release().await;
    for _ in 0..20 {
        ours.try_lock("catalog").read().await.unwrap().release().await;
    }

    assert!(has_its_turn().await);
}

/// Version 0.2.2 writes no entries. If it uses a full cache, no process gets new locks until one
/// `max_ttl` after it has left.
async fn exclude_each_other_through_evictions(released: &Path) {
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
    // It arrives while locks have entries, and before version 0.2.3 has no entries for its own.
    let released = Peer::start("released", released, &fleet, &histories);
    for _ in 0..2 {
        released.works("between evictions").await;
        for _ in 0..50 {
            fleet[0].evict_all().await;
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    }
    released.stop();
    works_during_evictions(&current, "after the released one has left").await;
    current.stop();
    assert_exclusive(&histories);
}
