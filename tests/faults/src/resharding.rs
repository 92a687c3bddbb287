//! Moves keys to another group of servers while clients lock them.
//!
//! The first client keeps the previous groups, and the last one gets the next ones too early.
//! Servers refuse both until their configuration fits, or for good. The other clients have the
//! previous groups, then both, and at last the next ones.

use std::time::Duration;

use redlock_core::config::{ConfigBuilder, Group};
use redlock_core::{Config, LockError, Redlock};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};

use super::injector::Scene;
use super::{Options, setup};

/// The time limit for the end of the resharding after the last fault.
const PATIENCE: Duration = Duration::from_secs(120);

/// The TTL of an operator who still fails after the last fault.
const PATIENT_TTL: Duration = Duration::from_secs(8);

/// The pause before the operator tries again.
const PAUSE: Duration = Duration::from_millis(100);

/// The groups in the configuration of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Groups {
    /// One group of all servers. Nothing moves.
    One,
    /// The first half of the servers.
    Previous,
    /// Two groups, and the previous one.
    Both,
    /// Two groups.
    Next,
}

impl Groups {
    /// The groups at the begin of a run.
    pub(crate) fn at_first(options: &Options) -> Self {
        if options.reshard { Self::Previous } else { Self::One }
    }

    pub(crate) fn config(self, urls: &[String], epoch: u32) -> ConfigBuilder {
        let (old, new) = urls.split_at(urls.len() / 2);
        let old = || Group::named("old", old);
        let both = || Config::cluster([old(), Group::named("new", new)]).key_prefix("");
        match self {
            Self::One => {
                Config::servers(urls.iter().map(String::as_str)).key_prefix("").epoch(epoch)
            }
            Self::Previous => Config::cluster([old()]).key_prefix("").epoch(epoch),
            Self::Both => both().previous([old()]).epoch(epoch + 1),
            Self::Next => both().epoch(epoch + 1),
        }
    }
}

/// Reshards once, and returns the time until the operator had ended it. All three configurations
/// are in use for a sixth of the run at least.
pub(crate) async fn reshard(scene: &Scene, options: &Options) -> Duration {
    let began = Instant::now();
    let part = Duration::from_secs(options.seconds) / 6;
    let last = options.clients - 1;
    sleep(part).await;
    scene.load.change_groups(last..last + 1, Groups::Next).await;
    scene.load.change_groups(1..last, Groups::Both).await;
    sleep(part).await;
    finish(scene, options).await;
    let took = began.elapsed();
    sleep(part).await;
    let next = async {
        scene.load.change_groups(1..last, Groups::Next).await;
        sleep(part).await;
    };
    tokio::select! {
        () = next => {}
        () = finish_repeatedly(scene, options) => {}
    }
    took
}

/// If a majority of a group loses its data, it accepts the next groups only after the operator has
/// repeated the last step.
async fn finish_repeatedly(scene: &Scene, options: &Options) {
    loop {
        finish(scene, options).await;
        sleep(PAUSE).await;
    }
}

/// Ends the resharding. Every server has to vote for that, so the operator may have to try again.
pub(crate) async fn finish(scene: &Scene, options: &Options) {
    let operator = |options| setup::operator(options, &scene.fleet.urls(), Groups::Both);
    let faults_end = Instant::now() + Duration::from_secs(options.seconds);
    let finished = finish_until(operator(options), faults_end).await;
    if finished.is_err() {
        // One late answer fails an attempt, so a busy machine needs a longer server deadline. That
        // takes a longer TTL, which during the faults would lengthen the quarantines under test.
        let patient = Options { ttl: options.ttl.max(PATIENT_TTL), ..options.clone() };
        let finished = finish_until(operator(&patient), Instant::now() + PATIENCE).await;
        finished.expect("the resharding ends after the last fault");
    }
}

/// Tries to end the resharding, and returns the first error after `end`.
async fn finish_until(operator: Redlock, end: Instant) -> Result<(), LockError> {
    let finished = loop {
        let attempt = timeout_at(end + PATIENCE, operator.finish_resharding()).await;
        match attempt.expect("an attempt to finish the resharding ends") {
            Err(_) if Instant::now() < end => sleep(PAUSE).await,
            finished => break finished,
        }
    };
    operator.shutdown(Duration::from_secs(1)).await;
    finished
}
