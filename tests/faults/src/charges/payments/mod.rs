//! Payments through an idempotency layer, at a provider that loses calls and answers.
//!
//! No card may be charged twice, and the answer to a payment has to say whether its card was
//! charged.
//!
//! The payments to [`WITH_KEYS`] rerun at once, because their provider ignores a repeated
//! idempotency key. Those to [`WITHOUT_KEYS`] rerun after the lag of the search. A service of version
//! 0.5.0 would rerun those at once and charge twice, so it must not have that route.

mod payers;
mod provider;
mod service;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use self::payers::Payers;
pub(crate) use self::provider::Provider;
pub(super) use self::service::Shop;

const WITH_KEYS: &str = "/payments";
const WITHOUT_KEYS: &str = "/payments-without-keys";

/// The time after which the provider's search finds a charge.
const LAG: Duration = Duration::from_secs(2);

/// The `min_age` of the recovery. It has a margin above the lag, because records store whole
/// seconds.
const MIN_AGE: Duration = Duration::from_secs(5);

/// The body of a request, which is the same in all attempts.
type Order = u32;

/// The header with a [`Try`] as JSON.
const TRY: &str = "x-try";

/// What differs between the requests of one payment.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Try {
    mishap: Option<Mishap>,
    /// Milliseconds since 1970. The lag counts from here, so that a slow machine can't stretch it
    /// beyond [`MIN_AGE`].
    sent_at: i64,
}

/// What goes wrong in one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Mishap {
    /// An argument of the handler fails with this status, as one that needs a busy pool or a
    /// session.
    ArgumentFails(u16),
    /// The call does not reach the provider.
    CallLost,
    /// The provider decides, and its answer does not arrive.
    AnswerLost,
    /// The handler panics after the provider has decided.
    Panic,
    /// The client closes the connection without waiting for the response.
    HangUp,
}

/// Returns true if the order is paid at a provider with idempotency keys.
fn has_key(order: Order) -> bool {
    !order.is_multiple_of(4)
}

fn unix_millis() -> i64 {
    std::time::UNIX_EPOCH.elapsed().expect("a time after 1970").as_millis() as i64
}
