//! The searches of the models report mistakes and limits. The `model` program runs them all.
#![allow(clippy::unwrap_used)]

use clap::ValueEnum;
use redlock_models::cases::{Effort, Verdict, all};
use redlock_models::lists::{Lists, Request};
use redlock_models::mutant::Mutant;
use redlock_models::names::{Event, Names};
use redlock_models::probes::Probes;
use redlock_models::search::refute;

#[test]
fn a_search_that_reaches_its_limit_reports_holds_so_far() {
    let model = "lease (2,1), ttl 4, drift 1+1";
    let case = all().into_iter().find(|case| case.name == model).unwrap();
    assert_eq!(case.run(200_000).verdict, Verdict::HoldsSoFar);
}

#[test]
fn a_search_that_misses_a_mistake_reports_missed() {
    let case = all().into_iter().find(|case| case.mutant == Some(Mutant::EarlyRead)).unwrap();
    assert_eq!(case.run(10_000).verdict, Verdict::Missed);
}

/// `.ci/run` only runs the quick searches.
#[test]
fn every_mistake_of_the_models_has_a_quick_search() {
    let cases = all();
    let quick = || cases.iter().filter(|case| case.effort == Effort::Quick);
    for mutant in Mutant::value_variants() {
        assert!(quick().any(|case| case.mutant == Some(*mutant)), "{mutant}");
    }
}

#[test]
fn a_list_that_waits_in_the_order_of_its_hashes_deadlocks_only_with_lists_of_plain_names() {
    use Request::{Exact, Forms, Hashes, Name, Names};
    let deadlocks = |requests| {
        let lists = Lists { requests, mutant: Some(Mutant::AliasesWaitInOrderOfHashes) };
        refute(&lists, 1_000_000).found.is_some()
    };

    assert!(!deadlocks(&[Name, Names, Names, Hashes]));
    assert!(deadlocks(&[Names, Forms]));
    assert!(deadlocks(&[Names, Exact]));
}

#[test]
fn a_resolver_that_lags_one_second_longer_than_stated_allows_a_second_holder() {
    for (max_ttl, ttl, event, stated) in [
        (12, 4, Event::PreviousRestarts, 9),
        (4, 4, Event::PreviousRestarts, 1),
        (6, 2, Event::PreviousDemoted, 3),
        (8, 2, Event::NewRestarted, 4),
    ] {
        let names = Names::with_longest_lag(max_ttl, ttl, event);
        assert_eq!(names.lag, stated);
        assert!(refute(&Names { lag: stated + 1, ..names }, 50_000_000).found.is_some());
    }
}

#[test]
fn a_max_ttl_one_second_below_what_a_hidden_replica_needs_allows_a_second_holder() {
    let probes = Probes { max_ttl: 27, shows_replica: false, ..Probes::with_ttl(10) };

    assert!(refute(&probes, 50_000_000).found.is_some());
}
