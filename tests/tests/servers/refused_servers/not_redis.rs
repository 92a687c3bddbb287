//! Listeners that are no Redis servers, and closed ports.

use redlock_core::{Config, Redlock};
use redlock_tests::{FakeServer, HANG, RedisServer, Reply};
use tokio::net::TcpSocket;

use super::never_votes;

#[tokio::test]
async fn a_web_server_is_reported_as_no_redis_server() {
    let fakes = [FakeServer::http(), FakeServer::http()];
    never_votes(fakes.each_ref().map(FakeServer::url), "its answer is not the Redis protocol")
        .await;
}

#[tokio::test]
async fn an_unknown_protocol_is_reported_as_no_redis_server() {
    let fakes = [FakeServer::garbage(), FakeServer::garbage()];
    never_votes(fakes.each_ref().map(FakeServer::url), "its answer is not the Redis protocol")
        .await;
}

#[tokio::test]
async fn a_server_that_closes_connections_does_not_vote() {
    let fakes = [FakeServer::closing(), FakeServer::closing()];
    never_votes(fakes.each_ref().map(FakeServer::url), "refused: ").await;
}

/// twemproxy closes the connection at each command that it does not know, also before the login.
#[tokio::test]
async fn a_proxy_that_closes_the_connection_at_hello_is_reported_as_a_proxy() {
    let proxy = |asks_for_password: bool| {
        FakeServer::scripted(move |command| match &*command.name() {
            "PING" => {
                asks_for_password.then(|| Reply::Error("NOAUTH Authentication required".into()))
            }
            _ => Some(Reply::Close),
        })
    };
    let fakes = [proxy(false), proxy(true)];
    never_votes(fakes.each_ref().map(FakeServer::url), "as a proxy such as twemproxy does").await;
}

#[tokio::test]
async fn a_proxy_that_refuses_hello_is_reported_as_a_proxy() {
    let proxy =
        |error: &'static str| FakeServer::scripted(move |_| Some(Reply::Error(error.into())));
    let fakes = [proxy("unsupported command 'HELLO'"), proxy("ERR unknown command 'hello'")];
    never_votes(
        fakes.each_ref().map(FakeServer::url),
        "if it is a proxy, name the server behind it",
    )
    .await;
}

#[tokio::test]
async fn a_server_that_never_answers_does_not_vote() {
    let fakes = [FakeServer::silent(), FakeServer::silent()];
    never_votes(fakes.each_ref().map(FakeServer::url), "no connection within 4s").await;
}

#[tokio::test]
async fn a_port_without_tls_is_reported_as_such() {
    let servers = [RedisServer::start().await, RedisServer::start().await];
    let urls = servers.each_ref().map(|server| server.url().replace("redis://", "rediss://"));
    never_votes(urls, "if its port expects no TLS, use redis://").await;
}

#[tokio::test]
async fn a_server_older_than_redis_6_is_reported() {
    let redis_5 = FakeServer::scripted(|command| {
        let unknown = "ERR unknown command `HELLO`, with args beginning with: `3`, ";
        (command.name() == "HELLO").then(|| Reply::Error(unknown.into()))
    });
    let redis_4 = FakeServer::scripted(|_| None);
    let fakes = [redis_5, redis_4];
    never_votes(fakes.each_ref().map(FakeServer::url), "Redis 6 or later is needed").await;
}

#[tokio::test]
async fn a_server_without_hello_does_not_get_the_password_into_an_error() {
    let server = RedisServer::options().config("rename-command", "HELLO ''").start().await;
    // The server requires no password, or Valkey 9 would answer NOAUTH instead of quoting HELLO.
    let url = format!("redis://:s3cret@127.0.0.1:{}", server.port());
    let redlock = Redlock::new(Config::servers([url]).key_prefix("").build().unwrap());

    let error = redlock.try_lock("order").await.unwrap_err();

    for shown in [error.to_string(), format!("{error:?}")] {
        assert!(
            shown.contains("Redis 6 or later is needed") && !shown.contains("s3cret"),
            "{shown}"
        );
    }
}

#[tokio::test]
async fn a_server_with_unexpected_replies_does_not_vote() {
    let nonsense = || {
        FakeServer::scripted(|command| {
            Some(match command.name().as_str() {
                "HELLO" => Reply::Array(vec![]),
                "SET" => Reply::Simple("QUEUED".into()),
                _ => Reply::Ok,
            })
        })
    };
    let fakes = [nonsense(), nonsense()];
    let good = redlock_tests::Fleet::start(1).await;
    let redlock = super::redlock(&[&fakes[0].url(), &fakes[1].url(), &good[0].url()]);

    let error = super::no_lock(&redlock).await;
    for report in &error.servers()[..2] {
        super::check_reason(report, "unexpected reply").unwrap();
    }

    good.eventually_empty(HANG).await;
}

#[tokio::test]
async fn a_closed_port_does_not_vote() {
    // A port without a listener refuses connections, and no other program can take it.
    let ports = [(); 2].map(|()| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        socket
    });
    let url = |socket: &TcpSocket| format!("redis://{}/", socket.local_addr().unwrap());
    never_votes(ports.each_ref().map(url), "onnection refused").await;
}
