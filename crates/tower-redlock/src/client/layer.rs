//! [`RetryLayer`] with its setters, and [`RetryService`].

use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body::Body;
use tower_layer::Layer;
use tower_service::Service;

use super::body::ResponseBody;
use super::error::RetryError;
use super::sender::{RetrySettings, Sender};
use crate::{BoxError, BoxFuture};

/// Retries a request if its response was lost or truncated, or has a temporary status such as 423
/// or 503.
///
/// All attempts of a `POST` or `PATCH` have the same `Idempotency-Key`, so that the service can
/// recognize a retry. Use the layer only for services that handle each key once. Other services do
/// the work again for each attempt.
///
/// If the request has an `Idempotency-Key`, the layer sends it unchanged. Otherwise the layer
/// generates a key of 128 random bits, in quotes. If the service does not accept quotes, set the
/// header yourself.
///
/// Some services expect the key in another place, as PayPal does with the header
/// `PayPal-Request-Id`. Set such a header yourself. The layer repeats the headers and the body
/// unchanged.
///
/// The [module documentation](crate::client) lists the responses that lead to a retry, and the
/// requests that are sent only once. If the next attempt would begin after the
/// [`timeout`](Self::timeout), the layer returns the last response or error at once. See
/// [`docs/once/client.md#with-reqwest-or-hyper`] for how to use the layer with reqwest or hyper.
///
/// # Under a lock
///
/// If you make the call while you hold a lock, insert the lock's [`Lease`](redlock_core::Lease)
/// into the extensions of the request. The layer then sends the
/// [`Fencing-Token`](crate::fencing::HEADER) of that lock. If the lock is lost or released, it
/// cancels the request and returns an error. Keep the lock's renewal on, because the attempts may
/// take longer than its TTL.
///
/// To send the header without watching the lock, insert a
/// [`FencingToken`](redlock_core::FencingToken) instead. If the lease belongs to a permit of a
/// semaphore or to a read lock, the layer does not send its token. Such a key has several holders
/// at once, so a smaller token does not mean that its holder is stale.
///
/// ```
/// use axum::{Router, body::Body, routing::post};
/// use http::Request;
/// use tower::{Layer, ServiceExt};
/// use tower_redlock::client::RetryLayer;
/// use tower_redlock::Redlock;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let http = Router::new().route("/", post(async || ()));
/// let client = RetryLayer::new().layer(http);
/// let guard = Redlock::in_memory().lock("account:7").await?;
/// let mut request = Request::post("/").body(Body::empty())?;
/// request.extensions_mut().insert(guard.lease().clone());
///
/// guard.release().await;
/// let error = client.oneshot(request).await.unwrap_err();
/// assert!(error.lock_error().is_some());
/// assert_eq!(error.tries(), 0, "the request was not sent");
/// # Ok(()) }
/// ```
#[doc = redlock_core::manual_links!("docs/once/client.md#with-reqwest-or-hyper")]
#[derive(Clone, Debug, Default)]
#[must_use = "a layer does nothing until it is added to a service"]
pub struct RetryLayer {
    settings: RetrySettings,
}

impl RetryLayer {
    /// Creates a layer with the default settings.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the methods whose requests get an `Idempotency-Key`, so that they can be repeated.
    /// Default: `POST` and `PATCH`.
    ///
    /// If a `PUT` or `DELETE` route must not run twice, put that route under an `IdempotencyLayer`
    /// in the service, and list its method here in each client. Your list replaces the default, so
    /// repeat `POST` and `PATCH` in it: `.methods([Method::POST, Method::PATCH, Method::PUT])`.
    pub fn methods(mut self, methods: impl IntoIterator<Item = Method>) -> Self {
        self.settings.methods = methods.into_iter().collect();
        self
    }

    /// Sets the timeout for all attempts of a request together, including the pauses between them.
    /// An attempt that has no response by then is cancelled. Default: 60 seconds, so that the
    /// retries outlast the quarantine of a lock server, which takes 30 seconds by default.
    ///
    /// The timeout does not apply to requests that the layer can't repeat, such as streamed
    /// uploads, because these may take long.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout;
        self
    }

    /// Sets the timeout for each attempt. When it expires, the attempt is cancelled, and the
    /// request is sent again with the same key. Set it if a response can get lost without a
    /// connection error. Default: no timeout.
    ///
    /// The timeout does not apply to requests that the layer can't repeat.
    pub fn try_timeout(mut self, timeout: Duration) -> Self {
        self.settings.try_timeout = timeout;
        self
    }

    /// Sets the maximum number of retries after the first attempt. 0 turns retries off.
    /// Default: 15.
    pub fn max_retry(mut self, retries: u32) -> Self {
        self.settings.max_retry = retries;
        self
    }

    /// Sets the random delay that is added to each pause, so that clients do not all retry at the
    /// same moment. The delay is at most `base` before the first retry, and this maximum doubles
    /// with each retry, up to `cap`. Default: a `base` of 100 ms and a `cap` of 5 seconds. The
    /// delay is then at most 100 ms, 200 ms, 400 ms and so on, and at most 5 seconds from the
    /// seventh retry on.
    pub fn retry_interval(mut self, base: Duration, cap: Duration) -> Self {
        self.settings.retry_interval = (base, cap);
        self
    }

    /// Sets the size in bytes of the largest request body that is kept in memory for retries. A
    /// request with a larger body is sent only once. Default: 2 MiB, as in
    /// [`IdempotencyLayer`](crate::idempotency::IdempotencyLayer::max_request_body).
    pub fn max_body(mut self, bytes: usize) -> Self {
        self.settings.max_body = bytes;
        self
    }
}

impl<S> Layer<S> for RetryLayer {
    type Service = RetryService<S>;

    fn layer(&self, inner: S) -> RetryService<S> {
        RetryService { inner, settings: self.settings.clone() }
    }
}

/// A client that retries requests. [`RetryLayer`] creates it.
///
/// Requests have the body type of the inner client. That type must implement `From<Bytes>`, as
/// `http_body_util::Full<Bytes>`, `reqwest::Body` and `axum::body::Body` do. The bodies of gRPC
/// requests don't, so this service can't wrap a gRPC client. If a request can be retried, its
/// trailers are not sent.
///
/// This service is always ready. Waiting until the inner client is ready counts as part of each
/// attempt.
///
/// # Cancel safety
///
/// If the response future is dropped, there are no more attempts. The called service may still
/// handle the last attempt.
#[derive(Clone, Debug)]
pub struct RetryService<S> {
    inner: S,
    settings: RetrySettings,
}

impl<S, ReqBody, ResBody> Service<Request<ReqBody>> for RetryService<S>
where
    S: Service<Request<ReqBody>, Response = Response<ResBody>, Error: Into<BoxError>>
        + Clone
        + Send
        + 'static,
    S::Future: Send,
    ReqBody: Body<Data: Send, Error: Into<BoxError>> + From<Bytes> + Send + 'static,
    ResBody: Body<Data = Bytes, Error: Into<BoxError>> + Unpin + Send + 'static,
{
    type Response = Response<ResponseBody<ResBody>>;
    type Error = RetryError;
    type Future = BoxFuture<Result<Self::Response, RetryError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), RetryError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<ReqBody>) -> Self::Future {
        let Self { inner, settings } = self.clone();
        Box::pin(Sender::new(inner, settings).send(request))
    }
}
