//! Pays an order once, whatever keys and cards its buyer sends.
//!
//! The order holds one open payment. Each request finishes that payment before it may open its own.

mod sqlite;

use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::{StatusCode, request::Parts};
use axum::response::{IntoResponse, Response};
use axum::{BoxError, Extension, Router, routing::post};
use redlock_core::Redlock;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord, RecordStore, Unfinished};

pub use sqlite::SqliteOrders;

/// Handles `POST /orders/{id}/pay`. The body is the provider's token for a card.
async fn pay<O: Orders, P: Provider>(
    State((orders, provider)): State<(O, P)>,
    Extension(buyer): Extension<User>,
    Path(id): Path<i64>,
    record: PendingRecord,
    card: String,
) -> Result<StatusCode, UnknownOutcome> {
    // Each retry has the same reference, and a new key has a new one. Many providers refuse all 64 digits.
    let own = Payment { reference: record.id().to_string()[..32].to_owned(), card };

    // From here on, an error is not stored, and the retry runs this handler again.
    let work = record.begin_work();
    loop {
        let Some(order) = orders.open_payment(id, &buyer, &own).await? else {
            return Ok(work.finish(StatusCode::NOT_FOUND));
        };
        // This is our own payment, or that of an earlier click.
        let payment = &order.payment;

        let decision = if order.is_paid {
            Decision::Paid
        } else if let Some(decision) = provider.find(&payment.reference).await? {
            decision
        } else {
            // The search may miss a recent charge. Then the provider still knows its key, and does not repeat it.
            provider.charge(payment, order.cents).await?
        };
        orders.close_payment(id, payment, decision).await?;

        match (decision, *payment == own) {
            (Decision::Paid, true) => return Ok(work.finish(StatusCode::CREATED)),
            (Decision::Paid, false) => return Ok(work.finish(StatusCode::OK)),
            (Decision::Declined, true) => return Ok(work.finish(StatusCode::PAYMENT_REQUIRED)),
            (Decision::Declined, false) => continue, // the order is free for our own card
        }
    }
}

/// Returns the route. Put your authentication around it, which inserts a [`User`] into the extensions.
pub fn app<O: Orders, P: Provider>(
    redlock: Redlock,
    records: impl RecordStore,
    orders: O,
    provider: P,
) -> Result<Router, BoxError> {
    let once = IdempotencyLayer::new(redlock, records)
        .caller(|request: &Parts| request.extensions.get::<User>().map(|user| user.0.clone()))
        .on_unfinished(Unfinished::PassToHandler) // the retry finishes an interrupted payment
        .keep_for(Duration::MAX) // never forget a response
        .lock(|lock| lock.finish_within(Duration::from_secs(60)))?; // stop a handler that hangs
    let pay = post(pay::<O, P>).route_layer(once);
    Ok(Router::new().route("/orders/{id}/pay", pay).with_state((orders, provider)))
}

/// The signed-in user.
#[derive(Clone)]
pub struct User(pub String);

/// One try to pay an order, with one card.
#[derive(Clone, PartialEq)]
pub struct Payment {
    pub reference: String,
    /// The provider's token, and never the number of the card.
    pub card: String,
}

/// An order, with the payment that is open or has paid it.
#[derive(Clone)]
pub struct Order {
    pub cents: i64,
    pub payment: Payment,
    pub is_paid: bool,
}

/// The provider's final answer to a payment.
#[derive(Clone, Copy)]
pub enum Decision {
    Paid,
    Declined,
}

/// Your database. It is a trait so that the crash test can replace it.
pub trait Orders: Clone + Send + Sync + 'static {
    /// Gives the order this payment unless it has one, and returns the order, all in one atomic step. Returns `None` if
    /// the buyer has no such order.
    fn open_payment(
        &self,
        id: i64,
        buyer: &User,
        payment: &Payment,
    ) -> impl Future<Output = Result<Option<Order>, BoxError>> + Send;

    /// Marks the order as paid, or removes its declined payment. Does nothing if the order has another payment by now.
    fn close_payment(
        &self,
        id: i64,
        payment: &Payment,
        decision: Decision,
    ) -> impl Future<Output = Result<(), BoxError>> + Send;
}

/// Your payment provider. An error means that its decision is unknown, as after a timeout or while a charge is pending.
pub trait Provider: Clone + Send + Sync + 'static {
    /// Charges the card. Send the reference both as the idempotency key and as your reference of the charge.
    ///
    /// Each refusal after which this payment can never be charged is `Declined`, also that of an invalid token. As an error,
    /// it would keep the payment open, and no other card could pay.
    fn charge(
        &self,
        payment: &Payment,
        cents: i64,
    ) -> impl Future<Output = Result<Decision, BoxError>> + Send;

    /// Searches the paid and the declined charges for the reference. A failed search is an error, and not `None`.
    fn find(
        &self,
        reference: &str,
    ) -> impl Future<Output = Result<Option<Decision>, BoxError>> + Send;
}

/// The database or the provider has failed, so the card may be charged.
struct UnknownOutcome(BoxError);

impl From<BoxError> for UnknownOutcome {
    fn from(error: BoxError) -> Self {
        Self(error)
    }
}

impl IntoResponse for UnknownOutcome {
    fn into_response(self) -> Response {
        tracing::error!(error = %self.0, "a payment was interrupted");
        (StatusCode::BAD_GATEWAY, "the outcome is unknown, please retry").into_response()
    }
}
