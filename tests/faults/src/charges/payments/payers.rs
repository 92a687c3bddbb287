//! Clients that pay, and the comparison of their answers with the provider's charges.
//!
//! A client repeats its request until it gets a replay, so it learns the stored answer. Some
//! clients give up before, and leave their requests to the recovery. They return after the run,
//! when the provider has forgotten its keys.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tower_redlock::records::RecordStore as _;

use super::provider::Provider;
use super::{MIN_AGE, Mishap, Order, TRY, Try, WITH_KEYS, WITHOUT_KEYS, has_key, unix_millis};
use crate::charges::Charges;
use crate::charges::request::status_of;
use crate::report::{Tally, all};

/// The time between two new payments.
const EVERY: Duration = Duration::from_millis(100);

/// The most payments that are under way during the run.
const MOST_OPEN: usize = 64;

/// The number of clients that return at the same time.
const RETURNING: usize = 8;

/// The time limit for a payment, including all repetitions.
const SETTLED: Duration = Duration::from_secs(60);

/// The time limit for the recovery to end a request. It has a pass each minute, and a fault may
/// spoil one.
const RECOVERED: Duration = Duration::from_mins(5);

/// The clients of all services.
#[derive(Debug)]
pub(crate) struct Payers {
    paying: Arc<Paying>,
    provider: Provider,
    arrivals: JoinSet<()>,
    /// Requests that the recovery should have ended.
    overdue: Vec<String>,
}

#[derive(Debug)]
struct Paying {
    ports: Vec<u16>,
    /// The index is the order.
    payments: Mutex<Vec<Payment>>,
    tally: Mutex<Tally>,
}

#[derive(Clone, Debug, Default)]
struct Payment {
    /// The statuses that a client takes as final: those of decisions, and of replays.
    answers: BTreeSet<u16>,
    is_replayed: bool,
}

impl Payers {
    /// Starts to pay at the services with these ports.
    pub(crate) fn start(provider: Provider, ports: &[u16]) -> Self {
        let paying = Arc::new(Paying {
            ports: ports.to_vec(),
            payments: Mutex::default(),
            tally: Mutex::default(),
        });
        let mut arrivals = JoinSet::new();
        arrivals.spawn(Arc::clone(&paying).arrive());
        Self { paying, provider, arrivals, overdue: Vec::new() }
    }

    /// Makes all clients give up. Call it before the services end.
    pub(crate) async fn give_up(&mut self) {
        self.arrivals.shutdown().await;
    }

    /// Call it while no service runs, because no handler lasts for a day.
    pub(crate) async fn pass_a_day(&mut self) {
        let unfinished = self.provider.records().unfinished(1_000).await.expect("the records");
        let due = (unix_millis() / 1_000) as u64 - RECOVERED.as_secs();
        let overdue = unfinished.iter().filter(|(_, attempt)| attempt.started_at < due);
        self.overdue = overdue.map(|(id, _)| id.to_string()).collect();
        self.provider.pass_a_day().await.expect("the provider can be written");
    }

    /// Lets the clients that gave up return, and adds the outcome of all payments to `charges`.
    pub(crate) async fn settle(self, charges: &mut Charges) {
        let orders = || (0..).zip(self.paying.payments.lock().clone());
        let open = orders().filter(|(_, payment)| !payment.is_replayed);
        let come_back = async |(order, _): (Order, Payment)| {
            self.paying.tally.lock().count("clients that gave up and returned");
            let until_replayed = async {
                while !self.paying.payments.lock()[order as usize].is_replayed {
                    self.paying.pay(order, 1, || None).await;
                }
            };
            let _late = timeout(SETTLED, until_replayed).await;
        };
        stream::iter(open).for_each_concurrent(RETURNING, come_back).await;
        let paid = self.provider.paid().await.expect("the provider can be read");
        self.provider.close().await;

        charges.payments = self.paying.tally.lock().clone();
        charges.payments.add("requested", orders().count());
        charges.payments.add("paid", paid.len());
        let without_key = paid.keys().filter(|order| !has_key(**order));
        charges.payments.add("paid without a key", without_key.count());
        let mut check = |what, is_wrong: fn(&Payment, u32) -> bool| {
            let times = |order| paid.get(order).copied().unwrap_or(0);
            let payments: Vec<_> = orders().collect();
            let wrong = payments.iter().filter(|(order, payment)| is_wrong(payment, times(order)));
            let wrong: Vec<_> = wrong.collect();
            charges.payments.add(what, wrong.len());
            charges.violations.extend(all(what, &wrong));
        };
        check("second charges", |_, times| times > 1);
        check("hidden charges", |payment, times| {
            times > 0 && payment.answers.iter().any(|status| *status != 201)
        });
        check("false charges", |payment, times| times == 0 && payment.answers.contains(&201));
        check("payments without a stored answer", |payment, _| !payment.is_replayed);
        charges.violations.extend(all("requests that no recovery has ended", &self.overdue));
    }
}

impl Paying {
    async fn arrive(self: Arc<Self>) {
        let mut open = JoinSet::new();
        for order in 0..Order::MAX {
            self.payments.lock().push(Payment::default());
            let paying = Arc::clone(&self);
            open.spawn(timeout(SETTLED, async move { paying.visit(order).await }));
            sleep(EVERY).await;
            while open.try_join_next().is_some() {}
            if open.len() >= MOST_OPEN {
                open.join_next().await;
            }
        }
    }

    async fn visit(&self, order: Order) {
        match fastrand::u8(..10) {
            0 => {
                // The first attempt is old enough for the recovery while the search can't find the
                // latest one.
                self.pay(order, 1, || Some(Mishap::CallLost)).await;
                sleep(MIN_AGE).await;
                self.pay(order, 1, || Some(Mishap::AnswerLost)).await;
            }
            1 => {
                // By chance this sequence would be too rare for a short run.
                self.pay(order, 1, || Some(Mishap::AnswerLost)).await;
                self.pay(order, 1, failing_argument).await;
            }
            2..4 => self.pay(order, fastrand::usize(1..=2), Self::mishap).await,
            _ => self.pay(order, usize::MAX, Self::mishap).await,
        }
    }

    fn mishap() -> Option<Mishap> {
        Some(match fastrand::u8(..20) {
            0..2 => failing_argument()?,
            2..5 => Mishap::CallLost,
            5..8 => Mishap::AnswerLost,
            8 => Mishap::Panic,
            9 => Mishap::HangUp,
            _ => return None,
        })
    }

    /// Sends the request until it is replayed, at most `tries` times. The client gives up if a
    /// service of the last release lacks its route.
    async fn pay(&self, order: Order, tries: usize, mishap: impl Fn() -> Option<Mishap>) {
        for _ in 0..tries {
            let response = self.send(order, mishap()).await;
            if let Some((status, is_replayed)) = response {
                let kind = if is_replayed { "replay" } else { "answer" };
                self.tally.lock().count(&format!("{kind} {status}"));
                let payment = &mut self.payments.lock()[order as usize];
                payment
                    .answers
                    .extend((is_replayed || matches!(status, 201 | 402)).then_some(status));
                if is_replayed {
                    payment.is_replayed = true;
                    return;
                }
            }
            sleep(Duration::from_millis(fastrand::u64(5..100))).await;
            if let Some((404, _)) = response {
                return;
            }
        }
    }

    /// Returns the status of the response, and whether it is a replay.
    async fn send(&self, order: Order, mishap: Option<Mishap>) -> Option<(u16, bool)> {
        let port = *fastrand::choice(&self.ports)?;
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
        let this = serde_json::to_string(&Try { mishap, sent_at: unix_millis() }).expect("JSON");
        let path = if has_key(order) { WITH_KEYS } else { WITHOUT_KEYS };
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: shop\r\nidempotency-key: order-{order}\r\n{TRY}: {this}\r\n\
             content-length: 10\r\nconnection: close\r\n\r\n{order:010}"
        );
        stream.write_all(request.as_bytes()).await.ok()?;
        if mishap == Some(Mishap::HangUp) {
            sleep(Duration::from_micros(fastrand::u64(..6_000))).await;
            return None;
        }
        let mut response = String::new();
        stream.read_to_string(&mut response).await.ok()?;
        Some((status_of(response.as_bytes())?, response.contains("\r\nidempotent-replayed:")))
    }
}

fn failing_argument() -> Option<Mishap> {
    fastrand::choice([401, 429, 500, 503]).map(Mishap::ArgumentFails)
}
