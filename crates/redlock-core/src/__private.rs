//! The items that the other crates of this workspace need beyond the documented API. They may
//! change in any release.
//!
//! Each method of these extension traits calls the private method of the same name. See that method
//! for the documentation.

use std::time::{Duration, Instant};

pub use crate::calls::RunningCall;
use crate::config::Config;
pub use crate::config::environment::read_variable;
pub use crate::config::server::in_utf8;
#[cfg(feature = "toml")]
pub use crate::config::settings::ConfigFile;
pub use crate::config::text::parse_duration;
use crate::error::LockError;
use crate::guard::Guard;
use crate::guards::Guards;
use crate::key::Key;
pub use crate::node::redis::diagnostics::key_reader::KeyReader;
pub use crate::node::redis::diagnostics::server_facts::{MemoryFacts, ServerFacts};
use crate::redlock::{Provisioned, Redlock};
use crate::request::{LockRequest, ReportOutage};
pub use crate::telemetry::OncePerRecorder;

/// The part of the Redis client that `RedisRecords` of `tower-redlock` needs.
pub mod client {
    pub use crate::client::shared::*;
}

pub trait ConfigExt {
    #[must_use]
    fn read_only(self) -> Self;
}

impl ConfigExt for Config {
    fn read_only(self) -> Self {
        Self::read_only(self)
    }
}

pub trait GuardExt: 'static {
    fn keep_for_ttl<'g>(guards: impl Iterator<Item = &'g Self>);
    fn begin_max_hold(&self, max_hold: Duration);
    fn ttl(&self) -> Duration;
}

impl GuardExt for Guard {
    fn keep_for_ttl<'g>(guards: impl Iterator<Item = &'g Self>) {
        Self::keep_for_ttl(guards)
    }

    fn begin_max_hold(&self, max_hold: Duration) {
        Self::begin_max_hold(self, max_hold)
    }

    fn ttl(&self) -> Duration {
        Self::ttl(self)
    }
}

pub trait GuardsExt {
    fn new(guards: Vec<Guard>) -> Self;
}

impl GuardsExt for Guards {
    fn new(guards: Vec<Guard>) -> Self {
        Self::new(guards)
    }
}

pub trait KeyExt: Sized {
    #[must_use]
    fn into_name(self) -> Self;
    #[must_use]
    fn with_alias(self, alias: Self) -> Self;
    #[must_use]
    fn without_alias(self) -> Self;
    fn alias(&self) -> Option<&Self>;
    #[must_use]
    fn map(&self, derive: impl Fn(&[u8]) -> Self) -> Self;
}

impl KeyExt for Key {
    fn into_name(self) -> Self {
        Self::into_name(self)
    }

    fn with_alias(self, alias: Self) -> Self {
        Self::with_alias(self, alias)
    }

    fn without_alias(self) -> Self {
        Self::without_alias(self)
    }

    fn alias(&self) -> Option<&Self> {
        Self::alias(self)
    }

    fn map(&self, derive: impl Fn(&[u8]) -> Self) -> Self {
        Self::map(self, derive)
    }
}

pub trait LockErrorExt {
    fn has_holder(&self) -> bool;
    fn is_skipped_after_split(&self) -> bool;
    fn asked_at(&self) -> Option<Instant>;
}

impl LockErrorExt for LockError {
    fn has_holder(&self) -> bool {
        Self::has_holder(self)
    }

    fn is_skipped_after_split(&self) -> bool {
        Self::is_skipped_after_split(self)
    }

    fn asked_at(&self) -> Option<Instant> {
        Self::asked_at(self)
    }
}

pub trait LockRequestExt: IntoFuture {
    fn reporting_outages(self, report: ReportOutage) -> Self::IntoFuture;
}

impl LockRequestExt for LockRequest {
    fn reporting_outages(self, report: ReportOutage) -> Self::IntoFuture {
        Self::reporting_outages(self, report)
    }
}

pub trait RedlockExt {
    fn register_metrics(&self, name: &'static str);
    fn refuse_jobs(&self, refuses: bool);
    fn begin_call(&self) -> RunningCall;
    fn finish_jobs_of_all(redlocks: &[Redlock]) -> impl Future<Output = ()> + Send;
    fn provision_for_cli(&self) -> impl Future<Output = Result<Provisioned, LockError>> + Send;
}

impl RedlockExt for Redlock {
    fn register_metrics(&self, name: &'static str) {
        Self::register_metrics(self, name)
    }

    fn refuse_jobs(&self, refuses: bool) {
        Self::refuse_jobs(self, refuses)
    }

    fn begin_call(&self) -> RunningCall {
        self.context.calls.begin_call()
    }

    fn finish_jobs_of_all(redlocks: &[Redlock]) -> impl Future<Output = ()> + Send {
        Self::finish_jobs_of_all(redlocks)
    }

    fn provision_for_cli(&self) -> impl Future<Output = Result<Provisioned, LockError>> + Send {
        Self::provision_for_cli(self)
    }
}
