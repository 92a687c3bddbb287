//! The public API of the published crates, item by item.
//!
//! Every change needs a decision: check the difference, describe it in the CHANGELOG, and update
//! the listing with `UPDATE_EXPECT=1 scripts/test --test project public_api -- --ignored`.

use expect_test::{ExpectFile, expect_file};
use redlock_core::{Config, FencingToken, Guard, Key, Lease, LockError, Redlock, Token};
use tower_redlock::{LockScope, RedlockLayer};

/// The public items of a crate, one per line. Automatic and derived trait implementations are left
/// out.
fn public_api(name: &str) -> String {
    let workspace = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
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

#[test]
fn public_types_can_be_shared_between_threads() {
    fn is_shared<T: Send + Sync>() {}

    is_shared::<Redlock>();
    is_shared::<Guard>();
    is_shared::<Lease>();
    is_shared::<Config>();
    is_shared::<LockError>();
    is_shared::<Key>();
    is_shared::<Token>();
    is_shared::<FencingToken>();
    is_shared::<RedlockLayer>();
    is_shared::<LockScope>();
}
