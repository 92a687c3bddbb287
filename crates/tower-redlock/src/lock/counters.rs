//! The metrics of a layer that count cancelled handlers, and requests that load shedding has
//! rejected.

use crate::metric::emit;

/// Why a layer cancels a handler, or its response stream, before it has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CancelReason {
    /// A lock was lost, or has reached its `max_hold`.
    Lost,
    /// The handler or stream has run for too long after its client disconnected.
    Abandoned,
    /// The client has disconnected, and the request body is truncated.
    TruncatedBody,
    /// The client has disconnected during a response stream that may write.
    Stream,
}

impl CancelReason {
    pub(super) const ALL: [Self; 4] =
        [Self::Lost, Self::Abandoned, Self::TruncatedBody, Self::Stream];

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::Abandoned => "abandoned",
            Self::TruncatedBody => "cut_body",
            Self::Stream => "stream",
        }
    }

    /// Adds `handlers` to the count of cancellations with this reason. `lock` is the name of the
    /// layer.
    pub(super) fn count(self, lock: &'static str, handlers: u64) {
        let lock = lock_label(lock);
        let reason = self.label();
        emit!(
            counter!("redlock_stopped_total", "lock" => lock, "reason" => reason)
                .increment(handlers)
        );
    }
}

/// Adds `requests` to the count of requests that a route has rejected because it has too many
/// abandoned handlers. `lock` is the name of the layer.
pub(super) fn count_shed(lock: &'static str, requests: u64) {
    let lock = lock_label(lock);
    emit!(counter!("redlock_shed_total", "lock" => lock).increment(requests));
}

pub(super) fn lock_label(name: &'static str) -> &'static str {
    if name.is_empty() { "unnamed" } else { name }
}
