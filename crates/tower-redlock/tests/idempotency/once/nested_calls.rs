//! Calls that the work of another call makes.

use std::error::Error as _;

use tokio::time::Instant;
use tower_redlock::once::{ErrorKind, not_done};

use super::{SECOND, attempt, in_memory, kind};

#[tokio::test(start_paused = true)]
async fn a_call_within_itself_fails_at_once_instead_of_waiting_for_its_own_lock() {
    let (invoices, _) = in_memory();
    let began = Instant::now();

    let outer = invoices.run(1, (), async |_| {
        let middle = invoices.run(2, (), async |_| {
            let inner = invoices.run(1, (), async |_| Ok(())).await.unwrap_err();
            assert_eq!(inner.kind(), ErrorKind::InProgress);
            Ok(inner.source().unwrap().to_string())
        });
        Ok(middle.await?)
    });
    let cause = outer.await.unwrap();

    assert!(cause.contains("give the inner call another name or key"), "{cause}");
    assert!(began.elapsed() < SECOND);
}

#[tokio::test(start_paused = true)]
async fn an_inner_not_done_does_not_clear_the_record_of_the_outer_call() {
    let (invoices, store) = in_memory();

    let outer = invoices.run::<(), _>("outer", (), async |_| {
        Ok(invoices.run("inner", (), async |_| Err(not_done("down"))).await?)
    });

    assert_eq!(kind(outer.await), ErrorKind::OutcomeUnknown);
    assert_eq!(attempt(&store).await.1.label.as_str(), "invoices outer");
}

#[tokio::test(start_paused = true)]
async fn two_inner_calls_with_one_key_share_a_run() {
    let (invoices, _) = in_memory();
    let inner = |value: u8| {
        invoices.run("inner", (), async move |_| {
            tokio::time::sleep(SECOND).await;
            Ok(value)
        })
    };

    let outer =
        invoices.run("outer", (), async |_| Ok(tokio::try_join!(biased; inner(1), inner(2))?));

    assert_eq!(outer.await.unwrap(), (1, 1));
}
