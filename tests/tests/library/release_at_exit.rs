//! The keys that are left on the servers by a process that ends right after it dropped a guard.
//!
//! The process waits a quarter of a second for its releases. Where it has to meet that deadline,
//! it runs on a [`SlowClock`], because the machine may be busy.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlock_tests::{Fleet, HANG, SlowClock, clean_command, eventually};
use tokio::task::spawn_blocking;

const PROGRAM: &str = env!("CARGO_BIN_EXE_exit_with_lock");

/// A process that did not wait for its releases would sometimes send them in time by chance.
const ROUNDS: usize = 10;

async fn nothing_is_left_behind(flavor: &str, end: &str) {
    let fleet = Fleet::start(3).await;
    let clock = SlowClock::build();
    for _ in 0..ROUNDS {
        for safety in ["plain", "guarded"] {
            let mut main = clock.command(PROGRAM);
            main.args([flavor, end, safety]).args(fleet.urls());
            let ended = spawn_blocking(move || main.output().unwrap()).await.unwrap();
            let case = format!("{flavor}, {end}, {safety}");
            assert_eq!(ended.status.success(), end != "panic", "{case}: {ended:?}");
            for server in &fleet {
                // This key has a `min_hold`.
                server.delete("other").await;
            }
            // The process has ended, so nothing is in flight. The TTL is several minutes.
            assert_eq!(fleet.total_keys().await, 0, "{case}");
        }
    }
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
    fn start(mut main: Command, flavor: &str, fleet: &Fleet) -> Self {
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
    let clock = SlowClock::build();
    for flavor in ["multi_thread", "current_thread", "none"] {
        let left = (0..3).map(|silent| left_on_other_servers(&clock, flavor, silent));
        assert_eq!(join_all(left).await, [0; 3], "{flavor}: the keys for each silent server");
    }
}

/// The number of keys that a process leaves on the servers that are not silent.
async fn left_on_other_servers(clock: &SlowClock, flavor: &str, silent: usize) -> usize {
    let fleet = Fleet::start(3).await;
    let main = Waiting::start(clock.command(PROGRAM), flavor, &fleet);
    eventually(HANG, "all three keys", async || fleet.total_keys().await == 3).await;
    fleet.pause(silent);
    spawn_blocking(|| main.returns()).await.unwrap();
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
        let main = Waiting::start(clean_command(PROGRAM), flavor, &fleet);

        (0..3).for_each(|server| fleet.pause(server));
        let returns = Instant::now();
        main.returns();

        // This deadline is the claim: the process waits a quarter of a second, and not for the
        // server deadline of 20 s.
        assert!(returns.elapsed() < Duration::from_secs(5), "{flavor}: {:?}", returns.elapsed());
        (0..3).for_each(|server| fleet.resume(server));
    }
}
