//! Readers share a key, and a writer excludes all of them, across processes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering};
use std::time::Duration;

use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, LONG_TTL, all_answer, eventually, provision};
use tokio::task::JoinSet;

const READERS: u32 = 6;

/// A handle, which stands for a process. Two of them share nothing.
async fn process(fleet: &Fleet) -> Redlock {
    // A busy machine needs a long deadline.
    let config = Config::servers(fleet.urls())
        .key_prefix("")
        .ttl(LONG_TTL)
        .max_ttl(LONG_TTL)
        .server_deadline(Duration::from_secs(10))
        .max_readers(READERS);
    let redlock = Redlock::new(config.build().unwrap());
    provision(&redlock).await;
    all_answer(&redlock).await;
    redlock
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_is_alone_among_three_processes() {
    const WRITER: i32 = 1_000;
    let fleet = Fleet::start(3).await;
    let inside = Arc::new(AtomicI32::new(0));
    let most = Arc::new(AtomicI32::new(0));
    let mut tasks = JoinSet::new();

    for _ in 0..3 {
        let redlock = process(&fleet).await;
        for task in 0..5 {
            let redlock = redlock.clone();
            let inside = inside.clone();
            let most = most.clone();
            tasks.spawn(async move {
                for _ in 0..8 {
                    let request = redlock.lock("catalog").wait(HANG);
                    if task == 0 {
                        let writer = request.write().await.unwrap();
                        assert_eq!(inside.fetch_add(WRITER, Ordering::SeqCst), 0);
                        tokio::time::sleep(Duration::from_millis(2)).await;
                        assert_eq!(inside.fetch_sub(WRITER, Ordering::SeqCst), WRITER);
                        writer.release().await;
                    } else {
                        let reader = request.read().await.unwrap();
                        let readers = inside.fetch_add(1, Ordering::SeqCst) + 1;
                        assert!(readers < WRITER, "a reader beside a writer");
                        most.fetch_max(readers, Ordering::SeqCst);
                        tokio::time::sleep(Duration::from_millis(5)).await;
                        inside.fetch_sub(1, Ordering::SeqCst);
                        reader.release().await;
                    }
                }
            });
        }
    }

    while let Some(task) = tasks.join_next().await {
        task.unwrap();
    }
    let most = most.load(Ordering::SeqCst);
    assert!((2..=6).contains(&most), "{most} readers at once");
    fleet.eventually_empty(HANG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_that_never_pause_do_not_starve_a_writer() {
    let fleet = Fleet::start(3).await;
    let stop = Arc::new(AtomicBool::new(false));
    let reads = Arc::new(AtomicUsize::new(0));
    let mut readers = JoinSet::new();
    for _ in 0..2 {
        let redlock = process(&fleet).await;
        for _ in 0..4 {
            let redlock = redlock.clone();
            let stop = stop.clone();
            let reads = reads.clone();
            readers.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let reader = redlock.lock("catalog").read().wait(HANG).await.unwrap();
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    reads.fetch_add(1, Ordering::Relaxed);
                    reader.release().await;
                }
            });
        }
    }
    let writer = process(&fleet).await;

    for _ in 0..3 {
        let before = reads.load(Ordering::Relaxed);
        let busy = async || reads.load(Ordering::Relaxed) > before + 20;

        eventually(HANG, "reads between two writers", busy).await;
        let request = writer.lock("catalog").write().wait(HANG).into_future();
        let request = tokio::spawn(request);
        eventually(HANG, "a writer that waits", async || !writer.held().is_empty()).await;
        let before = reads.load(Ordering::Relaxed);
        let guards = request.await.unwrap().unwrap();
        let reads = reads.load(Ordering::Relaxed) - before;

        assert!(reads < 100, "{reads} reads while the writer waited");
        guards.release().await;
    }

    stop.store(true, Ordering::Relaxed);
    while let Some(reader) = readers.join_next().await {
        reader.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_that_does_not_wait_takes_nothing_from_readers() {
    let fleet = Fleet::start(3).await;
    let readers = process(&fleet).await;
    let writer = process(&fleet).await;
    let held = readers.try_lock("catalog").read().await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));

    let writes = {
        let stop = Arc::clone(&stop);
        tokio::spawn(async move {
            let mut tries = 0;
            while !stop.load(Ordering::Relaxed) {
                let error = writer.try_lock("catalog").write().await.unwrap_err();
                assert!(error.is_contended(), "{error}");
                tries += 1;
            }
            tries
        })
    };
    for _ in 0..200 {
        readers.try_lock("catalog").read().await.expect("a free slot").release().await;
    }
    stop.store(true, Ordering::Relaxed);

    assert!(writes.await.unwrap() > 10);
    held.release().await;
}

#[tokio::test]
async fn readers_leave_free_slots_to_the_writer_that_has_the_writer_key() {
    let fleet = Fleet::start(1).await;
    let readers = process(&fleet).await;
    let writer = process(&fleet).await;

    let mut guards = writer.lock("catalog").label("import").write().await.unwrap().into_iter();
    let writer_key = guards.next().unwrap();
    assert_eq!(readers.inspect("catalog#w").await.unwrap().holder.as_deref(), Some("import"));

    let read = || readers.try_lock("catalog").read();
    assert!(read().await.unwrap_err().is_contended());

    for slot in guards {
        slot.release().await;
    }
    assert!(read().await.unwrap_err().is_contended());
    writer_key.release().await;
    read().await.unwrap().release().await;
}

#[tokio::test]
async fn no_writer_gets_the_key_while_another_becomes_a_reader() {
    let fleet = Fleet::start(3).await;
    let ours = process(&fleet).await;
    let theirs = process(&fleet).await;

    let first = ours.lock("catalog").write().await.unwrap();
    let fence = first.fencing_token("catalog");
    let next = tokio::spawn(theirs.lock("catalog").write().wait(HANG).into_future());
    eventually(HANG, "the next writer to wait", async || !theirs.waiting().is_empty()).await;
    let reader = first.downgrade();
    assert_eq!(reader.len(), 1);

    // The next writer has the lock of writers now, and waits for this reader.
    let waits =
        async || theirs.held().iter().filter(|held| held.key.as_bytes() == b"catalog").count() > 0;
    eventually(HANG, "the next writer to wait for the reader", waits).await;
    assert!(!next.is_finished());
    assert!(!reader.remaining().is_zero());

    reader.release().await;
    let next = next.await.unwrap().unwrap();
    assert!(next.fencing_token("catalog") > fence);

    next.release().await;
    fleet.eventually_empty(HANG).await;
}

#[tokio::test]
async fn servers_refuse_a_process_with_another_number_of_readers() {
    let fleet = Fleet::start(3).await;
    let ours = process(&fleet).await;
    ours.lock("catalog").read().await.unwrap().release().await;
    let other = Config::servers(fleet.urls()).key_prefix("").max_readers(READERS + 1);
    let other = other.server_deadline(Duration::from_secs(4)).build().unwrap();
    let error = Redlock::new(other).try_lock("catalog").read().await.unwrap_err();
    let difference = "`max_readers` is 7 here and 6 on the server";

    assert!(error.is_unavailable() && error.to_string().contains(difference), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_that_never_pause_do_not_starve_a_reader() {
    let fleet = Fleet::start(3).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writes = Arc::new(AtomicUsize::new(0));
    let mut writers = JoinSet::new();
    for _ in 0..2 {
        let redlock = process(&fleet).await;
        for _ in 0..2 {
            let redlock = redlock.clone();
            let stop = stop.clone();
            let writes = writes.clone();
            writers.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let writer = redlock.lock("catalog").write().wait(HANG).await.unwrap();
                    writes.fetch_add(1, Ordering::Relaxed);
                    writer.release().await;
                }
            });
        }
    }
    let reader = process(&fleet).await;

    for _ in 0..3 {
        let before = writes.load(Ordering::Relaxed);
        let busy = async || writes.load(Ordering::Relaxed) > before + 5;
        eventually(HANG, "writes between two readers", busy).await;
        reader.lock("catalog").read().wait(HANG).await.unwrap().release().await;
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(writer) = writers.join_next().await {
        writer.unwrap();
    }
}
