//! Starts, stops and replaces the client processes.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use redlock_tests::{Stamp, clean_command, free_port};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::growth::Sample;
use super::locks::ABANDONED;
use super::report::Tally;
use super::resharding::Groups;
use super::{CLIENT, Client, Options};

/// The time limit for a client to start or to end.
const PATIENCE: Duration = Duration::from_secs(120);

/// The time between two steps of a rolling deployment.
const DEPLOYED: Duration = Duration::from_secs(7);

/// The line that a client prints after the servers have answered it.
pub(crate) const READY: &str = "ready";

/// The parameters of a client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) options: Options,
    /// A name that no other client ever has.
    pub(crate) name: String,
    pub(crate) urls: Vec<String>,
    /// The epoch of the configuration.
    pub(crate) epoch: u32,
    pub(crate) groups: Groups,
    /// How many seconds its wall clock is ahead of the right time.
    pub(crate) clock_ahead: f64,
    pub(crate) seed: u64,
    /// The port of a web service.
    pub(crate) port: u16,
    /// Whether it runs the program of [`Options::beside`].
    #[serde(skip)]
    pub(crate) is_earlier: bool,
    /// The folder of the run.
    pub(crate) folder: PathBuf,
}

/// The last output of a client.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Ended {
    pub(crate) tally: Tally,
    /// When it had released its locks.
    pub(crate) at: Stamp,
    pub(crate) samples: Vec<Sample>,
    /// The tokens whose adoption has failed.
    pub(crate) unadopted: Vec<String>,
    /// The keys of its stopped handlers. A client of the last release waits for these instead.
    #[serde(default)]
    pub(crate) kept: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct Processes {
    program: PathBuf,
    /// The ports of the web services.
    pub(crate) ports: Vec<u16>,
    slots: Vec<Mutex<ClientSlot>>,
    killed: Mutex<Vec<String>>,
    ended: Mutex<Finished>,
}

/// A sequence of client processes that use the same proxies.
#[derive(Debug)]
struct ClientSlot {
    job: Job,
    generation: u64,
    process: Process,
}

#[derive(Debug)]
struct Process {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

/// The totals of all clients after they have ended.
#[derive(Debug, Default)]
pub(crate) struct Finished {
    pub(crate) tally: Tally,
    /// Clients that failed.
    pub(crate) failed: usize,
    /// The labels of clients whose locks may be left, because the clients were killed.
    pub(crate) left_by: Vec<String>,
    /// The tokens whose adoption has failed.
    pub(crate) unadopted: Vec<String>,
    /// The keys of stopped handlers, by the label of their client.
    pub(crate) kept: HashMap<String, Vec<String>>,
    /// When each client had released its locks, by its label.
    pub(crate) ended: HashMap<String, Stamp>,
    /// The measurements of each client.
    pub(crate) samples: BTreeMap<String, Vec<Sample>>,
}

impl Processes {
    /// Starts the clients and waits until the servers have answered each of them.
    pub(crate) async fn start(
        options: &Options,
        urls: impl Fn(usize) -> Vec<String>,
        program: &Path,
        folder: &Path,
    ) -> Self {
        let mut random = fastrand::Rng::with_seed(options.seed);
        let mut slots = Vec::new();
        let mut ports = Vec::new();
        for client in 0..options.clients {
            // There are too many workers to deploy them all in a short run, so every second one
            // begins with this version.
            let is_upgraded = options.client == Client::Worker && client % 2 == 1;
            let job = Job {
                options: options.clone(),
                name: format!("c{client}"),
                urls: urls(client),
                epoch: 0,
                groups: Groups::at_first(options),
                clock_ahead: match options.max_clock_skew {
                    Some(_) => 0.0,
                    None if options.cluster || options.name => 0.0,
                    None => options.skew.as_secs_f64() * (2.0 * random.f64() - 1.0),
                },
                seed: random.u64(..1 << 53),
                port: free_port().expect("a free port"),
                is_earlier: options.beside.is_some() && !is_upgraded,
                folder: folder.to_owned(),
            };
            let process = Process::start(program, &job);
            ports.push(job.port);
            slots.push(Mutex::new(ClientSlot { job, generation: 0, process }));
        }
        for slot in &mut slots {
            let line = slot.get_mut().process.next_line().await;
            assert_eq!(line.as_deref(), Some(READY), "a client is ready");
        }
        let killed = Mutex::default();
        let ended = Mutex::default();
        Self { program: program.to_owned(), ports, slots, killed, ended }
    }

    /// Suspends a client for a while (SIGSTOP, SIGCONT).
    pub(crate) async fn pause(&self, client: usize, lasts: Duration) {
        let slot = self.slots[client].lock().await;
        slot.process.signal(Signal::STOP);
        sleep(lasts).await;
        slot.process.signal(Signal::CONT);
    }

    /// Kills a client and starts a replacement.
    pub(crate) async fn replace(&self, client: usize) {
        let mut slot = self.slots[client].lock().await;
        slot.process.child.kill().await.expect("SIGKILL reaches the client");
        self.killed.lock().await.push(slot.job.name.clone());
        slot.start_another(client, &self.program);
    }

    /// For this time, replaces one client after the other with the other version. About half of
    /// them are killed.
    pub(crate) async fn deploy_in_turn(&self, lasts: Duration) {
        let end = Instant::now() + lasts;
        for client in (0..self.slots.len()).cycle() {
            if Instant::now() + DEPLOYED >= end {
                break;
            }
            sleep(DEPLOYED).await;
            self.slots[client].lock().await.job.is_earlier ^= true;
            if fastrand::bool() {
                self.replace(client).await;
            } else {
                self.change(client, |_| ()).await;
            }
            self.ended.lock().await.tally.count("deployments");
        }
    }

    /// Replaces one client after the other with a client whose configuration has this epoch.
    pub(crate) async fn change_to(&self, epoch: u32) {
        for client in 0..self.slots.len() {
            self.change(client, |job| job.epoch = epoch).await;
        }
    }

    /// Replaces one client after the other with a client of these groups.
    pub(crate) async fn change_groups(&self, clients: Range<usize>, groups: Groups) {
        for client in clients {
            self.change(client, |job| job.groups = groups).await;
        }
    }

    /// Stops a client, and starts another one with a changed job.
    async fn change(&self, client: usize, change: impl FnOnce(&mut Job)) {
        let mut slot = self.slots[client].lock().await;
        drop(slot.process.child.stdin.take());
        let reported = slot.process.end().await;
        self.ended.lock().await.count(&slot.job.name, reported);
        change(&mut slot.job);
        slot.start_another(client, &self.program);
    }

    /// Starts another client in the place of each one that has finished. The last one gets this
    /// version, because the last release can't end the payments at a provider without keys.
    pub(crate) async fn start_again(&self) {
        if let Some(last) = self.slots.last() {
            last.lock().await.job.is_earlier = false;
        }
        for (client, slot) in self.slots.iter().enumerate() {
            slot.lock().await.start_another(client, &self.program);
        }
        self.are_ready().await;
    }

    async fn are_ready(&self) {
        for slot in &self.slots {
            let line = slot.lock().await.process.next_line().await;
            assert_eq!(line.as_deref(), Some(READY), "a client is ready");
        }
    }

    /// Stops all clients and waits until they have released their locks and ended.
    pub(crate) async fn finish(&self) -> Finished {
        let mut finished = std::mem::take(&mut *self.ended.lock().await);
        let mut slots = Vec::new();
        for slot in &self.slots {
            let mut slot = slot.lock().await;
            drop(slot.process.child.stdin.take());
            slots.push(slot);
        }
        for mut slot in slots {
            let reported = slot.process.end().await;
            finished.count(&slot.job.name, reported);
        }
        finished.left_by = self.killed.lock().await.clone();
        finished.left_by.push(ABANDONED.to_owned());
        finished
    }
}

impl Finished {
    fn count(&mut self, client: &str, reported: Option<Ended>) {
        match reported {
            Some(ended) => {
                self.tally.merge(&ended.tally);
                self.unadopted.extend(ended.unadopted);
                self.kept.insert(client.to_owned(), ended.kept);
                self.ended.insert(client.to_owned(), ended.at);
                self.samples.insert(client.to_owned(), ended.samples);
            }
            None => self.failed += 1,
        }
    }
}

impl ClientSlot {
    fn start_another(&mut self, client: usize, program: &Path) {
        self.generation += 1;
        self.job.name = format!("c{client}.{}", self.generation);
        self.job.seed += 1;
        // Only clients that live as long as the run are measured.
        self.job.options.growth = false;
        self.process = Process::start(program, &self.job);
    }
}

impl Process {
    fn start(program: &Path, job: &Job) -> Self {
        let program = job.options.beside.as_deref().filter(|_| job.is_earlier).unwrap_or(program);
        let job = serde_json::to_string(job).expect("JSON");
        let mut child = Command::from(clean_command(program))
            .args([CLIENT, &job])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("the client's program starts");
        let lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        Self { child, lines }
    }

    fn signal(&self, signal: Signal) {
        let pid = self.child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        if let Some(pid) = pid {
            kill_process(pid, signal).expect("a signal reaches the client");
        }
    }

    /// The next line of output.
    async fn next_line(&mut self) -> Option<String> {
        timeout(PATIENCE, self.lines.next_line()).await.ok()?.ok()?
    }

    /// The last output of the client, if it ended successfully.
    async fn end(&mut self) -> Option<Ended> {
        let mut last = None;
        while let Some(line) = self.next_line().await {
            last = Some(line);
        }
        let status = timeout(PATIENCE, self.child.wait()).await.ok()?.ok()?;
        if !status.success() {
            return None;
        }
        serde_json::from_str(&last?).ok()
    }
}
