//! The modules of the libraries import each other as the tables of ARCHITECTURE.md say.

use std::fs;

use super::markdown::{files, root};

/// Returns the modules of a crate from top to bottom, each with the text of its column "may import".
fn table<'t>(architecture: &'t str, library: &str) -> Vec<(&'t str, &'t str)> {
    let (_, section) = architecture.split_once(&format!("### {library}\n\n")).unwrap();
    let rows = section.lines().take_while(|line| line.starts_with('|')).skip(2);
    rows.map(|row| (row.split('`').nth(1).unwrap(), row.rsplit('|').nth(1).unwrap().trim()))
        .collect()
}

/// Returns the names after `crate::` in the code of a file, without its comments and its unit tests.
fn imports(source: &str) -> Vec<&str> {
    let code = source.lines().take_while(|line| *line != "mod tests {");
    let code = code.filter(|line| !line.trim_start().starts_with("//"));
    // An exported macro has to use the public paths.
    let code = code.filter(|line| !line.contains("$crate::"));
    let paths = code.flat_map(|line| line.split("crate::").skip(1));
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
    let (sources, mut faults, mut checked) = (files("rs"), Vec::new(), 0);
    for library in ["redlock-core", "tower-redlock"] {
        let modules = table(&architecture, library);
        let floor = |name: &str| modules.iter().position(|(module, _)| *module == name);
        let folder = root().join("crates").join(library).join("src");
        for (path, source) in &sources {
            let Ok(file) = path.strip_prefix(&folder) else { continue };
            let module = file.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs");
            if module == "lib" {
                continue;
            }
            let own = floor(module).unwrap_or_else(|| panic!("the table lacks `{module}`"));
            let (_, allowed) = modules[own];
            for name in imports(source) {
                let is_listed = allowed == "all below" || allowed.contains(&format!("`{name}`"));
                let is_allowed = match floor(name) {
                    Some(other) => other == own || other > own && is_listed,
                    // `lib.rs` defines these itself. Its other names would hide the module that they come from.
                    None => ["BoxError", "BoxFuture"].contains(&name),
                };
                if !is_allowed {
                    faults.push(format!("{} imports `{name}`", path.display()));
                }
                checked += 1;
            }
        }
    }
    assert!(checked > 100, "only {checked} imports were found");
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// A subscriber may block, so code that the threads of the library run logs by `tasks::reporter`.
#[test]
fn only_code_that_the_application_calls_logs_directly() {
    let core = root().join("crates/redlock-core/src");
    let of_callers =
        ["config", "protocol", "redlock", "request", "telemetry.rs", "tasks/reporter.rs"];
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
