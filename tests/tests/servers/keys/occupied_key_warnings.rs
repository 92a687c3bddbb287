//! The log has one warning for each key under which another program keeps data.

use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, Log, all_answer, own_process, provision};
use tracing::Level;

#[tokio::test]
async fn each_key_of_another_program_causes_one_warning_that_names_key_prefix() {
    own_process!();
    for safety in [Safety::Plain, Safety::Guarded] {
        let log = Log::listen(Level::WARN);
        let fleet = Fleet::start(3).await;
        let config = Config::servers(fleet.urls())
            .safety(safety)
            .server_deadline(Duration::from_secs(2))
            .key_prefix("shop:")
            .max_retry(2);
        let redlock = Redlock::new(config.build().unwrap());
        provision(&redlock).await;
        all_answer(&redlock).await;

        for server in &fleet {
            for key in ["shop:secret:1", "shop:secret:2"] {
                server.run(&["SET", key, "s3cr3t value"]).await;
            }
            server.run(&["RPUSH", "shop:secret:list", "s3cr3t value"]).await;
            server.set_foreign("shop:expires", "s3cr3t value", Duration::from_secs(1200)).await;
        }
        let held = redlock.lock("held").await.unwrap();

        for key in ["secret:1", "secret:2", "secret:list", "expires", "held"] {
            let requests = (0..5).map(|_| redlock.lock(key).into_future());
            assert!(join_all(requests).await.iter().all(Result::is_err));
            redlock.try_lock(key).await.map(drop).unwrap_err();
        }
        held.release().await;

        let lines = log.lines("another program");
        let (values, lists): (Vec<_>, Vec<_>) =
            lines.iter().partition(|line| line.contains("is not a token of this library"));

        assert_eq!(values.len(), 2, "{safety:?}: {lines:#?}");
        assert_eq!(lists.len(), 1, "{safety:?}: {lines:#?}");
        for line in &lines {
            assert!(line.contains("WARN redlock_core::lock::key_conflicts: "), "{line}");
            assert!(
                line.contains("set `key_prefix`") && line.contains("key_prefix=shop:"),
                "{line}"
            );
            assert!(!line.contains("s3cr3t") && !line.contains("secret"), "{line}");
            let named = fleet.iter().filter(|server| line.contains(&server.port().to_string()));
            assert!(named.count() >= 2, "a majority is named: {line}");
        }
        assert!(values.iter().all(|line| line.contains("never expires")), "{values:#?}");
        assert!(lists[0].contains("data of another type"), "{lists:#?}");
    }
}
