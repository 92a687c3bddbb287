//! Logs rejected requests. An outage is reported once when it begins and once when it ends, and not
//! for each request that it affects.

use std::error::Error;
use std::fmt;

use http::StatusCode;
use redlock_core::Key;

use super::{Incidents, Rejection, RejectionKind};
use crate::cause::{Escaped, shortened};
use crate::store_call::Overloaded;

/// The fields that identify a lock in a log event.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct About<'k> {
    /// The name of the layer. It is empty if the layer has no name.
    pub(crate) name: &'static str,
    /// The keys of the lock. The list is empty unless the layer has `log_keys`.
    pub(crate) keys: &'k [Key],
}

macro_rules! log {
    ($level:ident, $rejection:ident, $about:ident, $($text:tt)+) => {
        tracing::$level!(
            name = $about.name(),
            key = $about.keys(),
            kind = ?$rejection.kind(),
            error = $rejection.source().map(Escaped).map(tracing::field::display),
            $($text)+
        )
    };
}

impl Rejection {
    /// Like [`logged_about`](Self::logged_about), for a rejection without a layer name or lock keys
    /// to log.
    pub(crate) fn logged(self, incidents: &Incidents) -> Self {
        self.logged_about(About::default(), incidents)
    }

    /// Logs the rejection, at a level that depends on its reason:
    ///
    /// | rejection | level |
    /// |---|---|
    /// | a 500 for a mistake in the service | ERROR |
    /// | the first rejection of an outage or overload, a lost lock, a cancelled handler, any other 5xx | WARN |
    /// | further rejections of an outage or overload, a shutdown, a 4xx, a 503 that is sent in place of a 4xx such as 423 | DEBUG |
    /// | a 500 for a mistake, or a 5xx from a key function, if the same kind and status were already logged in the last minute | DEBUG |
    pub(crate) fn logged_about(self, about: About<'_>, incidents: &Incidents) -> Self {
        let is_outage = self.kind().is_outage();
        let is_overload = self.source().is_some_and(|source| source.is::<Overloaded>());
        let begins = if is_overload {
            incidents.overload_affects(self.kind(), about.name)
        } else {
            is_outage && incidents.outage_affects(self.kind(), about.name)
        };
        let is_closing = self.kind() == RejectionKind::Closing && self.nothing_done;
        let detail = Escaped(shortened(self.detail()));
        // Match on the `status` field and not on the `status()` method. The method also returns 500
        // for a lost lock, and a lost lock is logged only as a warning.
        match self.status {
            _ if self.is_client_triggerable()
                && !incidents.is_failure_due(self.kind(), self.status) =>
            {
                log!(debug, self, about, "{detail}");
            }
            StatusCode::INTERNAL_SERVER_ERROR => log!(error, self, about, "{detail}"),
            _ if begins && is_overload => {
                log!(
                    warn,
                    self,
                    about,
                    "the store of records is overloaded, so some requests are refused: give it \
                     more capacity if this lasts"
                );
            }
            _ if begins => {
                log!(warn, self, about, "an outage begins; requests are refused until it ends");
            }
            status
                if status.is_server_error()
                    && !is_outage
                    && !is_closing
                    && !self.is_temporary_4xx() =>
            {
                log!(warn, self, about, "{detail}");
            }
            _ => log!(debug, self, about, "{detail}"),
        }
        self
    }

    /// Returns `true` for a 5xx that a client may be able to cause at will, for example by leaving
    /// out the credentials that a key function expects. The log of such failures is rate-limited.
    fn is_client_triggerable(&self) -> bool {
        match self.kind() {
            RejectionKind::BadKey | RejectionKind::BadIdempotencyKey => {
                self.status.is_server_error()
            }
            _ => self.status == StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// Logs that a request runs without a lock on the servers during an outage, as `OnUnavailable`
    /// allows. `effect` is the part of the warning that says how requests are handled until the
    /// outage ends.
    pub(crate) fn log_fallback(self, effect: &str, about: About<'_>, incidents: &Incidents) {
        if incidents.outage_affects(self.kind(), about.name) {
            log!(warn, self, about, "an outage begins; {effect} until it ends");
        } else {
            log!(debug, self, about, "the request has no lock on the servers");
        }
    }
}

impl<'k> About<'k> {
    pub(crate) fn name(self) -> Option<&'static str> {
        Some(self.name).filter(|name| !name.is_empty())
    }

    pub(crate) fn keys(self) -> Option<impl tracing::Value + 'k> {
        let (first, others) = self.keys.split_first()?;
        let separated_by_spaces = fmt::from_fn(move |f| {
            write!(f, "{}", first.as_bytes().escape_ascii())?;
            others.iter().try_for_each(|key| write!(f, " {}", key.as_bytes().escape_ascii()))
        });
        Some(tracing::field::display(separated_by_spaces))
    }
}
