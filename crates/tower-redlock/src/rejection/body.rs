//! The body of the response to a rejected request.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;

use crate::BoxError;

/// The text of a default response, or the body that the application returned.
#[derive(Debug)]
#[expect(unnameable_types, reason = "only the sealed part of `RejectionResponse` has it")]
pub enum RejectionBody {
    Text(String),
    Supplied(UnsyncBoxBody<Bytes, BoxError>),
}

impl RejectionBody {
    pub(super) fn supplied<B>(body: B) -> Self
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        Self::Supplied(body.map_err(Into::into).boxed_unsync())
    }
}

impl Default for RejectionBody {
    fn default() -> Self {
        Self::Text(String::new())
    }
}

impl Body for RejectionBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match &mut *self {
            Self::Text(text) => Pin::new(text).poll_frame(cx).map_err(Into::into),
            Self::Supplied(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Text(text) => text.is_end_stream(),
            Self::Supplied(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Text(text) => text.size_hint(),
            Self::Supplied(body) => body.size_hint(),
        }
    }
}
