// The crash tests of `examples/orders` include this file too.

// The recipe begins.
/// POST /payments, under the layer of "A complete payment service".
async fn pay(record: PendingRecord, cents: String) -> Result<Response, StatusCode> {
    let cents: u64 = cents.parse().map_err(|error| {
        tracing::info!(%error, "the amount is not a number");
        StatusCode::BAD_REQUEST
    })?;
    let reference = &record.id().reference();

    let work = record.begin_work();
    // Before the charge, because its webhook may arrive at once.
    let saved_cents = match record.unfinished_since() {
        Some(_) => payments::open_unless_declined(reference, cents).await,
        None => payments::open(reference, cents).await,
    };
    if saved_cents.map_err(database_failed)? != cents {
        let refusal = (StatusCode::UNPROCESSABLE_ENTITY, "this key has another amount\n");
        return Ok(record.discard(refusal.into_response()));
    }
    let earlier = match record.unfinished_since() {
        Some(since) => provider::find_charge(reference, cents, since).await?,
        None => None,
    };
    let charge = match earlier {
        Some(charge) => charge,
        None => provider::start_charge(reference, cents).await?,
    };
    book(reference, charge.decision).await?;
    let accepted = (StatusCode::ACCEPTED, [(LOCATION, format!("/payments/{reference}"))]);
    Ok(work.finish(accepted.into_response()))
}
// The recipe ends.

// The recipe begins.
async fn book(reference: &str, decision: Option<Decision>) -> Result<(), StatusCode> {
    let Some(decision) = decision else { return Ok(()) }; // still pending
    payments::book(reference, &decision).await.map_err(database_failed)
}

fn database_failed(error: impl std::fmt::Display) -> StatusCode {
    tracing::error!(error = error.to_string(), "the table of payments can't be read or written");
    StatusCode::SERVICE_UNAVAILABLE
}
// The recipe ends.
