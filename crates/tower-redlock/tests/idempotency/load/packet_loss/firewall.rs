//! A firewall in a network namespace that has only a loopback interface.

use std::{env, fs, thread};

use redlock_tests::clean_command;

/// Set in the process that runs in the namespace.
const INSIDE: &str = "PACKET_LOSS_INSIDE";

/// Packets are dropped as they arrive, so their sender gets no error. A flow is known by the port
/// of its client.
const TABLE: &str = "table ip test {
    set known { type inet_service; flags dynamic; }
    chain input { type filter hook input priority 0; }
    chain faults { type filter hook input priority 1; }
}";

pub(super) struct Firewall(());

impl Firewall {
    /// Runs the current test again in a new namespace. Returns the firewall there, and `None` here
    /// after that run has passed.
    pub(super) fn in_own_network() -> Option<Self> {
        if env::var_os(INSIDE).is_none() {
            let mut unshare = clean_command("unshare");
            // PostgreSQL refuses to run as root.
            unshare.args(["--net", "--map-user=1", "--map-group=1", "--keep-caps"]);
            unshare.arg(env::current_exe().unwrap()).arg(thread::current().name().unwrap());
            let output = unshare.args(["--exact", "--ignored", "--nocapture"]).env(INSIDE, "1");
            let output = output.stderr(std::io::stderr()).output().unwrap();
            let summary = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success() && summary.contains(" 1 passed"), "{summary}");
            return None;
        }
        let routes = fs::read_to_string("/proc/net/route").unwrap();
        assert!(routes.lines().count() <= 1, "this is not a new namespace");
        run("ip", &["link", "set", "lo", "up"]);
        nft(TABLE);
        Some(Self(()))
    }
}

#[expect(clippy::unused_self, reason = "`self` proves that the process has its own network")]
impl Firewall {
    /// Drops a random share of the packets to and from this port.
    pub(super) fn lose(&self, port: u16, percent: u8) {
        for side in ["sport", "dport"] {
            let share = format!("numgen random mod 100 < {percent}");
            nft(&format!("add rule test faults tcp {side} {port} {share} drop"));
        }
    }

    /// Drops all packets to this port.
    pub(super) fn cut_off(&self, port: u16) {
        nft(&format!("add rule test faults tcp dport {port} drop"));
    }

    /// Lets replies from this port pass only in flows that begin from now on.
    pub(super) fn track_flows(&self, port: u16) {
        nft(&format!(
            "add rule test input tcp dport {port} tcp flags syn add @known {{ tcp sport }}
             add rule test input tcp sport {port} tcp dport != @known drop"
        ));
    }

    pub(super) fn forget_all_flows(&self) {
        nft("flush set test known");
    }

    /// Forgets each flow that sends PostgreSQL's message `Sync` alone, which is SQLx's ping.
    pub(super) fn forget_flows_that_ping(&self) {
        nft("add rule test faults @th,256,40 0x5300000004 delete @known { tcp sport }");
    }

    /// Drops the packets that are sent from this port, also after [`recover`](Self::recover).
    pub(super) fn mute(&self, port: u16) {
        nft(&format!("add rule test input tcp sport {port} drop"));
    }

    pub(super) fn unmute_all(&self) {
        nft("flush chain test input");
    }

    /// Causes no further faults. Forgotten flows stay forgotten.
    pub(super) fn recover(&self) {
        nft("flush chain test faults");
    }
}

fn nft(commands: &str) {
    run("nft", &[commands]);
}

fn run(program: &str, arguments: &[&str]) {
    let path = format!("{}:/usr/sbin", env::var("PATH").unwrap());
    let status = clean_command(program).env("PATH", path).args(arguments).status().unwrap();
    assert!(status.success(), "{program} {arguments:?}");
}
