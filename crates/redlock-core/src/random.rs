//! The random bytes of tokens.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use forkguard::Guard as ForkGuard;
use getrandom::{Error, fill};
use smallvec::SmallVec;

/// The number of random bytes in a token.
const LEN: usize = 16;

/// The number of tokens for which one system call draws random bytes in advance.
const TOKENS_PER_DRAW: usize = 8;

/// How long random bytes that were drawn in advance may be used. Drawing in advance saves a system
/// call per token, about a microsecond.
///
/// The time is short, because a machine that is restored from a snapshot would use the stored bytes
/// a second time. Snapshots have that risk even without stored bytes: a restored machine also
/// reuses the tokens of all locks that were held or requested when the snapshot was taken. So
/// drawing in advance adds little to the risk.
const DRAW_LIFETIME: Duration = Duration::from_millis(1);

/// Returns random bytes that no other token has.
pub(crate) fn token_bytes() -> Result<[u8; LEN], Error> {
    thread_local! {
        static DRAWN: RefCell<Drawn> = RefCell::new(Drawn::default());
    }
    // If the thread is exiting, `DRAWN` may already be destroyed. In that case, draw the bytes
    // directly from the operating system.
    DRAWN.try_with(|drawn| drawn.borrow_mut().next(Instant::now())).unwrap_or_else(|_| draw())
}

fn draw<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    fill(&mut bytes).map(|()| bytes)
}

/// The random bytes that a thread has drawn from the operating system in advance.
struct Drawn {
    unused: SmallVec<[u8; LEN], TOKENS_PER_DRAW>,
    at: Option<Instant>,
    /// Detects a fork, after which the child must not reuse the bytes of its parent. It is `None`
    /// if the system can't report forks. In that case, no bytes are drawn in advance.
    fork_guard: Option<ForkGuard>,
}

impl Default for Drawn {
    fn default() -> Self {
        Self { unused: SmallVec::new(), at: None, fork_guard: ForkGuard::try_new().ok() }
    }
}

impl Drawn {
    fn next(&mut self, now: Instant) -> Result<[u8; LEN], Error> {
        let is_forked = self.fork_guard.as_mut().is_none_or(ForkGuard::detected_fork);
        if is_forked || self.at.is_none_or(|at| now.duration_since(at) >= DRAW_LIFETIME) {
            self.unused.clear();
            self.at = Some(now);
            // Draw bytes for one token only. This thread has not needed a token recently, so
            // further bytes would probably expire unused after `DRAW_LIFETIME`.
            return draw();
        }
        if self.unused.is_empty() {
            self.unused.extend(draw::<{ TOKENS_PER_DRAW * LEN }>()?.as_chunks().0);
            self.at = Some(now);
        }
        self.unused.pop().ok_or(Error::UNEXPECTED)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn bytes_are_never_used_twice_and_not_kept_for_long() {
        let mut drawn = Drawn::default();
        let start = Instant::now();
        let bytes: HashSet<_> = (0..1_000).map(|_| drawn.next(start).unwrap()).collect();
        assert_eq!(bytes.len(), 1_000);

        let unused = drawn.unused.clone();
        assert!(!unused.is_empty());

        let later = drawn.next(start + DRAW_LIFETIME).unwrap();
        assert!(!unused.contains(&later));
        assert!(drawn.unused.is_empty());
    }
}
