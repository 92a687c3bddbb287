//! The in-memory double of a server answers like a real one.
//! `cargo run --release -p redlock-tests --bin differential -- --ops N` compares any number of
//! operations.

use redlock_tests::differential::Differential;

#[tokio::test]
async fn a_real_server_and_its_in_memory_double_give_the_same_answers() {
    let mut with_copies = 0;
    for seed in 0..8 {
        let mut differential = Differential::start(seed).await;
        differential
            .run(4_000)
            .await
            .unwrap_or_else(|difference| panic!("seed {seed}: {difference}"));
        with_copies += differential.operations_with_copies();
    }
    assert!((4_000..28_000).contains(&with_copies), "{with_copies} operations had entries");
}
