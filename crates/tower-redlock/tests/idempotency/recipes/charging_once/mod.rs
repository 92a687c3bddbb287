//! The program of `docs/once/payment-service.md`.

#[cfg(all(feature = "postgres", feature = "serve", feature = "sqlite"))]
mod lagging_search;
#[cfg(all(feature = "serve", feature = "sqlite"))]
mod lookup;
#[cfg(all(feature = "serve", feature = "sqlite"))]
mod service;
mod stand_in;

use redlock_tests::assert_printed;

const GUIDE: &str = include_str!("../../../../../../docs/once/payment-service.md");

#[test]
fn the_page_on_unknown_outcomes_quotes_the_handler_of_this_program() {
    let page = include_str!("../../../../../../docs/once/unknown-outcomes.md");
    let (_, rest) = page.split_once("```rust,ignore\n").unwrap();
    let (excerpt, _) = rest.split_once("```").unwrap();

    assert_printed(GUIDE, excerpt);
}
