//! A logger may block, so no dependency calls it on the threads that renew locks.

use std::sync::Mutex;

use log::{LevelFilter, Log, Metadata, Record};
use redlock_core::config::Safety;
use redlock_core::{Config, Redlock};
use redlock_outside::{Redis, block_on};

/// Keeps the target of each record.
struct Targets(Mutex<Vec<String>>);

impl Log for Targets {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        self.0.lock().unwrap().push(record.target().to_owned());
    }

    fn flush(&self) {}
}

#[test]
fn a_tls_handshake_does_not_call_the_logger() {
    static TARGETS: Targets = Targets(Mutex::new(Vec::new()));
    log::set_logger(&TARGETS).unwrap();
    log::set_max_level(LevelFilter::Trace);
    let redis = Redis::start();
    let config =
        Config::servers([redis.tls()]).key_prefix("").safety(Safety::Plain).build().unwrap();

    block_on(async {
        let redlock = Redlock::new(config);
        let guard = redlock.lock("order").wait(redlock_outside::HANG).await.unwrap();
        guard.release().await;
    });
    log::info!("the logger works");
    let targets = TARGETS.0.lock().unwrap().clone();

    assert!(targets.contains(&module_path!().to_owned()), "{targets:?}");
    assert!(!targets.iter().any(|target| target.starts_with("rustls")), "{targets:?}");
}
