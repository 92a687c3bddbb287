//! Checks the fencing tokens of a run in which no server loses its data.

use parking_lot::Mutex;
use redlock_core::Guard;
use redlock_core::fencing::FenceBasis;
use tokio::time::Instant;

/// All tokens that clients received.
#[derive(Debug, Default)]
pub(super) struct Tokens(Mutex<Vec<Taken>>);

#[derive(Debug)]
struct Taken {
    key: String,
    requested: Instant,
    returned: Instant,
    token: u64,
    basis: FenceBasis,
}

impl Tokens {
    /// Records the token of a new lock.
    pub(super) fn note(&self, key: &str, requested: Instant, guard: &Guard) {
        let Some((token, basis)) = guard.fencing_token().zip(guard.fence_basis()) else { return };
        let key = key.to_owned();
        let token = token.get();
        let returned = Instant::now();
        self.0.lock().push(Taken { key, requested, returned, token, basis });
    }

    /// Guarantees that do not depend on clocks: tokens are unique, a lock that is requested after
    /// another was acquired has the larger token, and a majority orders every token.
    pub(super) fn violations(&self) -> Vec<String> {
        let taken = self.0.lock();
        let mut violations = Vec::new();
        for (at, later) in taken.iter().enumerate() {
            let Taken { key, token, .. } = later;
            if later.basis == FenceBasis::Clock {
                violations.push(format!("token {token} of {key} is ordered by clocks"));
            }
            for earlier in taken[..at].iter().filter(|earlier| earlier.key == *key) {
                let before = earlier.token;
                if before == *token {
                    violations.push(format!("token {token} of {key} was given twice"));
                } else if earlier.returned < later.requested && before > *token {
                    violations.push(format!("{key} got token {token} after {before}"));
                }
            }
        }
        violations
    }
}
