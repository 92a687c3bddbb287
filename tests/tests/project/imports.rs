//! The modules of the libraries import each other as their tables say. ARCHITECTURE.md has the
//! table of each library, and this file those of the largest modules. A table lists its modules
//! from top to bottom.

use std::fs;
use std::path::Path;

use super::markdown::{files, root};

/// The name of a module, and the modules below it that it may import.
type Module<'t> = (&'t str, &'t str);

const ALL_BELOW: &str = "all below";

/// The modules of `redlock-core/src/node`.
const NODE: &[Module<'_>] =
    &[("redis", "lane, round"), ("memory", "lane, round"), ("lane", "round"), ("round", "")];

/// The modules of `redlock-core/src/client`.
const CLIENT: &[Module<'_>] = &[
    ("shared", ALL_BELOW),
    ("to_primary", ALL_BELOW),
    ("primary", ALL_BELOW),
    ("probe", ALL_BELOW),
    ("connection", ALL_BELOW),
    ("opening", "patience, stream, lookup"),
    ("patience", ""),
    ("late", ""),
    ("login_renewal", "resp"),
    ("stream", "pool_stream, error"),
    ("pool_stream", "pool_database, resp"),
    ("pool_database", ""),
    ("lookup", ""),
    ("server_info", "error, resp"),
    ("error", "resp"),
    ("resp", ""),
];

/// The modules of `tower-redlock/src/lock`.
const LOCK: &[Module<'_>] = &[
    ("layer", ALL_BELOW),
    ("service", ALL_BELOW),
    ("handle", ALL_BELOW),
    ("request_body", ALL_BELOW),
    ("scope", ALL_BELOW),
    ("admit", ALL_BELOW),
    ("body", ALL_BELOW),
    ("run", ALL_BELOW),
    ("owner", ALL_BELOW),
    ("request_state", ALL_BELOW),
    ("held", ALL_BELOW),
    ("acquire", ALL_BELOW),
    ("slow_holder", "settings"),
    ("settings", "layer_state, retry_after, unavailable, counters, access"),
    ("layer_state", ALL_BELOW),
    ("groups", "unavailable, access"),
    ("shutdown", ""),
    ("retry_after", ""),
    ("unavailable", "counters"),
    ("counters", ""),
    ("backlog", ""),
    ("time_limit", ""),
    ("process_locks", ""),
    ("detached", ""),
    ("into_redlock", ""),
    ("access", ""),
    ("timer", ""),
    ("unread", ""),
];

/// The modules of `tower-redlock/src/idempotency`.
const IDEMPOTENCY: &[Module<'_>] = &[
    ("webhooks", ALL_BELOW),
    ("layer", ALL_BELOW),
    ("service", ALL_BELOW),
    ("recorder", ALL_BELOW),
    ("request_log", "settings, warnings, identity"),
    ("recovery", ALL_BELOW),
    ("transaction", "pending, framing"),
    ("writer", ""),
    ("legacy_lookup", "settings, identity"),
    ("matching", ALL_BELOW),
    ("pending", "placeholder, settings, identity"),
    ("placeholder", ""),
    ("settings", ALL_BELOW),
    ("warnings", ""),
    ("caller_state", ""),
    ("outcome", ""),
    ("replay", ""),
    ("body", "framing"),
    ("framing", ""),
    ("identity", ""),
];

/// The modules of `tower-redlock/src/once`.
const ONCE: &[Module<'_>] = &[
    ("by_key", ALL_BELOW),
    ("start", ALL_BELOW),
    ("run", ALL_BELOW),
    ("settings", ALL_BELOW),
    ("redlocks", ""),
    ("telemetry", "error, backoff"),
    ("backoff", ""),
    ("lock", ""),
    ("value", ""),
    ("input", ""),
    ("context", ""),
    ("error", ""),
];

/// The modules of `tower-redlock/src/records`.
const RECORDS: &[Module<'_>] = &[
    ("locked", ALL_BELOW),
    ("begin", ALL_BELOW),
    ("running", ALL_BELOW),
    ("late_write", "writer"),
    ("writer", "id"),
    ("store", ALL_BELOW),
    ("rerun", "call, attempt, run_info, clock"),
    ("call", "fingerprint, id"),
    ("attempt", ALL_BELOW),
    ("clock", ""),
    ("run_info", ""),
    ("label", ""),
    ("id", "fingerprint"),
    ("fingerprint", ""),
];

/// Returns the modules of a table in ARCHITECTURE.md.
fn table<'t>(architecture: &'t str, heading: &str) -> Vec<Module<'t>> {
    let (_, section) = architecture.split_once(&format!("### {heading}\n\n")).unwrap();
    let rows = section.lines().take_while(|line| line.starts_with('|')).skip(2);
    rows.map(|row| (row.split('`').nth(1).unwrap(), row.rsplit('|').nth(1).unwrap().trim()))
        .collect()
}

/// Returns the code of a file, without its comments and its unit tests.
pub(super) fn code(source: &str) -> impl Iterator<Item = &str> {
    let code = source.lines().take_while(|line| *line != "mod tests {");
    // An exported macro has to use the public paths.
    code.filter(|line| !line.trim_start().starts_with("//") && !line.contains("$crate::"))
}

/// Returns the names that follow a path such as `crate::` in the code of a file.
fn imports<'s>(source: &'s str, parent: &str) -> Vec<&'s str> {
    let paths = code(source).flat_map(|line| {
        let starts = line.match_indices(parent).filter(|(at, _)| !line[..*at].ends_with("::"));
        starts.map(|(at, _)| &line[at + parent.len()..])
    });
    let names = paths.flat_map(|path| match path.strip_prefix('{') {
        Some(list) => list.split(", ").collect(),
        None => vec![path],
    });
    names
        .filter_map(|name| name.split(|char: char| !char.is_alphanumeric() && char != '_').next())
        .collect()
}

#[test]
fn modules_import_only_what_the_architecture_allows() {
    let architecture = fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let sources = files("rs");
    let mut faults = Vec::new();

    for (library, room, modules) in [
        ("redlock-core", "", table(&architecture, "redlock-core").as_slice()),
        ("redlock-core", "node", NODE),
        ("redlock-core", "client", CLIENT),
        ("tower-redlock", "", table(&architecture, "tower-redlock").as_slice()),
        ("tower-redlock", "lock", LOCK),
        ("tower-redlock", "idempotency", IDEMPOTENCY),
        ("tower-redlock", "once", ONCE),
        ("tower-redlock", "records", RECORDS),
    ] {
        let heading = format!("the table of {library}/src/{room}");
        let floor = |name: &str| modules.iter().position(|(module, _)| *module == name);
        let folder = root().join("crates").join(library).join("src").join(room);
        let mut checked = 0;

        for (path, source) in &sources {
            let Ok(file) = path.strip_prefix(&folder) else { continue };
            let module = file.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs");
            if ["lib", "mod"].contains(&module) {
                continue;
            }
            let own = floor(module).unwrap_or_else(|| panic!("{heading} lacks `{module}`"));
            let (_, allowed) = modules[own];
            let depth = file.iter().count() - usize::from(file.ends_with("mod.rs"));
            let absolute =
                if room.is_empty() { "crate::".into() } else { format!("crate::{room}::") };
            let mut names = imports(source, &absolute);
            if !room.is_empty() {
                names.extend(imports(source, &"super::".repeat(depth)));
            }
            for name in names {
                let is_listed = allowed == ALL_BELOW
                    || allowed.split(", ").any(|one| one.trim_matches('`') == name);
                // A name that `mod.rs` passes on counts as the module that defines it.
                let owner =
                    || modules.iter().position(|(module, _)| defines(&folder, module, name));
                let is_allowed = match floor(name) {
                    Some(other) => other == own || other > own && is_listed,
                    // `lib.rs` defines these itself. Its other names would hide the module that
                    // they come from.
                    None if room.is_empty() => {
                        ["Boundary", "BoxError", "BoxFuture"].contains(&name)
                    }
                    None => owner().is_none_or(|other| other >= own),
                };
                if !is_allowed {
                    faults.push(format!("{} imports `{name}`", path.display()));
                }
                checked += 1;
            }
        }

        assert!(checked > 10, "only {checked} imports were found for {heading}");
    }

    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// A subscriber may block, so code that the threads of the library run logs by `tasks::reporter`.
#[test]
fn only_code_that_the_application_calls_logs_directly() {
    let core = root().join("crates/redlock-core/src");
    let of_callers =
        ["config", "protocol", "redlock", "request", "telemetry/mod.rs", "tasks/reporter.rs"];
    let macros = ["event", "error", "warn", "info", "debug", "trace"]
        .map(|name| format!("tracing::{name}!"));

    let mut direct = files("rs");
    direct.retain(|(path, source)| {
        path.strip_prefix(&core)
            .is_ok_and(|file| !of_callers.iter().any(|part| file.starts_with(part)))
            && macros.iter().any(|name| source.contains(name))
    });

    let direct: Vec<_> = direct.iter().map(|(path, _)| path).collect();
    assert!(direct.is_empty(), "use the macros of `tasks::reporter` in {direct:?}");
}

/// Whether the `mod.rs` of a folder passes on this name of this module.
fn defines(folder: &Path, module: &str, name: &str) -> bool {
    let source = fs::read_to_string(folder.join("mod.rs")).unwrap();
    imports(&source, &format!("use self::{module}::")).contains(&name)
}

/// A value without a type would let a module keep something of a module above it.
#[test]
fn the_configuration_and_the_client_keep_no_value_without_a_type() {
    let core = root().join("crates/redlock-core/src");
    for (path, source) in files("rs") {
        let is_below =
            ["config", "client", "node"].iter().any(|room| path.starts_with(core.join(room)));
        assert!(
            !is_below || !code(&source).any(|line| line.contains("dyn Any")),
            "{}",
            path.display()
        );
    }
}
