//! A server refuses commands for a while, sends a reply too many, or sends one of another type.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redlock_core::Redlock;
use redlock_core::locks::Released;
use redlock_tests::{
    Command, FakeServer, HANG, RedisServer, Reply, all_answer, eventually, plain_config,
};

async fn connected(server: &FakeServer) -> Redlock {
    let redlock = Redlock::new(plain_config([server.url()]).build().unwrap());
    all_answer(&redlock).await;
    redlock
}

fn names_the_key(command: &Command) -> bool {
    command.args().iter().any(|argument| argument.starts_with("order"))
}

fn acquires(command: &Command) -> bool {
    command.name() == "SET" && names_the_key(command)
}

fn out_of_memory() -> Reply {
    Reply::Error("OOM command not allowed".into())
}

/// After a failover, a load balancer may still send new connections to the previous primary.
#[tokio::test]
async fn a_release_is_sent_on_new_connections_until_one_reaches_the_primary() {
    let server = RedisServer::start().await;
    let on_replica = Mutex::new(Vec::new());
    let balancer = FakeServer::in_front_of(&server, move |command| {
        if !names_the_key(command) || acquires(command) {
            return None;
        }
        // The fake server has a thread for each connection.
        let mut on_replica = on_replica.lock();
        let connection = thread::current().id();
        if on_replica.len() < 2 && !on_replica.contains(&connection) {
            on_replica.push(connection);
        }
        on_replica.contains(&connection).then(|| Reply::Error("READONLY it is a replica".into()))
    });
    let redlock = connected(&balancer).await;

    redlock.lock("order").wait(HANG).await.unwrap().release().await;

    eventually(HANG, "the release", async || server.get("order").await.is_none()).await;
}

/// On such a connection, the reply to one command could be taken for the vote on another.
#[tokio::test]
async fn a_connection_is_replaced_after_a_reply_without_a_request() {
    let server = RedisServer::start().await;
    let is_killed = Arc::new(AtomicBool::new(false));
    let kills = Arc::clone(&is_killed);
    let has_replied = AtomicBool::new(false);
    let proxy = FakeServer::in_front_of(&server, move |command| {
        if has_replied.fetch_or(acquires(command), Ordering::SeqCst) {
            kills.fetch_or(command.args().contains(&"KILL".into()), Ordering::SeqCst);
            return None;
        }
        acquires(command).then(|| Reply::Raw(b"+OK\r\n+OK\r\n".into()))
    });
    let redlock = connected(&proxy).await;

    let _guard = redlock.lock("order").wait(HANG).await.unwrap();

    eventually(HANG, "the end of the connection", async || is_killed.load(Ordering::SeqCst)).await;
}

#[tokio::test]
async fn a_request_keeps_waiting_for_a_free_permit_that_the_server_refuses_to_lock() {
    let server = RedisServer::start().await;
    let attempts = AtomicUsize::new(0);
    let full = FakeServer::in_front_of(&server, move |command| {
        (acquires(command) && attempts.fetch_add(1, Ordering::SeqCst) < 5).then(out_of_memory)
    });
    let redlock = connected(&full).await;
    let permit = redlock.lock("order").permits(1).wait(HANG).await.unwrap();
    assert_eq!(permit.slot(), Some(0));
}

#[tokio::test]
async fn a_job_keeps_waiting_when_an_outage_turns_into_one_that_needs_an_operator() {
    /// A job treats failures as an outage once they have lasted this long.
    const RETRY_PERIOD: Duration = Duration::from_secs(2);
    let server = RedisServer::start().await;
    let began = OnceLock::new();
    let last_errors = [out_of_memory(), Reply::Error("NOPERM no permission".into())];
    let last_errors = Mutex::new(last_errors.into_iter());
    let failing = FakeServer::in_front_of(&server, move |command| {
        if !acquires(command) {
            None
        } else if began.get_or_init(Instant::now).elapsed() < RETRY_PERIOD {
            Some(out_of_memory())
        } else {
            last_errors.lock().next()
        }
    });
    let redlock = connected(&failing).await;

    assert_eq!(redlock.lock("order").server_wait(HANG).run(async |_| "ran").await.unwrap(), "ran");
}

/// Sends each status in the reply of a script as a bulk string, as Kvrocks and Garnet do.
fn with_statuses_as_bulk_strings(server: &RedisServer) -> FakeServer {
    const CONVERT: &str = "local function convert(reply)
        if type(reply) ~= 'table' then return reply end
        for i, element in ipairs(reply) do reply[i] = convert(element) end
        return reply.ok or reply
    end";
    FakeServer::in_front_of(server, |command| match command.name().as_str() {
        "EVALSHA" if names_the_key(command) => Some(Reply::Error("NOSCRIPT use EVAL".into())),
        "EVAL" => {
            let (source, arguments) = command.args().split_first()?;
            let source = format!("{CONVERT} return convert((function() {source}\nend)())");
            Some(Reply::Run([&[command.name(), source], arguments].concat()))
        }
        _ => None,
    })
}

#[tokio::test]
async fn a_lock_is_handed_off_if_the_ok_of_a_script_is_a_bulk_string() {
    let server = RedisServer::start().await;
    let kvrocks = with_statuses_as_bulk_strings(&server);
    let redlock = connected(&kvrocks).await;
    let mut guard = redlock.try_lock("order").await.unwrap();

    for _ in 0..20 {
        drop(guard);
        guard = redlock.try_lock("order").await.unwrap();
        assert_eq!(server.get("order").await.unwrap(), guard.token().as_str());
    }

    guard.extend(redlock.config().ttl()).await.unwrap();
    assert!(redlock.inspect("order").await.unwrap().held);
    let adopted = redlock.lock("order").adopt(&guard.into_token()).await.unwrap();
    assert_eq!(adopted.release().await, Released::Released);
}

#[tokio::test]
async fn a_key_with_the_value_ok_is_not_handed_off() {
    let server = RedisServer::start().await;
    let kvrocks = with_statuses_as_bulk_strings(&server);
    let redlock = connected(&kvrocks).await;
    let guard = redlock.try_lock("order").await.unwrap();
    server.run(&["SET", "order", "OK", "KEEPTTL"]).await;

    drop(guard);
    let error = redlock.try_lock("order").await.unwrap_err();

    assert!(error.is_contended(), "{error}");
    assert_eq!(server.get("order").await.unwrap(), "OK");
}
