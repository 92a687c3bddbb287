//! The commands that servers receive, and their replies.

mod batches;
mod compare_and_delete;
mod differential;
