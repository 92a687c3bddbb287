//! The marks of responses that the `IdempotencyLayer` does not store.
//!
//! A mark is an extension of the response. A handler of tonic returns a `Status`, which keeps the headers of a response and
//! not its extensions. So the response to a gRPC request has a header as well, until the layer removes it.

use std::sync::LazyLock;

use http::{HeaderMap, HeaderName, Response};

use crate::grpc;

const HEADER: HeaderName = HeaderName::from_static("redlock-mark");

/// Random, so that no mark of another process counts. A handler may pass on the response of another service.
static FIRST: LazyLock<u64> = LazyLock::new(|| fastrand::u64(..u64::MAX - 1));

/// The reason why a response is not stored. It belongs to the response and not to the request, so that another response is
/// stored, for example after a failed commit.
///
/// Only responses to recorded requests have a mark. Otherwise a handler could pass on the marked response of another
/// service in this process, and its own work would count as not done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// A refusal suggests that the handler did no work. This lets a retry run, so it never replaces another mark.
    NothingDone,
    /// An `IdempotencyLayer` below has left the request unfinished.
    KeptBelow,
    /// The handler has said that it did no work. This replaces only the marks above.
    Discarded,
    /// The handler can't find out whether its work was done.
    Unfinished,
    /// The handler has saved the response itself.
    #[cfg(feature = "sql")]
    Saved { expires_at: u64 },
}

/// The marks that a header can have, by their distance from [`FIRST`].
const IN_HEADER: [(u64, Mark); 3] =
    [(0, Mark::NothingDone), (1, Mark::Unfinished), (2, Mark::Discarded)];

impl Mark {
    pub(crate) fn set<B>(self, response: &mut Response<B>) {
        let mark = Self::either(Some(self), Self::take(response)).unwrap_or(self);
        response.extensions_mut().insert(mark);
        if grpc::content_type(response.headers()).is_some()
            && let Some((offset, _)) = IN_HEADER.into_iter().find(|(_, other)| *other == mark)
        {
            response.headers_mut().insert(HEADER, (*FIRST + offset).into());
        }
    }

    /// Removes the extension and the header.
    pub(crate) fn take<B>(response: &mut Response<B>) -> Option<Self> {
        let in_header = Self::take_from(response.headers_mut());
        Self::either(response.extensions_mut().remove(), in_header)
    }

    /// Removes the header.
    pub(crate) fn take_from(headers: &mut HeaderMap) -> Option<Self> {
        let value: u64 = headers.remove(HEADER)?.to_str().ok()?.parse().ok()?;
        IN_HEADER.into_iter().find_map(|(offset, mark)| (*FIRST + offset == value).then_some(mark))
    }

    fn either(first: Option<Self>, second: Option<Self>) -> Option<Self> {
        let weight = |mark: &Self| match mark {
            Self::NothingDone => 0,
            Self::KeptBelow => 1,
            Self::Discarded => 2,
            Self::Unfinished => 3,
            #[cfg(feature = "sql")]
            Self::Saved { .. } => 3,
        };
        // The last of equal ones is the maximum.
        second.into_iter().chain(first).max_by_key(weight)
    }
}
