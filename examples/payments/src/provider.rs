//! The client of the payment provider, which is remote, slow and sometimes down.

use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use reqwest::redirect::Policy;
use reqwest::{Client, Url};
use serde_json::{Value, json};
use tower_redlock::idempotency::HEADER;

use crate::problem::{Problem, Result};
use crate::store::Payment;

const DELAY: &str = "x-provider-delay";
const LOSE_ANSWERS: &str = "x-provider-lose-answers";
pub(crate) const LABEL: &str = "x-provider-label";
pub(crate) const MAX_DELAY_MS: u64 = 30_000;

/// The headers of a request that are passed on to the provider, for demonstrations. Only a
/// simulated provider obeys them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DemoHeaders {
    /// The duration of the charge.
    pub(crate) delay_ms: Option<u64>,
    /// The provider charges, but never confirms this payment. Only a lookup finds the charge.
    pub(crate) lose_answers: bool,
    /// The provider lists the charge under this number, even if the service never books it.
    pub(crate) label: Option<u64>,
}

impl<S: Sync> FromRequestParts<S> for DemoHeaders {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        let header = |name| parts.headers.get(name).map(|value| value.to_str().unwrap_or_default());
        let invalid = |name: &str, expected: &str, value: &str| {
            let detail = format!("the header `{name}` must be {expected}: `{value}`");
            Problem::new(StatusCode::BAD_REQUEST, detail)
        };
        let delay_ms = header(DELAY).map(|value| match value.parse::<u64>() {
            Ok(delay @ ..=MAX_DELAY_MS) => Ok(delay),
            _ => Err(invalid(DELAY, &format!("milliseconds from 0 to {MAX_DELAY_MS}"), value)),
        });
        let lose_answers = header(LOSE_ANSWERS).map_or(Ok(false), |value| {
            value.parse().map_err(|_| invalid(LOSE_ANSWERS, "`true` or `false`", value))
        });
        let label = header(LABEL)
            .map(|value| value.parse().map_err(|_| invalid(LABEL, "a whole number", value)));
        Ok(Self {
            delay_ms: delay_ms.transpose()?,
            lose_answers: lose_answers?,
            label: label.transpose()?,
        })
    }
}

/// Charges accounts. Each charge has the id of its payment, and the provider ignores a charge whose
/// id it has already charged. So a charge that got no answer can safely be sent again.
#[derive(Clone, Debug)]
pub(crate) struct Provider {
    charges_url: String,
    http: Client,
}

impl Provider {
    /// Creates a client of the provider at `url`. Each attempt of a charge ends after `timeout`.
    pub(crate) fn new(url: &Url, timeout: Duration) -> Result<Self, reqwest::Error> {
        // A client that follows a redirect may send GET instead of POST. The 200 for that GET would
        // look like a charge.
        let http =
            Client::builder().timeout(timeout).no_proxy().redirect(Policy::none()).build()?;
        Ok(Self { charges_url: format!("{}/charges", url.as_str().trim_end_matches('/')), http })
    }

    /// Charges a payment once, even if it is called again. Returns `false` if the provider declines
    /// the charge, and fails if the outcome is unknown.
    pub(crate) async fn charge(&self, payment: &Payment, demo: DemoHeaders) -> Result<bool> {
        let charge = json!({ "account": payment.account, "amount_cents": payment.amount_cents });
        for pause_ms in [100, 200, 0] {
            let mut request = self.http.post(&self.charges_url).header(HEADER, &payment.payment_id);
            if let Some(delay) = demo.delay_ms {
                request = request.header(DELAY, delay);
            }
            if demo.lose_answers {
                request = request.header(LOSE_ANSWERS, "true");
            }
            if let Some(label) = demo.label {
                request = request.header(LABEL, label);
            }
            match request.json(&charge).send().await {
                Ok(response) if response.status().is_success() => match response.bytes().await {
                    Ok(body) => return is_charged(&body, payment),
                    // The lost body may have reported a decline.
                    Err(error) => tracing::warn!(
                        error = error.without_url().to_string(),
                        payment.payment_id,
                        "the provider's answer to a charge broke off"
                    ),
                },
                Ok(response) if response.status() == StatusCode::PAYMENT_REQUIRED => {
                    return Ok(false);
                }
                // Any other answer leaves the outcome unknown. Some providers answer 422 while an
                // earlier attempt still runs, or if that attempt had another body. A 401 or 404 may
                // come from a wrong setting. In all of these cases the account may have been
                // charged.
                answer => tracing::warn!(
                    answer = ?answer.map(|response| response.status()),
                    payment.payment_id,
                    "the provider neither confirmed nor declined a charge"
                ),
            }
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        Err(outcome_unknown())
    }

    /// Returns whether the provider has charged a payment. If the provider has no lookup, this
    /// returns `false`. Such a provider has to remember the ids of payments, so that a repeated
    /// charge is ignored. Fails if the charge with this id has another account or amount.
    pub(crate) async fn has_charge(&self, payment: &Payment) -> Result<bool> {
        let request = self.http.get(format!("{}/{}", self.charges_url, payment.payment_id));
        let found = async {
            let response = request.send().await?;
            if matches!(response.status().as_u16(), 404 | 405 | 501) {
                return Ok(None);
            }
            response.error_for_status()?.json::<Value>().await.map(Some)
        };
        let found = found.await.map_err(reqwest::Error::without_url);
        if let Ok(Some(charge)) = &found {
            check_charge(charge, payment)?;
        }
        match found {
            Ok(None) => Ok(false),
            Ok(Some(charge)) if charge["status"] == "declined" => Ok(false),
            Ok(Some(charge)) if charge["status"] == "charged" => Ok(true),
            answer => {
                let error = answer.err().map(|error| error.to_string());
                tracing::warn!(
                    error,
                    payment.payment_id,
                    "the lookup of a charge has no clear answer"
                );
                Err(outcome_unknown())
            }
        }
    }

    /// Returns the amounts in cents of the charges with this label. Only a simulated provider has
    /// such a list.
    pub(crate) async fn labeled_charges(&self, label: u64) -> Result<Vec<i64>, reqwest::Error> {
        let request = self.http.get(format!("{}/labeled/{label}", self.charges_url));
        let response = request.send().await?;
        response.error_for_status()?.json().await
    }
}

/// Reads the optional body of a 2xx answer to a charge. Returns `false` for a declined charge, and
/// fails for a pending one. Each other `status` counts as charged, so if your provider has other
/// words for these states, put them here and into `has_charge`.
fn is_charged(body: &[u8], payment: &Payment) -> Result<bool> {
    let charge: Value = serde_json::from_slice(body).unwrap_or_default();
    // A provider may answer a known id with its earlier charge, without comparing the requests.
    check_charge(&charge, payment)?;
    match charge["status"].as_str() {
        Some("declined") => Ok(false),
        Some("pending") => {
            tracing::warn!(
                payment.payment_id,
                "a charge is pending, so its payment stays in progress"
            );
            Err(outcome_unknown())
        }
        _ => Ok(true),
    }
}

/// Fails if the provider's charge has another account or amount than the payment. The id alone
/// proves nothing, because a key gets the same id again after the database has lost its payment. A
/// field that the provider does not send is not compared.
fn check_charge(charge: &Value, payment: &Payment) -> Result<()> {
    let account = &charge["account"];
    let amount_cents = &charge["amount_cents"];
    let account_matches = is_absent_or(account, &payment.account);
    let amount_matches = is_absent_or(amount_cents, &payment.amount_cents.to_string());
    if account_matches && amount_matches {
        return Ok(());
    }
    tracing::error!(
        payment.payment_id,
        payment.account,
        payment.amount_cents,
        charge.account = %account,
        charge.amount_cents = %amount_cents,
        "the provider's charge has another account or amount than the payment with its id, so the \
         payment stays in progress; see \"A reused key\" in examples/payments/README.md"
    );
    Err(outcome_unknown())
}

/// Compares a field of the provider as text, because `10`, `10.0` and `"10"` are the same amount.
fn is_absent_or(field: &Value, expected: &str) -> bool {
    match field {
        Value::Null => true,
        Value::String(text) => text == expected,
        Value::Number(number) => number.to_string().trim_end_matches(".0") == expected,
        _ => false,
    }
}

fn outcome_unknown() -> Problem {
    let detail = "the payment provider failed, so the account may or may not be charged; \
                  send the same request again";
    Problem::new(StatusCode::BAD_GATEWAY, detail)
}
