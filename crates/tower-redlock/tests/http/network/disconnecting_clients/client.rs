//! A client that sends a part of its request, and leaves in a chosen way.

use std::net::SocketAddr;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use http::Request;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use super::case::{Case, Disconnection, PARTS, Protocol};

pub(super) enum Client {
    Http1(Option<TcpStream>),
    Http2(Http2),
}

pub(super) struct Http2 {
    connection: JoinHandle<Result<(), h2::Error>>,
    /// Keeps the connection open after the reset of its only stream.
    _requests: SendRequest<Bytes>,
    request: SendStream<Bytes>,
    response: ResponseFuture,
    response_body: Option<RecvStream>,
}

impl Client {
    /// Sends the head of the request and the parts of its body together.
    pub(super) async fn send(address: SocketAddr, case: Case, has_key: bool) -> Self {
        let socket = TcpStream::connect(address).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let mut headers = vec![("fencing-token", "1")];
        if has_key {
            headers.push(("idempotency-key", "1"));
        }
        let length = PARTS.concat().len().to_string();
        if case.has_length {
            headers.push(("content-length", &length));
        }
        match case.protocol {
            Protocol::Http1 => send_http1(socket, case, &headers).await,
            Protocol::Http2 | Protocol::Grpc => send_http2(socket, case, &headers).await,
        }
    }

    pub(super) async fn await_response(&mut self) {
        match self {
            Self::Http1(socket) => {
                socket.as_mut().unwrap().read_u8().await.unwrap();
            }
            Self::Http2(client) => {
                let response = (&mut client.response).await.unwrap();
                client.response_body = Some(response.into_body());
            }
        }
    }

    pub(super) async fn disconnect(&mut self, disconnection: Disconnection) {
        match (self, disconnection) {
            (Self::Http1(socket), Disconnection::Close) => {
                socket.as_mut().unwrap().shutdown().await.unwrap()
            }
            (Self::Http1(socket), _) => socket.take().unwrap().set_zero_linger().unwrap(),
            (Self::Http2(client), Disconnection::Close) => client.connection.abort(),
            (Self::Http2(client), Disconnection::QuietReset) => {
                client.request.send_reset(Reason::NO_ERROR)
            }
            (Self::Http2(client), Disconnection::EndAfterDeadline) => {
                // This fails if the server has dropped the body, and has reset the stream.
                let _sent_or_reset = client.request.send_data(Bytes::new(), true);
            }
            (Self::Http2(client), _) => client.request.send_reset(Reason::CANCEL),
        }
    }
}

async fn send_http1(mut socket: TcpStream, case: Case, headers: &[(&str, &str)]) -> Client {
    let mut request = "POST / HTTP/1.1\r\nhost: a\r\n".to_owned();
    let is_chunked = !case.has_length;
    if is_chunked {
        request += "transfer-encoding: chunked\r\n";
    }
    for (name, value) in headers {
        request += &format!("{name}: {value}\r\n");
    }
    request += "\r\n";
    for part in &PARTS[..case.sent_parts()] {
        let chunk = format!("{:x}\r\n{part}\r\n", part.len());
        request += if is_chunked { &chunk } else { *part };
    }
    if is_chunked && case.sends_whole_body() {
        request += "0\r\n\r\n";
    }
    socket.write_all(request.as_bytes()).await.unwrap();
    Client::Http1(Some(socket))
}

async fn send_http2(socket: TcpStream, case: Case, headers: &[(&str, &str)]) -> Client {
    let is_grpc = case.protocol == Protocol::Grpc;
    let mut head = Request::post("http://a/");
    for &(name, value) in headers {
        head = head.header(name, value);
    }
    if is_grpc {
        head = head.header("content-type", "application/grpc");
    }
    let (mut requests, connection) = h2::client::handshake(socket).await.unwrap();
    let (response, mut request) = requests.send_request(head.body(()).unwrap(), false).unwrap();
    for &part in &PARTS[..case.sent_parts()] {
        let data = if is_grpc { grpc_message(part) } else { Bytes::from(part) };
        request.send_data(data, false).unwrap();
    }
    if case.sends_whole_body() {
        request.send_data(Bytes::new(), true).unwrap();
    }
    let connection = tokio::spawn(connection);
    Client::Http2(Http2 { connection, _requests: requests, request, response, response_body: None })
}

fn grpc_message(text: &str) -> Bytes {
    let message = text.to_owned().encode_to_vec();
    let length = u32::try_from(message.len()).unwrap();
    let uncompressed = [0];
    [&uncompressed[..], &length.to_be_bytes(), &message].concat().into()
}
