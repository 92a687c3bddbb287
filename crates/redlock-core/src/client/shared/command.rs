//! A command in the form in which it waits in the queue of a shared connection.

use std::sync::Arc;

use crate::client::resp::Requests;

/// The name and the arguments of a Redis command. Cloning is cheap, because clones share the bytes.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "it may have the body of a response")]
pub struct Command(Arc<Words>);

/// The name and the arguments of a command in one buffer. That saves allocations, because the write
/// of an idempotency record has about twenty arguments.
struct Words {
    bytes: Vec<u8>,
    lengths: Vec<usize>,
}

impl Command {
    /// Creates a command from a copy of its name and its arguments.
    pub fn new<'w>(words: impl Iterator<Item = &'w [u8]> + Clone) -> Self {
        let lengths: Vec<usize> = words.clone().map(<[u8]>::len).collect();
        let mut bytes = Vec::with_capacity(lengths.iter().sum());
        words.for_each(|word| bytes.extend_from_slice(word));
        Self(Arc::new(Words { bytes, lengths }))
    }

    pub(super) fn write(&self, requests: &mut Requests) {
        let mut arguments = requests.command(self.0.lengths.len());
        let mut rest = &*self.0.bytes;
        for length in &self.0.lengths {
            let word;
            (word, rest) = rest.split_at(*length);
            arguments.arg(word);
        }
    }
}
