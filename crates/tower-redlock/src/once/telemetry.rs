//! Counts and logs the outcomes of the calls of one `Once`.

use std::sync::Arc;
use std::time::Duration;

use redlock_core::__private::OncePerRecorder;

use super::backoff::MIN_DELAY;
use super::error::{Details, Error, ErrorKind};
use crate::BoxError;
use crate::cause::{Escaped, root_cause};
use crate::last_warning::{LastWarning, warn_if_due};
use crate::metric::emit;
use crate::records::RecordId;

/// How a call has ended.
#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Done,
    Replayed,
    Failed(ErrorKind),
}

/// The state of the metrics and warnings that a `Once` and its clones share. An outage can
/// interrupt thousands of calls, so each warning is logged at most once a minute.
#[derive(Default)]
pub(super) struct Telemetry {
    pub(super) name: Arc<str>,
    registered: OncePerRecorder,
    interrupted: LastWarning,
    refused: LastWarning,
    unavailable: LastWarning,
    not_stored: LastWarning,
    unusable: LastWarning,
    reused: LastWarning,
}

impl Telemetry {
    pub(super) fn new(name: &str) -> Self {
        let telemetry = Self { name: name.into(), ..Self::default() };
        telemetry.register();
        telemetry
    }

    /// Publishes the counters of the outcomes that indicate an incident with the value 0, once for
    /// each metrics recorder. If a counter first appeared with the value 1, an alert on its
    /// increase would miss the first incident.
    pub(super) fn register(&self) {
        self.registered.call(|| {
            use ErrorKind::{AlreadyDone, KeyReused, OutcomeUnknown, Unavailable};
            for kind in [OutcomeUnknown, AlreadyDone, KeyReused, Unavailable] {
                self.add(Outcome::Failed(kind), 0);
            }
        });
    }

    pub(super) fn count(&self, outcome: Outcome) {
        self.add(outcome, 1);
    }

    fn add(&self, outcome: Outcome, calls: u64) {
        let outcome = match outcome {
            Outcome::Done => "done",
            Outcome::Replayed => "replayed",
            Outcome::Failed(ErrorKind::InProgress) => "in_progress",
            Outcome::Failed(ErrorKind::Unavailable) => "unavailable",
            Outcome::Failed(ErrorKind::NotDone) => "not_done",
            Outcome::Failed(ErrorKind::Stopping) => "stopping",
            Outcome::Failed(ErrorKind::OutcomeUnknown) => "outcome_unknown",
            Outcome::Failed(ErrorKind::AlreadyDone) => "already_done",
            Outcome::Failed(ErrorKind::KeyReused) => "key_reused",
            Outcome::Failed(ErrorKind::Invalid) => "invalid",
        };
        let name = || Arc::clone(&self.name);
        emit!(
            counter!("redlock_once_total", "name" => name(), "outcome" => outcome).increment(calls)
        );
    }

    /// Returns an error. [`Once::run`](super::Once::run) counts the errors that it returns.
    pub(super) fn error(
        &self,
        id: RecordId,
        kind: ErrorKind,
        retry_after: Option<Duration>,
        source: Option<BoxError>,
    ) -> Error {
        let retry_after = retry_after.map(|wait| wait.max(MIN_DELAY));
        Error(Box::new(Details { kind, name: Arc::clone(&self.name), id, retry_after, source }))
    }

    /// Returns the error for a key that somebody else has locked.
    pub(super) fn in_progress(
        &self,
        id: RecordId,
        retry_after: Duration,
        source: BoxError,
    ) -> Error {
        self.error(id, ErrorKind::InProgress, Some(retry_after), Some(source))
    }

    pub(super) fn key_reused(&self, id: RecordId) -> Error {
        warn_if_due!(
            self.reused,
            name = &*self.name,
            %id,
            "a call is refused, because an earlier call with its key had another input: give each \
             operation its own key"
        );
        self.error(id, ErrorKind::KeyReused, None, None)
    }

    pub(super) fn unavailable(
        &self,
        id: RecordId,
        retry_after: Duration,
        source: BoxError,
    ) -> Error {
        warn_if_due!(
            self.unavailable,
            name = &*self.name,
            error = %Escaped(root_cause(&source)),
            "a call is refused, because the lock servers or the store are unavailable: find the \
             cause with `redlock doctor`"
        );
        self.error(id, ErrorKind::Unavailable, Some(retry_after), Some(source))
    }

    /// Returns the error for a call that has found an interrupted run, and is not allowed to run
    /// the work again. If `retry_after` is `None`, an operator has to reconcile the record, so this
    /// method also logs a warning.
    pub(super) fn refused(&self, id: RecordId, retry_after: Option<Duration>) -> Error {
        if retry_after.is_none() {
            warn_if_due!(
                self.refused,
                name = &*self.name,
                %id,
                "a call is refused, because an earlier run was interrupted: find out whether the \
                 work was done, and store the outcome with `redlock records settle`"
            );
        }
        self.error(id, ErrorKind::OutcomeUnknown, retry_after, None)
    }

    /// Logs that a run was interrupted. The error that the work has returned is not logged, because
    /// it may be confidential. The caller of `Once::run` gets it as the `source` of the `Error`.
    pub(super) fn interrupted(&self, id: RecordId, reason: &'static str) {
        warn_if_due!(
            self.interrupted,
            name = &*self.name,
            %id,
            reason,
            "a run was interrupted and may have done work, so its record stays unfinished: if an \
             error precedes all work, return it with `not_done`"
        );
    }

    pub(super) fn value_not_stored(&self, id: RecordId, reason: &str) {
        warn_if_due!(
            self.not_stored,
            name = &*self.name,
            %id,
            reason,
            "the value of a call is not stored, so later calls with its key get `AlreadyDone`: \
             return a small value that JSON keeps unchanged, such as an id"
        );
    }

    pub(super) fn already_done(&self, id: RecordId, source: BoxError) -> Error {
        warn_if_due!(
            self.unusable,
            name = &*self.name,
            %id,
            reason = %source,
            "the work of a call was done before, but its record has no usable value"
        );
        self.error(id, ErrorKind::AlreadyDone, None, Some(source))
    }
}
