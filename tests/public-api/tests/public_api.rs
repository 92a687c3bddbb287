//! The public API of the published crates, item by item.
//!
//! Every change needs a decision: check the difference, describe it in the CHANGELOG, and update
//! the listing with `UPDATE_EXPECT=1 scripts/test --test public_api -- --ignored`.
#![allow(clippy::unwrap_used)]

use expect_test::{ExpectFile, expect_file};

/// The public items of a crate, one per line. Automatic and derived trait implementations are left
/// out.
fn public_api(name: &str) -> String {
    let workspace = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let json = rustdoc_json::Builder::default()
        .manifest_path(format!("{workspace}/crates/{name}/Cargo.toml"))
        .all_features(true)
        .target_dir(format!("{workspace}/target/public-api"))
        .quiet(true)
        // The JSON output of rustdoc is unstable.
        .env("RUSTC_BOOTSTRAP", "1")
        .build()
        .unwrap();
    let items = public_api::Builder::from_rustdoc_json(json).omit_blanket_impls(true);
    let items = items.omit_auto_trait_impls(true).omit_auto_derived_impls(true);
    items.build().unwrap().to_string()
}

fn assert_matches(name: &str, listing: &ExpectFile) {
    let api = public_api(name);
    for line in api.lines().filter(|line| line.contains("redis::") || line.contains("bb8::")) {
        assert!(
            line.contains("bb8::api::Pool<M>"),
            "only pools are those of the application: {line}"
        );
    }
    listing.assert_eq(&api);
}

#[test]
#[ignore = "the listing depends on the version of rustdoc: run by .ci/run"]
fn the_public_api_of_redlock_core_matches_its_listing() {
    assert_matches("redlock-core", &expect_file!["../../../crates/redlock-core/public-api.txt"]);
}

#[test]
#[ignore = "the listing depends on the version of rustdoc: run by .ci/run"]
fn the_public_api_of_tower_redlock_matches_its_listing() {
    assert_matches("tower-redlock", &expect_file!["../../../crates/tower-redlock/public-api.txt"]);
}

#[test]
#[ignore = "the listing depends on the version of rustdoc: run by .ci/run"]
fn the_public_api_of_tower_redlock_test_matches_its_listing() {
    let listing = expect_file!["../../../crates/tower-redlock-test/public-api.txt"];
    assert_matches("tower-redlock-test", &listing);
}
