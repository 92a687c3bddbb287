//! Any replies to `CLUSTER NODES` can be counted, and a confirmed owner stands in one of them.
#![no_main]

use libfuzzer_sys::fuzz_target;
use redlock_core::internals::fuzzing;

fuzz_target!(|text: &str| {
    // Plain text with `|` between the replies, so that the lines of the dictionary stay whole.
    let replies = text.split('|').take(8).enumerate();
    let replies: Vec<(bool, &str)> =
        replies.map(|(number, reply)| (number % 2 == 0, reply)).collect();
    for has_tls in [false, true] {
        if let Some(owner) = fuzzing::cluster_nodes(&replies, 1, has_tls) {
            let mut ids = replies.iter().flat_map(|(_, reply)| reply.lines());
            assert!(ids.any(|line| line.split_whitespace().next() == Some(&owner)), "{owner}");
        }
    }
});
