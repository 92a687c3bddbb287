//! Locks over TLS in a process that has installed its own crypto provider.

use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::locks::Released;
use redlock_core::{Config, Redlock};
use redlock_outside::{Redis, block_on};

#[test]
fn locks_work_over_tls_with_an_installed_crypto_provider() {
    // This is the line from `docs/start/installation.md#the-tls-provider`.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let redis = Redis::start();
    let config = Config::servers([redis.tls()])
        .key_prefix("")
        .safety(Safety::Plain)
        .ttl(Duration::from_secs(30))
        .server_deadline(Duration::from_secs(14));

    let released = block_on(async {
        let redlock = Redlock::new(config.build().unwrap());
        redlock.lock("order").await.unwrap().release().await
    });

    assert_eq!(released, Released::Released);
}
