//! Links from the API docs to the manual, which is the folder `docs/` of the repository.

/// Defines the link for each page of the manual that a doc comment names by its path.
///
/// A doc comment writes the path as a link in backticks, and is followed by
/// `#[doc = manual_links!("docs/locks/keys.md")]`. The link leads to the tag of this version in the
/// `repository` of Cargo.toml.
#[doc(hidden)]
#[macro_export]
macro_rules! manual_links {
    ($($page:literal),+ $(,)?) => {
        concat!("\n", $(
            "\n[`", $page, "`]: ",
            env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/", $page,
        )+)
    };
}
