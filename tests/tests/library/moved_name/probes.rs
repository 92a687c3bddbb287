//! After a name has moved, a process asks the servers at both addresses who they are.

use redlock_tests::{HANG, LONG_TTL, eventually, guarded_config, plain_config};

use super::{Pair, REPLICA, Reply, Resolver, connected};

async fn move_name(resolver: &Resolver, pair: &Pair) {
    resolver.answer(Reply::OneOf(&[REPLICA]));
    eventually(HANG, "the process to leave", async || pair.relay.connections() == 0).await;
}

#[tokio::test]
async fn a_process_leaves_the_previous_primary_even_if_one_of_the_servers_does_not_identify_itself()
{
    let leaves = async |host: &str, is_previous: bool| {
        let pair = Pair::without_replication().await;
        let resolver = Resolver::of(host);
        let redlock = connected(plain_config(pair.url(host))).await;
        pair.replica.set_foreign("seat", "another process", LONG_TTL).await;
        let silent = if is_previous { &pair.primary } else { &pair.replica };
        silent.run(&["ACL", "SETUSER", "default", "-info"]).await;
        move_name(&resolver, &pair).await;
        assert!(redlock.try_lock("seat").await.is_err(), "two holders at {host}");
    };
    tokio::join!(leaves("silent-previous.test", true), leaves("silent-next.test", false));
}

#[tokio::test]
async fn a_lock_is_set_again_on_the_new_primary_once_the_previous_one_answers_as_a_replica() {
    let pair = Pair::start().await;
    let resolver = Resolver::of("demoted.test");
    let ttl = LONG_TTL;
    let holder = connected(guarded_config(pair.url("demoted.test")).max_ttl(2 * ttl)).await;
    pair.replica.promote().await;
    let held = holder.lock("seat").wait(HANG).await.unwrap();
    move_name(&resolver, &pair).await;
    let is_connected =
        async || holder.try_lock("other").await.is_err_and(|error| error.is_quarantined());
    eventually(HANG, "the new primary", is_connected).await;
    assert!(held.extend(ttl).await.is_err(), "the previous primary may still grant locks");

    pair.primary.run(&["REPLICAOF", "127.0.0.1", &pair.replica.port().to_string()]).await;
    eventually(HANG, "an extension", async || {
        // Only a new connection asks the previous primary.
        let kill = redis::cmd("CLIENT").arg(&["KILL", "TYPE", "normal"]).clone();
        kill.exec_async(&mut pair.replica.connection().await).await.unwrap();
        eventually(HANG, "a new connection", is_connected).await;
        held.extend(ttl).await
    })
    .await;
}
