//! `cargo run --release -p redlock-bench -- --quick --json`
//!
//! Starts Redis servers and compares this library with rslock, the fastest of the other Redlock
//! libraries, on connections with `TCP_NODELAY`. In each round every library runs once, in random
//! order. Absolute times depend on the machine and its load, so the libraries are compared within
//! each round, and the result is the median of those ratios. The numbers of commands are exact,
//! because the servers count them.
//!
//! Exits with 1 if a counter misses its goal, a key is left behind, a lock is lost that has to
//! survive, or a ratio misses its goal by a factor of two.

mod capacity;
mod claims;
mod contender;
mod contention;
mod counters;
mod goal;
mod http;
mod idempotency;
mod interleave;
mod latency;
mod leases;
mod load;
mod once;
mod plot;
mod relay;
mod report;
mod servers;
mod setups;
mod timer;
mod uncontended;

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Args, Parser, ValueEnum};
use serde_json::{Map, Value, json};
use tokio::runtime::Builder;

use crate::goal::Goal;
use crate::leases::Fault;
use crate::report::Section;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[derive(Debug, Parser)]
#[command(about = "Compares redlock-core with rslock on new Redis servers")]
struct Options {
    /// Run only the checks that a change has to pass, in about three minutes
    #[arg(long)]
    quick: bool,
    /// Print JSON instead of tables
    #[arg(long)]
    json: bool,
    /// Use a tokio runtime with one thread
    #[arg(long)]
    current_thread: bool,
    /// Run only these scenarios, separated by commas
    #[arg(long, value_delimiter = ',')]
    only: Vec<Part>,
    /// Write plots as SVG files to this folder
    #[arg(long, value_name = "DIR")]
    plots: Option<PathBuf>,
    /// How often each library is measured [default: 7, or 5 with --quick]
    #[arg(long, value_parser = count())]
    rounds: Option<usize>,
    /// The duration of one measurement in milliseconds
    #[arg(long, default_value = "250", value_parser = millis)]
    millis: Duration,
    #[command(flatten)]
    selection: Selection,
}

/// The loads to measure in place of those that a scenario has by default.
#[derive(Debug, Args)]
struct Selection {
    /// The numbers of servers in the benchmark scenarios `uncontended` and `delayed`
    #[arg(long, value_delimiter = ',', value_parser = count())]
    servers: Option<Vec<usize>>,
    /// The numbers of concurrent tasks in the benchmark scenarios `uncontended`, `delayed` and
    /// `setups`
    #[arg(long, value_delimiter = ',', value_parser = count())]
    tasks: Option<Vec<usize>>,
    /// The milliseconds to add to each round trip to a server. The benchmark scenario `latency`
    /// measures each of these values, and the scenario `delayed` only the first
    #[arg(long, value_delimiter = ',', value_parser = millis)]
    round_trips: Option<Vec<Duration>>,
    /// The requests per second in the benchmark scenario `latency`
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..))]
    rates: Option<Vec<u32>>,
    /// The numbers of held locks in the benchmark scenario `leases` [default: 100000]
    #[arg(long, value_delimiter = ',', value_parser = count())]
    leases: Option<Vec<usize>>,
    /// The TTL in milliseconds in the benchmark scenario `leases` [default: 30000]
    #[arg(long, value_parser = millis)]
    ttl: Option<Duration>,
    /// The faults in the benchmark scenario `leases` [default: all]
    #[arg(long, value_delimiter = ',')]
    faults: Option<Vec<Fault>>,
}

fn count() -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..)
}

fn millis(text: &str) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse::<f64>()? / 1e3)?)
}

/// The scenarios, in the order in which they run. Each is a benchmark that `--only` can select.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    Counters,
    Latency,
    Uncontended,
    Delayed,
    Setups,
    Servers,
    Contention,
    Http,
    Idempotency,
    Once,
    Capacity,
    Leases,
}

/// The size of a measurement.
#[derive(Debug)]
struct Scale {
    /// The number of runs of each contender.
    rounds: usize,
    /// The duration of a run.
    length: Duration,
    /// Measures only the checks that a change has to pass.
    quick: bool,
    only: Selection,
}

impl Part {
    const fn is_quick(self) -> bool {
        !matches!(self, Self::Idempotency | Self::Once | Self::Capacity | Self::Leases)
    }

    async fn measure(self, scale: &Scale) -> Result<Section> {
        match self {
            Self::Counters => counters::measure().await,
            Self::Latency => latency::measure(scale).await,
            Self::Uncontended => uncontended::measure(scale).await,
            Self::Delayed => uncontended::measure_delayed(scale).await,
            Self::Setups => setups::measure(scale).await,
            Self::Servers => servers::measure(scale).await,
            Self::Contention => contention::measure(scale).await,
            Self::Http => http::measure(scale).await,
            Self::Idempotency => idempotency::measure(scale).await,
            Self::Once => once::measure(scale).await,
            Self::Capacity => capacity::measure(scale).await,
            Self::Leases => leases::measure(scale).await,
        }
    }
}

fn main() -> Result<ExitCode> {
    let options = Options::parse();
    let mut runtime = if options.current_thread {
        Builder::new_current_thread()
    } else {
        Builder::new_multi_thread()
    };
    runtime.enable_all().build()?.block_on(run(options))
}

async fn run(options: Options) -> Result<ExitCode> {
    let quick = options.quick;
    let rounds = options.rounds.unwrap_or(if quick { 5 } else { 7 });
    let scale = Scale { rounds, length: options.millis, quick, only: options.selection };
    let mut sections = Vec::new();
    let mut failures = Vec::new();
    for part in Part::value_variants() {
        let is_wanted = match options.only.as_slice() {
            [] => !options.quick || part.is_quick(),
            only => only.contains(part),
        };
        if !is_wanted {
            continue;
        }
        match part.measure(&scale).await {
            Ok(section) => {
                if !options.json {
                    println!("{section}");
                }
                sections.push((format!("{part:?}").to_lowercase(), section));
            }
            Err(error) => failures.push(format!("the scenario {part:?} failed: {error}")),
        }
    }
    let goals: Vec<&Goal> = sections.iter().flat_map(|(_, section)| &section.goals).collect();
    if options.json {
        let figures = sections.iter().map(|(name, section)| (name.clone(), section.to_json()));
        let mut all: Map<String, Value> = figures.collect();
        all.insert("goals".to_owned(), json!(goals));
        all.insert("failures".to_owned(), json!(failures));
        println!("{:#}", Value::Object(all));
    } else {
        println!("== goals");
        goals.iter().for_each(|goal| println!("{goal}"));
    }
    if let Some(folder) = &options.plots {
        std::fs::create_dir_all(folder)?;
        for (name, section) in &sections {
            if let Some(plot) = &section.plot {
                plot.draw(&folder.join(name).with_extension("svg"))?;
            }
        }
    }
    failures.extend(goals.iter().filter(|goal| goal.is_failed()).map(ToString::to_string));
    failures.iter().for_each(|failure| eprintln!("failed: {failure}"));
    Ok(if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
