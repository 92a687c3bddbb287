//! Random combinations of layers, settings, handlers and clients, in virtual time.
//!
//! `COMBINATIONS=0..100000` selects other seeds, and `COMBINATIONS=42..43` repeats one case.

mod case;
mod handler;
mod rules;
mod run;

use std::env;
use std::ops::Range;
use std::panic::catch_unwind;

use redlock_tests::own_process;
use tokio::runtime::Builder;

use self::case::Case;

fn seeds() -> Range<u64> {
    let Ok(seeds) = env::var("COMBINATIONS") else { return 0..400 };
    let (start, end) = seeds.split_once("..").expect("COMBINATIONS is a range such as 0..100");
    start.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn each_setting_keeps_its_promise_beside_any_other() {
    // A shutdown waits for the detached handlers of the whole process.
    own_process!();

    for seed in seeds() {
        // The libraries draw their pauses from this generator too.
        fastrand::seed(seed);
        let case = Case::random();

        let checked = catch_unwind(|| {
            let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
            let histories = runtime.unwrap().block_on(run::run(&case));
            rules::check(&case, &histories);
        });

        assert!(checked.is_ok(), "COMBINATIONS={seed}..{} repeats {case:#?}", seed + 1);
    }
}
