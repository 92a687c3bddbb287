//! Decides how long a late connection stays open while new connections fail.
//!
//! A *late connection* has missed a deadline, and is kept while a new one is opened, because its
//! server may only have stalled.

use std::time::Duration;

use tokio::time::Instant;

use crate::cause::Cause;

/// How long a late connection is kept after a new connection has failed without a timeout, for
/// example because it was refused. The new connection may have failed for lack of a file
/// descriptor, or because the server has reached `maxclients`. Closing the late connection helps in
/// both cases, so this time is short.
const GRACE: Duration = Duration::from_secs(5);

/// How long a late connection is kept after a new connection has timed out too. Two timeouts
/// usually mean that the server has stalled, and closing the late connection would then gain
/// nothing. The time is still limited, because a proxy at its connection limit also lets new
/// connections time out, and closing the late connection makes room there.
const GRACE_AFTER_TIMEOUT: Duration = Duration::from_secs(30);

/// The time at which a late connection is closed if it still gets no reply. The first failure to
/// connect starts the countdown, and later failures can only shorten it.
#[derive(Debug, Default)]
pub(super) struct LateGrace {
    ends_at: Option<Instant>,
}

impl LateGrace {
    pub(super) fn note_failure_to_connect(&mut self, cause: &Cause) {
        let grace = if cause.is_timeout() { GRACE_AFTER_TIMEOUT } else { GRACE };
        let end = Instant::now() + grace;
        self.ends_at = Some(self.ends_at.map_or(end, |earlier| earlier.min(end)));
    }

    pub(super) fn is_over(&self) -> bool {
        self.ends_at.is_some_and(|end| end <= Instant::now())
    }
}
