// The crash tests of `examples/orders` include this file too.

// The recipe begins.
async fn recover(recovery: Recovery, id: RecordId) -> Result<(), BoxError> {
    let reference = &id.reference(); // exactly what your handler sends
    // The store may also have requests of other routes and services.
    let Some(cents) = payments::cents(reference).await? else { return Ok(()) };
    let Some(request) = recovery.lock(&id).await? else { return Ok(()) };
    let openings = payments::openings(reference).await?; // before `abort` lets a retry in

    let since = request.record().unfinished_since().unwrap_or(SystemTime::UNIX_EPOCH);
    // A pending charge is an error, so its request stays unfinished.
    let found = provider::find(reference, cents, since).await;
    if let Some(decision) = found.map_err(|error| format!("no decision of the provider: {error}"))? {
        payments::book(reference, &decision).await?; // first, because a finished request is not listed again
        let response = match decision {
            Decision::Paid => (StatusCode::CREATED, format!("charged {cents} cents\n")),
            Decision::Declined => (StatusCode::PAYMENT_REQUIRED, "declined\n".into()),
        };
        request.complete_with(response).await?;
    } else if request.abort().await? == WriteResult::Stored {
        payments::fail(reference, openings).await?;
    }
    Ok(())
}
// The recipe ends.
