//! Each setting has the documented effect on real servers.

mod certificates;
mod config_files;
mod connections;
mod environment;
mod key_prefix;
mod keys;
mod logins;
mod memory_backend;
mod quoted_prefix;
mod retries;
mod templates;

use std::time::Duration;

use redlock_core::Redlock;
use redlock_core::config::ConfigBuilder;
use redlock_tests::{Fleet, plain_config};

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Deadlines that a busy machine can meet. Everything else has its default.
fn settings(fleet: &Fleet) -> ConfigBuilder {
    plain_config(fleet.urls())
}

fn build(settings: ConfigBuilder) -> Redlock {
    Redlock::new(settings.build().expect("the settings are good"))
}
