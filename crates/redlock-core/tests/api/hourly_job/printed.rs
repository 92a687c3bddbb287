async fn clean_up_hourly(redlock: Redlock) {
    let mut timer = interval(PERIOD); // the first tick is at once
    timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        timer.tick().await;
        let job = redlock
            .lock("cleanup")
            .name("cleanup")
            .min_hold(HOLD)
            .max_hold(HOLD) // if the job hangs, its key is free before the next tick
            .server_wait(Duration::from_secs(60));
        // In its own task, so that a panic does not end this loop.
        match tokio::spawn(job.run(|_lease| clean_up())).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) if error.is_contended() || error.is_closed() => {}
            Ok(Err(error)) => eprintln!("the cleanup has failed: {error}"),
            Err(panic) => eprintln!("the cleanup has failed: {panic}"),
        }
    }
}
