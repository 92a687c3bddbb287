//! Compares each stack of layers with the same service without them, while a client leaves.

mod case;
mod client;
mod service;

use axum::Router;
use axum::serve::ListenerExt;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, LONG_TTL};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use self::case::{Case, Handler, Moment, Protocol, STACKS, Stack, Timeout};
use self::client::Client;
use self::service::{Outcome, Run};

/// Returns why a layer may store half a request although the bare service does not.
fn reason_to_store_half(case: Case, stack: Stack) -> Option<&'static str> {
    let ignores_errors = case.handler == Handler::ReadsInLoop;
    if stack == Stack::FinishWithin && ignores_errors {
        return Some(
            "`finish_within` lets a handler go on after an error, as a resumable upload must",
        );
    }
    None
}

/// Returns why a handler may stay unfinished although it has its whole request and a lock.
fn reason_not_to_finish(case: Case, stack: Stack) -> Option<&'static str> {
    if case.timeout == Timeout::Inside {
        return Some("a timeout inside of the layers cancels the handler");
    }
    let is_known_to_be_whole = case.has_length || stack == Stack::IdempotencyWithKey;
    if case.handler == Handler::WritesTwice && !is_known_to_be_whole {
        return Some("the end of a body that is read after the disconnect proves nothing");
    }
    let is_recorded = stack == Stack::IdempotencyWithKey && case.timeout == Timeout::Outside;
    if case.handler == Handler::Streams && !is_recorded {
        return Some("a stream stops with its client, unless a record says that its work is done");
    }
    None
}

fn broken_rule(
    case: Case,
    stack: Stack,
    bare: &Outcome,
    layered: &Outcome,
) -> Option<&'static str> {
    let is_worse = layered.has_stored_half && !bare.has_stored_half;
    if is_worse && reason_to_store_half(case, stack).is_none() {
        return Some("half a request is stored");
    }
    let has_all_it_needs = case.sends_whole_body() || case.handler == Handler::NeverReads;
    let must_finish = has_all_it_needs && layered.has_begun && stack.has_lock();
    if must_finish && !layered.has_finished && reason_not_to_finish(case, stack).is_none() {
        return Some("a handler with a lock is stopped");
    }
    let is_cancelled = case.timeout == Timeout::Inside && layered.has_begun;
    if is_cancelled && stack.has_lock() && !layered.keeps_key {
        return Some("a handler that a timeout has cancelled does not keep its key");
    }
    None
}

/// Sends one request to a new server, leaves, and waits until the server has forgotten it.
async fn outcome(case: Case, stack: Stack, redlock: &Redlock) -> Outcome {
    let run = Run::new(case);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = serve(listener, service::app(&run, stack, redlock), case.protocol);

    let mut client = Client::send(address, case, stack == Stack::IdempotencyWithKey).await;
    if waits_for_body(case, stack) {
        run.arrived.cancelled().await;
    } else {
        run.begun.cancelled().await;
    }
    if case.moment == Moment::DuringResponse {
        client.await_response().await;
    }

    if case.disconnection.has_deadline() {
        run.deadline.cancel();
        run.ended.cancelled().await;
    }
    client.disconnect(case.disconnection).await;
    if is_noticed_at_once(case) {
        run.ended.cancelled().await;
    }

    let outcome = run.finish(redlock).await;
    server.abort();
    outcome
}

/// An `IdempotencyLayer` calls nothing inside of it before it has the whole body.
fn waits_for_body(case: Case, stack: Stack) -> bool {
    stack == Stack::IdempotencyWithKey && !case.sends_whole_body()
}

fn serve(listener: TcpListener, app: Router, protocol: Protocol) -> JoinHandle<()> {
    if protocol == Protocol::Grpc {
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let server = Server::builder().add_routes(Routes::from(app)).serve_with_incoming(incoming);
        return tokio::spawn(async { server.await.unwrap() });
    }
    let listener = listener.tap_io(|socket| socket.set_nodelay(true).unwrap_or_default());
    tokio::spawn(async { axum::serve(listener, app).await.unwrap() })
}

/// With HTTP/1, hyper drops a request only if its handler has read the body to its end.
fn is_noticed_at_once(case: Case) -> bool {
    let reads_first = !matches!(case.handler, Handler::NeverReads | Handler::WritesTwice);
    case.protocol != Protocol::Http1 || (case.sends_whole_body() && reads_first)
}

#[tokio::test]
async fn a_client_that_leaves_makes_no_service_worse_behind_a_layer() {
    let redlock = Redlock::new(Config::memory().max_ttl(LONG_TTL).ttl(LONG_TTL).build().unwrap());
    let run = async |case, stack| {
        let outcome = timeout(HANG, outcome(case, stack, &redlock)).await;
        outcome.unwrap_or_else(|_| panic!("{stack:?} hangs: {case:?}"))
    };
    let mut faults = Vec::new();
    let mut cancelled_without_layer = 0;

    for case in Case::all() {
        let bare = run(case, Stack::Bare).await;
        cancelled_without_layer += usize::from(case.sends_whole_body() && !bare.has_finished);

        for stack in STACKS {
            if waits_for_body(case, stack) && case.timeout != Timeout::Outside {
                // The request never reaches that timeout.
                continue;
            }
            let layered = run(case, stack).await;
            if let Some(rule) = broken_rule(case, stack, &bare, &layered) {
                faults.push(format!("{rule}: {stack:?}, {case:?}"));
            }
        }
    }

    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
    assert!(cancelled_without_layer > 100, "the clients leave in time: {cancelled_without_layer}");
}
