//! `POST /payments` and `GET /payments/{id}`.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use tower_redlock::LockScope;
use tower_redlock::idempotency::PendingRecord;

use crate::app::App;
use crate::extract::{IdempotencyKey, JsonObject, Name, check_amount};
use crate::problem::{Problem, Result};
use crate::provider::DemoHeaders;
use crate::store::{NewPayment, Payment, in_time};

/// Charges an account once per idempotency key. The layer holds the lock of that key, so no other
/// request works on this payment. So if the store already has the payment in progress, an earlier
/// request was interrupted.
pub(crate) async fn pay(
    State(app): State<App>,
    IdempotencyKey { tenant, key }: IdempotencyKey,
    record: PendingRecord,
    scope: LockScope,
    demo: DemoHeaders,
    JsonObject(new): JsonObject<NewPayment>,
) -> Result<Response> {
    check_amount(new.amount_cents)?;
    let _shown =
        scope.leases().pop().map(|lease| app.feed.show_lock(tenant, key, new.clone(), lease));
    // ANCHOR: pay
    let work = async {
        // The payment is saved before the charge, so that it is found after a crash.
        match in_time(app.store.begin(record.id(), &new)).await {
            Ok(payment) => charge(&app, &record, payment, demo).await,
            Err(refused) if refused.status.is_client_error() => Ok(refused.into_response()),
            Err(failure) => Err(failure),
        }
    };
    // The layer renews the lock for as long as the provider takes. An error of the
    // work leaves the request unfinished, and a retry or the recovery finishes it.
    record.run(work).await
    // ANCHOR_END: pay
}

/// Charges a payment that the store has saved, and saves the decision of the provider with the
/// response. This function is safe to repeat. The caller holds the lock of the record.
pub(crate) async fn charge(
    App { store, provider, .. }: &App,
    record: &PendingRecord,
    mut payment: Payment,
    demo: DemoHeaders,
) -> Result<Response> {
    // ANCHOR: charge
    // An interrupted attempt may have charged the account. If it was declined, this
    // demo charges again, and relies on a provider that never forgets a payment id.
    // Real providers forget, so in your own service, treat a decline as final.
    let was_charged = record.is_rerun() && provider.has_charge(&payment).await?;
    let response = if was_charged || provider.charge(&payment, demo).await? {
        payment.status = "charged".into();
        (StatusCode::CREATED, Json(&payment)).into_response()
    } else {
        payment.status = "declined".into();
        Problem::declined(&payment.account).into_response()
    };
    // One transaction books the payment and stores the response for duplicates.
    in_time(store.finish(record, &payment, response)).await
    // ANCHOR_END: charge
}

pub(crate) async fn show(app: State<App>, Path(id): Path<Name>) -> Result<Json<Payment>> {
    in_time(app.store.payment(&id)).await.map(Json)
}
