async fn pay(record: PendingRecord, cents: String) -> Result<Response, StatusCode> {
    let cents = cents.parse::<u64>().map_err(|error| {
        tracing::info!(%error, "the amount is not a number");
        StatusCode::BAD_REQUEST
    })?;
    let reference = &record.id().reference();

    let work = async {
        // New: store the reference before the charge.
        let saved_cents = payments::open(reference, cents).await;
        if saved_cents.map_err(unavailable)? != cents {
            let status = StatusCode::UNPROCESSABLE_ENTITY;
            let refusal = (status, "this key has another amount\n");
            return Ok(record.discard(refusal.into_response()));
        }
        let decision = if record.is_rerun()
            && let Some(decision) = provider::find(reference, cents).await?
        {
            decision
        } else {
            provider::charge(reference, cents).await?
        };
        // New: book the decision, as a part of the work.
        payments::book(reference, &decision).await.map_err(unavailable)?;
        Ok(receipt(&decision, cents).into_response())
    };
    record.run(work).await
}

fn unavailable(error: impl std::fmt::Debug) -> StatusCode {
    tracing::error!(?error, "the table of payments can't be changed");
    StatusCode::SERVICE_UNAVAILABLE
}
