//! `cargo run --release -p redlock-models -- --quick`
//!
//! Searches small models of the algorithm for all reachable states. A correct model must have no
//! bad state, and every deliberate mistake must lead to one. `--mutant M4` prints the steps to it.
//! `tests/README.md#models` describes the models and their limits.
//!
//! Exits with 1 if a correct model is violated or a mistake is not detected.

use std::io::{Write, stdout};
use std::process::ExitCode;

use clap::Parser;
use redlock_models::cases::{Case, Effort, Outcome, Subject, all};
use redlock_models::mutant::Mutant;

/// The most transitions of one search.
const CAP: usize = 800_000_000;

#[derive(Debug, Parser)]
#[command(about = "Searches all reachable states of small models of the lock")]
struct Options {
    /// Run only the searches that take seconds.
    #[arg(long, conflicts_with = "long")]
    quick: bool,
    /// Also run the searches that take more than a few minutes.
    #[arg(long)]
    long: bool,
    /// Run only one of the models.
    #[arg(long)]
    only: Option<Subject>,
    /// Run only models with this text in their name.
    #[arg(long)]
    name: Option<String>,
    /// Run only this mistake, and print its steps.
    #[arg(long, ignore_case = true)]
    mutant: Option<Mutant>,
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
}

impl Options {
    fn wants(&self, case: &Case) -> bool {
        let effort = match (self.quick, self.long) {
            (true, _) => Effort::Quick,
            (false, false) => Effort::Normal,
            (false, true) => Effort::Long,
        };
        case.effort <= effort
            && self.only.is_none_or(|only| case.subject == only)
            && self.name.as_ref().is_none_or(|name| case.name.contains(name))
            && self.mutant.is_none_or(|mutant| case.mutant == Some(mutant))
    }
}

fn main() -> Result<ExitCode, Box<dyn std::error::Error>> {
    let options = Options::parse();
    let mut outcomes = Vec::new();
    if !options.json {
        println!(
            "| model | mutant | unique states | transitions | depth | seconds | verdict | steps |"
        );
        println!("|---|---|--:|--:|--:|--:|---|--:|");
    }
    for case in all().iter().filter(|case| options.wants(case)) {
        let outcome = case.run(CAP);
        if !options.json {
            print_row(&outcome, options.mutant.is_some());
        }
        outcomes.push(outcome);
    }
    if options.json {
        println!("{}", serde_json::to_string_pretty(&outcomes)?);
    }
    let mut is_good = !outcomes.is_empty();
    for outcome in outcomes.iter().filter(|outcome| !outcome.verdict.is_good()) {
        let mutant = outcome.mutant.as_deref().unwrap_or("no mutant");
        eprintln!("unexpected verdict: {} ({mutant}): {}", outcome.model, outcome.verdict);
        is_good = false;
    }
    Ok(if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints a row, and the steps to an unexpected result. `in_full` prints the steps of expected
/// results too.
fn print_row(outcome: &Outcome, in_full: bool) {
    let steps = match outcome.trace.len() {
        0 => String::new(),
        steps => steps.to_string(),
    };
    println!(
        "| {} | {} | {} | {} | {} | {:.1} | {} | {steps} |",
        outcome.model,
        outcome.mutant.as_deref().unwrap_or_default(),
        outcome.unique,
        outcome.transitions,
        outcome.depth,
        outcome.seconds,
        outcome.verdict,
    );
    if in_full || !outcome.verdict.is_good() {
        println!();
        for (index, step) in outcome.trace.iter().enumerate() {
            println!("{}. {step}", index + 1);
        }
        println!("\nSo {}.\n", outcome.fault.unwrap_or("nothing is wrong"));
    }
    // Some searches take minutes, so each row is shown immediately.
    let _ = stdout().flush();
}
