//! The recipes of `docs/once/workers.md`.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use http::{Request, StatusCode};
use redlock_tests::assert_printed;
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;
use tower_redlock::Redlock;
use tower_redlock::idempotency::{IdempotencyLayer, PendingRecord};
use tower_redlock::once::{Context, Error, ErrorKind, Failure, Once, Settled, Status, not_done};
use tower_redlock::records::{MemoryRecords, RecordStore};

use super::{BoxError, SECOND, WORK, Work, work};

const INVOICE: Invoice = Invoice { id: 42, declines: 0, customer: 7, cents: 500 };
const PAYOUT: Payout = Payout { id: 42, account: 7, cents: 500 };
const MINUTE: Duration = Duration::from_mins(1);

thread_local! {
    /// The reference and the time of each charge.
    static CHARGES: RefCell<Vec<(String, Instant)>> = const { RefCell::new(Vec::new()) };
    /// The name and the reference of each step that has taken effect.
    static EFFECTS: RefCell<Vec<(&'static str, String)>> = const { RefCell::new(Vec::new()) };
    static HAS_FUNDS: Cell<bool> = const { Cell::new(true) };
}

#[rustfmt::skip]
// The recipe begins.
struct Invoice {
    id: u64,
    declines: u32, // how often the card was declined for this invoice
    customer: u64,
    cents: u64,
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
fn invoices(redlock: Redlock, records: impl RecordStore) -> Once {
    let keep_for = Duration::MAX; // never forget a payment
    Once::new("bookshop:invoices", redlock, records, keep_for)
        .rerun_after(Duration::from_mins(70)) // only safe with the lookup
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
async fn pay(invoices: &Once, invoice: &Invoice) -> Result<String, Error> {
    let key = format!("{}/{}", invoice.id, invoice.declines);
    let input = (invoice.customer, invoice.cents);
    invoices.run(key, input, |cx| charge(cx, invoice)).await
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
async fn charge(cx: Context, invoice: &Invoice) -> Result<String, Failure> {
    // An interrupted run may have charged the card already.
    if cx.is_rerun() {
        let earlier = provider::find(cx.reference(), invoice).await;
        if let Some(receipt) = earlier.map_err(not_done)? {
            return Ok(receipt);
        }
    }
    Ok(provider::charge(cx.reference(), invoice).await?)
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
struct Steps {
    debits: Once,    // "bookshop:debits"
    transfers: Once, // "bookshop:transfers"
    mails: Once,     // "bookshop:payout-mails"
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
async fn pay_out(steps: &Steps, payout: &Payout) -> Result<(), Error> {
    let input = (payout.account, payout.cents);
    let debited = steps.debits.run(payout.id, input, |cx| debit(cx, payout));
    if debited.await? == Debit::Refused {
        return Ok(());
    }
    let sent = steps.transfers.run(payout.id, input, |cx| transfer(cx, payout));
    let receipt = sent.await?;
    steps.mails.run(payout.id, input, |cx| mail(cx, &receipt)).await
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
async fn pay_now(once: Once, invoice: Invoice, record: PendingRecord) -> Response {
    match tokio::spawn(async move { pay(&once, &invoice).await }).await {
        Ok(Ok(receipt)) => receipt.into_response(),
        Ok(Err(error)) if error.retry_after().is_some() => {
            record.discard(StatusCode::SERVICE_UNAVAILABLE.into_response())
        }
        _ => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
// The recipe ends.

#[rustfmt::skip]
async fn pay_out_locked(redlock: &Redlock, steps: &Steps, payout: &Payout) -> Result<(), BoxError> {
    // The recipe begins.
    let account = redlock.lock(format!("account:{}", payout.account));
    let account = account.ttl(Duration::from_secs(30));
    let paid_out = account.run(|_lease| pay_out(steps, payout)).await?;
    // The recipe ends.
    paid_out.map_err(Into::into)
}

/// A provider without idempotency keys, whose search lags by an hour.
mod provider {
    use super::{BoxError, CHARGES, Instant, Invoice, MINUTE, SECOND, sleep, work};

    pub(super) async fn find(reference: &str, _: &Invoice) -> Result<Option<String>, BoxError> {
        sleep(SECOND).await;
        let charges = CHARGES.with_borrow(Clone::clone).into_iter();
        let mut visible = charges.filter(|(_, time)| time.elapsed() >= 60 * MINUTE);
        Ok(visible.any(|(charged, _)| charged == reference).then(|| "paid".into()))
    }

    pub(super) async fn charge(reference: &str, _: &Invoice) -> Result<String, BoxError> {
        CHARGES.with_borrow_mut(|charges| charges.push((reference.into(), Instant::now())));
        work().await?;
        Ok("paid".into())
    }
}

struct Payout {
    id: u64,
    account: u64,
    cents: u64,
}

#[derive(PartialEq, serde::Serialize, serde::Deserialize)]
enum Debit {
    Booked,
    Refused,
}

/// Hangs in its first run before it has an effect, and in its second run afterwards.
async fn step(name: &'static str, cx: &Context) {
    if cx.run_number() == 1 {
        pending::<()>().await;
    }
    let effect = (name, cx.reference().to_owned());
    if !EFFECTS.with_borrow(|effects| effects.contains(&effect)) {
        EFFECTS.with_borrow_mut(|effects| effects.push(effect));
    }
    assert!(cx.run_number() <= 3, "the finished step {name} runs again");
    if cx.run_number() == 2 {
        pending::<()>().await;
    }
}

async fn debit(cx: Context, _: &Payout) -> Result<Debit, Failure> {
    if !HAS_FUNDS.get() {
        return Ok(Debit::Refused);
    }
    step("debit", &cx).await;
    Ok(Debit::Booked)
}

async fn transfer(cx: Context, _: &Payout) -> Result<String, Failure> {
    step("transfer", &cx).await;
    Ok("receipt".into())
}

async fn mail(cx: Context, receipt: &str) -> Result<(), Failure> {
    assert_eq!(receipt, "receipt");
    step("mail", &cx).await;
    Ok(())
}

fn steps(redlock: &Redlock) -> Steps {
    let records = MemoryRecords::new();
    let once = |name| Once::new(name, redlock.clone(), records.clone(), Duration::MAX);
    let step = |name| once(name).rerun_after(70 * MINUTE);
    Steps { debits: step("debits"), transfers: step("transfers"), mails: step("mails") }
}

fn charges() -> usize {
    CHARGES.with_borrow(Vec::len)
}

#[tokio::test(start_paused = true)]
async fn a_charge_that_fails_panics_or_hangs_is_found_by_its_rerun() {
    for fault in [Work::Fails, Work::Panics, Work::Hangs] {
        let once = invoices(Redlock::in_memory(), MemoryRecords::new());
        let first = once.clone();
        WORK.set(fault);
        let first = tokio::spawn(async move { pay(&first, &INVOICE).await }).await;
        assert!(!matches!(first, Ok(Ok(_))));

        let early = pay(&once, &INVOICE).await.unwrap_err();
        sleep(early.retry_after().unwrap()).await;

        assert_eq!(pay(&once, &INVOICE).await.unwrap(), "paid");
        assert_eq!(CHARGES.take().len(), 1, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn another_amount_is_dead_lettered_and_only_a_new_try_charges_again() {
    let once = invoices(Redlock::in_memory(), MemoryRecords::new());
    pay(&once, &INVOICE).await.unwrap();

    pay(&once, &INVOICE).await.unwrap();
    let error = pay(&once, &Invoice { cents: 90_000, ..INVOICE }).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::KeyReused);
    assert_eq!(error.retry_after(), None);
    assert_eq!(charges(), 1);

    pay(&once, &Invoice { declines: 1, ..INVOICE }).await.unwrap();
    assert_eq!(charges(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_webhook_settles_an_interrupted_charge_by_its_key() {
    let once = invoices(Redlock::in_memory(), MemoryRecords::new());
    WORK.set(Work::Fails);
    pay(&once, &INVOICE).await.unwrap_err();
    assert_eq!(once.status("42/0").await.unwrap(), Status::Interrupted);
    assert_eq!(once.reference("42/0"), CHARGES.with_borrow(|charges| charges[0].0.clone()));

    let receipt = "from the webhook".to_owned();
    assert_eq!(once.settle("42/0", &receipt).await.unwrap(), Settled::Stored);

    assert_eq!(pay(&once, &INVOICE).await.unwrap(), receipt);
}

#[tokio::test(start_paused = true)]
async fn a_payout_that_is_cancelled_twice_in_each_step_takes_each_step_once() {
    let redlock = Redlock::in_memory();
    let steps = steps(&redlock);
    let deliver = || timeout(MINUTE, pay_out_locked(&redlock, &steps, &PAYOUT));

    for _ in 0..6 {
        deliver().await.expect_err("a step hangs");
        sleep(71 * MINUTE).await;
    }
    deliver().await.unwrap().unwrap();
    deliver().await.unwrap().unwrap();

    let effects: Vec<_> = EFFECTS.take().into_iter().map(|(name, _)| name).collect();
    assert_eq!(effects, ["debit", "transfer", "mail"]);
}

#[tokio::test(start_paused = true)]
async fn a_refused_debit_ends_the_payout_also_for_a_duplicate() {
    let steps = steps(&Redlock::in_memory());
    for has_funds in [false, true] {
        HAS_FUNDS.set(has_funds);
        pay_out(&steps, &PAYOUT).await.unwrap();
    }

    assert_eq!(steps.transfers.status(PAYOUT.id).await.unwrap(), Status::Missing);
}

fn app(once: Once) -> Router {
    let layer = IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new());
    let handler = move |record| pay_now(once.clone(), INVOICE, record);
    Router::new().route("/", post(handler)).layer(layer.shared_between_callers())
}

async fn send(app: &Router) -> StatusCode {
    let request = Request::post("/").header("idempotency-key", "1").body(Body::empty()).unwrap();
    app.clone().oneshot(request).await.unwrap().status()
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_a_request_that_has_met_a_running_call_gets_its_receipt() {
    let once = invoices(Redlock::in_memory(), MemoryRecords::new()).wait(SECOND);
    let app = app(once.clone());
    WORK.set(Work::Takes(MINUTE));
    let worker = tokio::spawn(async move { pay(&once, &INVOICE).await });
    sleep(SECOND).await;

    assert_eq!(send(&app).await, StatusCode::SERVICE_UNAVAILABLE);
    worker.await.unwrap().unwrap();

    assert_eq!(send(&app).await, StatusCode::OK);
    assert_eq!(charges(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_handler_does_not_interrupt_its_call() {
    let once = invoices(Redlock::in_memory(), MemoryRecords::new());
    let layer = IdempotencyLayer::new(Redlock::in_memory(), MemoryRecords::new());
    let of_handler = once.clone();
    let cancelled = move |record| {
        let handler = timeout(SECOND, pay_now(of_handler.clone(), INVOICE, record));
        async { handler.await.map_err(|_| StatusCode::GATEWAY_TIMEOUT) }
    };
    let app = Router::new().route("/", post(cancelled)).layer(layer.shared_between_callers());
    WORK.set(Work::Takes(MINUTE));

    assert_eq!(send(&app).await, StatusCode::GATEWAY_TIMEOUT);
    sleep(MINUTE).await;

    assert_eq!(once.status("42/0").await.unwrap(), Status::Done);
}

#[test]
fn the_guide_prints_the_tested_recipes() {
    assert_printed(include_str!("../../../../docs/once/workers.md"), include_str!("workers.rs"));
}
