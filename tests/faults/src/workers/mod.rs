//! Queue workers that charge each invoice through `Once`, and the check of their charges.

mod backend;
mod worker;

pub(crate) use backend::Queue;
pub(crate) use worker::work;
