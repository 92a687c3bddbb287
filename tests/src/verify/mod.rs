//! Programs that search for violations of the guarantees, and the checkers that judge them.
//!
//! The [`checker`] judges mutual exclusion and fencing tokens in a recorded history. It shares no
//! code with the crates under test. The other modules produce such histories, or search for
//! violations themselves.

pub mod checker;
pub mod differential;
pub mod progress;
pub mod simulation;
