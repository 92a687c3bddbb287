//! The Markdown files name tests, files and headings that exist.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The pages outside of the repository to which the docs may link. Tests have no network, so open a
/// page before you add it.
const KNOWN_PAGES: [&str; 5] = [
    "https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/",
    "https://martin.kleppmann.com/2016/02/08/how-to-do-distributed-locking.html",
    "https://semver.org/",
    "https://nexte.st",
    "https://github.com/lyokato/redlock",
];

pub(super) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// Returns the paths and texts of all files with this extension.
pub(super) fn files(extension: &str) -> Vec<(PathBuf, String)> {
    let mut folders = vec![root()];
    let mut files = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy();
            if path.is_dir() && !name.starts_with('.') && name != "target" {
                folders.push(path);
            } else if path.extension().is_some_and(|found| found == extension) {
                let text = fs::read_to_string(&path).unwrap();
                files.push((path, text));
            }
        }
    }
    files
}

/// Returns the lines outside of code blocks.
fn prose(text: &str) -> String {
    text.split("```").step_by(2).collect()
}

/// Returns the part of the URL that GitHub makes of a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    kept.chars().filter(|char| char.is_alphanumeric() || "-_".contains(*char)).collect()
}

/// Returns the targets of inline links and of definitions.
fn links(prose: &str) -> impl Iterator<Item = &str> {
    let targets = prose.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let definitions = prose.lines().filter(|line| line.starts_with('['));
    targets.chain(definitions.filter_map(|line| line.split_once("]: ").map(|(_, target)| target)))
}

/// Returns why a link leads nowhere in a repository browser.
fn fault(file: &Path, link: &str) -> Option<&'static str> {
    if link.contains("://") {
        return (!KNOWN_PAGES.contains(&link)).then_some("no known page");
    }
    let (path, heading) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { file.to_owned() } else { file.parent().unwrap().join(path) };
    if !target.exists() {
        return Some("no file");
    }
    if heading.is_empty() || target.extension().is_none_or(|extension| extension != "md") {
        return None;
    }
    let text = prose(&fs::read_to_string(target).unwrap());
    let mut headings = text.lines().filter(|line| line.starts_with('#'));
    (!headings.any(|line| anchor(line) == heading)).then_some("no heading")
}

#[test]
fn links_in_markdown_lead_to_files_and_headings() {
    let mut faults = Vec::new();
    for (file, text) in files("md") {
        let text = prose(&text);
        let broken = links(&text).filter_map(|link| Some((fault(&file, link)?, link)));
        faults.extend(broken.map(|(fault, link)| format!("{}: {fault}: {link}", file.display())));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Rustdoc resolves `[`Name`]` by itself, but a repository browser shows the brackets.
#[test]
fn references_in_markdown_are_defined_in_their_file() {
    let mut faults = Vec::new();
    for (file, text) in files("md") {
        let text = prose(&text);
        let full =
            text.split("][").skip(1).filter_map(|rest| Some(rest.split_once(']')?.0.to_owned()));
        let short = text.split("[`").skip(1).filter_map(|rest| {
            let (name, after) = rest.split_once(']')?;
            (name.ends_with('`') && !after.starts_with(['(', '[', ':'])).then(|| format!("`{name}"))
        });
        let undefined = full.chain(short).filter(|name| !text.contains(&format!("\n[{name}]: ")));
        faults.extend(undefined.map(|name| format!("{}: {name}", file.display())));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn the_tests_that_the_cases_name_exist() {
    let sources = files("rs");
    let functions = sources.iter().flat_map(|(_, text)| text.split("fn ").skip(1));
    let names: HashSet<_> = functions.filter_map(|rest| rest.split(['(', '<']).next()).collect();
    let cases = fs::read_to_string(root().join("docs/cases.md")).unwrap();

    let tables = cases.lines().filter_map(|line| line.strip_suffix(" |")?.rsplit(" | ").next());
    let tests: Vec<_> = tables.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    assert!(!tests.is_empty(), "docs/cases.md names no test");
    let missing: Vec<_> = tests.into_iter().filter(|name| !names.contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

/// Returns the name at the start of the text, and the rest.
fn split_name(text: &str) -> (&str, &str) {
    let end = text.find(|char: char| !char.is_alphanumeric() && !"-_".contains(char));
    text.split_at(end.unwrap_or(text.len()))
}

/// Rustdoc checks the module of a link such as `crate::guide::servers#downtime`, but not its
/// heading.
#[test]
fn links_from_the_libraries_to_guides_lead_to_headings() {
    let core = root().join("crates/redlock-core");
    let tower = root().join("crates/tower-redlock");
    let mut checked = 0_usize;
    let mut faults = Vec::new();

    for (file, text) in files("rs") {
        if !file.starts_with(&core) && !file.starts_with(&tower) {
            continue;
        }
        for (start, found) in text.match_indices("guide::") {
            let (before, link) = text.split_at(start);
            let (guide, rest) = split_name(link.trim_start_matches(found));
            let Some(rest) = rest.strip_prefix('#') else { continue };
            let (heading, _) = split_name(rest);
            // Both libraries have a guide `testing`, so the path decides which one is meant.
            let is_of_core = file.starts_with(&core) || before.ends_with("redlock_core::");
            let library = if is_of_core { &core } else { &tower };
            let target = format!("{guide}.md#{heading}");
            if let Some(fault) = fault(&library.join("src/guide/mod.rs"), &target) {
                faults.push(format!("{}: {fault}: guide::{guide}#{heading}", file.display()));
            }
            checked += 1;
        }
    }

    assert!(checked > 0, "no link to a heading of a guide was found");
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// A service and a job that are copied from two pages exclude each other only with the same prefix.
#[test]
fn all_pages_print_the_same_key_prefix() {
    // The last one is for a store of records, not for locks.
    let allowed = ["locks:", "{locks}:", "{records}:"];
    let mut faults = Vec::new();

    for (file, text) in files("md") {
        for setting in ["key_prefix(\"", "key_prefix = \"", "REDLOCK_KEY_PREFIX="] {
            let rests = text.split(setting).skip(1);
            let values = rests.filter_map(|rest| rest.split(['"', '`', ' ', '\n']).next());
            let others = values.filter(|value| value.ends_with(':') && !allowed.contains(value));
            faults.extend(others.map(|prefix| format!("{}: {prefix}", file.display())));
        }
    }

    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
