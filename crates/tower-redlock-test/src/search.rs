//! The search through all runs of a scenario, and the report of the first one that fails.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};

use tokio::runtime::{Builder, Handle};

use crate::run::{Actor, NOT_REPEATABLE, Problem, RUN, Run};

/// A long story keeps this many lines at each end.
const KEPT_LINES: usize = 75;

/// Runs `scenario` once for each combination of its choices, the simplest first. Panics at the first problem.
#[track_caller]
pub(crate) fn each_run(scenario: impl AsyncFn() -> Result<(), Problem>) {
    assert!(
        Handle::try_current().is_err(),
        "A scenario starts its own runtime. Call it from a plain `#[test]`, and set up with `block_on`."
    );
    let (mut plans, mut runs) = (VecDeque::from([Vec::new()]), 0_u64);
    while let Some(plan) = plans.pop_front() {
        RUN.set(Some(Run { plan, ..Run::default() }));
        let result = catch_unwind(AssertUnwindSafe(|| {
            let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
            runtime.map_err(|error| format!("No runtime: {error}."))?.block_on(scenario())
        }));
        let run = RUN.take().unwrap_or_default();
        runs += 1;

        let problem = match (&run.problem, &result) {
            (Some(problem), _) => Some(problem.as_str()),
            (_, Err(_)) => Some("The test has panicked, with the message above."),
            _ if run.calls == 0 => Some(
                "Nothing was interrupted: the handler has to reach `charge`, `find`, `call` or `call_async`.",
            ),
            _ if run.unnoticed_crashes > 0 => {
                Some("A crash was swallowed. Test without `CatchPanicLayer`, and spawn no calls.")
            }
            (_, Ok(Err(problem))) => Some(problem.as_str()),
            _ => (run.choices.len() < run.plan.len()).then_some(NOT_REPEATABLE),
        };
        if let Some(problem) = problem {
            panic!("{problem}\n\nWhat happened in run {runs}:\n{}", story(&run));
        }

        // Beyond its plan, this run took each first option. Plan a run for each of the other options.
        for (step, &options) in run.choices.iter().enumerate().skip(run.plan.len()) {
            for option in 1..options {
                let mut plan = run.plan.clone();
                plan.resize(step, 0);
                plan.push(option);
                plans.push_back(plan);
            }
        }
    }
    println!("{runs} runs have passed");
}

fn story(run: &Run) -> String {
    let lines = run.story.iter().map(|(actor, event)| {
        let actor = match actor {
            Actor::Nobody => String::new(),
            Actor::Click(click) => format!("click {}", click.key),
            Actor::Job => "job".to_owned(),
        };
        format!("  {actor:7} | {}\n", event.trim_end())
    });
    let mut lines: Vec<_> = lines.collect();
    let middle = KEPT_LINES..lines.len().saturating_sub(KEPT_LINES);
    if middle.len() > 1 {
        let gap = format!("  ({} more lines)\n", middle.len());
        lines.splice(middle, [gap]);
    }
    lines.concat()
}
