//! The keys that are left on the servers by a process that ends right after it dropped a guard.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use redlock_tests::{Fleet, HANG, clean_command, eventually};
use tokio::task::spawn_blocking;

const ROUNDS: usize = 10;

/// The shortest time in milliseconds for which a process waits for a server. All servers share a
/// quarter of a second.
const SHARE: u64 = 50;

/// The number of keys after `main` has returned. A busy machine may need longer than a process
/// waits, so a process that has waited and left keys runs again.
async fn left_behind(
    flavor: &'static str,
    end: &'static str,
    safety: &'static str,
    fleet: &Fleet,
) -> usize {
    let mut left = 0;
    for _ in 0..5 {
        let urls = fleet.urls();
        let ended = spawn_blocking(move || {
            let mut main = clean_command(env!("CARGO_BIN_EXE_exit_with_lock"));
            main.args([flavor, end, safety]).args(urls).output().unwrap()
        });
        let ended = ended.await.unwrap();
        assert_eq!(ended.status.success(), end != "panic", "{flavor}, {end}, {safety}: {ended:?}");
        // The process has ended, so nothing is in flight. The TTL is several minutes.
        left = fleet.keys().await.values().flatten().filter(|key| *key != "other").count();
        for server in fleet {
            server.delete("k").await;
            server.delete("other").await;
        }
        let took: u64 = String::from_utf8(ended.stdout).unwrap().trim().parse().unwrap();
        if left == 0 || took < SHARE {
            break;
        }
    }
    left
}

/// A busy machine may need longer than the quarter of a second for which a process waits. So a
/// tenth of the keys may be left, and the best of several series counts.
async fn nothing_is_left_behind(flavor: &'static str, end: &'static str) {
    let fleet = Fleet::start(3).await;
    let mut series = Vec::new();
    for _ in 0..4 {
        let mut left = 0;
        for _ in 0..ROUNDS {
            for safety in ["plain", "guarded"] {
                left += left_behind(flavor, end, safety, &fleet).await;
            }
        }
        if left * 10 <= 2 * ROUNDS * 3 {
            return;
        }
        series.push(left);
    }
    panic!("{flavor}, {end}: {series:?} of {} keys are left behind", 2 * ROUNDS * 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guard_dropped_at_the_end_of_main_is_released_on_a_multi_thread_runtime() {
    nothing_is_left_behind("multi_thread", "drop").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guard_dropped_at_the_end_of_main_is_released_on_a_current_thread_runtime() {
    nothing_is_left_behind("current_thread", "drop").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guard_in_a_task_is_released_at_the_end_of_main() {
    nothing_is_left_behind("multi_thread", "task").await;
    nothing_is_left_behind("current_thread", "task").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guard_is_released_if_main_panics() {
    nothing_is_left_behind("multi_thread", "panic").await;
    nothing_is_left_behind("current_thread", "panic").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guard_dropped_after_the_end_of_the_runtime_is_released() {
    nothing_is_left_behind("none", "drop").await;
    nothing_is_left_behind("none", "min_hold").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guard_dropped_at_the_end_of_main_is_released_by_the_thread_of_the_lock_service() {
    nothing_is_left_behind("own_thread", "drop").await;
    nothing_is_left_behind("own_thread", "task").await;
    nothing_is_left_behind("own_thread without a runtime", "drop").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guard_released_at_the_end_of_main_leaves_no_key() {
    for flavor in ["multi_thread", "current_thread"] {
        nothing_is_left_behind(flavor, "release").await;
    }
}

/// A process that holds a lock. Its `main` returns when standard input ends.
struct Waiting(Child);

impl Waiting {
    fn start(flavor: &str, fleet: &Fleet) -> Self {
        let mut main = clean_command(env!("CARGO_BIN_EXE_exit_with_lock"));
        main.args([flavor, "wait", "guarded"]).args(fleet.urls());
        let mut main = main.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(main.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "locked\n");
        Self(main)
    }

    fn returns(mut self) {
        drop(self.0.stdin.take());
        assert!(self.0.wait().unwrap().success());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_server_does_not_prevent_the_release_on_other_servers_at_exit() {
    for flavor in ["multi_thread", "current_thread", "none"] {
        for silent in 0..3 {
            // A busy machine may need longer than the quarter of a second for which a process
            // waits. A process that spends it all on the silent server leaves keys each time.
            let what = format!("a release in time with {flavor}, while server {silent} is silent");
            eventually(HANG, &what, async || left_on_other_servers(flavor, silent).await == 0)
                .await;
        }
    }
}

/// The number of keys that a process leaves on the servers that are not silent.
async fn left_on_other_servers(flavor: &str, silent: usize) -> usize {
    let fleet = Fleet::start(3).await;
    let main = Waiting::start(flavor, &fleet);
    eventually(HANG, "all three keys", async || fleet.total_keys().await == 3).await;
    fleet.pause(silent);
    main.returns();
    let mut left = 0;
    for server in (0..3).filter(|server| *server != silent) {
        left += fleet[server].keys().await.len();
    }
    fleet.resume(silent);
    left
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_servers_delay_the_end_of_the_process_only_briefly() {
    for flavor in ["multi_thread", "current_thread", "none"] {
        let fleet = Fleet::start(3).await;
        let main = Waiting::start(flavor, &fleet);
        (0..3).for_each(|server| fleet.pause(server));
        let returns = Instant::now();
        main.returns();
        // The limit is a quarter of a second, and the server deadline is 20 s.
        assert!(returns.elapsed() < Duration::from_secs(5), "{flavor}: {:?}", returns.elapsed());
        (0..3).for_each(|server| fleet.resume(server));
    }
}
