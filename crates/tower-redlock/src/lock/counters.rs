//! The metrics of a layer that count stopped handlers and shed requests.

use crate::metric::emit;

/// Why a layer stops a handler, or its response stream, halfway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CancelReason {
    /// A lock was lost, or has reached its time limit.
    Lost,
    /// The handler has outlived its client for too long.
    Abandoned,
    /// The client has left, and the handler has only a part of its request.
    TruncatedBody,
    /// The client has left during a response that may write.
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

    /// `lock` is the name of the layer.
    pub(super) fn count(self, lock: &'static str, handlers: u64) {
        let lock = lock_label(lock);
        let reason = self.label();
        emit!(
            counter!("redlock_stopped_total", "lock" => lock, "reason" => reason)
                .increment(handlers)
        );
    }
}

/// Counts the requests that a route refuses because of its abandoned handlers.
pub(super) fn count_shed(lock: &'static str, requests: u64) {
    let lock = lock_label(lock);
    emit!(counter!("redlock_shed_total", "lock" => lock).increment(requests));
}

pub(super) fn lock_label(name: &'static str) -> &'static str {
    if name.is_empty() { "unnamed" } else { name }
}
