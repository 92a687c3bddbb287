//! Checks that a recipe of the manual is the code that a test runs.

const BEGIN: &str = "// The recipe begins.";
const END: &str = "// The recipe ends.";

/// Panics unless a code block of `page` shows the recipe in `tested`.
///
/// - `page` is Markdown, or Rust source with doc comments. Lines that rustdoc hides don't count.
/// - `tested` is Rust source. Each part between the lines `// The recipe begins.` and
///   `// The recipe ends.` is a recipe. Without these lines, the whole text is one.
///
/// The layout may differ, because the book's column is narrower than our source files.
#[track_caller]
pub fn assert_printed(page: &str, tested: &str) {
    if let Err(difference) = compare(page, tested) {
        panic!("{difference}");
    }
}

fn compare(page: &str, tested: &str) -> Result<(), String> {
    let blocks = code_blocks(page);
    // A recipe begins at the start of a line.
    let rests = blocks.iter().flat_map(|block| (0..block.len()).map(|start| &block[start..]));
    let rests: Vec<_> = rests.map(without_layout).collect();
    let tested: Vec<_> = tested.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    for recipe in recipes(&tested)? {
        if recipe.is_empty() {
            return Err("the tested recipe is empty".into());
        }
        let is_printed = |lines: &[&str]| {
            let code = without_layout(lines);
            rests.iter().any(|rest| rest.starts_with(code.trim_end_matches(',')))
        };
        if !is_printed(recipe) {
            let equal = (0..recipe.len()).rfind(|end| is_printed(&recipe[..*end]));
            let line = recipe[equal.unwrap_or(0)];
            return Err(format!("the page differs from the tested recipe at `{line}`"));
        }
    }
    Ok(())
}

/// Joins the lines without what rustfmt changes when it wraps them: white space, trailing commas,
/// and the markers of a comment's further lines.
fn without_layout(lines: &[&str]) -> String {
    let mut code = String::new();
    let mut is_in_comment = false;
    for line in lines {
        let is_comment = line.starts_with("//");
        // The end of a comment is kept, so that code which is commented out differs.
        if is_in_comment && !is_comment {
            code.push('\n');
        }
        let text = if is_in_comment && is_comment { line.trim_start_matches('/') } else { line };
        code.extend(text.split_whitespace());
        is_in_comment = is_comment;
    }
    code.replace(",)", ")").replace(",]", "]").replace(",}", "}").replace(",>", ">")
}

fn recipes<'a>(lines: &'a [&'a str]) -> Result<Vec<&'a [&'a str]>, String> {
    if !lines.contains(&BEGIN) {
        return Ok(vec![lines]);
    }
    let parts = lines.split(|line| *line == BEGIN).skip(1);
    let ended = parts.map(|part| Some(&part[..part.iter().position(|line| *line == END)?]));
    ended.collect::<Option<_>>().ok_or_else(|| format!("a recipe lacks the line `{END}`"))
}

/// Returns the lines that a reader sees in each code block.
fn code_blocks(page: &str) -> Vec<Vec<&str>> {
    let mut blocks = Vec::new();
    // The comment marker of the open block, and its lines.
    let mut open: Option<(&str, Vec<&str>)> = None;
    for line in page.lines().map(str::trim) {
        // A fence that depends on a feature has one such line for each case.
        if line.starts_with("#[cfg_attr(") && line.contains("doc = \"```") {
            open = Some(("///", Vec::new()));
        } else if let Some((marker, block)) = &mut open {
            let line = line.trim_prefix(*marker).trim();
            if line == "```" {
                blocks.extend(open.take().map(|(_, block)| block));
            } else if !(line.is_empty() || line == "#" || line.starts_with("# ")) {
                block.push(line);
            }
        } else if let Some((marker, _)) = line.split_once("```")
            && ["", "///", "//!"].contains(&marker.trim())
        {
            open = Some((marker.trim(), Vec::new()));
        }
    }
    blocks
}

#[cfg(test)]
mod tests {
    use super::{BEGIN, END, compare};

    #[test]
    fn a_recipe_is_found_in_markdown_and_in_doc_comments() {
        let recipe = "/// Docs.\na();\n    b();";
        for page in [
            "Text\n```rust\nuse c;\n/// Docs.\na();\n\nb();\n```",
            "    /// ```\n    /// /// Docs.\n    /// a();\n    /// # c();\n    /// b();\n    /// ```",
            "//! ```\n//! /// Docs.\n//! a();\n//!\n//! b();\n//! ```",
            "#[cfg_attr(x, doc = \"```\")]\n#[cfg_attr(not(x), doc = \"```ignore\")]\n/// /// Docs.\n/// a();\n/// b();\n/// ```",
        ] {
            assert_eq!(compare(page, recipe), Ok(()));
            assert_eq!(compare(page, &format!("x();\n{BEGIN}\n{recipe}\n{END}\ny();")), Ok(()));
        }
    }

    #[test]
    fn a_recipe_may_be_wrapped_but_not_commented_out() {
        let recipe = "// One two.\nlet x = a(b, c).d();";
        let wrapped = "```\n// One\n// two.\nlet x = a(\n    b,\n    c,\n)\n.d();\n```";
        let commented_out = "```\n// One two.\n// let x = a(b, c).d();\n```";

        assert_eq!(compare(wrapped, recipe), Ok(()));
        assert!(compare(commented_out, recipe).is_err());
        assert!(compare("```\n// a();\n// b();\n```", "a();\nb();").is_err());
        assert!(compare("```\nlet _ = a();\n```", "a();").is_err());
    }

    #[test]
    fn a_recipe_that_is_empty_changed_hidden_or_outside_of_one_block_is_refused() {
        let page = "text();\n```\na();\nb();\n# hidden();\nc();\n```\ntext();\n```\nd();\n```";
        for tested in [
            "",
            "a();\nc();",
            "c();\nd();",
            "hidden();",
            "text();",
            &format!("{BEGIN}\n{END}"),
            &format!("{BEGIN}\na();"),
            &format!("{BEGIN}\na();\n{END}\n{BEGIN}\ne();\n{END}"),
        ] {
            assert!(compare(page, tested).is_err(), "{tested}");
        }
    }
}
