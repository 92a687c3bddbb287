//! `with_entries.lua` rewritten in Rust: the operations on locks of a server that has evicted keys.
//! Each lock there has both its key and an eviction-proof copy.

use std::sync::Arc;
use std::time::Duration;

use super::Dataset;
use crate::clock::millis;
use crate::node::round::Request;
use crate::protocol::op::Op;
use crate::protocol::votes::ServerAnswer;
use crate::token::label_of;

impl Dataset {
    /// Runs an operation on a lock's key and on its copy. `now` is the server's clock in
    /// milliseconds.
    pub(crate) fn run_with_copies(&mut self, request: &Request, now: u64) -> ServerAnswer {
        let Request { op, key, token } = request;
        let copy = self.lock_copies.get(key, now).cloned();
        let left = self.lock_copies.remaining(key, now).unwrap_or_default();
        if let Op::Acquire { ttl, .. } | Op::Restore { ttl } = *op {
            match (self.held.get(key, now), copy) {
                (None, None) => return self.set_with_copy(request, millis(ttl), now),
                (None, Some(holder)) => self.held.set(key.clone(), holder, now, now + left),
                (Some(_), _) => {}
            }
            return ServerAnswer::Held { label: None, remaining: None };
        }
        let answer = self.compare(request, now);
        match *op {
            Op::Release | Op::ReleaseAndRead => {
                for locks in [&mut self.held, &mut self.lock_copies] {
                    if locks.get(key, now) == Some(token) {
                        locks.remove(key);
                    }
                }
                answer
            }
            _ if answer != ServerAnswer::Granted => answer,
            Op::Expire { ttl } => self.set_with_copy(request, millis(ttl), now),
            Op::Extend { ttl } | Op::Renew { ttl } => self.extend_with_copy(request, ttl, now),
            _ => answer,
        }
    }

    /// Compares the request's token with the lock's key and with its copy. The answer is `Granted`
    /// if one of them has that token, and neither has another token.
    fn compare(&self, Request { key, token, .. }: &Request, now: u64) -> ServerAnswer {
        let mut answer = ServerAnswer::NotHeld;
        for locks in [&self.held, &self.lock_copies] {
            match locks.get(key, now) {
                Some(holder) if holder != token => {
                    return ServerAnswer::Held {
                        label: label_of(holder.as_str().as_bytes()).map(Arc::from),
                        remaining: locks.remaining(key, now).map(Duration::from_millis),
                    };
                }
                Some(_) => answer = ServerAnswer::Granted,
                None => {}
            }
        }
        answer
    }

    /// Sets the key and its copy to expire after `ttl`, or later if either has more time left.
    pub(super) fn extend_with_copy(
        &mut self,
        request: &Request,
        ttl: Duration,
        now: u64,
    ) -> ServerAnswer {
        let left = [&self.held, &self.lock_copies].map(|locks| locks.remaining(&request.key, now));
        self.set_with_copy(request, left.into_iter().flatten().fold(millis(ttl), u64::max), now)
    }

    fn set_with_copy(&mut self, request: &Request, ttl: u64, now: u64) -> ServerAnswer {
        for locks in [&mut self.held, &mut self.lock_copies] {
            locks.set(request.key.clone(), request.token.clone(), now, now.saturating_add(ttl));
        }
        ServerAnswer::Granted
    }
}
