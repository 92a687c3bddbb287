//! Names that a layer locks by their hash. A lock of `Key::new` stands for a string of version 0.3.0.
#![cfg(feature = "test-util")]

use std::time::Duration;

use futures_util::future::join_all;
use redlock_core::locks::Released;
use redlock_core::{ErrorKind, Key, Redlock};
use tokio::time::{Instant, sleep};

use crate::jobs::service;

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// One name sorts before its hash, and the other one after it.
const CAR: &str = "car:ZH 4711";
const TRAM: &str = "tram:Zürich-7";

/// This name has the same fencing counter as its hash.
const SHARES_COUNTER: &str = "order 701";

fn exact(name: &str) -> Key {
    Key::new(name).unwrap()
}

fn name(name: &str) -> Key {
    name.try_into().unwrap()
}

/// The two keys of a name, each without the other.
fn halves(name: &str) -> [Key; 2] {
    [exact(name), Key::hashed(name)]
}

#[tokio::test(start_paused = true)]
async fn a_string_excludes_its_hash_and_its_bytes_in_both_orders() {
    let (cluster, [redlock, other]) = service(3).await;
    let digest = String::from_utf8(Key::hashed(CAR).as_bytes().into()).unwrap();

    for text in [CAR, TRAM, "a\tb", &"x".repeat(129), &digest, SHARES_COUNTER] {
        for (half, rival) in halves(text).into_iter().zip([&redlock, &other].repeat(2)) {
            for [first, second] in [[name(text), half.clone()], [half.clone(), name(text)]] {
                let guard = redlock.try_lock(first).label("first").await.unwrap();

                let error = rival.try_lock(&second).await.unwrap_err();

                assert_eq!(error.holder(), Some("first"), "{text}: {error}");
                assert!(rival.inspect(text).await.unwrap().held, "{text}");
                assert_eq!(guard.release().await, Released::Released);
                assert_eq!(cluster.server(0).holders(), [], "{text}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_string_that_hashing_changes_has_a_second_key() {
    let (cluster, [redlock, _]) = service(1).await;

    for (key, count) in
        [(name("car:ZH4711"), 1), (exact(CAR), 1), (Key::hashed(CAR), 1), (name(CAR), 2)]
    {
        let guard = redlock.lock(&key).await.unwrap();

        let holders = cluster.server(0).holders();
        assert_eq!(holders.len(), count, "{key:?}");
        assert!(holders.iter().all(|(_, token)| token == guard.token()));
        assert_eq!(guard.key(), &key);
        guard.release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn permits_readers_and_writers_of_a_string_count_those_of_its_hash() {
    let (_cluster, [redlock, other]) = service(1).await;
    let hashed = || other.try_lock(Key::hashed(CAR));

    let permits = [redlock.lock(CAR).permits(2).await.unwrap(), hashed().permits(2).await.unwrap()];
    assert!(hashed().permits(2).await.unwrap_err().is_contended());
    assert!(redlock.try_lock(CAR).permits(2).await.unwrap_err().is_contended());
    drop(permits);

    let reader = redlock.lock(CAR).read().await.unwrap();
    assert!(hashed().write().await.unwrap_err().is_contended());
    hashed().read().await.unwrap().release().await;
    reader.release().await;

    let _writer = redlock.lock(CAR).write().await.unwrap();
    assert!(hashed().read().await.unwrap_err().is_contended());
    assert!(hashed().await.unwrap_err().is_contended());
}

#[tokio::test(start_paused = true)]
async fn the_fencing_tokens_of_a_string_and_of_each_of_its_keys_grow() {
    for (servers, text) in [(1, CAR), (1, SHARES_COUNTER), (3, CAR), (3, SHARES_COUNTER)] {
        let (_cluster, processes) = service(servers).await;
        for half in halves(text) {
            let mut last = None;
            for (key, process) in [name(text), half].iter().zip(&processes).cycle().take(10) {
                let token = process.with_lock(key, async |lease| lease.fencing_token()).await;

                let token = token.unwrap();
                assert!(token > last, "{text} on {servers}");
                last = token;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn both_keys_are_renewed_and_outlast_a_loss_of_data() {
    for servers in [1, 3] {
        let (cluster, [redlock, other]) = service(servers).await;
        let guard = redlock.lock(CAR).await.unwrap();

        cluster.server(0).restart_empty();
        sleep(90 * SECOND).await;

        assert!(!guard.is_lost(), "{servers}");
        assert_eq!(cluster.server(0).holders().len(), 2, "{servers}");
        assert!(other.try_lock(Key::hashed(CAR)).await.unwrap_err().is_contended());
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_lost_with_either_of_its_keys() {
    let (_cluster, [redlock, other]) = service(3).await;

    for half in halves(CAR) {
        let guard = redlock.lock(CAR).await.unwrap();

        other.unlock(half, guard.token()).await.unwrap();

        assert!(!other.is_held_by(CAR, guard.token()).await.unwrap());
        let extended = other.extend(CAR, guard.token(), 10 * SECOND).await;
        assert_eq!(extended.unwrap_err().kind(), ErrorKind::Lost);
        tokio::time::timeout(5 * SECOND, guard.lost()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_string_finds_a_lock_of_both_keys_or_of_one_by_its_token() {
    let (cluster, [redlock, other]) = service(3).await;

    for key in [name(CAR), exact(CAR), Key::hashed(CAR)] {
        for permits in [None, Some(1)] {
            let request =
                || permits.into_iter().fold(redlock.try_lock(&key), |it, n| it.permits(n));
            let token = request().await.unwrap().into_token();
            assert!(other.is_held_by(CAR, &token).await.unwrap(), "{key:?}");
            other.extend(CAR, &token, 20 * SECOND).await.unwrap();

            let adopted = other.adopt(CAR, &token).await.unwrap();

            assert_eq!(cluster.server(0).holders().len(), 2, "{key:?}");
            assert_eq!(other.adopt(CAR, &token).await.unwrap_err().kind(), ErrorKind::Lost);
            adopted.release().await;

            let token = request().await.unwrap().into_token();
            assert_eq!(other.unlock(CAR, &token).await.unwrap(), Released::Released);
            assert_eq!(other.unlock(CAR, &token).await.unwrap(), Released::AlreadyExpired);
            assert_eq!(cluster.server(0).holders(), [], "{key:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_key_of_a_slot_finds_both_keys_of_a_permit_and_of_a_name_that_ends_alike() {
    let (cluster, [redlock, other]) = service(1).await;
    let slot = format!("{CAR}#0");

    for request in [redlock.lock(CAR).permits(1), redlock.lock(&slot)] {
        let token = request.await.unwrap().into_token();
        assert!(other.is_held_by(&slot, &token).await.unwrap());

        let token = other.adopt(&slot, &token).await.unwrap().into_token();

        assert_eq!(cluster.server(0).holders().len(), 2);
        assert_eq!(other.unlock(&slot, &token).await.unwrap(), Released::Released);
        assert_eq!(cluster.server(0).holders(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_gets_its_own_keys_from_a_holder_of_other_keys() {
    let (cluster, [redlock, _]) = service(1).await;

    for text in [CAR, TRAM] {
        let [plain, hashed] = halves(text);
        let forms = [(name(text), 2), (plain, 1), (hashed, 1)];
        for (first, (second, count)) in
            [(0, 1), (1, 0), (0, 2), (2, 0)].map(|(a, b)| (&forms[a].0, &forms[b]))
        {
            let holder = redlock.lock(first).await.unwrap();
            let waiter = tokio::spawn(redlock.lock(second).wait(SECOND).into_future());
            sleep(MILLISECOND).await;
            assert!(redlock.waiting().iter().all(|it| it.key == *first || it.key == *second));

            holder.release().await;

            let guard = waiter.await.unwrap().unwrap();
            assert_eq!(cluster.server(0).holders().len(), *count, "{first:?} {second:?}");
            assert_eq!(cluster.server(0).holder(second).as_ref(), Some(guard.token()));
            guard.release().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_string_gets_its_turn_among_busy_locks_of_its_hash_in_memory_too() {
    for redlock in [Redlock::in_memory(), service(1).await.1[0].clone()] {
        let busy = async || {
            loop {
                let request = redlock.lock(Key::hashed(CAR)).wait(60 * SECOND);
                request.run(async |_| sleep(10 * MILLISECOND).await).await.unwrap();
            }
        };
        let string = async {
            sleep(SECOND).await;
            redlock.lock(CAR).wait(3 * SECOND).await
        };

        tokio::select! {
            _ = join_all([busy(), busy(), busy()]) => {}
            locked = string => drop(locked.unwrap()),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_in_memory_soon_gets_the_permit_that_another_form_of_its_name_releases() {
    for [first, second] in [[name(CAR), Key::hashed(CAR)], [Key::hashed(CAR), name(CAR)]] {
        let redlock = Redlock::in_memory();
        let permit = redlock.lock(&first).permits(1).await.unwrap();
        let waiter = tokio::spawn(redlock.lock(second).permits(1).wait(60 * SECOND).into_future());
        sleep(10 * MILLISECOND).await;

        permit.release().await;
        let began = Instant::now();

        waiter.await.unwrap().unwrap().release().await;
        assert!(began.elapsed() < 150 * MILLISECOND, "{first:?}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_key_in_memory_pauses_for_nobody_while_no_lock_has_an_alias() {
    let redlock = Redlock::in_memory();
    let began = Instant::now();

    for _ in 0..300 {
        let request = redlock.lock(Key::hashed(CAR));
        request.run(async |_| sleep(10 * MILLISECOND).await).await.unwrap();
    }

    assert_eq!(began.elapsed(), 3 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_list_may_have_a_name_in_several_forms() {
    let (cluster, [redlock, _]) = service(1).await;
    let [plain, hashed] = halves(CAR);

    for keys in [[name(CAR), hashed.clone()], [plain.clone(), name(CAR)], [name(CAR), plain]] {
        let guards = redlock.lock_all(&keys).wait(Duration::ZERO).await.unwrap();

        assert!(keys.iter().all(|key| guards.fencing_token(key).is_some()), "{keys:?}");
        assert!(cluster.server(0).holder(&hashed).is_some(), "{keys:?}");
        guards.release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_with_aliases_holds_nothing_while_it_waits_and_is_sorted_afterwards() {
    let (_cluster, [redlock, other]) = service(1).await;
    let busy = other.lock(Key::hashed(TRAM)).await.unwrap();

    let list = tokio::spawn(redlock.lock_all([TRAM, "bus", CAR]).wait(5 * SECOND).into_future());
    sleep(SECOND).await;

    other.lock_all(["bus", CAR]).wait(Duration::ZERO).await.unwrap().release().await;
    busy.release().await;
    let guards = list.await.unwrap().unwrap();
    assert!(guards.iter().map(|guard| guard.key()).eq(&["bus", CAR, TRAM].map(exact)));
}

#[tokio::test(start_paused = true)]
async fn a_list_with_aliases_gives_up_in_time_and_frees_its_keys() {
    let (cluster, [redlock, other]) = service(1).await;
    let _busy = other.lock(Key::hashed(TRAM)).await.unwrap();
    let list = || redlock.lock_all([CAR, TRAM]);

    for (request, limit) in [(list(), SECOND), (list().wait(2 * SECOND), 3 * SECOND)] {
        let began = Instant::now();

        assert!(request.await.unwrap_err().is_contended());

        assert!(began.elapsed() < limit);
        assert_eq!(cluster.server(0).holders().len(), 1);
    }
}

/// The docs of `lock_all` state this limit, and advise the hashed keys.
#[tokio::test(start_paused = true)]
async fn busy_names_that_are_never_free_together_can_be_locked_by_their_hashes() {
    let (_cluster, [redlock, other]) = service(1).await;
    let names: Vec<String> = (0..12).map(|number| format!("seat {number}")).collect();
    // Each name is busy half of the time, and the names take turns.
    let keep_busy = async |(number, name): (u32, &String)| {
        sleep(number * 10 * MILLISECOND).await;
        loop {
            let request = other.lock(name).wait(60 * SECOND);
            request.run(|_| sleep(60 * MILLISECOND)).await.unwrap();
            sleep(60 * MILLISECOND).await;
        }
    };
    let lists = async {
        sleep(SECOND).await;
        let of_names = redlock.lock_all(&names).wait(5 * SECOND).await.map(drop);
        let of_hashes = redlock.lock_all(names.iter().map(Key::hashed)).wait(2 * SECOND).await;
        (of_names, of_hashes)
    };

    let (of_names, of_hashes) = tokio::select! {
        _ = join_all((0..).zip(&names).map(keep_busy)) => unreachable!("the loops have no end"),
        results = lists => results,
    };

    assert!(of_names.unwrap_err().is_contended());
    assert_eq!(of_hashes.unwrap().len(), 12);
}

#[tokio::test(start_paused = true)]
async fn lists_of_names_of_hashes_and_of_both_never_wait_for_each_other() {
    let (cluster, processes) = service(1).await;
    cluster.server(0).delay(MILLISECOND);
    let lists = [
        vec![name(CAR), name(TRAM)],
        vec![name(TRAM)],
        vec![name(CAR)],
        vec![Key::hashed(CAR), Key::hashed(TRAM)],
        vec![exact(CAR), exact(TRAM)],
        [halves(CAR), halves(TRAM)].concat(),
    ];
    let work = async |process: &Redlock, keys: &[Key]| {
        for _ in 0..10 {
            let request = process.lock_all(keys).wait(8 * SECOND);
            request.run(async |_| sleep(MILLISECOND).await).await.unwrap();
        }
    };

    let of = |process| lists.iter().map(move |keys| work(process, keys));
    join_all(processes.iter().flat_map(of)).await;

    assert_eq!(cluster.server(0).holders(), []);
}

#[tokio::test(start_paused = true)]
async fn many_lists_that_wait_for_different_keys_do_not_keep_each_other_from_their_turn() {
    let (cluster, processes) = service(1).await;
    cluster.server(0).delay(MILLISECOND);
    let busy = processes[0].lock(Key::hashed(TRAM)).await.unwrap();
    let transfer = async |number: u32| {
        sleep(number * 10 * MILLISECOND).await;
        let request = processes[number as usize % 2].lock_all([CAR, TRAM]).wait(6 * SECOND);
        request.run(async |_| sleep(10 * MILLISECOND).await).await.is_ok()
    };
    let ending = async {
        sleep(SECOND / 2).await;
        busy.release().await
    };

    let (succeeded, _) = tokio::join!(join_all((0..150).map(transfer)), ending);

    assert_eq!(succeeded, [true; 150]);
}
