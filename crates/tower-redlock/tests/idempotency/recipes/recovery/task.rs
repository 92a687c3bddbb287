// The crash tests of `examples/orders` include this file too.

// The recipe begins.
async fn recover(recovery: Recovery, id: RecordId) -> Result<(), BoxError> {
    let reference = &id.reference(); // exactly what your handler sends
    // The store may also have requests of other routes and services.
    let Some(cents) = payments::cents(reference).await? else { return Ok(()) };
    let Some(request) = recovery.lock(&id).await? else { return Ok(()) };
    // Read this before `abort` lets a retry in.
    let openings = payments::openings(reference).await?;

    // A pending charge is an error, so its request stays unfinished.
    let found = provider::find(reference, cents).await;
    let found = found.map_err(|error| format!("no decision of the provider: {error}"))?;
    if let Some(decision) = found {
        // Book first, because a finished request is not listed again.
        payments::book(reference, &decision).await?;
        request.complete_with(receipt(&decision, cents)).await?;
    } else if request.abort().await? == WriteResult::Stored {
        payments::fail(reference, openings).await?;
    }
    Ok(())
}

fn receipt(decision: &Decision, cents: u64) -> (StatusCode, String) {
    match decision {
        Decision::Paid => (StatusCode::CREATED, format!("charged {cents} cents\n")),
        Decision::Declined => (StatusCode::PAYMENT_REQUIRED, "declined\n".into()),
    }
}
// The recipe ends.
