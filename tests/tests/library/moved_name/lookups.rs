//! What the resolver is asked, and how often.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use redlock_core::__private::KeyReader;
use redlock_core::Redlock;
use redlock_core::config::Server;
use redlock_core::internals::resolve_by;
use redlock_tests::{HANG, Proxy, eventually, free_port, plain_config};
use tokio::net::TcpListener;

use super::{ALIAS, PRIMARY, Pair, REPLICA, Reply, Resolver, connected};

const SOON: Duration = Duration::from_millis(5);

/// A process that connects again and again.
fn restless(server: impl Into<Server>) -> Redlock {
    let config = plain_config([server]).pool_size(4).reconnection_interval(SOON, SOON);
    Redlock::new(config.build().unwrap())
}

#[tokio::test]
async fn a_name_is_looked_up_with_a_final_dot_only_if_it_was_written_with_one() {
    let forms: [fn(&str) -> Server; 6] = [
        |host| format!("redis://{host}:7000/1").into(),
        |host| Server::new(host),
        |host| Server::new(format!("{host}:7000")),
        |host| format!("redis+cluster://{host}").into(),
        |host| format!("redis+sentinel://{host}/main").into(),
        |host| Server::sentinel("main", [Server::new(host)]),
    ];
    for (number, form) in forms.into_iter().enumerate() {
        for (written, other) in [(".", ""), ("", ".")] {
            let name = format!("dot-{number}-{}.test", written.len());
            let resolvers = [written, other].map(|end| Resolver::of(&format!("{name}{end}")));
            resolvers.iter().for_each(|one| one.answer(Reply::Error("Name or service not known")));
            let redlock = restless(form(&format!("{}{written}", name.to_uppercase())));

            redlock.try_lock("seat").await.unwrap_err();
            let [asked, not_asked] = resolvers.map(|resolver| resolver.lookups());

            assert!(asked > 0, "{name}{written}: {asked}, {not_asked}");
            assert_eq!(not_asked, 0, "{name}{written}: {asked}, {not_asked}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_is_looked_up_once_a_second_while_its_server_is_down() {
    let pair = Pair::without_replication().await;
    pair.primary.kill();
    let port = pair.port;
    let is_quiet = async |host: &str, url: String, reply| {
        let resolver = Resolver::of(host);
        let began = Instant::now();
        resolver.answer(reply);
        let processes = [restless(&url), restless(&url)];
        eventually(HANG, host, async || {
            for redlock in &processes {
                redlock.try_lock("seat").await.unwrap_err();
            }
            resolver.lookups() >= 4
        })
        .await;
        let lookups = resolver.lookups() as u64;
        assert!(lookups <= began.elapsed().as_secs() + 1, "{host}: {lookups} lookups");
    };

    let here = Reply::OneOf(&[PRIMARY]);
    tokio::join!(
        is_quiet("down.test", format!("redis://down.test:{port}"), here),
        is_quiet("seed.test", format!("redis+cluster://seed.test:{port}"), here),
        is_quiet("watch.test", format!("redis+sentinel://watch.test:{port}/main"), here),
        is_quiet("gone.test", "redis://gone.test".into(), Reply::Error("Name not known")),
        is_quiet("mute.test", "redis://mute.test".into(), Reply::Error("Try again")),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_connections_share_their_lookups_while_the_resolver_fails() {
    let pair = Pair::without_replication().await;
    let resolver = Resolver::of("shared.test");
    let mut processes = Vec::new();
    for _ in 0..4 {
        processes.push(connected(plain_config(pair.url("shared.test"))).await);
    }

    resolver.answer(Reply::Error("Try again"));
    let began = Instant::now();
    let before = resolver.lookups();
    eventually(HANG, "lookups", async || resolver.lookups() >= before + 4).await;

    assert!(began.elapsed() >= Duration::from_secs(2), "{:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_whose_server_is_down_follows_the_next_answer_of_the_resolver() {
    let pair = Pair::without_replication().await;
    let resolver = Resolver::of("next.test");
    pair.primary.kill();
    let redlock = restless(&pair.url("next.test")[0]);

    redlock.try_lock("seat").await.unwrap_err();
    resolver.answer(Reply::OneOf(&[REPLICA]));
    let _guard = eventually(HANG, "a lock", async || redlock.try_lock("seat").await).await;

    assert!(pair.replica.get("seat").await.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_leads_to_two_servers_in_turn_is_refused() {
    let pair = Pair::without_replication().await;
    Resolver::of("turns.test").answer(Reply::OneOf(&[PRIMARY, REPLICA]));
    // A connection is not refused if the other server takes too long to answer.
    eventually(HANG, "a refusal", async || {
        let redlock = Redlock::new(plain_config(pair.url("turns.test")).build().unwrap());
        let shown = format!("{:?}", redlock.inspect("seat").await);
        if shown.contains("leads to several servers") { Ok(()) } else { Err(shown) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_leads_to_two_distant_servers_in_turn_is_refused() {
    let pair = Pair::without_replication().await;
    let port = free_port().unwrap();
    let mut proxies = Vec::new();
    for (address, server) in [(PRIMARY, &pair.primary), (REPLICA, &pair.replica)] {
        let proxy = Proxy::start_at((address, port), server.port()).await;
        proxy.delay_replies(Duration::from_millis(150));
        proxies.push(proxy);
    }
    // Each try has its own name, so that all of its connections begin with the same answer.
    let tries = AtomicUsize::new(0);

    eventually(HANG, "a refusal", async || {
        let host = format!("distant-{}.test", tries.fetch_add(1, Ordering::Relaxed));
        Resolver::of(&host).answer(Reply::OneOf(&[PRIMARY, REPLICA]));
        // The handshake of a named user is the shortest.
        let config = plain_config([format!("redis://default:any@{host}:{port}")]).pool_size(1);
        let redlock = Redlock::new(config.build().unwrap());
        eventually(HANG, "a connection", async || match redlock.try_lock("seat").await {
            Ok(_) => Ok(false),
            Err(error) if error.is_contended() => Ok(false),
            Err(error) if error.to_string().contains("leads to several servers") => Ok(true),
            Err(error) => Err(error),
        })
        .await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_survey_of_the_doctor_finds_servers_that_a_name_leads_to_in_turn() {
    let pair = Pair::without_replication().await;
    let resolver = Resolver::of("survey.test");
    let config = plain_config(pair.url("survey.test")).build().unwrap();
    let reader = KeyReader::connect(&config).await.remove(0).remove(0).unwrap();

    assert!(!reader.has_several_servers().await);

    resolver.answer(Reply::OneOf(&[PRIMARY, REPLICA]));
    assert!(reader.has_several_servers().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_that_hangs_neither_hides_a_second_server_nor_stops_a_single_one() {
    const HANGING: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 5);
    let pair = Pair::without_replication().await;
    let _hanging = TcpListener::bind((HANGING, pair.port)).await.unwrap();
    let config = |host: &str, second: Ipv4Addr| {
        resolve_by(host, move || Ok([PRIMARY, second, HANGING].map(Into::into).into()));
        plain_config(pair.url(host)).build().unwrap()
    };
    let one = config("one-server.test", ALIAS);
    let two = config("two-servers.test", REPLICA);
    let redlock = Redlock::new(one.clone());

    eventually(HANG, "a lock", async || redlock.try_lock("seat").await).await.release().await;
    // A connection is not refused if the other server takes too long to answer.
    eventually(HANG, "a refusal", async || {
        let shown = format!("{:?}", Redlock::new(two.clone()).inspect("seat").await);
        if shown.contains("leads to several servers") { Ok(()) } else { Err(shown) }
    })
    .await;
    for (config, has_several) in [(one, false), (two, true)] {
        let reader = KeyReader::connect(&config).await.remove(0).remove(0).unwrap();
        assert_eq!(reader.has_several_servers().await, has_several);
    }
}
