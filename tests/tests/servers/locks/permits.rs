//! At most so many holders have a key as it has permits, across processes.

use std::collections::{HashSet, VecDeque};
use std::future::IntoFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::config::Safety;
use redlock_core::{Config, Guard, Redlock};
use redlock_tests::{
    Fleet, HANG, LONG_TTL, all_answer, eventually, guarded_config, in_step_with, plain_config,
    provision,
};
use tokio::sync::RwLock;
use tokio::task::JoinSet;

/// A handle, which stands for a process. Two of them share nothing.
async fn process(fleet: &Fleet) -> Redlock {
    let config = guarded_config(fleet.urls()).server_deadline(Duration::from_secs(10));
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    all_answer(&redlock).await;
    redlock
}

async fn all_permits(redlock: &Redlock, permits: u32) -> Vec<Guard> {
    let mut guards = Vec::new();
    for _ in 0..permits {
        guards.push(redlock.try_lock("provider").renew(false).permits(permits).await.unwrap());
    }
    guards
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_processes_never_have_more_holders_than_permits() {
    const PERMITS: u32 = 3;
    let fleet = Fleet::start(3).await;
    let holders = Arc::new(AtomicUsize::new(0));
    let most = Arc::new(AtomicUsize::new(0));
    let mut tasks = JoinSet::new();

    for _ in 0..3 {
        let redlock = process(&fleet).await;
        for _ in 0..6 {
            let redlock = redlock.clone();
            let holders = holders.clone();
            let most = most.clone();
            tasks.spawn(async move {
                for _ in 0..10 {
                    let permit = redlock.lock("provider").permits(PERMITS).wait(HANG);
                    let permit = permit.await.unwrap();
                    most.fetch_max(holders.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                    tokio::time::sleep(Duration::from_millis(2)).await;
                    holders.fetch_sub(1, Ordering::SeqCst);
                    permit.release().await;
                }
            });
        }
    }
    while let Some(task) = tasks.join_next().await {
        task.unwrap();
    }

    assert_eq!(most.load(Ordering::SeqCst), 3);
    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn the_last_free_permit_is_found_by_one_look_at_all_of_them() {
    let fleet = Fleet::start(3).await;
    let redlock = process(&fleet).await;
    let other = process(&fleet).await;

    let mut held = all_permits(&other, 8).await;
    held.pop().unwrap().release().await;
    eventually(HANG, "every answer", async || fleet.total_keys().await == 7 * 3).await;
    fleet.reset_stats().await;
    let _guard = redlock.try_lock("provider").permits(8).renew(false).await.unwrap();
    let commands = fleet.commands().await;

    // At most one permit of another process is tried.
    assert!(commands["set"] <= 2 * 3, "{commands:?}");
}

/// Otherwise a flood of rejected requests would load the servers.
#[tokio::test]
async fn requests_send_no_command_while_their_process_holds_all_permits() {
    let fleet = Fleet::start(3).await;
    let redlock = process(&fleet).await;
    let _held = all_permits(&redlock, 3).await;
    eventually(HANG, "every answer", async || fleet.total_keys().await == 3 * 3).await;
    fleet.reset_stats().await;

    for _ in 0..20 {
        let denied = redlock.try_lock("provider").renew(false).permits(3).await.unwrap_err();
        assert!(denied.is_contended(), "{denied}");
    }
    let commands = fleet.commands().await;

    assert!(commands.is_empty(), "{commands:?}");
}

/// The holders of permits in all processes.
#[derive(Default)]
struct Holders {
    now: u32,
    most: u32,
    so_far: u32,
}

impl Holders {
    fn add(&mut self) {
        self.now += 1;
        self.most = self.most.max(self.now);
        self.so_far += 1;
    }

    /// Counts again from now on, and returns the largest number of holders until now.
    fn restart(&mut self) -> u32 {
        self.so_far = 0;
        std::mem::replace(&mut self.most, self.now)
    }
}

/// A process changes its number when none of its requests uses the old one any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_number_of_permits_applies_while_processes_change_it_one_after_the_other() {
    let fleet = Fleet::start(3).await;
    let holders = Arc::new(parking_lot::Mutex::new(Holders::default()));
    let mut processes = Vec::new();
    let mut tasks = JoinSet::new();
    for _ in 0..3 {
        let redlock = process(&fleet).await;
        let number = Arc::new(RwLock::new(2));
        for _ in 0..4 {
            let redlock = redlock.clone();
            let number = number.clone();
            let holders = holders.clone();
            tasks.spawn(async move {
                loop {
                    let number = number.read().await;
                    let permit = redlock.lock("provider").permits(*number).wait(HANG);
                    let permit = permit.await.unwrap();
                    holders.lock().add();
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    holders.lock().now -= 1;
                    permit.release().await;
                }
            });
        }
        processes.push(number);
    }

    for (old, new) in [(2, 2), (2, 4), (4, 3)] {
        for number in &processes {
            *number.write().await = new;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let most = holders.lock().restart();
        assert!(most <= u32::max(old, new), "{most} holders while {old} permits became {new}");

        let most = eventually(HANG, "a use of all permits", async || {
            let holders = holders.lock();
            (holders.so_far >= 100 && holders.most >= new).then_some(holders.most)
        });
        assert_eq!(most.await, new);
    }

    assert!(tasks.try_join_next().is_none(), "a request failed");
}

#[tokio::test]
async fn each_permit_is_a_lock_with_a_key_of_its_own() {
    let fleet = Fleet::start(3).await;
    let ours = process(&fleet).await;
    let theirs = process(&fleet).await;

    let mut guards = all_permits(&ours, 2).await;
    guards.push(theirs.try_lock("provider").permits(4).await.unwrap());
    guards.push(ours.try_lock("provider").permits(4).await.unwrap());

    let slots: HashSet<u32> = guards.iter().filter_map(|guard| guard.slot()).collect();
    assert_eq!(slots, HashSet::from([0, 1, 2, 3]));
    assert!(guards.iter().all(|guard| guard.key().as_bytes() == b"provider"));
    for slot in slots {
        assert!(theirs.inspect(format!("provider#{slot}")).await.unwrap().held);
    }
    // Fewer permits apply once the holders of the others have finished.
    assert!(theirs.try_lock("provider").permits(3).await.unwrap_err().is_contended());
}

#[tokio::test(start_paused = true)]
async fn no_request_waits_longer_than_it_may() {
    let redlock = Redlock::in_memory();
    let _held = redlock.lock("api").permits(1).await.unwrap();
    let wait = Duration::from_secs(2);
    let waited = async |after: Duration| {
        tokio::time::sleep(after).await;
        let began = tokio::time::Instant::now();
        let error = redlock.lock("api").permits(1).wait(wait).await.unwrap_err();
        assert!(error.is_contended(), "{error}");
        began.elapsed()
    };

    let (first, second) = tokio::join!(waited(Duration::ZERO), waited(wait / 20));

    assert!(first.max(second) < wait * 5 / 4, "{first:?}, {second:?}");
}

#[tokio::test]
async fn a_request_without_a_wait_fails_while_all_permits_are_held() {
    let fleet = Fleet::start(3).await;
    let ours = process(&fleet).await;
    let theirs = process(&fleet).await;

    let _held = all_permits(&ours, 3).await;
    for redlock in [&ours, &theirs] {
        let error = redlock.try_lock("provider").permits(3).await.unwrap_err();
        assert!(error.is_contended(), "{error}");
        assert!(error.to_string().contains("3 of 3 slots of the key are held"), "{error}");
        assert!(error.retry_after().unwrap() > Duration::from_secs(5), "{error:?}");
    }
}

#[tokio::test]
async fn a_waiting_request_gets_the_first_permit_that_is_released() {
    let fleet = Fleet::start(3).await;
    let ours = process(&fleet).await;
    let theirs = process(&fleet).await;

    for waits in [&ours, &theirs] {
        let mut held = all_permits(&ours, 3).await;
        let request = waits.lock("provider").permits(3).wait(HANG);
        let waiting = tokio::spawn(request.into_future());
        eventually(HANG, "a request that waits", async || !waits.waiting().is_empty()).await;
        let first = held.remove(1);
        let slot = first.slot();
        let released = tokio::time::Instant::now();
        let passes_on = async {
            first.release().await;
            (waiting.await.unwrap().unwrap(), released.elapsed())
        };
        let (permit, took) = in_step_with(&fleet, passes_on).await;

        assert_eq!(permit.slot(), slot);
        assert!(took < Duration::from_secs(20), "{took:?}");
        permit.release().await;
    }
}

#[tokio::test]
async fn requests_of_a_process_get_permits_in_the_order_of_their_arrival() {
    let fleet = Fleet::start(3).await;
    let redlock = process(&fleet).await;
    let held = all_permits(&redlock, 2).await;
    let order = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let mut waiting = JoinSet::new();

    for number in 0..6 {
        let request = redlock.lock("provider").permits(2).wait(HANG);
        let order = Arc::clone(&order);
        waiting.spawn(async move {
            let permit = request.await.unwrap();
            order.lock().push(number);
            permit.release().await;
        });
        let arrived =
            async || redlock.waiting().iter().any(|waiting| waiting.requests == number + 1);
        eventually(HANG, "the request to wait", arrived).await;
    }
    let mut held = held.into_iter();
    held.next().unwrap().release().await;
    while let Some(task) = waiting.join_next().await {
        task.unwrap();
    }

    assert_eq!(*order.lock(), [0, 1, 2, 3, 4, 5]);
}

#[tokio::test]
async fn an_outage_is_not_reported_as_held_permits() {
    let fleet = Fleet::start(3).await;
    let redlock = process(&fleet).await;

    let _held = redlock.lock("provider").permits(2).await.unwrap();
    fleet.kill(0);
    fleet.kill(1);
    let error = redlock.try_lock("provider").permits(2).await.unwrap_err();

    assert!(error.is_unavailable(), "{error}");
}

#[tokio::test]
async fn a_permit_can_be_adopted_by_its_key() {
    let fleet = Fleet::start(3).await;
    let ours = process(&fleet).await;
    let theirs = process(&fleet).await;

    let permit = ours.lock("provider").permits(3).await.unwrap();
    let key = format!("provider#{}", permit.slot().unwrap());
    let token = permit.into_token();
    theirs.adopt(key, &token).await.unwrap().release().await;

    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn a_waiting_request_gets_each_of_many_permits() {
    const PERMITS: u32 = 80;
    let fleet = Fleet::start(1).await;
    let ours = process(&fleet).await;
    let theirs = process(&fleet).await;

    let mut held: VecDeque<Guard> = all_permits(&theirs, PERMITS).await.into();
    for _ in 0..12 {
        let next = ours.lock("provider").permits(PERMITS).wait(HANG);
        let release = async {
            eventually(HANG, "a request that waits", async || !ours.waiting().is_empty()).await;
            held.pop_front().unwrap().release().await
        };
        let (next, _released) = tokio::join!(next.into_future(), release);
        held.push_back(next.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_waits_for_a_permit_does_not_report_an_outage_that_is_over() {
    let fleet = Fleet::start(3).await;
    let config = plain_config(fleet.urls());
    let config = config.server_deadline(Duration::from_millis(500)).build().unwrap();
    let ours = Redlock::new(config.clone());
    let theirs = Redlock::new(config);
    all_answer(&ours).await;
    let _held = theirs.lock("provider").permits(1).wait(HANG).await.unwrap();
    let _written = theirs.lock("catalog").write().wait(HANG).await.unwrap();
    let permit = |wait| ours.lock("provider").permits(1).wait(wait);
    let read = |wait| ours.lock("catalog").read().wait(wait);

    for request in [&permit as &dyn Fn(_) -> _, &read] {
        fleet.pause(0);
        fleet.pause(1);
        let waiting = tokio::spawn(request(LONG_TTL).into_future());
        let denied = async || request(Duration::ZERO).await.unwrap_err();
        eventually(HANG, "the outage", async || denied().await.is_unavailable()).await;
        fleet.resume(0);
        fleet.resume(1);
        let is_over = async || denied().await.is_contended();
        eventually(HANG, "the end of the outage", is_over).await;
        waiting.abort();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_that_uses_all_permits_without_a_pause_yields_to_another_process() {
    const PERMITS: u32 = 3;
    let fleet = Fleet::start(3).await;
    let busy = process(&fleet).await;
    let other = process(&fleet).await;
    let locked = Arc::new(AtomicUsize::new(0));
    let mut tasks = JoinSet::new();

    for _ in 0..PERMITS {
        let busy = busy.clone();
        let locked = Arc::clone(&locked);
        tasks.spawn(async move {
            loop {
                let permit = busy.lock("provider").permits(PERMITS).wait(LONG_TTL).await.unwrap();
                locked.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(2)).await;
                drop(permit);
            }
        });
    }
    eventually(HANG, "a streak", async || locked.load(Ordering::Relaxed) > 100).await;
    other.lock("provider").permits(PERMITS).wait(HANG).await.unwrap().release().await;
}

/// One has it almost all the time when two requests of the other one begin to wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_processes_share_a_single_permit() {
    let fleet = Fleet::start(1).await;
    let busy = process(&fleet).await;
    let other = process(&fleet).await;
    let work = async |redlock: Redlock, locks: usize| {
        for _ in 0..locks {
            let permit = redlock.lock("provider").permits(1).wait(HANG).await.unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
            permit.release().await;
        }
    };

    work(busy.clone(), 6).await;
    tokio::select! {
        () = work(busy, 80) => panic!("the other process had the permit less than 40 times"),
        _ = join_all([other.clone(), other].map(|other| work(other, 20))) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_time_to_a_free_permit_is_current_while_another_request_waits() {
    let fleet = Fleet::start(3).await;
    let ttl = Duration::from_secs(8);
    let config =
        Config::servers(fleet.urls()).key_prefix("").safety(Safety::Plain).ttl(ttl).max_ttl(ttl);
    let config = config.server_deadline(ttl / 4).build().unwrap();
    let ours = Redlock::new(config.clone());
    let theirs = Redlock::new(config);

    let _held = theirs.lock("provider").permits(1).wait(HANG).await.unwrap();
    let waiting = tokio::spawn(ours.lock("provider").permits(1).wait(LONG_TTL).into_future());
    tokio::time::sleep(ttl + ttl / 8).await;
    eventually(HANG, "a time that has not passed", async || {
        let denied = ours.try_lock("provider").permits(1).await.unwrap_err();
        denied.retry_after() > Some(Duration::ZERO)
    })
    .await;
    waiting.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_waits_for_one_of_100_permits_sends_few_commands() {
    let fleet = Fleet::start(3).await;
    let ours = process(&fleet).await;
    let theirs = process(&fleet).await;

    let _held = all_permits(&theirs, 100).await;
    let waiting = tokio::spawn(ours.lock("provider").permits(100).wait(HANG).into_future());

    // The pauses between attempts grow at first.
    tokio::time::sleep(Duration::from_secs(5)).await;
    fleet.reset_stats().await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    let attempts = fleet.commands().await.get("set").copied().unwrap_or_default();

    assert!(attempts < 4 * 3 * 100, "{attempts}");
    waiting.abort();
}

/// A lock that reads all permits again makes 100 of them slower than 30.
#[tokio::test]
async fn a_lock_does_not_read_each_of_100_permits() {
    const HOLDS: u64 = 1_000;
    let fleet = Fleet::start(1).await;
    let processes = [process(&fleet).await, process(&fleet).await];
    fleet.reset_stats().await;
    let mut tasks = JoinSet::new();

    for redlock in processes.iter().cycle().take(200) {
        let redlock = redlock.clone();
        tasks.spawn(async move {
            for _ in 0..HOLDS / 200 {
                let permit = redlock.lock("provider").permits(100).wait(HANG).await.unwrap();
                tokio::time::sleep(Duration::from_millis(5)).await;
                permit.release().await;
            }
        });
    }
    // On a real clock, a busy machine makes the holds longer, and the waiting requests read more
    // often.
    in_step_with(&fleet, tasks.join_all()).await;
    let commands = fleet.commands().await;

    assert!(commands["get"] < 50 * HOLDS, "{commands:?}");
}
