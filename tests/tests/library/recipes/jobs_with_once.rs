//! The recipes of `docs/once/scheduled-jobs.md#jobs-that-must-run-once`.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use redlock_tests::assert_printed;
use tokio::time::{Instant, sleep, timeout};
use tower_redlock::Redlock;
use tower_redlock::once::{Error, ErrorKind, Failure, Once, Status, not_done};
use tower_redlock::records::{MemoryRecords, RecordStore};

use super::{BoxError, FINISHED, LOG, SECOND, WORK, Work, work};

const HOUR: Duration = Duration::from_hours(1);
/// The latest day that is due when a test begins.
const TODAY: u64 = 20_000;
const CUSTOMERS: [u64; 3] = [1, 2, 3];

/// What the mail server does with the mail of customer 2 for `TODAY`.
#[derive(Clone, Copy, Debug)]
enum Trouble {
    Rejects,
    AfterSending(Work),
}

thread_local! {
    static START: Instant = Instant::now();
    static TROUBLE: Cell<Option<Trouble>> = const { Cell::new(None) };
    static IS_DOWN: Cell<bool> = const { Cell::new(false) };
    /// The day and the customer of each mail that has reached the server.
    static MAILS: RefCell<Vec<(u64, u64)>> = const { RefCell::new(Vec::new()) };
}

#[rustfmt::skip]
// The recipe begins.
fn reports(redlock: Redlock, records: impl RecordStore) -> Once {
    Once::new("nightly-report", redlock, records, Duration::MAX)
        .timeout(Duration::from_hours(4)) // cancels a report that hangs
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
/// Take `day` from the schedule, not from the clock, because a timer can fire
/// just before midnight.
async fn nightly_report(reports: &Once, day: &str) -> Result<(), Error> {
    reports.run(day, (), async |_| Ok(write_report(day).await?)).await
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
#[derive(Clone)]
struct Reminders {
    job: Once,
    mails: Once,
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
fn reminders(redlock: Redlock, records: impl RecordStore + Clone) -> Reminders {
    let forever = Duration::MAX;
    let job = Once::new("reminders", redlock.clone(), records.clone(), forever)
        .timeout(Duration::from_hours(4))
        .rerun_after(Duration::from_mins(1)); // safe: each mail has a record
    let mails = Once::new("reminder-mails", redlock, records, forever);
    Reminders { job, mails }
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
async fn remind(reminders: Reminders, day: u64) -> Result<(), Error> {
    reminders.job.run(day, (), |_| remind_all(&reminders.mails, day)).await
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
async fn remind_all(mails: &Once, day: u64) -> Result<(), Failure> {
    let mut result = Ok(());
    for customer in customers_to_remind(day).await? {
        let sent = mails.run(format!("{day}/{customer}"), (), async |_| {
            let server = MailServer::connect().await.map_err(not_done)?;
            let is_accepted = server.send(day, customer).await?;
            if !is_accepted {
                eprintln!("the address of {customer} was rejected");
            }
            Ok(()) // a rejection is a final result, and not an error
        });
        if let Err(error) = sent.await {
            eprintln!("the mail to {customer} is unfinished: {error}");
            result = Err(error.into()); // go on with the other customers
        }
    }
    result
}
// The recipe ends.

#[rustfmt::skip]
// The recipe begins.
async fn remind_daily(reminders: Reminders, first_day: u64) {
    loop {
        let latest = latest_due_day();
        for day in first_day.max(latest - 6)..=latest {
            // In its own task, so that a panic does not end this loop.
            match tokio::spawn(remind(reminders.clone(), day)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) if error.kind() == ErrorKind::Stopping => return,
                Ok(Err(error)) => eprintln!("day {day} is unfinished: {error}"),
                Err(panic) => eprintln!("day {day} is unfinished: {panic}"),
            }
        }
        sleep(Duration::from_mins(5)).await;
    }
}
// The recipe ends.

async fn write_report(_day: &str) -> Result<(), BoxError> {
    work().await
}

/// Follows tokio's clock, unlike the printed function.
fn latest_due_day() -> u64 {
    TODAY + START.with(Instant::elapsed).as_secs() / (24 * HOUR).as_secs()
}

async fn customers_to_remind(_day: u64) -> Result<[u64; 3], BoxError> {
    sleep(SECOND).await;
    Ok(CUSTOMERS)
}

struct MailServer {
    trouble: Option<Trouble>,
}

impl MailServer {
    async fn connect() -> Result<Self, BoxError> {
        sleep(SECOND).await;
        if IS_DOWN.get() {
            return Err("the mail server is down".into());
        }
        Ok(Self { trouble: TROUBLE.get() })
    }

    /// Returns whether the server has accepted the address.
    async fn send(self, day: u64, customer: u64) -> Result<bool, BoxError> {
        MAILS.with_borrow_mut(|mails| mails.push((day, customer)));
        match self.trouble.filter(|_| (day, customer) == (TODAY, 2)) {
            None => Ok(true),
            Some(Trouble::Rejects) => Ok(false),
            Some(Trouble::AfterSending(fault)) => {
                WORK.set(fault);
                work().await.map(|()| true)
            }
        }
    }
}

/// Starts the loops of three instances.
fn three_instances(first_day: u64) -> Reminders {
    let reminders = reminders(Redlock::in_memory(), MemoryRecords::new());
    for _ in 0..3 {
        tokio::spawn(remind_daily(reminders.clone(), first_day));
    }
    reminders
}

fn one_mail_each(days: impl IntoIterator<Item = u64>) -> Vec<(u64, u64)> {
    days.into_iter().flat_map(|day| CUSTOMERS.map(|customer| (day, customer))).collect()
}

fn sorted_mails() -> Vec<(u64, u64)> {
    let mut mails = MAILS.with_borrow(Clone::clone);
    mails.sort_unstable();
    mails
}

#[tokio::test(start_paused = true)]
async fn two_instances_write_one_report() {
    let reports = reports(Redlock::in_memory(), MemoryRecords::new());
    WORK.set(Work::Takes(3 * HOUR));

    let calls = tokio::join!(nightly_report(&reports, "mon"), nightly_report(&reports, "mon"));

    calls.0.unwrap();
    calls.1.unwrap();
    assert_eq!(FINISHED.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_report_that_fails_panics_or_hangs_never_runs_again() {
    for fault in [Work::Fails, Work::Panics, Work::Hangs] {
        let reports = reports(Redlock::in_memory(), MemoryRecords::new());
        let first = reports.clone();
        WORK.set(fault);
        let first = tokio::spawn(async move { nightly_report(&first, "monday").await }).await;
        assert!(!matches!(first, Ok(Ok(()))));

        WORK.set(Work::Takes(SECOND));
        sleep(24 * HOUR).await;
        let error = nightly_report(&reports, "monday").await.unwrap_err();

        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown);
        assert_eq!(error.retry_after(), None);
        assert_eq!(FINISHED.get(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn one_rejected_address_gives_nobody_a_second_mail_and_the_day_is_finished() {
    TROUBLE.set(Some(Trouble::Rejects));

    let reminders = three_instances(TODAY);
    sleep(HOUR).await;

    assert_eq!(sorted_mails(), one_mail_each([TODAY]));
    assert_eq!(reminders.job.status(TODAY).await.unwrap(), Status::Done);
    assert_eq!(LOG.take(), ["the address of 2 was rejected"]);
}

async fn interrupt_one_mail(fault: Work) {
    TROUBLE.set(Some(Trouble::AfterSending(fault)));

    let reminders = three_instances(TODAY);
    sleep(25 * HOUR).await;

    assert_eq!(sorted_mails(), one_mail_each([TODAY, TODAY + 1]));
    assert_ne!(reminders.job.status(TODAY).await.unwrap(), Status::Done);

    reminders.mails.settle(format!("{TODAY}/2"), &()).await.unwrap();
    sleep(HOUR).await;

    assert_eq!(sorted_mails(), one_mail_each([TODAY, TODAY + 1]));
    assert_eq!(reminders.job.status(TODAY).await.unwrap(), Status::Done);
}

#[tokio::test(start_paused = true)]
async fn a_mail_that_fails_is_not_repeated_and_blocks_no_other_customer_or_day() {
    interrupt_one_mail(Work::Fails).await;
}

#[tokio::test(start_paused = true)]
async fn a_mail_that_panics_is_not_repeated_and_blocks_no_other_customer_or_day() {
    interrupt_one_mail(Work::Panics).await;
}

#[tokio::test(start_paused = true)]
async fn a_mail_that_hangs_is_not_repeated_and_blocks_no_other_customer_or_day() {
    interrupt_one_mail(Work::Hangs).await;
}

#[tokio::test(start_paused = true)]
async fn all_mails_are_sent_after_an_outage_of_the_mail_server() {
    IS_DOWN.set(true);
    three_instances(TODAY);
    sleep(HOUR).await;

    IS_DOWN.set(false);
    sleep(HOUR).await;

    assert_eq!(sorted_mails(), one_mail_each([TODAY]));
}

#[tokio::test(start_paused = true)]
async fn the_loop_catches_up_on_the_last_week_and_on_no_earlier_day() {
    three_instances(TODAY - 30);
    sleep(HOUR).await;

    assert_eq!(sorted_mails(), one_mail_each(TODAY - 6..=TODAY));
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_lets_the_running_day_finish_and_ends_the_loop() {
    let redlock = Redlock::in_memory();
    let reminders = reminders(redlock.clone(), MemoryRecords::new());
    let daily = tokio::spawn(remind_daily(reminders, TODAY - 1));
    sleep(SECOND / 2).await;

    redlock.finish_jobs().await;

    timeout(SECOND, daily).await.unwrap().unwrap();
    assert_eq!(sorted_mails(), one_mail_each([TODAY - 1]));
}

#[test]
fn the_guide_prints_the_tested_recipes() {
    let guide = include_str!("../../../../docs/once/scheduled-jobs.md");
    assert_printed(guide, include_str!("jobs_with_once.rs"));
}

mod wall_clock {
    use std::time::UNIX_EPOCH;

    #[rustfmt::skip]
    // The recipe begins.
    /// Returns the latest day on which 03:00 UTC has passed, in days since 1970.
    fn latest_due_day() -> u64 {
        let hours = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / 3600;
        (hours - 3) / 24
    }
    // The recipe ends.

    #[test]
    fn a_day_is_due_from_three_in_the_morning() {
        let now = || UNIX_EPOCH.elapsed().unwrap().as_secs();
        let before = now();
        let due_at = (latest_due_day() * 24 + 3) * 3600;

        assert!(due_at <= now());
        assert!(before < due_at + 24 * 3600);
    }
}
