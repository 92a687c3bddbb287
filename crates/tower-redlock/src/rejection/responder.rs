//! The settings for responses to rejected requests, which all layers of this crate share.

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::{Rejection, RejectionBody};
#[cfg(not(feature = "axum"))]
use crate::BoxError;
use crate::grpc;
use crate::work::Work;

/// The default base URI of the `type` in problem details. Clients match on it, so it must not
/// change.
const DOCUMENTED: &str = "https://docs.rs/tower-redlock/#";

/// Characters that would end a URI in a `Link` header (RFC 8288, section 3).
const NOT_IN_URI: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>');

type Render = Arc<dyn Fn(&Rejection) -> Response<RejectionBody> + Send + Sync>;

/// The settings that turn a rejection into a response. Each layer has a `Responder`, and gives each
/// of its rejections a clone.
#[derive(Clone, Default)]
pub(crate) struct Responder {
    settings: Arc<ResponderSettings>,
    /// The content type of a gRPC request.
    grpc: Option<Arc<HeaderValue>>,
    /// The tracker of the handler's work, if an `IdempotencyLayer` is known to record the request.
    work: Option<Work>,
    /// True if it is certain that no `IdempotencyLayer` records the request. A `work` of `None`
    /// does not prove that, because `work` is also `None` in a rejection that a handler has created
    /// itself.
    is_unrecorded: bool,
}

#[derive(Clone, Default)]
struct ResponderSettings {
    render: Option<Render>,
    problems: Option<String>,
    locked_status: Option<StatusCode>,
    refuses_with_503: bool,
}

impl Responder {
    pub(crate) fn set_render<F, R>(&mut self, render: F)
    where
        F: Fn(&Rejection) -> R + Send + Sync + 'static,
        R: RejectionResponse,
    {
        let render: Render = Arc::new(move |rejection| render(rejection).into_response_body());
        Arc::make_mut(&mut self.settings).render = Some(render);
    }

    pub(crate) fn set_problems(&mut self, base: &str) {
        let base = utf8_percent_encode(base, NOT_IN_URI).to_string();
        Arc::make_mut(&mut self.settings).problems = Some(base);
    }

    pub(crate) fn set_locked_status(&mut self, status: StatusCode) {
        Arc::make_mut(&mut self.settings).locked_status = Some(status);
    }

    /// Makes each temporary rejection a 503, even if its usual status is a 4xx such as 423. This is
    /// for clients that never retry after a 4xx.
    pub(crate) fn refuse_with_503(&mut self) {
        let settings = Arc::make_mut(&mut self.settings);
        settings.refuses_with_503 = true;
        settings.locked_status = None;
    }

    pub(crate) fn refuses_with_503(&self) -> bool {
        self.settings.refuses_with_503 || self.work.as_ref().is_some_and(|work| work.needs_503)
    }

    /// Returns a copy for one request, which knows whether that request uses gRPC and whether an
    /// `IdempotencyLayer` records it.
    pub(crate) fn to(&self, request: &Parts) -> Self {
        let work = request.extensions.get::<Work>().cloned();
        Self {
            settings: Arc::clone(&self.settings),
            grpc: grpc::content_type(&request.headers).map(Arc::new),
            is_unrecorded: work.is_none(),
            work,
        }
    }

    pub(super) fn set_work(&mut self, work: Work) {
        self.work = Some(work);
        self.is_unrecorded = false;
    }

    pub(crate) fn work(&self) -> Option<&Work> {
        self.work.as_ref()
    }

    pub(super) fn is_unrecorded(&self) -> bool {
        self.is_unrecorded
    }

    pub(crate) fn is_grpc(&self) -> bool {
        self.grpc.is_some()
    }

    pub(crate) fn grpc(&self) -> Option<&HeaderValue> {
        self.grpc.as_deref()
    }

    pub(super) fn problems(&self) -> &str {
        self.settings.problems.as_deref().unwrap_or(DOCUMENTED)
    }

    /// Returns `true` if the application has set its own base URI for problem types.
    pub(super) fn has_own_problems(&self) -> bool {
        self.settings.problems.is_some()
    }

    pub(super) fn locked_status(&self) -> Option<StatusCode> {
        self.settings.locked_status
    }

    /// Removes and returns the application's `on_rejection` function. The function may itself call
    /// `into_response` on the rejection. If the rejection still had the function, `into_response`
    /// would call the function again, in an endless recursion.
    pub(super) fn take_render(&mut self) -> Option<Render> {
        self.settings.render.as_ref()?;
        Arc::make_mut(&mut self.settings).render.take()
    }
}

/// The types that the function passed to [`on_rejection`](crate::RedlockLayer::on_rejection) may
/// return.
///
/// With the `axum` feature, these are all types that implement `IntoResponse`. Without it, the type
/// is a [`http::Response`] with a body that implements `http_body::Body<Data = Bytes>`, such as a
/// `String`.
#[diagnostic::on_unimplemented(
    message = "the function passed to `on_rejection` can't return `{Self}`",
    label = "not a response",
    note = "return a `http::Response` with a `String` or another `http_body::Body<Data = Bytes>`",
    note = "with the feature `axum`, return any type that implements `IntoResponse`"
)]
pub trait RejectionResponse: sealed::IntoResponseBody {}

mod sealed {
    use http::Response;

    use super::RejectionBody;

    #[expect(
        unnameable_types,
        reason = "a trait without a public path can't be implemented by other crates"
    )]
    pub trait IntoResponseBody {
        fn into_response_body(self) -> Response<RejectionBody>;
    }
}

#[diagnostic::do_not_recommend]
impl<T: sealed::IntoResponseBody> RejectionResponse for T {}

#[cfg(feature = "axum")]
#[diagnostic::do_not_recommend]
impl<T: axum::response::IntoResponse> sealed::IntoResponseBody for T {
    fn into_response_body(self) -> Response<RejectionBody> {
        self.into_response().map(RejectionBody::supplied)
    }
}

#[cfg(not(feature = "axum"))]
#[diagnostic::do_not_recommend]
impl<B> sealed::IntoResponseBody for Response<B>
where
    B: http_body::Body<Data = bytes::Bytes, Error: Into<BoxError>> + Send + 'static,
{
    fn into_response_body(self) -> Response<RejectionBody> {
        self.map(RejectionBody::supplied)
    }
}
