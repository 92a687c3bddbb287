//! Each event keeps its target, by which users filter their logs.
//!
//! The target of an event is the path of its module, unless the call names another. So moving a
//! call changes its target, and no compiler notices that.

use std::collections::BTreeMap;
use std::path::Path;

use super::imports::code;
use super::markdown::{files, root};

/// The macros that log an event or create a span, with those that the libraries define.
const MACROS: [&str; 9] =
    ["error", "warn", "info", "debug", "trace", "event", "debug_span", "warn_if_due", "log"];

/// Returns the code of a file without the definitions of its macros, because an event gets the
/// module of the place that calls such a macro.
fn without_macro_definitions(source: &str) -> String {
    let mut kept = String::new();
    let mut is_in_definition = false;
    for line in code(source) {
        is_in_definition |= line.starts_with("macro_rules!");
        if !is_in_definition {
            kept.push_str(line);
            kept.push('\n');
        }
        is_in_definition &= line != "}";
    }
    kept
}

/// Returns the text that follows the opening parenthesis of each call that logs.
fn calls(code: &str) -> Vec<&str> {
    let mut calls = Vec::new();
    for (at, opening) in code.match_indices("!(") {
        let name = code[..at].rsplit(|char: char| !char.is_alphanumeric() && char != '_').next();
        if MACROS.contains(&name.unwrap()) {
            calls.push(&code[at + opening.len()..]);
        }
    }
    calls
}

/// Returns the target that a call names, as a string or as a constant of its `library`.
fn named_target<'c>(call: &'c str, library: &'c str) -> Option<&'c str> {
    // The target comes before any other string of the call.
    let (arguments, first_string) = call.split_once('"').unwrap();
    let (_, target) = arguments.split_once("target: ")?;
    let string = match target.split_once(',') {
        Some((name, _)) => library.split_once(&format!("const {name}: &str = \"")).unwrap().1,
        None => first_string,
    };
    string.split('"').next()
}

fn module_path(library: &str, file: &Path) -> String {
    let mut path = library.replace('-', "_");
    for name in &file.with_extension("") {
        if name != "mod" && name != "lib" {
            path.push_str("::");
            path.push_str(name.to_str().unwrap());
        }
    }
    path
}

fn events_by_target() -> BTreeMap<String, usize> {
    let mut events = BTreeMap::new();
    for library in ["redlock-core", "tower-redlock"] {
        let folder = root().join("crates").join(library).join("src");
        let mut sources = files("rs");
        sources.retain(|(path, _)| path.starts_with(&folder));
        let all_sources: String = sources.iter().map(|(_, source)| source.as_str()).collect();

        for (path, source) in &sources {
            let module = module_path(library, path.strip_prefix(&folder).unwrap());
            for call in calls(&without_macro_definitions(source)) {
                let target = named_target(call, &all_sources).unwrap_or(&module);
                *events.entry(target.to_owned()).or_default() += 1;
            }
        }
    }
    events
}

#[test]
fn each_log_target_has_the_events_of_its_snapshot() {
    let snapshot: Vec<&str> = include_str!("log_targets.txt").lines().collect();

    let events = events_by_target();

    let found: Vec<_> = events.iter().map(|(target, count)| format!("{target} {count}")).collect();
    let gone: Vec<_> =
        snapshot.iter().filter(|line| !found.iter().any(|other| other == *line)).collect();
    let new: Vec<_> = found.iter().filter(|line| !snapshot.contains(&line.as_str())).collect();
    assert!(
        gone.is_empty() && new.is_empty(),
        "log_targets.txt has {gone:#?}, but the sources have {new:#?}. Give a moved event its old \
         target with `target:`. Change the file only if you have added or removed an event."
    );
}
