//! The warnings that a layer logs once for each cause.

use std::collections::HashSet;
use std::sync::Arc;

use http::StatusCode;
use parking_lot::Mutex;

use super::record_id::RecordId;
use crate::rejection::{Rejection, RejectionKind};

/// The causes that a layer and its clones have logged. No client chooses their values, so their number is bounded.
#[derive(Clone, Default)]
pub(super) struct Warnings(Arc<Mutex<HashSet<Cause>>>);

#[derive(PartialEq, Eq, Hash)]
enum Cause {
    NoCaller,
    CallerIsNone,
    /// With the route, so that a handler that only reads does not hide one that charges.
    WaitedBeforeLock(Option<String>),
    Refused(RejectionKind, Option<StatusCode>),
    OtherContent,
}

impl Warnings {
    fn is_first(&self, cause: Cause) -> bool {
        self.0.lock().insert(cause)
    }

    pub(super) fn no_caller(&self) {
        if self.is_first(Cause::NoCaller) {
            tracing::warn!(
                "an `IdempotencyLayer` does not know whose requests it handles, so a user may get the response of another, and a retry with new credentials may be handled again: set `caller`, `shared_between_callers` or `webhooks`, together with `previously_without_caller` if the layer has handled requests before"
            );
        }
    }

    pub(super) fn caller_is_none(&self) {
        if self.is_first(Cause::CallerIsNone) {
            tracing::warn!(
                "the function of `IdempotencyLayer::caller` has returned `None`, so the layer guesses from the credentials whose request this is, and a user may get the response of another: return an error for a request without a user"
            );
        }
    }

    pub(super) fn waited_before_lock(&self, route: Option<&str>) {
        if self.is_first(Cause::WaitedBeforeLock(route.map(str::to_owned))) {
            tracing::warn!(
                route,
                "a handler waited for something before its first lock was refused, and a retry runs it again: if it does work before it locks, such as a charge, mark the rejection with `Rejection::after_work`"
            );
        }
    }

    /// `rejection` is `None` if the lock was refused.
    pub(super) fn delivery_refused(&self, kind: RejectionKind, rejection: Option<&Rejection>) {
        // An outage and a lost lock have warnings of their own.
        let is_logged = kind.is_outage() || kind == RejectionKind::Lost;
        if !is_logged && self.is_first(Cause::Refused(kind, rejection.map(Rejection::status))) {
            let detail = rejection.map(Rejection::detail);
            tracing::warn!(
                ?kind,
                detail,
                "the delivery of a webhook is refused, and its event is lost unless a later delivery succeeds: check the failed deliveries at the sender"
            );
        }
    }

    pub(super) fn other_content(&self, id: &RecordId) {
        if self.is_first(Cause::OtherContent) {
            tracing::warn!(%id, "the delivery of a webhook is not handled because its id is known, but its content differs: check that the `EventId` differs between events (this is harmless if the sender changes a counter or a time in each delivery)");
        }
    }
}
