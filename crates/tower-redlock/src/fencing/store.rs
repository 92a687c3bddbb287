//! The stores of fencing tokens.

use std::collections::HashMap;
use std::error::Error;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use redlock_core::{FencingToken, Key};

/// Stores the largest fencing token of each resource.
///
/// ```
/// use std::error::Error;
///
/// use tower_redlock::fencing::FenceStore;
/// use tower_redlock::redlock_core::FencingToken;
/// use tower_redlock::Key;
/// # struct Database;
/// # impl Database {
/// #     async fn execute(&self, _: &str, _: (&[u8], u64)) -> Result<u64, std::io::Error> { Ok(1) }
/// # }
///
/// struct Fences(Database);
///
/// impl FenceStore for Fences {
///     async fn observe(
///         &self,
///         resource: &Key,
///         token: FencingToken,
///     ) -> Result<bool, Box<dyn Error + Send + Sync>> {
///         let observe = "INSERT INTO fences (resource, token) VALUES ($1, $2)
///                        ON CONFLICT (resource) DO UPDATE SET token = excluded.token
///                        WHERE fences.token <= excluded.token";
///         let rows = self.0.execute(observe, (resource.as_bytes(), token.get())).await?;
///         Ok(rows == 1)
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't store the tokens of a `FenceLayer`",
    label = "not a `FenceStore`",
    note = "implement `FenceStore`, or use `MemoryFences`"
)]
pub trait FenceStore: Send + Sync + 'static {
    /// Stores `token` for `resource` and returns `true`, unless a larger token is already stored.
    /// In that case `token` is stale, so this method stores nothing and returns `false`. An equal
    /// token is not stale.
    ///
    /// The comparison and the write must be atomic, because requests are concurrent.
    ///
    /// # Errors
    ///
    /// Return an error if the store fails. The layer then responds with 503.
    ///
    /// # Cancel safety
    ///
    /// The layer drops the future if the client disconnects, or after a timeout of five seconds. In
    /// that case, the token may or may not have been stored.
    fn observe(
        &self,
        resource: &Key,
        token: FencingToken,
    ) -> impl Future<Output = Result<bool, Box<dyn Error + Send + Sync>>> + Send;
}

impl<T: FenceStore> FenceStore for Arc<T> {
    async fn observe(
        &self,
        resource: &Key,
        token: FencingToken,
    ) -> Result<bool, Box<dyn Error + Send + Sync>> {
        T::observe(self, resource, token).await
    }
}

/// A store in the memory of this process. It is for tests, and for services with one process whose
/// data does not outlive the process.
///
/// It stores the tokens of up to 65,536 resources. When the store is full, it evicts the half of
/// the resources that have the smallest tokens. From then on, a request for a resource that is not
/// stored needs at least the largest evicted token, so an eviction never lets a stale request
/// through.
#[derive(Default)]
pub struct MemoryFences(Mutex<Tokens>);

#[derive(Default)]
struct Tokens {
    largest: HashMap<Key, FencingToken>,
    /// The largest token of all evicted resources. A resource that is not in `largest` is checked
    /// against this token, so eviction lets no stale token in.
    evicted: Option<FencingToken>,
}

impl MemoryFences {
    const CAPACITY: usize = 65_536;

    /// Creates an empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

impl fmt::Debug for MemoryFences {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryFences").field("len", &self.0.lock().largest.len()).finish()
    }
}

impl FenceStore for MemoryFences {
    async fn observe(
        &self,
        resource: &Key,
        token: FencingToken,
    ) -> Result<bool, Box<dyn Error + Send + Sync>> {
        Ok(self.0.lock().observe(resource, token))
    }
}

impl Tokens {
    fn observe(&mut self, resource: &Key, token: FencingToken) -> bool {
        let stored = self.largest.get(resource).copied();
        if stored.or(self.evicted).is_some_and(|largest| token < largest) {
            return false;
        }
        if stored.is_none() && self.largest.len() >= MemoryFences::CAPACITY {
            self.evict_half();
        }
        self.largest.insert(resource.clone(), token);
        true
    }

    fn evict_half(&mut self) {
        let mut tokens: Vec<FencingToken> = self.largest.values().copied().collect();
        let middle = tokens.len() / 2;
        let (_, median, _) = tokens.select_nth_unstable(middle);
        self.largest.retain(|_, token| *token > *median);
        self.evicted = self.evicted.max(Some(*median));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Key {
        Key::new(format!("{number}")).unwrap()
    }

    #[test]
    fn an_evicted_resource_still_rejects_smaller_tokens() {
        let mut tokens = Tokens::default();
        let capacity = MemoryFences::CAPACITY;
        let mut observe =
            |resource, token| tokens.observe(&key(resource), FencingToken::new(token as u64));

        for number in 0..capacity {
            assert!(observe(number, 10 + number));
        }
        assert!(observe(capacity, 10 + capacity), "the eviction");
        assert!(!observe(0, 9), "evicted");
        assert!(!observe(capacity - 1, 9 + capacity - 1), "still stored");
        assert!(observe(0, 10 + capacity), "a later lock");
        assert!(tokens.largest.len() <= capacity / 2 + 2, "{}", tokens.largest.len());
    }
}
