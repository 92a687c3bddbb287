//! The pages of the manual whose Rust code is compiled and run as doctests.
//!
//! They are here because a published crate can't include files from outside of its folder.

#[doc = include_str!("../../docs/start/tutorial.md")]
mod tutorial {}

#[doc = include_str!("../../docs/locks/keys.md")]
mod keys {}

#[doc = include_str!("../../docs/locks/middleware.md")]
mod middleware {}

#[doc = include_str!("../../docs/locks/timing.md")]
mod timing {}

#[doc = include_str!("../../docs/locks/sharing.md")]
mod sharing {}

#[doc = include_str!("../../docs/once/payment-service.md")]
mod payment_service {}

#[doc = include_str!("../../docs/once/callers.md")]
mod callers {}

#[doc = include_str!("../../docs/once/workers.md")]
mod workers {}

#[doc = include_str!("../../docs/once/scheduled-jobs.md")]
mod scheduled_jobs {}

#[doc = include_str!("../../docs/once/leader-election.md")]
mod leader_election {}

#[doc = include_str!("../../docs/once/webhooks.md")]
mod webhooks {}

#[doc = include_str!("../../docs/once/client.md")]
mod client {}

#[doc = include_str!("../../docs/integrate/testing.md")]
mod testing {}

#[doc = include_str!("../../docs/integrate/recipes.md")]
mod recipes {}

#[doc = include_str!("../../docs/operate/shutdown.md")]
mod shutdown {}

#[doc = include_str!("../../CHANGELOG.md")]
mod changelog {}
