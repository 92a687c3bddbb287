//! What the buyer does, and when the job runs.

use std::cell::OnceCell;

use axum::http::StatusCode;
use futures_util::future::try_join;
use tokio::time::sleep;

use crate::faults::CALL;
use crate::provider;
use crate::run::{self, Actor, Click, choose, fail};
use crate::search::each_run;
use crate::service::Service;
use crate::shop::{Shop, pause};

/// A buyer sends one payment, and retries it with the same key. Tries up to two faults.
///
/// The `service` function is called before each run, to create the service under test. The
/// [front page](crate) has an example.
///
/// After a 202, your [job](Service::job) runs without faults, so it may make the charge or book it.
///
/// # Panics
///
/// Panics with the story of the first run that fails. A run fails if the buyer is charged twice, if
/// the buyer gets a wrong answer or none, or if the service's books differ from the charges. The
/// scenario also panics if no run has charged a card. Call it from a plain `#[test]`: it starts its
/// own runtime, and panics inside of another runtime.
#[track_caller]
pub fn retries<S: Service>(service: impl Fn() -> S) {
    each_run(async || {
        let mut shop = Shop::new(service(), 2);
        let click = first_click();
        shop.check(&[shop.retry(click).await?]).await?;

        click.note("That answer is lost on its way, and the buyer waits for 2 days.");
        shop.age_record(click).await;
        // Either the job or the late retry may be the first to find an open payment.
        if shop.may_rely_on_job() && choose(&[false, true]) {
            shop.run_job_without_faults().await?;
        }
        shop.check_to_the_end(&[shop.retry(click).await?]).await
    });
}

/// A buyer clicks twice to pay one order, with two keys and two cards. Tries one fault.
///
/// The second click comes either after the first click has ended, or while the service makes one of
/// its first five calls for the first click. A late call of one click can arrive between two calls
/// of the other. After a 202, your [job](Service::job) runs as in [`retries`].
///
/// # Panics
///
/// Like [`retries`].
#[track_caller]
pub fn second_clicks<S: Service>(service: impl Fn() -> S) {
    each_run(async || {
        let shop = Shop::new(service(), 1);
        let first = first_click();
        let second = Click { key: 2, card: choose(&["good-card-2", "bad-card-2"]) };

        let answers = match choose(&[None, Some(0), Some(1), Some(2), Some(3), Some(4)]) {
            None => {
                shop.send(first).await?;
                pause(first, "The buyer waits").await;
                let answer = shop.retry(second).await?;
                // Check the charges and the books before the first click is retried. They have to
                // be right already, because a real buyer may never retry the first click.
                shop.check(&[answer]).await?;
                (shop.retry(first).await?, answer)
            }
            Some(calls) => {
                run::with(|run| run.is_concurrent = true);
                let second = async {
                    sleep(calls * CALL + CALL / 2).await;
                    shop.retry(second).await
                };
                try_join(shop.retry(first), second).await?
            }
        };
        shop.check_to_the_end(&[answers.0, answers.1]).await
    });
}

/// A buyer clicks once to pay an order and leaves, so your [job](Service::job) has to finish the
/// payment. Tries one fault in the click, and one more in the job.
///
/// The job runs one second or two days after the click. It runs either alone, or at the same time
/// as another click with a new key and another card. Two days later the job runs again, without
/// faults. Then the [books](Service::booked_payments) have to equal the charges.
///
/// # Panics
///
/// Like [`retries`], and if the service has no books.
#[track_caller]
pub fn abandoned_payments<S: Service>(service: impl Fn() -> S) {
    let has_books = OnceCell::new();
    each_run(async || {
        let shop = Shop::new(service(), 1);
        if !has_books.get_or_init(|| shop.has_books()) {
            fail("This scenario judges the books. Implement `Service::booked_payments`.");
        }
        let first = first_click();
        let mut answers = vec![shop.send(first).await?];
        pause(first, "The buyer leaves, and nothing happens").await;

        // If a fault has hit the click, allow one more fault. Only a fault in the click leaves an
        // open payment for the job to finish. Without the extra fault, the job would never be
        // tested with a fault while it finishes a payment.
        if shop.has_had_a_fault() {
            run::with(|run| run.faults_left += 1);
        }
        // If there is a second click, it begins either before the job or during the job's first
        // call.
        match choose(&[None, Some(0), Some(2)]) {
            None => shop.run_job().await?,
            Some(calls) => {
                let second = Click { key: 2, card: "good-card-2" };
                run::with(|run| {
                    run.is_concurrent = true;
                    run.spared = Some(Actor::Click(second));
                });
                let job = async {
                    sleep(2 * CALL).await;
                    shop.run_job().await
                };
                let click = async {
                    sleep(calls * CALL + CALL / 2).await;
                    shop.send(second).await
                };
                answers.push(try_join(job, click).await?.1);
            }
        }

        run::with(|run| run.faults_left = 0);
        shop.run_job_later().await?;
        shop.check(&answers).await
    });
}

/// A charge is [pending](crate::Decision::Pending) for days, like a direct debit, and is then paid
/// or declined. Tries one fault.
///
/// Meanwhile the buyer retries with the same key, and your [job](Service::job) runs if you have
/// one. After a fault, the job may come before the first retry. A 202 or a 5xx promises nothing to
/// the buyer. Any other answer has to agree with the provider's later decision. The run is judged
/// after the provider has decided, the buyer has retried, and the job has run.
///
/// A service with [books](Service::booked_payments) may keep answering 202, because the buyer can
/// look the outcome up. If it also has a job, the books have to be right even if the buyer never
/// retries.
///
/// # Panics
///
/// Like [`retries`].
#[track_caller]
pub fn pending_charges<S: Service>(service: impl Fn() -> S) {
    each_run(async || {
        let mut shop = Shop::new(service(), 1);
        provider::delay_decisions();
        let click = first_click();
        let mut answers = vec![shop.send(click).await?];
        pause(click, "The buyer waits").await;
        // A retry repairs what a fault has left behind. If the retry always came first, the job
        // would never meet that damage.
        let is_job_first = shop.has_had_a_fault() && choose(&[false, true]);
        if !is_job_first {
            answers.push(shop.send(click).await?);
        }
        shop.run_job().await?;

        let has_books = shop.has_books();
        let stays = !has_books || run::with(|run| run.has_no_job) || choose(&[true, false]);
        if !stays {
            click.note("The buyer leaves.");
        }
        for is_decided in [false, true] {
            Actor::Nobody.note("2 days pass.");
            shop.age_record(click).await;
            if is_decided {
                provider::decide_pending_charges();
            } else if stays && shop.has_unfinished_requests().await {
                // Run the job before the buyer's retry too, to test whether the job aborts a
                // request whose charge is still pending. The pass after the retry can't test this,
                // because a recovery task never aborts a request that was just retried.
                shop.run_job().await?;
            }
            if stays {
                answers.push(shop.send(click).await?);
            }
            shop.run_job().await?;
        }

        // Give the job one more pass and the buyer one more retry, now without faults, because a
        // fault may have hit the previous pass or retry.
        run::with(|run| run.faults_left = 0);
        Actor::Nobody.note("2 days pass.");
        shop.age_record(click).await;
        shop.run_job().await?;
        let last = if stays { shop.retry(click).await? } else { (click, None) };
        answers.push(last);

        for (_, status) in &mut answers {
            status.take_if(|status| *status == StatusCode::ACCEPTED);
        }
        shop.check(&answers).await?;
        if last.1 == Some(StatusCode::ACCEPTED) && !has_books {
            return Err(
                "The buyer still gets a 202 after the decision, and no books show the outcome."
                    .into(),
            );
        }
        Ok(())
    });
}

fn first_click() -> Click {
    Click { key: 1, card: choose(&["good-card", "bad-card"]) }
}
