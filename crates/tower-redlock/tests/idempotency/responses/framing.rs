//! A message arrives through each layer as it does without one, however it is framed.

use std::convert::Infallible;
use std::net::SocketAddr;

use axum::body::{Body, Bytes};
use axum::extract::{Path, Request};
use axum::response::Response;
use axum::routing::post;
use axum::{BoxError, Router};
use futures_util::stream;
use http::header::{CONTENT_LENGTH, DATE, TRANSFER_ENCODING};
use http::{HeaderMap, StatusCode, Version};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, StreamBody};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, LONG_TTL};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::{Layer, ServiceExt, service_fn};
use tower_redlock::client::RetryLayer;
use tower_redlock::fencing::{self, FenceLayer, MemoryFences};
use tower_redlock::idempotency::{EXPIRES_IN, IdempotencyLayer, REPLAYED};
use tower_redlock::layer::Hold;
use tower_redlock::read_body::ReadBodyLayer;
use tower_redlock::records::{MemoryRecords, RecordStore};
use tower_redlock::{RedlockLayer, key};

use self::Framing::{Coded, Length, Stream};
use crate::support::serve;
use crate::{keyed, send};

/// The `max_response_body` of the layer.
const MAX: usize = 16;

/// More bytes than `RetryLayer` reads.
const LARGE: usize = 300_000;

const CHUNKED: Framing = Coded(&["chunked"]);
const GZIP: Framing = Coded(&["gzip, chunked"]);

const OF_THE_CONNECTION: [(&str, &str); 4] = [
    ("connection", "keep-alive, X-Hop"),
    ("keep-alive", "timeout=5"),
    ("proxy-connection", "keep-alive"),
    ("x-hop", "1"),
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Framing {
    /// A body with an exact size.
    Length,
    /// A stream without a header, which hyper sends in chunks.
    Stream,
    /// A stream with these lines of `Transfer-Encoding`.
    Coded(&'static [&'static str]),
}

#[derive(Clone, Copy, Debug)]
struct Message {
    status: StatusCode,
    framing: Framing,
    size: usize,
    has_trailers: bool,
}

impl Message {
    fn new(framing: Framing, size: usize) -> Self {
        Self { status: StatusCode::CREATED, framing, size, has_trailers: false }
    }

    fn with_trailers(self) -> Self {
        Self { has_trailers: true, ..self }
    }

    fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for size in [0, MAX - 1, MAX, MAX + 1, LARGE] {
            all.extend([Length, Stream, CHUNKED, GZIP].map(|framing| Self::new(framing, size)));
            all.extend([Stream, CHUNKED].map(|framing| Self::new(framing, size).with_trailers()));
        }
        for framing in [Length, CHUNKED] {
            all.push(Self { status: StatusCode::NO_CONTENT, ..Self::new(framing, 0) });
            all.push(Self { status: StatusCode::PAYMENT_REQUIRED, ..Self::new(framing, MAX) });
        }
        all
    }

    fn data(self) -> Bytes {
        let mut data = b"abcdefg".repeat(self.size.div_ceil(7));
        data.truncate(self.size);
        data.into()
    }

    fn body(self) -> Body {
        let mut data = self.data();
        if self.framing == Length {
            return data.into();
        }
        let mut frames = vec![Frame::data(data.split_to(self.size / 2)), Frame::data(data)];
        if self.has_trailers {
            let mut trailers = HeaderMap::new();
            trailers.insert("checksum", 7.into());
            frames.push(Frame::trailers(trailers));
        }
        Body::new(StreamBody::new(stream::iter(frames.into_iter().map(Ok::<_, Infallible>))))
    }

    /// Returns the request for this response. A response with a `Transfer-Encoding` gets a request
    /// with a length, because `RetryLayer` reads only the response of a request that it can repeat.
    /// Any other request is framed like its response.
    fn request(self, number: usize) -> Request {
        let framing = if self.framing == Stream { Stream } else { Length };
        keyed(&number.to_string())
            .uri(format!("http://localhost/{number}"))
            .header(fencing::HEADER, 1)
            .header("te", "trailers")
            .header("trailer", "checksum")
            .body(Self { framing, size: self.size.min(MAX), ..self }.body())
            .unwrap()
    }

    fn response(self) -> Response {
        let mut response = Response::builder().status(self.status);
        response = response.header("link", "</a>").header("link", "</b>");
        for (name, value) in OF_THE_CONNECTION {
            response = response.header(name, value);
        }
        if let Coded(lines) = self.framing {
            for line in lines {
                response = response.header(TRANSFER_ENCODING, *line);
            }
        }
        if self.has_trailers {
            response = response.header("trailer", "checksum");
        }
        response.body(self.body()).unwrap()
    }

    /// Returns the response as `RetryLayer` passes it on.
    async fn through_retry_layer(self) -> Response {
        let backend =
            service_fn(move |_: Request| async move { Ok::<_, Infallible>(self.response()) });
        let response = RetryLayer::new().layer(backend).oneshot(Request::default()).await;
        response.unwrap().map(Body::new)
    }
}

/// A response as its client has received it, without the date and the layer's expiry.
#[derive(Clone, Debug, PartialEq)]
struct Received {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
    trailers: Option<HeaderMap>,
}

impl Received {
    /// Returns this response with a length instead of chunks, unless it needs its chunks.
    fn with_length(mut self) -> Self {
        let is_plain = self.headers.get(TRANSFER_ENCODING).is_none_or(|it| it == "chunked");
        if is_plain && self.trailers.is_none() {
            self.headers.remove(TRANSFER_ENCODING);
            self.headers.insert(CONTENT_LENGTH, self.body.len().into());
        }
        self
    }

    fn replayed(mut self) -> Self {
        for (name, _) in OF_THE_CONNECTION {
            self.headers.remove(name);
        }
        if let Some(coding) = self.headers.get_mut(TRANSFER_ENCODING) {
            *coding = "chunked".parse().unwrap();
        }
        self.headers.insert(REPLAYED, "true".parse().unwrap());
        self
    }

    fn is_like(&self, expected: &Self) -> bool {
        self == expected || *self == expected.clone().with_length()
    }
}

async fn call(
    server: SocketAddr,
    version: Version,
    request: Request,
) -> Result<Response, BoxError> {
    let stream = TcpStream::connect(server).await?;
    stream.set_nodelay(true)?;
    let stream = TokioIo::new(stream);
    let response = if version == Version::HTTP_2 {
        let (mut client, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        client.send_request(request).await?
    } else {
        let (mut client, connection) = http1::handshake(stream).await?;
        tokio::spawn(connection);
        client.send_request(request).await?
    };
    Ok(response.map(Body::new))
}

async fn receive(
    server: SocketAddr,
    version: Version,
    request: Request,
) -> Result<Received, BoxError> {
    let (mut parts, body) = timeout(HANG, call(server, version, request)).await??.into_parts();
    let body = timeout(HANG, body.collect()).await??;
    parts.headers.remove(DATE);
    parts.headers.remove(EXPIRES_IN);
    let trailers = body.trailers().cloned();
    Ok(Received { status: parts.status, headers: parts.headers, body: body.to_bytes(), trailers })
}

/// Answers with a message, and shows the body and the trailers of the request in a header.
fn backend() -> Router {
    let answer = async |Path(number): Path<usize>, body: Body| {
        let body = body.collect().await.unwrap();
        let trailers = body.trailers().cloned();
        let request = format!("{:?} {trailers:?}", body.to_bytes());
        ([("request", request)], Message::all()[number].response())
    };
    Router::new().route("/{number}", post(answer))
}

fn relay(backend: SocketAddr, retry: Option<RetryLayer>) -> Router {
    let relay = move |mut request: Request| async move {
        *request.version_mut() = Version::HTTP_11;
        let client = service_fn(move |request| call(backend, Version::HTTP_11, request));
        let Some(retry) = retry else { return client.oneshot(request).await.unwrap() };
        retry.layer(client).oneshot(request).await.unwrap().map(Body::new)
    };
    Router::new().route("/{number}", post(relay))
}

fn locks() -> Redlock {
    Redlock::new(Config::memory().max_ttl(LONG_TTL).ttl(LONG_TTL).build().unwrap())
}

fn recording<T: RecordStore>(store: T) -> IdempotencyLayer {
    IdempotencyLayer::new(locks(), store)
        .shared_between_callers()
        .max_response_body(MAX)
        .max_response_wait(HANG)
}

/// Returns the name of each stack of layers, its application, and whether it replays.
fn stacks(server: SocketAddr) -> Vec<(&'static str, Router, bool)> {
    let lock = || RedlockLayer::new(locks(), key::path());
    let once = || recording(MemoryRecords::new());
    let retrying = || relay(server, Some(RetryLayer::new().timeout(HANG)));
    vec![
        ("lock", backend().layer(lock()), false),
        ("lock for the body", backend().layer(lock().hold(Hold::Body)), false),
        ("fence", backend().layer(FenceLayer::new(MemoryFences::new(), key::path())), false),
        ("read body", backend().layer(ReadBodyLayer::new(MAX, HANG)), false),
        ("retry", retrying(), false),
        ("idempotency", backend().layer(once()), true),
        ("idempotency twice", backend().layer(once()).layer(once().service("outer")), true),
        ("idempotency and relay", relay(server, None).layer(once()), true),
        ("idempotency and retry", retrying().layer(once()), true),
    ]
}

#[tokio::test]
async fn messages_arrive_through_each_layer_as_they_do_without_it() {
    let bare = serve(backend()).await;
    let mut differences = Vec::new();

    for version in [Version::HTTP_11, Version::HTTP_2] {
        for (stack, app, replays) in stacks(bare) {
            let server = serve(app).await;
            for (number, message) in Message::all().into_iter().enumerate() {
                let case = format!("{version:?}, {stack}, {message:?}");
                let expected = receive(bare, version, message.request(number)).await.expect(&case);
                assert_eq!(expected.body, message.data(), "{case}");
                assert_eq!(expected.trailers.is_some(), message.has_trailers, "{case}");

                let first = receive(server, version, message.request(number)).await;
                if !first.as_ref().is_ok_and(|first| first.is_like(&expected)) {
                    differences.push(format!("{case}: {:?}", first.map(|first| first.headers)));
                }
                if !replays {
                    continue;
                }

                let replay = receive(server, version, message.request(number)).await.expect(&case);
                if message.size > MAX {
                    assert_eq!(replay.status, StatusCode::GONE, "{case}");
                } else if !replay.is_like(&expected.replayed()) {
                    differences.push(format!("replay of {case}: {replay:?}"));
                }
            }
        }
    }

    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test(start_paused = true)]
async fn a_body_that_a_layer_has_read_has_an_exact_size_unless_it_needs_its_chunks() {
    for (message, size, lines) in [
        (Message::new(Stream, 4), Some(4), 0),
        (Message::new(CHUNKED, 4), Some(4), 0),
        (Message::new(CHUNKED, 0), Some(0), 0),
        (Message::new(Coded(&[" Chunked "]), 4), Some(4), 0),
        (Message::new(CHUNKED, LARGE), None, 1),
        (Message::new(GZIP, 4), None, 1),
        (Message::new(Coded(&["gzip"]), 4), None, 1),
        (Message::new(Coded(&["gzip", "chunked"]), 4), None, 2),
        (Message::new(CHUNKED, 4).with_trailers(), None, 1),
        (Message::new(Stream, 4).with_trailers(), None, 0),
    ] {
        let app = Router::new().route("/", post(async move || message.response()));
        let app = app.layer(recording(MemoryRecords::new()));

        for response in [send(&app, keyed("k"), "").await, message.through_retry_layer().await] {
            let codings = response.headers().get_all(TRANSFER_ENCODING);
            assert_eq!(codings.iter().count(), lines, "{message:?}");
            assert_eq!(response.body().size_hint().exact(), size, "{message:?}");
        }
    }
}

#[cfg(feature = "sqlite")]
mod in_a_database {
    use sqlx::SqlitePool;
    use sqlx::sqlite::SqlitePoolOptions;
    use tower_redlock::idempotency::PendingRecord;
    use tower_redlock::records::SqlRecords;

    use super::*;

    async fn database() -> (SqlitePool, IdempotencyLayer) {
        let options = SqlitePoolOptions::new().max_connections(1).test_before_acquire(false);
        let pool = options.connect("sqlite::memory:").await.unwrap();
        let records = SqlRecords::from_pool(pool.clone());
        records.create_table().await.unwrap();
        (pool, recording(records))
    }

    #[tokio::test]
    async fn save_in_stores_and_sends_a_chunked_response_that_the_retry_layer_has_read() {
        for message in Message::all() {
            for is_around_the_router in [false, true] {
                let (pool, layer) = database().await;
                let pay = move |record: PendingRecord| async move {
                    let response = message.through_retry_layer().await;
                    let mut connection = pool.acquire().await.unwrap();
                    record.save_in(&mut *connection, response).await.unwrap()
                };
                let mut app = Router::new().route("/0", post(pay));
                if is_around_the_router {
                    let router: Router = app;
                    app = Router::new().route_service(
                        "/0",
                        service_fn(move |request: Request| router.clone().oneshot(request)),
                    );
                }
                let server = serve(app.layer(layer)).await;
                let case = format!("{message:?}, around the router: {is_around_the_router}");

                let first = receive(server, Version::HTTP_11, message.request(0)).await;
                let replay = receive(server, Version::HTTP_11, message.request(0)).await;

                assert_eq!(first.expect(&case).body, message.data(), "{case}");
                if message.size > MAX {
                    assert_eq!(replay.expect(&case).status, StatusCode::GONE, "{case}");
                } else {
                    assert_eq!(replay.expect(&case).body, message.data(), "{case}");
                }
            }
        }
    }

    async fn with_one_record() -> (SqlitePool, Router) {
        let (pool, layer) = database().await;
        let pay = post(async || Message::new(Length, 4).response());
        let app = Router::new().route("/", pay).layer(layer.shared_between_callers());
        send(&app, keyed("k"), "").await;
        (pool, app)
    }

    #[tokio::test]
    async fn the_headers_of_a_connection_are_not_stored() {
        let (pool, _) = with_one_record().await;

        let query = sqlx::query_scalar("SELECT CAST(headers AS TEXT) FROM idempotency_records");
        let stored: String = query.fetch_one(&pool).await.unwrap();

        assert_eq!(stored, "link: </a>\r\nlink: </b>\r\n");
    }

    #[tokio::test]
    async fn the_headers_of_a_connection_in_an_older_record_are_not_replayed() {
        let (pool, app) = with_one_record().await;
        let older = "keep-alive: timeout=5\r\nproxy-connection: close\r\nlink: </c>\r\n";
        let update = sqlx::query("UPDATE idempotency_records SET headers = ?");
        update.bind(older.as_bytes()).execute(&pool).await.unwrap();

        let replay = send(&app, keyed("k"), "").await;

        assert_eq!(replay.headers()["link"], "</c>");
        assert!(!replay.headers().contains_key("keep-alive"));
        assert!(!replay.headers().contains_key("proxy-connection"));
    }
}
