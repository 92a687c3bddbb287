//! A lock that one process leaves is adopted by another one, once.

use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::locks::{Released, Token};
use redlock_core::{Config, ErrorKind, Redlock};
use redlock_tests::{Fleet, HANG, all_vote, eventually, provision};

/// Long enough for a busy machine, and short enough to wait for its end.
const TTL: Duration = Duration::from_secs(9);

/// A fleet that votes, and two processes that use it.
async fn two_processes(safety: Safety) -> (Fleet, Redlock, Redlock) {
    let fleet = Fleet::start(3).await;
    let process = || {
        let config =
            Config::servers(fleet.urls()).key_prefix("").safety(safety).ttl(TTL).max_ttl(TTL);
        Redlock::new(config.server_deadline(TTL / 3).build().unwrap())
    };
    let sender = process();
    let receiver = process();
    provision(&sender).await;
    // It may have connected before, and then sees the quarantine of new servers for a moment
    // longer.
    all_vote(&receiver).await;
    (fleet, sender, receiver)
}

#[tokio::test]
async fn an_adopted_lock_is_renewed_and_has_a_larger_fencing_token() {
    let (_fleet, sender, receiver) = two_processes(Safety::Guarded).await;

    let guard = sender.lock("order").await.unwrap();
    let before = guard.fencing_token();
    let adopted = receiver.adopt("order", &guard.into_token()).await.unwrap();
    assert!(adopted.fencing_token() > before);

    tokio::time::sleep(TTL * 3 / 2).await;
    assert!(!adopted.is_lost());
    assert_eq!(sender.try_lock("order").await.unwrap_err().kind(), ErrorKind::Contended);
    assert_eq!(adopted.release().await, Released::Released);
    sender.try_lock("order").await.unwrap().release().await;
}

#[tokio::test]
async fn a_token_that_is_sent_twice_is_adopted_once() {
    for safety in [Safety::Plain, Safety::Guarded] {
        let (fleet, sender, receiver) = two_processes(safety).await;
        for number in 0..20 {
            let key = format!("order:{number}");
            let token = sender.lock(&*key).await.unwrap().into_token();

            // A majority grants the lock. If the third server has no token yet, each of the two may
            // get one vote.
            eventually(HANG, "the token on every server", async || {
                for server in &fleet {
                    if server.get(&key).await.as_deref() != Some(token.as_str()) {
                        return false;
                    }
                }
                true
            })
            .await;
            let both = tokio::join!(receiver.adopt(&*key, &token), sender.adopt(&*key, &token));
            let (adopted, error) = match both {
                (Ok(adopted), Err(error)) | (Err(error), Ok(adopted)) => (adopted, error),
                both => panic!("{safety:?}: {both:?}"),
            };

            assert_eq!(error.kind(), ErrorKind::Lost, "{safety:?}: {error}");
            assert_eq!(adopted.release().await, Released::Released);
        }
    }
}

#[tokio::test]
async fn a_lock_that_has_run_out_is_not_adopted() {
    let (_fleet, sender, receiver) = two_processes(Safety::Guarded).await;

    let token = sender.lock("order").await.unwrap().into_token();
    tokio::time::sleep(TTL + TTL / 10).await;
    assert_eq!(receiver.adopt("order", &token).await.unwrap_err().kind(), ErrorKind::Lost);

    let unknown: Token = "another".parse().unwrap();
    assert_eq!(receiver.adopt("order", &unknown).await.unwrap_err().kind(), ErrorKind::Lost);
    receiver.try_lock("order").await.unwrap().release().await;
}
