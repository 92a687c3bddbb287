//! The payment service's handler with the examples of `Recovery` and `LockedAttempt::abort`.

mod late_fail;
mod statements;

use std::time::{Duration, Instant};

use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{BoxError, Router};
use http::StatusCode;
use http::request::Parts;
use redlock_core::Redlock;
use redlock_tests::assert_printed;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord, Recovery};
use tower_redlock::records::{Attempt, Entry, Existing, RecordId, RecordStore, WriteResult};

use super::MINUTE;
use super::shop::{
    Booking, CHARGES, DECLINED, Decision, FAILING, PAID, PENDING, amounts, books, charges,
    payments, provider, reset,
};
use crate::support::text;
use crate::test_store::Expiring;
use crate::{Store, is_replayed, keyed, send};

include!("handler.rs");
include!("task.rs");

#[rustfmt::skip]
#[allow(clippy::let_and_return)]
fn start_recovery(once: &IdempotencyLayer) -> JoinHandle<()> {
    // The recipe begins.
    // This long after a run began, the provider's search shows its charge.
    let min_age = Duration::from_mins(71);
    let task = tokio::spawn(once.recovery().run(min_age, recover));
    // The recipe ends.
    task
}

#[rustfmt::skip]
async fn abort_by_hand(shop: &Shop, id: RecordId, search_began: Instant) -> Result<(), BoxError> {
    let recovery = shop.once.recovery();
    let records = &shop.store;
    let lag = 15 * MINUTE;
    let reference = &id.reference();
    // The recipe begins.
    let openings = payments::openings(reference).await?; // before `abort` lets a retry in
    // The search has found no charge. It shows a charge at most `lag` after the start of its attempt.
    if let Some(request) = recovery.lock(&id).await?
        && let Some(Entry::Unfinished(attempt)) = timeout(Duration::from_secs(5), records.find(&id)).await??
        && attempt.idle_for() > search_began.elapsed() + lag
        && request.abort().await? == WriteResult::Stored
    {
        payments::fail(reference, openings).await?;
    }
    // The recipe ends.
    Ok(())
}

#[test]
fn the_api_docs_have_the_recovery_that_is_tested() {
    let docs = include_str!("../../../../src/idempotency/recovery.rs");
    assert_printed(docs, include_str!("mod.rs"));
    assert_printed(docs, include_str!("handler.rs"));
    assert_printed(docs, include_str!("task.rs"));
}

struct Shop {
    redlock: Redlock,
    store: Store,
    once: IdempotencyLayer,
}

impl Shop {
    fn new() -> Self {
        reset();
        let store = Store::default();
        let redlock = Redlock::in_memory();
        let once = Self::layer(&redlock, store.clone());
        Self { redlock, store, once }
    }

    fn layer<T: RecordStore>(redlock: &Redlock, store: T) -> IdempotencyLayer {
        IdempotencyLayer::new(redlock.clone(), store)
            .caller(|_: &Parts| "1")
            .rerun_after(Duration::ZERO)
            .keep_for(Duration::MAX)
    }

    fn app(&self) -> Router {
        let refund = async |_: PendingRecord| StatusCode::BAD_GATEWAY;
        Router::new().route("/", post(pay)).route("/refunds", post(refund)).layer(self.once.clone())
    }

    async fn pay(&self, cents: &'static str, failing: &'static str) -> StatusCode {
        FAILING.set(failing);
        let status = send(&self.app(), keyed("order-1"), cents).await.status();
        sleep(Duration::from_secs(1)).await;
        status
    }

    /// Backdates the records, so that the passes of two hours need not run.
    async fn two_hours_later(&self) {
        self.change_attempts(|attempt| {
            let old =
                Attempt::new(attempt.fingerprint, attempt.started_at - 7200, attempt.expires_at);
            old.with_latest_at(attempt.latest_at.map(|time| time - 7200))
        })
        .await;
    }

    async fn change_attempts(&self, change: fn(Attempt) -> Attempt) {
        for (id, attempt) in self.store.unfinished(99).await.unwrap() {
            let locked = self.once.recovery().lock(&id).await.unwrap().unwrap();
            let token = locked.lease().fencing_token();
            self.store.begin(&id, change(attempt), Existing::Replace, token).await.unwrap();
        }
        sleep(MINUTE).await;
    }

    /// Sends a payment, and returns the shop after the payment's record has expired or was lost.
    async fn without_the_record_of(
        cents: &'static str,
        failing: &'static str,
        is_lost: bool,
    ) -> Self {
        let shop = Self::new();
        if is_lost {
            Self::new().pay(cents, failing).await;
            return shop;
        }
        let expiring = Self::layer(&shop.redlock, Expiring(shop.store.clone()));
        FAILING.set(failing);
        send(&Router::new().route("/", post(pay)).layer(expiring), keyed("order-1"), cents).await;
        sleep(Duration::from_secs(1)).await;
        shop.change_attempts(|attempt| Attempt::new(attempt.fingerprint, 0, 0)).await;
        shop
    }

    /// Runs one pass, and returns the number of requests that are still unfinished.
    async fn recover(&self, failing: &'static str) -> usize {
        FAILING.set(failing);
        let task = start_recovery(&self.once);
        sleep(MINUTE / 2).await;
        task.abort();
        self.store.unfinished(9).await.unwrap().len()
    }
}

#[tokio::test(start_paused = true)]
async fn the_recovery_books_a_charge_of_the_guide_and_leaves_other_routes_alone() {
    for (cents, decision, status, body) in [
        (PAID, Decision::Paid, 201, "charged 500 cents\n"),
        (DECLINED, Decision::Declined, 402, "declined\n"),
    ] {
        let shop = Shop::new();

        assert_eq!(send(&shop.app(), keyed("order-1").uri("/refunds"), "").await.status(), 502);
        assert_eq!(shop.pay(cents, "answer").await, 502);

        shop.two_hours_later().await;
        assert_eq!(shop.recover("").await, 1);
        assert_eq!(books(), vec![Booking::Decided(decision)]);

        let retry = send(&shop.app(), keyed("order-1"), cents).await;
        assert!(is_replayed(&retry));
        assert_eq!(retry.status(), status);
        assert_eq!(text(retry).await, body);
        assert_eq!(charges(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_whose_step_fails_is_repeated_until_the_charge_is_booked() {
    for failing in ["cents", "openings", "search", "book", "confirmation of the booking"] {
        let shop = Shop::new();

        assert_eq!(shop.pay(PAID, "open").await, 503);
        assert_eq!(charges(), 0);
        assert_eq!(shop.pay(PAID, "book").await, 503);

        shop.two_hours_later().await;
        assert_eq!([shop.recover(failing).await, shop.recover("").await], [1, 0], "{failing}");
        assert_eq!(books(), vec![Booking::Decided(Decision::Paid)]);
        assert_eq!(charges(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_payment_without_a_charge_fails_only_after_its_abort_and_can_still_be_paid() {
    let shop = Shop::new();

    assert_eq!(shop.pay(PAID, "call").await, 502);

    shop.two_hours_later().await;
    assert_eq!(shop.pay(PAID, "call").await, 502);
    assert_eq!(shop.recover("").await, 1);
    assert_eq!(books(), vec![Booking::Open]);

    shop.two_hours_later().await;
    assert_eq!(shop.recover("").await, 0);
    assert_eq!(books(), vec![Booking::Failed]);
    assert_eq!(shop.pay(PAID, "").await, 201);
    assert_eq!(books(), vec![Booking::Decided(Decision::Paid)]);
    assert_eq!(charges(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_key_that_returns_with_another_amount_after_an_abort_is_booked_with_that_amount() {
    let shop = Shop::new();

    assert_eq!(shop.pay("90000", "call").await, 502);
    assert_eq!(shop.pay(PAID, "").await, 422);

    shop.two_hours_later().await;
    assert_eq!(shop.recover("").await, 0);
    assert_eq!(books(), vec![Booking::Failed]);
    assert_eq!(shop.pay(PAID, "answer").await, 502);

    shop.two_hours_later().await;
    assert_eq!(shop.recover("").await, 0);
    assert_eq!(text(send(&shop.app(), keyed("order-1"), PAID).await).await, "charged 500 cents\n");
}

#[tokio::test(start_paused = true)]
async fn another_amount_is_neither_charged_nor_booked_after_the_record_has_expired_or_was_lost() {
    for is_lost in [false, true] {
        for (cents, failing) in [(PAID, "answer"), (PAID, "book"), (PAID, ""), (PENDING, "")] {
            let shop = Shop::without_the_record_of(cents, failing, is_lost).await;
            let before = books();

            let refused = shop.pay("90000", "").await;
            let again = send(&shop.app(), keyed("order-1"), "90000").await;

            assert_eq!(amounts(), [cents.parse::<u64>().unwrap()]);
            assert_eq!(books(), before);
            assert_eq!(charges(), 1);
            assert_eq!([refused, again.status()], [422, 422]);
            assert!(!is_replayed(&again));
            assert_eq!(text(again).await, "this key has another amount\n");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_task_books_the_charged_amount_if_another_amount_is_interrupted_before_its_refusal() {
    let shop = Shop::without_the_record_of(PAID, "answer", true).await;
    assert_eq!(shop.pay("90000", "open").await, 503);
    assert_eq!(shop.pay("90000", "").await, 422);

    shop.two_hours_later().await;
    assert_eq!(shop.recover("").await, 0);

    assert_eq!(books(), [Booking::Decided(Decision::Paid)]);
    assert_eq!(amounts(), [500]);
    let retry = send(&shop.app(), keyed("order-1"), "90000").await;
    assert_eq!(text(retry).await, "charged 500 cents\n");
}

#[tokio::test(start_paused = true)]
async fn a_payment_that_was_settled_as_not_done_takes_another_amount_only_after_fail() {
    for (is_failed, cents) in [(false, "90000"), (true, PAID)] {
        let shop = Shop::new();
        assert_eq!(shop.pay("90000", "call").await, 502);
        let (id, _) = shop.store.unfinished(1).await.unwrap()[0];
        let reference = &id.reference();
        let openings = payments::openings(reference).await.unwrap();
        let request = shop.once.recovery().lock(&id).await.unwrap().unwrap();
        assert_eq!(request.abort().await.unwrap(), WriteResult::Stored);

        assert_eq!(shop.pay(PAID, "").await, 422);
        if is_failed {
            payments::fail(reference, openings).await.unwrap();
        }

        assert_eq!(shop.pay(cents, "").await, 201);
        assert_eq!(amounts(), [cents.parse::<u64>().unwrap()]);
        assert_eq!(charges(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_search_gives_another_amount_no_receipt_after_the_record_and_the_payment_were_lost() {
    let shop = Shop::without_the_record_of(PAID, "", true).await;
    payments::reset();
    assert_eq!(shop.pay("70000", "call").await, 502);

    assert_eq!(shop.pay("70000", "").await, 502);
    assert_eq!(charges(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_declined_payment_that_was_settled_as_not_done_is_booked_if_its_retry_is_paid() {
    let shop = Shop::new();

    assert_eq!(shop.pay(DECLINED, "confirmation of the booking").await, 503);

    let (id, _) = shop.store.unfinished(1).await.unwrap()[0];
    let request = shop.once.recovery().lock(&id).await.unwrap().unwrap();
    assert_eq!(request.abort().await.unwrap(), WriteResult::Stored);
    assert_eq!(books(), [Booking::Decided(Decision::Declined)]);
    assert_eq!(shop.pay(PAID, "").await, 201);
    assert_eq!(books(), [Booking::Decided(Decision::Paid)]);
}

#[tokio::test(start_paused = true)]
async fn a_pending_charge_stays_unfinished_until_the_provider_decides() {
    for (decision, status) in [(Decision::Paid, 201), (Decision::Declined, 402)] {
        let shop = Shop::new();

        for _attempt in 0..2 {
            assert_eq!(shop.pay(PENDING, "").await, 502);
            shop.two_hours_later().await;
            assert_eq!(shop.recover("").await, 1);
            assert_eq!(books(), vec![Booking::Open]);
        }

        CHARGES.with_borrow_mut(|charges| charges[0].1 = Some(decision));
        assert_eq!(shop.recover("").await, 0);
        assert_eq!(books(), vec![Booking::Decided(decision)]);
        assert_eq!(shop.pay(PENDING, "").await, status);
        assert_eq!(charges(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn an_abort_outside_of_the_task_spares_a_request_that_was_retried_since_the_list() {
    for (is_retried, booking) in [(true, Booking::Open), (false, Booking::Failed)] {
        let shop = Shop::new();

        assert_eq!(shop.pay(PAID, "call").await, 502);

        shop.two_hours_later().await;
        let (id, listed) = shop.once.recovery().unfinished(1).await.unwrap()[0];
        let search_began = Instant::now();
        if is_retried {
            assert_eq!(shop.pay(PAID, "answer").await, 502);
        }
        assert!(listed.idle_for() > 30 * MINUTE);

        abort_by_hand(&shop, id, search_began).await.unwrap();
        sleep(MINUTE).await;
        let after_abort = books();
        assert_eq!(shop.pay(PAID, "").await, 201);
        assert_eq!(charges(), 1);
        assert_eq!(after_abort, [booking]);
    }
}

#[tokio::test(start_paused = true)]
async fn two_shops_send_the_same_reference_unless_one_names_its_service() {
    for is_named in [false, true] {
        let first = Shop::new();
        let mut second = Shop::new();
        if is_named {
            second.once = second.once.service("second");
        }
        assert_eq!([first.pay(PAID, "").await, second.pay(PAID, "").await], [201, 201]);
        assert_eq!(CHARGES.with_borrow(|charges| charges[0].0 != charges[1].0), is_named);
    }
}

/// `docs/once/idempotency-keys.md` warns of this.
#[tokio::test(start_paused = true)]
async fn a_running_shop_that_adds_a_service_name_charges_a_retry_again() {
    let mut shop = Shop::new();
    assert_eq!(shop.pay(PAID, "").await, 201);
    shop.once = shop.once.service("shop");
    assert_eq!(shop.pay(PAID, "").await, 201);
    assert_eq!(charges(), 2);
}

/// The guide gives this as its reason for `--done --status 402`.
#[tokio::test(start_paused = true)]
async fn a_decline_hides_a_new_charge_unless_it_is_settled_as_done() {
    for (is_done, statuses, all_charges) in [(true, [410, 410], 1), (false, [502, 402], 2)] {
        let shop = Shop::new();

        assert_eq!(shop.pay(PENDING, "").await, 502);

        CHARGES.with_borrow_mut(|charges| charges[0].1 = Some(Decision::Declined));
        let (id, _) = shop.store.unfinished(1).await.unwrap()[0];
        let request = shop.once.recovery().lock(&id).await.unwrap().unwrap();
        let written = if is_done {
            request.complete_without_body(StatusCode::PAYMENT_REQUIRED).await
        } else {
            request.abort().await
        };

        assert_eq!(written.unwrap(), WriteResult::Stored);
        assert_eq!([shop.pay(PENDING, "").await, shop.pay(PENDING, "").await], statuses);
        assert_eq!(charges(), all_charges);
    }
}

/// The API docs of `Recovery::run` warn of this.
#[tokio::test(start_paused = true)]
async fn pending_charges_starve_newer_requests_unless_the_recovery_keeps_to_the_quota() {
    for (pause, booked) in [(Duration::ZERO, 0), (Duration::from_millis(100), 10)] {
        let shop = Shop::new();

        FAILING.set("answer");
        for (keys, cents) in [(0..30, PENDING), (30..40, PAID)] {
            for key in keys {
                assert_eq!(send(&shop.app(), keyed(&key.to_string()), cents).await.status(), 502);
            }
            sleep(MINUTE).await;
            shop.two_hours_later().await;
        }

        let mut searches = Vec::new();
        let task = shop.once.recovery().run(15 * MINUTE, |recovery, id| {
            // The provider allows 20 searches a second.
            searches.push(tokio::time::Instant::now());
            searches.retain(|time| time.elapsed() < Duration::from_secs(1));
            FAILING.set(if searches.len() > 20 { "search" } else { "" });
            async move {
                sleep(pause).await;
                recover(recovery, id).await
            }
        });
        timeout(12 * MINUTE, Box::pin(task)).await.unwrap_err();
        assert_eq!(books().iter().filter(|booking| **booking != Booking::Open).count(), booked);
    }
}
