//! Lets a graceful shutdown wait for a request that acquires or holds a lock.

use tokio_util::task::task_tracker::TaskTrackerToken;

use super::settings::{Disconnect, Settings};

/// Counts a request until it is dropped.
pub(super) struct Counted {
    _by_redlock: TaskTrackerToken,
    _by_layer: Option<TaskTrackerToken>,
}

impl Counted {
    pub(super) fn new(settings: &Settings) -> Self {
        let state = &settings.state;
        let may_move = settings.on_disconnect == Disconnect::Finish;
        Self {
            _by_redlock: state.registry.shutdown.handlers.token(),
            _by_layer: may_move.then(|| state.detached.expect_handler()),
        }
    }
}
