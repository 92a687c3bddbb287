//! What the work of a call knows about its run.

use redlock_core::Lease;

/// The argument of the work that [`Once::run`](super::Once::run) runs.
#[derive(Clone, Debug)]
pub struct Context {
    pub(super) reference: String,
    pub(super) is_rerun: bool,
    pub(super) lease: Lease,
}

impl Context {
    /// Returns 32 hexadecimal digits that are the same in each run with this name and key. Send them
    /// to a payment provider, as the idempotency key and as the reference of the charge. A rerun or an
    /// operator can then look the charge up.
    ///
    /// This is the [`reference`](crate::records::RecordId::reference) of the record's id.
    #[must_use]
    pub fn reference(&self) -> &str {
        &self.reference
    }

    /// Returns whether an earlier run was interrupted, and may have done part of the work. Look that
    /// work up before you do it again. This is never `true` without
    /// [`rerun_after`](super::Once::rerun_after).
    #[must_use]
    pub fn is_rerun(&self) -> bool {
        self.is_rerun
    }

    /// Returns the lease of the lock that the call holds on its key, for example for its
    /// [fencing token](Lease::fencing_token). The lease is renewed automatically.
    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }
}
