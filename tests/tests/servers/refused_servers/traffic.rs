//! What a server receives while it is refused.

use std::time::Duration;

use redlock_core::Redlock;
use redlock_core::status::ServerAnswer;
use redlock_tests::{HANG, Optional, RedisServer, eventually, guarded_config, needs, provision};

/// The handshakes, the logins and the bytes that a server has received.
async fn received(server: &RedisServer) -> [u64; 3] {
    let info: String = server.try_run("INFO stats").await.unwrap();
    let bytes = info.lines().find_map(|line| line.strip_prefix("total_net_input_bytes:"));
    let commands = server.command_stats().await;
    [commands["client|id"], commands["hello"], bytes.unwrap().parse().unwrap()]
}

#[tokio::test]
async fn a_refused_server_gets_one_small_connection_per_attempt_and_votes_when_it_is_mended() {
    needs(Optional::Redis7); // Redis 6.2 names no subcommands
    let primary = RedisServer::start().await;
    let port = primary.port().to_string();

    for (spoil, mend) in [
        (&["REPLICAOF", "127.0.0.1", &port][..], &["REPLICAOF", "NO", "ONE"][..]),
        (&["ACL", "SETUSER", "default", "-pexpire"], &["ACL", "SETUSER", "default", "+pexpire"]),
    ] {
        let server = RedisServer::start().await;
        let soon = Duration::from_millis(10);
        let config = guarded_config([server.url()]).reconnection_interval(soon, soon);
        let redlock = Redlock::new(config.build().unwrap());
        provision(&redlock).await;
        server.run(spoil).await;
        server.run(&["CLIENT", "KILL", "TYPE", "normal"]).await;
        let after = async |handshakes: u64| {
            eventually(HANG, "further attempts", async || {
                Some(received(&server).await).filter(|now| now[0] >= handshakes)
            })
            .await
        };
        let before = after(received(&server).await[0] + 3).await;
        let now = after(before[0] + 30).await;
        let [attempts, logins, bytes] = [0, 1, 2].map(|count| now[count] - before[count]);

        let shown = format!("{spoil:?}: {attempts} attempts, {logins} logins, {bytes} bytes");

        assert!(logins < 2 * attempts, "{shown}");
        assert!(bytes < 5_000 * attempts, "{shown}");

        server.run(mend).await;
        // A former replica is in quarantine.
        eventually(HANG, "the server to be accepted", async || {
            let Err(error) = redlock.try_lock("order").await else { return true };
            matches!(error.servers()[0].answer, ServerAnswer::Quarantined { .. })
        })
        .await;
    }
}
