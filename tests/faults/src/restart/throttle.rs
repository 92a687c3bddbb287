//! Limits a process to a share of a core, as the CPU limit of a container does, but without root.

use std::fs;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// The process can save up its share of this time. It is the default period of Linux's limit.
const PERIOD: Duration = Duration::from_millis(100);

const TICK: Duration = Duration::from_millis(5);

/// Suspends the process whenever it has used its share, until this value is dropped.
pub(super) struct Throttle(Option<(Sender<()>, JoinHandle<()>)>);

impl Throttle {
    pub(super) fn start(pid: u32, percent: u8) -> Self {
        let (end, ended) = channel();
        let process = Pid::from_raw(pid.cast_signed()).unwrap();
        let thread = thread::spawn(move || {
            let share = |time: Duration| time * percent.into() / 100;
            let mut allowed = cpu_time(pid);
            let mut ticked_at = Instant::now();
            while ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
                let used = cpu_time(pid);
                let now = Instant::now();
                allowed = (allowed + share(now - ticked_at)).min(used + share(PERIOD));
                ticked_at = now;
                let signal = if used > allowed { Signal::STOP } else { Signal::CONT };
                kill_process(process, signal).unwrap();
            }
            kill_process(process, Signal::CONT).unwrap();
        });
        Self(Some((end, thread)))
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.0.take() {
            drop(end);
            thread.join().expect("the server was throttled");
        }
    }
}

/// The time for which the main thread has run.
fn cpu_time(pid: u32) -> Duration {
    let stats = fs::read_to_string(format!("/proc/{pid}/schedstat")).unwrap();
    Duration::from_nanos(stats.split(' ').next().unwrap().parse().unwrap())
}
