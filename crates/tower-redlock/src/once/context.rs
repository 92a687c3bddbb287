//! The information that `Once` passes to the work.

use redlock_core::Lease;

/// Information about the current run, which [`Once::run`](super::Once::run) passes to its closure.
#[derive(Clone, Debug)]
pub struct Context {
    pub(super) reference: String,
    pub(super) run_number: u32,
    pub(super) lease: Lease,
}

impl Context {
    /// Returns a string of 32 hexadecimal digits that identifies the operation. It is the same in
    /// each run with this name and key.
    ///
    /// Send it to the payment provider, as the idempotency key and as the reference of the charge.
    /// If the run is interrupted, a later run or an operator can then look the charge up.
    ///
    /// **The name and the key must be unique among everything that shares the provider account.**
    /// If two shops both have the invoice 42 under the name `"invoices"`, a rerun in one shop finds
    /// the charge of the other, and takes its own invoice for paid. So put the shop into the name.
    ///
    /// This is the [`reference`](crate::records::RecordId::reference) of the record's id.
    #[must_use]
    pub fn reference(&self) -> &str {
        &self.reference
    }

    /// Returns `true` if an earlier run with this key was interrupted, and may have done part of
    /// the work. In that case, look up what the earlier run has done before you repeat any of it.
    /// This is never `true` without [`rerun_after`](super::Once::rerun_after).
    #[must_use]
    pub fn is_rerun(&self) -> bool {
        self.run_number > 1
    }

    /// Returns the number of this run: 1 for the first run, 2 for the first rerun, and so on. With
    /// this number, work that keeps failing can give up after some runs.
    ///
    /// A run that has returned [`not_done`](super::not_done) is not counted, so the number does not
    /// grow while a rerun finds a pending charge.
    #[must_use]
    pub fn run_number(&self) -> u32 {
        self.run_number
    }

    /// Returns the lease of the lock that the call holds on its key. Use it, for example, to get
    /// the lock's [fencing token](Lease::fencing_token). The lease is renewed automatically.
    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }
}
