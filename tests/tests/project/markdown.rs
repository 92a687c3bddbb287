//! Links lead to files and headings that exist, and each page of the manual is listed and tested.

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

/// Returns the paths and texts of the shell scripts, which have no extension.
fn scripts() -> Vec<(PathBuf, String)> {
    let mut scripts = Vec::new();
    for folder in ["scripts", ".ci"] {
        for entry in fs::read_dir(root().join(folder)).unwrap() {
            let path = entry.unwrap().path();
            let text = fs::read_to_string(&path).unwrap();
            scripts.push((path, text));
        }
    }
    scripts
}

/// Returns each path of a page of the manual in the text, with its heading if it has one.
fn named_pages(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|char: char| !char.is_alphanumeric() && !"/-_.#".contains(char));
    let paths = words.filter_map(|word| Some(&word[word.find("docs/")?..]));
    paths.map(|path| path.trim_end_matches('.')).filter(|path| path.contains(".md"))
}

/// Comments, messages and the API docs name pages by their paths, which no compiler checks.
#[test]
fn paths_of_the_manual_in_other_files_lead_to_pages_and_headings() {
    let mut sources = [files("rs"), files("lua"), files("conf"), scripts()].concat();
    sources.retain(|(file, _)| !file.starts_with(root().join("tests/data")));
    let readme = root().join("README.md");
    let mut checked = 0_usize;
    let mut faults = Vec::new();

    for (file, text) in &sources {
        for path in named_pages(text) {
            if let Some(fault) = fault(&readme, path) {
                faults.push(format!("{}: {fault}: {path}", file.display()));
            }
            checked += 1;
        }
    }

    assert!(checked > 0, "no path of a page was found");
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Returns the texts of the manual's pages, with their paths relative to its folder.
fn pages() -> Vec<(String, String)> {
    let folder = root().join("docs");
    let mut pages = Vec::new();
    for (file, text) in files("md") {
        if let Ok(page) = file.strip_prefix(&folder) {
            pages.push((page.display().to_string(), text));
        }
    }
    pages
}

/// mdBook silently leaves out a page that the summary does not list.
#[test]
fn each_page_of_the_manual_is_in_the_summary() {
    let summary = fs::read_to_string(root().join("docs/SUMMARY.md")).unwrap();

    for (page, _) in pages() {
        let is_listed = links(&summary).any(|link| link == page);
        assert!(is_listed || page == "SUMMARY.md", "add {page} to docs/SUMMARY.md");
    }
}

#[test]
fn each_page_of_the_manual_with_a_rust_example_is_a_doctest() {
    let doctests = fs::read_to_string(root().join("tests/src/manual.rs")).unwrap();
    let is_compiled = |line: &str| line.trim().starts_with("```rust") && !line.contains("ignore");

    for (page, text) in pages() {
        if text.lines().any(is_compiled) {
            assert!(doctests.contains(&page), "add {page} to tests/src/manual.rs");
        }
    }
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
