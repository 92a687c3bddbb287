// The crash tests of `examples/orders` include this file too.

// The recipe begins.
/// POST /payments, under the layer of "A complete payment service".
async fn pay(record: PendingRecord, cents: String) -> Result<Response, StatusCode> {
    let cents = cents.parse::<u64>().map_err(|error| {
        tracing::info!(%error, "the amount is not a number");
        StatusCode::BAD_REQUEST
    })?;
    let reference = &record.id().reference();

    let work = async {
        // Before the charge, because its webhook may arrive at once.
        let saved_cents = if record.is_rerun() {
            payments::open_unless_declined(reference, cents).await
        } else {
            payments::open(reference, cents).await
        };
        if saved_cents.map_err(database_failed)? != cents {
            let status = StatusCode::UNPROCESSABLE_ENTITY;
            let refusal = (status, "this key has another amount\n");
            return Ok(record.discard(refusal.into_response()));
        }
        let charge = if record.is_rerun()
            && let Some(charge) = provider::find_charge(reference, cents).await?
        {
            charge
        } else {
            provider::start_charge(reference, cents).await?
        };
        book(reference, charge.decision).await?;
        let location = [(LOCATION, format!("/payments/{reference}"))];
        Ok((StatusCode::ACCEPTED, location).into_response())
    };
    record.run(work).await
}
// The recipe ends.

// The recipe begins.
async fn book(reference: &str, decision: Option<Decision>) -> Result<(), StatusCode> {
    let Some(decision) = decision else { return Ok(()) }; // still pending
    payments::book(reference, &decision).await.map_err(database_failed)
}

fn database_failed(error: impl std::fmt::Display) -> StatusCode {
    tracing::error!(error = error.to_string(), "the table of payments has failed");
    StatusCode::SERVICE_UNAVAILABLE
}
// The recipe ends.
