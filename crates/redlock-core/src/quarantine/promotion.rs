//! The quarantine of a promoted replica behind a host name.
//!
//! The previous primary may be cut off and still grant locks, until the resolver of each process returns the new address.
//! Two rules give the resolvers `max_ttl - ttl + 1 s` for that, as the model `names.rs` shows:
//!
//! - The quarantine is [`LEAVING_TIME`] longer, so that there is a margin even if the TTL of a lock is `max_ttl`
//!   (`model --mutant M68`).
//! - A held lock is set again only if its key outlasts the quarantine. Until then another process may acquire the key on
//!   the previous primary, where the holder does not renew it any more (`model --mutant M67`).
//!
//! Both rules only change the arguments `length` and `leaving` of the quarantine script.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::clock::millis;
use crate::config::LEAVING_TIME;
use crate::protocol::op::Op;

/// What the connections to one host name have learned about promotions.
#[derive(Debug, Default)]
pub(crate) struct Promotion(Mutex<Seen>);

#[derive(Debug, Default)]
struct Seen {
    /// The name has led to a promoted replica.
    was_promoted: bool,
    /// The address and the run id of the last primary, unless it is known to be a replica now.
    primary: Option<(IpAddr, Option<Arc<str>>)>,
    /// When this process last moved to a promoted replica, from a server that may still be a primary.
    moved_at: Option<Instant>,
}

impl Promotion {
    /// Records that a new connection leads to a primary.
    pub(crate) fn saw_primary(&self, address: IpAddr, run: Option<Arc<str>>, was_promoted: bool) {
        let mut seen = self.0.lock();
        let is_another = |(last_address, last_run): &(IpAddr, Option<Arc<str>>)| {
            *last_address != address && (run.is_none() || *last_run != run)
        };
        if was_promoted && seen.primary.as_ref().is_some_and(is_another) {
            seen.moved_at = Some(Instant::now());
        }
        seen.was_promoted |= was_promoted;
        seen.primary = Some((address, run));
    }

    /// Records that a new connection leads to a replica. A previous primary that has become a replica grants no locks, as
    /// after a planned failover.
    pub(crate) fn saw_replica(&self, address: IpAddr) {
        self.0.lock().primary.take_if(|(last_address, _)| *last_address == address);
    }

    /// The length of a quarantine in milliseconds, where `usual` is the length without a promotion.
    pub(crate) fn length(&self, usual: u64) -> u64 {
        match self.0.lock().was_promoted {
            true => usual.saturating_add(millis(LEAVING_TIME)),
            false => usual,
        }
    }

    /// For how many milliseconds from the start of a quarantine the server refuses `op`, if that is a reclaim.
    pub(crate) fn leaving(&self, usual_length: u64, op: Op) -> u64 {
        let Op::Reclaim { ttl, .. } = op else { return 0 };
        let length = self.length(usual_length);
        let is_recent = |moved_at: Instant| moved_at.elapsed() < Duration::from_millis(length);
        match self.0.lock().moved_at.is_some_and(is_recent) {
            true => length.saturating_sub(millis(ttl)),
            false => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const FIRST: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 1));
    const SECOND: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));

    fn on_first_primary() -> Promotion {
        let promotion = Promotion::default();
        promotion.saw_primary(FIRST, Some("first".into()), false);
        promotion
    }

    /// The arguments `length` and `leaving` with the default times.
    fn times(promotion: &Promotion) -> (u64, u64) {
        let reclaim =
            Op::Reclaim { ttl: Duration::from_secs(10), lease_end: crate::clock::Moment::NEVER };
        (promotion.length(30_000), promotion.leaving(30_000, reclaim))
    }

    #[tokio::test(start_paused = true)]
    async fn reclaims_wait_during_the_quarantine_after_a_promotion_and_not_in_later_ones() {
        let promotion = on_first_primary();
        promotion.saw_primary(SECOND, Some("second".into()), true);
        assert_eq!(times(&promotion), (33_000, 23_000));
        tokio::time::advance(Duration::from_secs(33)).await;
        assert_eq!(times(&promotion), (33_000, 0));
    }

    #[test]
    fn a_restart_at_another_address_changes_no_time() {
        let promotion = on_first_primary();
        promotion.saw_primary(SECOND, Some("second".into()), false);
        assert_eq!(times(&promotion), (30_000, 0));
    }

    #[test]
    fn reclaims_do_not_wait_if_the_previous_primary_has_become_a_replica() {
        let promotion = on_first_primary();
        promotion.saw_replica(FIRST);
        promotion.saw_primary(SECOND, Some("second".into()), true);
        assert_eq!(times(&promotion), (33_000, 0));
    }
}
