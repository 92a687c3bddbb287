//! Converts a [`Config`] into a [`Redlock`], so that all clones of one configuration share the same
//! `Redlock`. This module calls the shared state of such a `Redlock` a *service*.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::runtime::{self, Handle};

use super::Redlock;
use super::fork::ProcessContext;
use crate::config::Config;
use crate::lock::context::Context;

/// The services that `Redlock::from` has created in this process.
static SERVICES: Mutex<Vec<SharedService>> = Mutex::new(Vec::new());

struct SharedService {
    /// Identifies the configuration of the service. All clones of a configuration share this
    /// allocation.
    identity: Arc<()>,
    context: Weak<Context>,
    /// The runtime on which the service's connections run. `None` if the service depends on no
    /// runtime, or if its runtime is not known yet.
    runtime: Option<runtime::Id>,
}

/// Returns the [`Redlock`] that the clones of this configuration share, and creates it if there is
/// none. Layers that are made from these clones therefore have the same locks and connections, and
/// are closed together.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use redlock_core::{Config, Redlock};
///
/// let config = Config::memory().build()?;
/// let guard = Redlock::from(config.clone()).lock("order:42").await?;
/// assert!(Redlock::from(config.clone()).try_lock("order:42").await.is_err());
/// assert!(Redlock::new(config).try_lock("order:42").await.is_ok(), "a service of its own");
/// guard.release().await;
/// # Ok(()) }
/// ```
///
/// A configuration does not keep its `Redlock` alive. The conversion creates a new `Redlock` in
/// these cases:
///
/// - The earlier `Redlock` was closed or dropped, or was created by the parent process before a
///   `fork`.
/// - The earlier `Redlock` was created in another runtime, uses Redis servers, and does not have
///   [`own_thread`](crate::config::ConfigBuilder::own_thread) set. It is not shared, because its
///   connections stop whenever that runtime stops. The locks of the two `Redlock`s still exclude
///   each other on the servers.
impl From<Config> for Redlock {
    fn from(config: Config) -> Self {
        let needs_runtime = !config.memory && !config.settings.own_thread;
        let runtime = match Handle::try_current() {
            Ok(current) if needs_runtime => Some(current.id()),
            _ => None,
        };
        // The list stays locked until the new service is in it, so that two threads do not each
        // create a service.
        let mut services = SERVICES.lock();
        services.retain(|service| service.context.strong_count() > 0);
        for service in &mut *services {
            if Arc::ptr_eq(&service.identity, &config.identity)
                && (runtime.is_none() || service.runtime.is_none() || service.runtime == runtime)
                && let Some(context) = open(service)
            {
                service.runtime = service.runtime.or(runtime);
                return Self { context: ProcessContext::new(context) };
            }
        }
        let identity = Arc::clone(&config.identity);
        let redlock = Self::new(config);
        let context = Arc::<Context>::downgrade(&redlock.context);
        services.push(SharedService { identity, context, runtime });
        redlock
    }
}

/// Returns the context of the service, unless the service was dropped or closed, or belongs to the
/// parent of this forked process.
fn open(service: &SharedService) -> Option<Arc<Context>> {
    let context = service.context.upgrade()?;
    (context.check_process().is_ok() && context.check_not_closed().is_ok()).then_some(context)
}
