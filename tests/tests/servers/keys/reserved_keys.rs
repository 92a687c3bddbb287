//! The names that the library reserves on servers: no lock can use them, and similar names of other
//! programs are not touched.

use redlock_core::config::Safety;
use redlock_core::status::Provisioned;
use redlock_core::{ErrorKind, Guard, Key, Redlock};
use redlock_tests::{Fleet, HANG, eventually, guarded_config, provision};

/// Reserved names and similar ones, with and without braces and a prefix.
const NAMES: [&str; 10] = [
    "redlock:node",
    "redlock:preflight",
    "redlock:ready",
    "redlock:void:",
    "app:redlock:node",
    "app:redlock:preflight",
    "{redlock}:node",
    "{redlock}:preflight",
    "app:{redlock}:node",
    "app:{redlock}:ready",
];

fn redlock(fleet: &Fleet, safety: Safety, prefix: &str) -> Redlock {
    let config = guarded_config(fleet.urls()).key_prefix(prefix).safety(safety);
    Redlock::new(config.build().unwrap())
}

async fn in_use(fleet: &Fleet, safety: Safety, prefix: &str) -> Redlock {
    let redlock = redlock(fleet, safety, prefix);
    let provisioned = provision(&redlock).await;
    assert_eq!(provisioned == Provisioned::New, safety == Safety::Guarded);
    redlock
}

/// Checks that a new client can lock on all servers.
async fn connects(fleet: &Fleet, safety: Safety, prefix: &str) {
    let newcomer = redlock(fleet, safety, prefix);
    eventually(HANG, "all servers to vote", async || {
        let groups = newcomer.health().await.map_err(|error| error.to_string())?;
        let all = groups.iter().all(|group| group.voting() == group.servers.len());
        if all { Ok(()) } else { Err(format!("{groups:?}")) }
    })
    .await;
    newcomer.ready().await.unwrap();
    newcomer.lock("order").await.unwrap().release().await;
    assert!(!newcomer.inspect("order").await.unwrap().held);
    newcomer.shutdown(HANG).await;
}

#[tokio::test]
async fn locks_with_names_like_reserved_keys_do_not_disturb_new_connections() {
    for safety in [Safety::Guarded, Safety::Plain] {
        let fleet = Fleet::start(3).await;
        for prefix in ["", "app:"] {
            in_use(&fleet, safety, prefix).await;
        }
        let locker = redlock(&fleet, safety, "");
        let mut guards: Vec<Guard> = Vec::new();

        for name in NAMES {
            guards.push(locker.lock(Key::hashed(name)).await.unwrap());
        }
        for prefix in ["", "app:"] {
            connects(&fleet, safety, prefix).await;
        }
        for guard in &guards {
            let inspection = locker.inspect(guard.key()).await.unwrap();
            assert!(inspection.held, "{:?} in the mode {safety:?}", guard.key());
        }
    }
}

#[tokio::test]
async fn a_new_connection_keeps_foreign_data_under_similar_names() {
    for safety in [Safety::Guarded, Safety::Plain] {
        let fleet = Fleet::start(3).await;
        in_use(&fleet, safety, "").await;
        for server in &fleet {
            let mut connection = server.connection().await;
            for name in ["redlock:preflight", "{redlock}:preflight"] {
                let mut push = redis::cmd("RPUSH");
                push.arg(name).arg("theirs").exec_async(&mut connection).await.unwrap();
            }
        }
        let newcomer = redlock(&fleet, safety, "");

        newcomer.lock("another").await.unwrap().release().await;
        newcomer.shutdown(HANG).await;
        for server in &fleet {
            let mut exist = redis::cmd("EXISTS");
            exist.arg("redlock:preflight").arg("{redlock}:preflight");
            let found: usize = exist.query_async(&mut server.connection().await).await.unwrap();
            assert_eq!(found, 2, "in the mode {safety:?}");
        }
    }
}

#[tokio::test]
async fn reserved_names_are_refused_as_keys() {
    let redlock = Redlock::in_memory();
    for name in NAMES.iter().filter(|name| name.contains("{redlock}")) {
        for request in [
            redlock.lock(*name),
            redlock.lock((*name).to_owned()),
            redlock.lock(name.as_bytes()),
            redlock.lock(name.as_bytes().to_vec()),
        ] {
            let error = request.await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.to_string().contains("reserved"), "{error}");
        }
        assert!(Key::try_from(*name).is_err());
        assert!(redlock.inspect(*name).await.is_err());
        assert_ne!(Key::hashed(name).as_bytes(), name.as_bytes());
    }
}
