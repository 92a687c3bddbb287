//! Searches everything that may appear in a log for passwords, tokens and keys.

use std::fmt::Debug;
use std::time::Duration;

use redlock_core::config::{ConfigBuilder, Server};
use redlock_core::status::{Provisioned, ServerReport};
use redlock_core::{Config, ErrorKind, Lease, LockError, Redlock};
use redlock_tests::{
    HANG, Log, RedisServer, all_answer, all_vote, eventually, own_process, provision,
};
use serde_json::json;
use tracing::Level;

const PASSWORD: &str = "s3cr3t@w0rd";
const ENCODED: &str = "s3cr3t%40w0rd";
/// Parts of the password that are the same in every encoding.
const HALVES: [&str; 2] = ["s3cr3t", "w0rd"];
const KEY: &str = "patient-4711";

/// The errors and debug output of the library.
#[derive(Default)]
struct Output {
    errors: String,
    values: String,
}

impl Output {
    fn value(&mut self, value: &impl Debug) {
        self.values.push_str(&format!("{value:?}\n{value:#?}\n"));
    }

    fn error<T: Debug>(&mut self, outcome: Result<T, LockError>) -> LockError {
        let error = outcome.unwrap_err();
        self.errors.push_str(&format!("{error}\n{error:?}\n{:?}\n", error.servers()));
        error
    }

    /// Checks that no output contains a secret. Logs and errors must not contain the key either.
    fn has_none_of(&self, log: &str, secrets: &[String]) {
        for (what, text) in [("log", log), ("errors", &self.errors), ("values", &self.values)] {
            let secrets = HALVES.into_iter().chain(secrets.iter().map(String::as_str));
            for secret in secrets.chain((what != "values").then_some(KEY)) {
                let line = text.lines().find(|line| line.contains(secret));
                assert_eq!(line, None, "{secret} is in the {what}");
            }
        }
    }
}

/// The secret half of a token.
fn random_half(lease: &Lease) -> String {
    lease.token().as_str().rsplit_once(':').unwrap().1.to_owned()
}

fn settings(servers: Vec<Server>) -> ConfigBuilder {
    let often = Duration::from_millis(20);
    Config::servers(servers)
        .key_prefix("")
        .ttl(HANG)
        .max_ttl(HANG)
        .server_deadline(Duration::from_secs(3))
        .reconnection_interval(often, often)
}

#[tokio::test]
async fn logs_errors_and_debug_output_of_locks_contain_no_secret() {
    own_process!();
    let mut output = Output::default();
    let log = Log::listen(Level::TRACE);
    let with_password = || RedisServer::options().password(PASSWORD);
    let servers = [
        with_password().start().await,
        RedisServer::options().acl(&format!("user bob on >{PASSWORD} ~* &* +@all")).start().await,
        with_password().tls_only().start().await,
        with_password().unix_socket().start().await,
        with_password().start().await,
    ];
    let [tcp, user, tls, unix, fields] = &servers;
    let named = |password: &str| {
        vec![
            Server::from(format!("redis://:{password}@127.0.0.1:{}", tcp.port())),
            Server::from(format!("valkey://bob:{password}@127.0.0.1:{}/0", user.port())),
            Server::from(format!("rediss://:{password}@127.0.0.1:{}", tls.port()))
                .tls_ca(tls.ca_pem()),
            Server::from(format!("unix://{}?pass={password}", unix.unix_path().display())),
            Server::new("127.0.0.1").port(fields.port()).auth(password.replace("%40", "@")),
        ]
    };
    let builder = settings(named(ENCODED)).key_prefix("clinic:").label("ward");
    output.value(&builder);
    let config = builder.build().unwrap();
    let [redlock, rival] = [config.clone(), config.clone()].map(Redlock::new);

    output.value(&(named(ENCODED), config, &redlock));

    assert_eq!(provision(&redlock).await, Provisioned::New);
    all_answer(&redlock).await;
    all_vote(&rival).await;

    let guard = redlock.lock(KEY).await.unwrap();
    let mut secrets = vec![random_half(&guard)];
    output.value(&(&guard, guard.lease(), guard.token(), guard.fencing_token()));
    output.value(&(&redlock, redlock.inspect(KEY).await.unwrap()));
    let contended = output.error(rival.try_lock(KEY).await);
    assert!(contended.is_contended(), "{contended}");
    assert!(output.error(redlock.try_lock(KEY).await).is_contended());

    guard.extend(HANG).await.unwrap();
    for server in &servers {
        server.delete(&format!("clinic:{KEY}")).await;
    }
    assert_eq!(output.error(guard.extend(HANG).await).kind(), ErrorKind::Lost);

    output.value(&guard);
    output.value(&guard.release().await);
    output.error(redlock.lock("").await);
    output.error(redlock.lock(KEY.repeat(100)).await);

    // Each server reports the wrong password in its own words.
    let wrong = Redlock::new(settings(named("s3cr3t-but-not-the-w0rd")).build().unwrap());
    let refused = eventually(HANG, "all to refuse the password", async || {
        let error = wrong.try_lock(KEY).await.unwrap_err();
        let refuses = |server: &ServerReport| server.answer.to_string().contains("WRONGPASS");
        if error.servers().iter().all(refuses) { Ok(error) } else { Err(error.to_string()) }
    });
    output.error::<()>(Err(refused.await));

    let held = redlock.lock(KEY).await.unwrap();
    secrets.push(random_half(&held));
    servers[..3].iter().for_each(RedisServer::kill);
    eventually(HANG, "three to be gone", async || {
        let error = rival.try_lock(KEY).await.unwrap_err();
        output.error::<()>(Err(error)).is_unavailable()
    })
    .await;
    output.error(held.extend(HANG).await);
    output.value(&(held, &redlock));
    output.value(&redlock.shutdown(Duration::from_secs(3)).await);
    output.error(redlock.lock(KEY).await);

    // The recording works: it contains the expected events.
    for event in ["lock lost", "server is unavailable", "ward:…"] {
        assert!(log.text().contains(event), "{event}");
    }
    assert!(output.values.contains(KEY));
    assert!(output.errors.contains("held by ward"));
    output.has_none_of(&log.text(), &secrets);
}

#[test]
fn errors_of_invalid_configurations_contain_no_secret() {
    let mut output = Output::default();
    let raw = PASSWORD;
    let encoded = ENCODED;
    let urls = [
        format!("redis://:{raw}@h:port"),
        format!("redis://:{encoded}@"),
        format!("redis://bob:{raw}/@h"),
        format!("redis://bob:{raw}#@h"),
        format!("redis://bob:{encoded}@h/db"),
        format!("redis://bob:{encoded}@h?db=x"),
        format!("http://:{encoded}@h"),
        format!("{raw}@h:6379"),
        format!(":{encoded}"),
        format!("redis:{raw}@h"),
        format!("unix:///run/redis.sock?pass={encoded}&db=x"),
        format!("redis+unix://h/redis.sock?pass={encoded}"),
        format!("redis+unix:///run/redis.sock?password={encoded}"),
    ];
    let mut refuse = |error: &dyn std::error::Error| {
        output.errors.push_str(&format!("{error}\n{error:?}\n"));
    };

    for url in &urls {
        refuse(&Config::servers([url]).build().unwrap_err());
        refuse(&Config::cluster([[url]]).build().unwrap_err());
        for file in [json!({ "servers": [url] }), json!({ "servers": url })] {
            refuse(&serde_json::from_value::<Config>(file.clone()).unwrap_err());
            refuse(&serde_json::from_str::<Config>(&file.to_string()).unwrap_err());
        }
    }
    let good = format!("redis://:{encoded}@h");
    refuse(&Config::servers([&good, &good, &good]).build().unwrap_err());
    refuse(&Config::servers([&good, &good]).build().unwrap_err());
    for file in [
        json!({ "servers": [{ "host": "h", "auth": raw, "port": "x" }] }),
        json!({ "servers": [{ "host": format!("bob:{raw}@h"), "auth": raw }] }),
        json!({ "servers": [{ "host": "h", "password": raw }] }),
        json!({ "servers": [{ "host": "h", "auth": [raw] }] }),
        json!({ "servers": { "auth": raw } }),
    ] {
        refuse(&serde_json::from_value::<Config>(file).unwrap_err());
    }
    for url in urls {
        output.value(&Server::from(&url));
        output.value(&Config::servers([url]).key_prefix(""));
    }

    assert!(output.errors.lines().count() > 60, "{}", output.errors);
    output.has_none_of("", &[]);
}
