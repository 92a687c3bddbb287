//! Compares the compiler errors for common mistakes with the recorded ones. Update them with
//! `TRYBUILD=overwrite cargo test -p redlock-messages -- --ignored`, and check that they are still
//! helpful.

#[test]
#[ignore = "the messages are those of one version of the compiler: run by .ci/full"]
fn compiler_errors_for_common_mistakes_are_as_recorded() {
    trybuild::TestCases::new().compile_fail("mistakes/*.rs");
}
