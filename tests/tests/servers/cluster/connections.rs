//! Connections to a Redis Cluster: its URL, logins, TLS, the check of the owner, and rings of
//! clusters.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use redlock_core::__private::KeyReader;
use redlock_core::config::{
    CheckPolicy, ConfigBuilder, Credentials, Group, Safety, Server, ServerCheck,
};
use redlock_core::locks::Released;
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{
    HANG, Log, Optional, RedisCluster, RedisServer, all_answer, all_vote, eventually,
    guarded_config, needs, own_process, plain_config, provision,
};
use tracing::Level;

const USERS: &str = include_str!("../../../../deploy/docker/users.acl");

/// The prefix of a cluster by default.
const DEFAULT: &str = "{locks}:";

fn redlock(config: ConfigBuilder) -> Redlock {
    Redlock::new(config.build().unwrap())
}

async fn locks_and_releases(redlock: &Redlock) {
    let guard = redlock.lock("order").wait(HANG).await.unwrap();
    assert_eq!(guard.release().await, Released::Released);
}

/// Waits until a lock fails with this text in its error, and returns the error.
async fn refused_with(redlock: &Redlock, key: &str, part: &str) -> String {
    eventually(HANG, part, async || {
        let error = redlock.try_lock(key).await.expect_err("no lock is granted").to_string();
        if error.contains(part) { Ok(error) } else { Err(error) }
    })
    .await
}

/// The facts that `redlock doctor` prints.
async fn facts(redlock: &Redlock) -> Vec<(&'static str, String)> {
    eventually(HANG, "the facts", async || {
        let mut reader = KeyReader::connect(redlock.config()).await.remove(0).remove(0).ok()?;
        reader.facts(redlock.config()).await.ok()
    })
    .await
}

/// The number of connections whose last command was this one.
async fn connections_after(server: &RedisServer, command: &str) -> usize {
    let clients: String = server.try_run("CLIENT LIST").await.unwrap();
    clients.matches(&format!(" cmd={command} ")).count()
}

#[tokio::test]
async fn locks_of_both_modes_are_on_the_owner_of_the_slot_of_their_prefix() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    for (safety, set, prefix) in
        [(Safety::Guarded, "", DEFAULT), (Safety::Plain, "eu:{app}:", "eu:{app}:")]
    {
        // The seeds are no part of the fingerprint.
        let [one, other] = [0, 1].map(|seed| {
            redlock(guarded_config([cluster.url_with_seeds([seed])]).safety(safety).key_prefix(set))
        });
        provision(&one).await;
        all_vote(&other).await;

        let guard = one.lock("order:{7}").wait(HANG).await.unwrap();
        let owner = &cluster[cluster.owner(prefix).await];
        assert!(owner.keys().await.contains(&format!("{prefix}order:{{7}}")));
        assert_eq!(other.try_lock("order:{7}").await.unwrap_err().kind(), ErrorKind::Contended);

        let token = guard.fencing_token();
        assert_eq!(guard.release().await, Released::Released);

        let next = other.lock("order:{7}").wait(HANG).await.unwrap();
        assert_eq!(next.fencing_token() > token, safety == Safety::Guarded);
    }
}

/// While no majority of the primaries answers, no lock is granted or renewed.
#[tokio::test]
async fn a_seed_may_be_down_or_a_replica_and_the_primaries_may_change() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::options().replicas(1).start().await;
    let owner = cluster.owner(DEFAULT).await;
    let other = (owner + 1) % 3;
    let third = (owner + 2) % 3;
    let down = cluster.replica_of(owner).await;
    let seed = cluster.replica_of(other).await;
    cluster.kill(down);
    let redlock = redlock(plain_config([cluster.url_with_seeds([down, seed])]));
    locks_and_releases(&redlock).await;

    let promoted = cluster.replica_of(third).await;
    cluster.fail_over(promoted).await;
    eventually(HANG, "the check to move to the new primary", async || {
        connections_after(&cluster[promoted], "cluster|nodes").await == 1
            && connections_after(&cluster[third], "cluster|nodes").await == 0
    })
    .await;

    // The owner and the new primary are the only majority that is left.
    for node in [seed, other, third] {
        cluster.kill(node);
    }
    cluster[owner].run(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    locks_and_releases(&redlock).await;
    cluster.kill(promoted);

    eventually(HANG, "the locks to stop without a majority", async || {
        let error = redlock.try_lock("order").await.err().map(|error| error.to_string());
        error.is_some_and(|error| error.contains("no majority of the primaries"))
    })
    .await;
}

#[tokio::test]
async fn the_documented_user_locks_over_tls_on_the_announced_host_names() {
    needs(Optional::Redis7);
    let locker = USERS.lines().find_map(|line| line.strip_prefix("user locker on >change-me "));
    let options = RedisCluster::options().tls().user("locker", "s3cret", locker.unwrap());
    let named = options.server(|node| node.config("cluster-announce-hostname", "localhost"));
    let cluster = named.start().await;
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&password, "s3cret\n").unwrap();
    let seed = cluster.address(0);
    let ca = cluster.ca_path().display();
    let url = format!("rediss+cluster://locker@{seed}?ca={ca}");
    let from_file = Server::from(format!("{url}&password_file={}", password.path().display()));
    let provided = Server::from(&url).credentials(async || {
        Ok::<_, Infallible>(Credentials::new("s3cret").expires_in(Duration::from_secs(1)))
    });

    let owner = cluster.owner("{locks}:").await;
    for server in [from_file, provided] {
        let redlock = redlock(guarded_config([server]).key_prefix("{locks}:"));
        provision(&redlock).await;
        locks_and_releases(&redlock).await;
        let expected = ("owner", format!("localhost:{}", cluster[owner].port()));
        eventually(HANG, "the host name of the owner", async || {
            facts(&redlock).await.contains(&expected)
        })
        .await;
    }

    let wrong = redlock(plain_config([Server::from(&url).auth("s3cret!")]));
    assert!(!refused_with(&wrong, "order", "authentication failed").await.contains("s3cret"));
    cluster[0].run(&["ACL", "SETUSER", "locker", "-cluster|nodes"]).await;
    let limited = redlock(plain_config([Server::from(&url).auth("s3cret")]));
    refused_with(&limited, "order", "grant it +cluster|nodes").await;
}

#[tokio::test]
async fn a_node_that_announces_only_an_ip_address_may_have_the_certificate_of_a_seed() {
    needs(Optional::Redis7);
    let options = RedisCluster::options().tls().shards(1);
    let cluster = options.server(|node| node.config("bind", "127.0.0.1 127.0.0.2")).start().await;
    // The certificate has `localhost` and 127.0.0.1.
    cluster[0].config_set("cluster-announce-ip", "127.0.0.2").await;
    let port = cluster[0].port();
    let ca = cluster.ca_path().display();
    let url = format!("rediss+cluster://localhost:{port}?ca={ca}");
    let redlock = redlock(plain_config([url]));

    locks_and_releases(&redlock).await;
    let facts = facts(&redlock).await;

    assert!(facts.contains(&("owner", format!("127.0.0.2:{port}"))), "{facts:?}");
}

#[tokio::test]
async fn a_dead_shard_stops_all_locks_under_full_coverage_and_facts_and_error_name_the_setting() {
    needs(Optional::Redis7);
    const SETTING: &str = "cluster-require-full-coverage";
    let cluster = RedisCluster::options().full_coverage().start().await;
    let other = (cluster.owner(DEFAULT).await + 1) % 3;
    let redlock = redlock(guarded_config([cluster.url()]));
    provision(&redlock).await;

    let facts = facts(&redlock).await;
    assert!(facts.iter().any(|(_, fact)| fact.contains(SETTING)), "{facts:?}");

    cluster.kill(other);
    cluster.set_node_timeout(Duration::from_secs(2)).await;
    eventually(HANG, "the locks to stop", async || {
        let error = redlock.try_lock("during").await.err().map(|error| error.to_string());
        if error.as_ref().is_some_and(|error| error.contains(SETTING)) {
            Ok(())
        } else {
            Err(format!("{error:?}"))
        }
    })
    .await;
    cluster.restart(other).await;
    cluster.settle().await;
    cluster.set_node_timeout(HANG).await;
    locks_and_releases(&redlock).await;
}

/// A node of a cluster is refused under a `redis://` URL.
#[tokio::test]
async fn the_error_for_the_wrong_kind_of_url_has_the_right_one() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::options().shards(1).replicas(1).password("s3cret").start().await;

    // From Valkey 9 on, a cluster can have databases, and a node only says that it lacks this one.
    let refusal = cluster[0].try_run::<()>("SELECT 1").await.unwrap_err();
    let has_databases = refusal.to_string().contains("out of range");
    for (node, database) in [(0, ""), (1, ""), (0, "1")] {
        let single = redlock(guarded_config([cluster.node_url(node) + database]));
        if has_databases && database == "1" {
            let error = refused_with(&single, "order", "database 1 can't be selected").await;
            assert!(error.contains("out of range") && !error.contains("s3cret"), "{error}");
            continue;
        }
        let url = format!("use redis+cluster://{} as the only server", cluster.address(node));
        let error = refused_with(&single, "order", &url).await;
        assert!(error.contains("the same login") && !error.contains("s3cret"), "{error}");
    }
    let unchecked = plain_config([cluster.node_url(0)]).key_prefix("{app}:");
    locks_and_releases(&redlock(unchecked.check(ServerCheck::Mode, CheckPolicy::Warn))).await;

    let server = RedisServer::start().await;
    let address = format!("127.0.0.1:{}", server.port());
    let no_cluster = redlock(plain_config([format!("redis+cluster://{address}")]));
    refused_with(&no_cluster, "order", &format!("use redis://{address}")).await;
}

#[tokio::test]
async fn all_connections_of_a_process_share_one_check_that_ends_with_them() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let owner = &cluster[cluster.owner(DEFAULT).await];
    let config = plain_config([cluster.url()]).pool_size(4).build().unwrap();
    let [holder, waiter] = [(); 2].map(|()| Redlock::new(config.clone()));
    let guard = holder.lock("order").wait(HANG).await.unwrap();
    let mut reader = KeyReader::connect(&config).await.remove(0).remove(0).unwrap();
    // Until its first command, it looks like a connection of the check.
    reader.token(b"{locks}:order").await.unwrap();
    let checks = async || {
        let mut checks = Vec::new();
        for node in cluster.iter() {
            checks.push(connections_after(node, "cluster|nodes").await);
        }
        checks
    };

    let counting = eventually(HANG, "a watcher, and one check on each primary", async || {
        let watchers = connections_after(owner, "pttl").await;
        let checks = checks().await;
        if watchers == 1 && checks == [1; 3] {
            Ok(())
        } else {
            Err(format!("{watchers}, {checks:?}"))
        }
    });
    tokio::select! {
        () = counting => {}
        locked = waiter.lock("order").wait(2 * HANG).into_future() => panic!("{locked:?}"),
    }
    assert_eq!(guard.release().await, Released::Released);

    drop((holder, waiter, reader));
    eventually(HANG, "the check to end", async || checks().await == [0; 3]).await;
    locks_and_releases(&Redlock::new(config)).await;
}

#[tokio::test]
async fn a_lock_on_a_cluster_is_renewed_while_the_runtime_is_blocked() {
    needs(Optional::Redis7);
    let cluster = RedisCluster::start().await;
    let ttl = Duration::from_secs(5);
    let redlock = redlock(Config::servers([cluster.url()]).key_prefix("").max_ttl(ttl));
    provision(&redlock).await;

    let guard = redlock.lock("order").wait(HANG).await.unwrap();
    let owner = redis::Client::open(cluster.node_url(cluster.owner(DEFAULT).await)).unwrap();
    let mut owner = owner.get_connection().unwrap();
    // Blocks the only thread of the runtime, for longer than a lease and than a confirmation of the
    // owner.
    let blocked_at = Instant::now();

    while blocked_at.elapsed() < ttl + Duration::from_secs(2) {
        let is_locked: bool = redis::cmd("EXISTS").arg("{locks}:order").query(&mut owner).unwrap();
        assert!(is_locked, "after {:?}", blocked_at.elapsed());
        std::thread::sleep(Duration::from_millis(100));
    }

    assert_eq!(guard.release().await, Released::Released);
}

#[tokio::test]
async fn a_cluster_of_one_shard_with_a_replica_logs_one_warning() {
    own_process!();
    needs(Optional::Redis7);
    let log = Log::listen(Level::WARN);
    let one_shard = || RedisCluster::options().shards(1);
    let (alone, replicated) = tokio::join!(one_shard().start(), one_shard().replicas(1).start());

    locks_and_releases(&redlock(plain_config([alone.url()]))).await;
    assert_eq!(log.lines("has one shard"), [""; 0]);

    let redlock = redlock(plain_config([replicated.url()]).pool_size(4));
    locks_and_releases(&redlock).await;
    replicated[0].run(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    all_answer(&redlock).await;
    assert_eq!(log.lines("has one shard").len(), 1, "{}", log.text());
}

#[tokio::test]
async fn clusters_are_the_groups_of_a_ring_and_refuse_a_process_that_confuses_them() {
    needs(Optional::Redis7);
    let one_shard = || RedisCluster::options().shards(1).start();
    let (eu, us) = tokio::join!(one_shard(), one_shard());
    let ring = |eu: &RedisCluster, us: &RedisCluster| {
        let groups = [Group::named("eu", [eu.url()]), Group::named("us", [us.url()])];
        redlock(Config::cluster(groups).key_prefix("").ttl(HANG).max_ttl(HANG))
    };
    let right = ring(&eu, &us);
    provision(&right).await;

    for (key, cluster) in [("order:1001", &eu), ("order:44", &us)] {
        let _guard = right.lock(key).wait(HANG).await.unwrap();
        assert_eq!(cluster[0].keys().await, [format!("{DEFAULT}{key}")]);
        refused_with(&ring(&us, &eu), key, "CONFIG the server is used by processes").await;
    }

    let both = format!("redis+cluster://{},{}", eu.address(0), us.address(0));
    let mixed = redlock(plain_config([both]).key_prefix("{other}:"));
    eventually(HANG, "the seeds to be compared", async || {
        let error = mixed.try_lock("order").await.err().map(|error| error.to_string());
        error.is_some_and(|error| error.contains("its seeds belong to different clusters"))
    })
    .await;
}
