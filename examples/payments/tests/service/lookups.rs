//! What a retry and the recovery do with each answer to the lookup of an interrupted charge.

use redlock_tests::{HANG, eventually};
use serde_json::Value;

use crate::support::{Database, Provider, Service, with_provider};

/// The status of the provider's answer to a lookup, and the state of the charge in its body.
type Lookup = (u16, &'static str);

const PAID: Lookup = (200, "charged");
const DECLINED: Lookup = (200, "declined");
const PENDING: Lookup = (200, "pending");
// The body of an error must not count, so these bodies claim a charge.
const MISSING: Lookup = (404, "charged");
const FAILING: Lookup = (503, "charged");

/// The balance of alice and the number of her charges, with and without the payment.
const BOOKED: (i64, i64) = (99_990, 1);
const NOT_BOOKED: (i64, i64) = (100_000, 0);

/// A payment whose charge has got no clear answer. The provider accepts each further charge.
struct Interrupted {
    service: Service,
    provider: Provider,
    database: Database,
    id: String,
    earlier_charges: usize,
}

impl Interrupted {
    async fn with(lookup: Lookup) -> Self {
        let database = Database::sqlite();
        let provider = Provider::start().await;
        let service = Service::start(&mut with_provider(&database, &provider));

        provider.answer(500);
        assert_eq!(service.pay("k", "alice", 10).await.status, 502);

        let ids = provider.requests(1).await;
        provider.answer(201);
        provider.answer_lookups_with(lookup.0, lookup.1);
        Self { service, provider, database, id: ids[0].clone(), earlier_charges: ids.len() }
    }

    async fn retry(&self) -> u16 {
        self.service.pay("k", "alice", 10).await.status
    }

    /// Replaces the service with one whose recovery runs again and again.
    fn start_recovery(&mut self) {
        self.service.kill();
        let mut command = with_provider(&self.database, &self.provider);
        self.service = Service::start(command.env("PAYMENTS_RECOVERY", "100ms"));
    }

    async fn status(&self) -> Value {
        self.service.get(&format!("/payments/{}", self.id)).await.body["status"].take()
    }

    async fn final_status(&self) -> Value {
        eventually(HANG, "the recovery ends the payment", async || {
            Some(self.status().await).filter(|status| status != "in_progress")
        })
        .await
    }

    /// Returns the number of charges that the provider has received since the interruption.
    async fn new_charges(&self) -> usize {
        let ids = self.provider.requests(1).await;
        assert!(ids.iter().all(|id| *id == self.id), "each charge has the payment's id: {ids:?}");
        ids.len() - self.earlier_charges
    }
}

async fn a_retry_charges_again_after(lookup: Lookup) {
    for (decision, balance) in [(201, BOOKED), (402, NOT_BOOKED)] {
        let payment = Interrupted::with(lookup).await;
        payment.provider.answer(decision);

        assert_eq!(payment.retry().await, decision);

        assert_eq!(payment.provider.lookups(), 1);
        assert_eq!(payment.new_charges().await, 1);
        assert_eq!(payment.service.balance().await, balance);
    }
}

async fn the_recovery_charges_again_after(lookup: Lookup) {
    for (decision, status, balance) in [(201, "charged", BOOKED), (402, "declined", NOT_BOOKED)] {
        let mut payment = Interrupted::with(lookup).await;
        payment.provider.answer(decision);

        payment.start_recovery();

        assert_eq!(payment.final_status().await, status);
        assert_eq!(payment.provider.lookups(), 1);
        assert_eq!(payment.new_charges().await, 1);
        assert_eq!(payment.service.balance().await, balance);
    }
}

async fn a_retry_decides_nothing_after(lookup: Lookup) {
    let payment = Interrupted::with(lookup).await;

    assert_eq!(payment.retry().await, 502);

    assert_eq!(payment.status().await, "in_progress");
    assert_eq!(payment.service.balance().await, NOT_BOOKED);

    payment.provider.answer_lookups(200);

    assert_eq!(payment.retry().await, 201);
    assert_eq!(payment.new_charges().await, 0);
    assert_eq!(payment.service.balance().await, BOOKED);
}

async fn the_recovery_decides_nothing_after(lookup: Lookup) {
    let mut payment = Interrupted::with(lookup).await;

    payment.start_recovery();
    // The second lookup shows that the recovery has acted on the answer to the first one.
    eventually(HANG, "the recovery asks again", async || payment.provider.lookups() >= 2).await;

    assert_eq!(payment.status().await, "in_progress");
    assert_eq!(payment.service.balance().await, NOT_BOOKED);

    payment.provider.answer_lookups(200);

    assert_eq!(payment.final_status().await, "charged");
    assert_eq!(payment.new_charges().await, 0);
    assert_eq!(payment.service.balance().await, BOOKED);
}

#[tokio::test]
async fn a_retry_books_a_paid_charge_and_does_not_send_it_again() {
    let payment = Interrupted::with(PAID).await;

    assert_eq!(payment.retry().await, 201);

    assert_eq!(payment.new_charges().await, 0);
    assert_eq!(payment.service.balance().await, BOOKED);
}

#[tokio::test]
async fn a_retry_sends_a_declined_charge_again() {
    a_retry_charges_again_after(DECLINED).await;
}

#[tokio::test]
async fn a_retry_sends_a_missing_charge_again() {
    a_retry_charges_again_after(MISSING).await;
}

#[tokio::test]
async fn a_retry_neither_books_nor_sends_a_pending_charge() {
    a_retry_decides_nothing_after(PENDING).await;
}

#[tokio::test]
async fn a_retry_neither_books_nor_sends_a_charge_whose_lookup_fails() {
    a_retry_decides_nothing_after(FAILING).await;
}

#[tokio::test]
async fn the_recovery_books_a_paid_charge_and_does_not_send_it_again() {
    let mut payment = Interrupted::with(PAID).await;

    payment.start_recovery();

    assert_eq!(payment.final_status().await, "charged");
    assert_eq!(payment.new_charges().await, 0);
    assert_eq!(payment.service.balance().await, BOOKED);
}

#[tokio::test]
async fn the_recovery_sends_a_declined_charge_again() {
    the_recovery_charges_again_after(DECLINED).await;
}

#[tokio::test]
async fn the_recovery_sends_a_missing_charge_again() {
    the_recovery_charges_again_after(MISSING).await;
}

#[tokio::test]
async fn the_recovery_neither_books_nor_sends_a_pending_charge() {
    the_recovery_decides_nothing_after(PENDING).await;
}

#[tokio::test]
async fn the_recovery_neither_books_nor_sends_a_charge_whose_lookup_fails() {
    the_recovery_decides_nothing_after(FAILING).await;
}
