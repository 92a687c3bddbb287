//! Gives a forked child process its own state for its copy of a [`Redlock`](crate::Redlock).
//!
//! A forked child can't use the state of its parent: the parent's threads are missing, its
//! connections are still shared with the parent, and a mutex may have been copied while it was
//! locked. So a child process leaves that state alone, and creates its own state from the same
//! configuration.

use std::ops::Deref;
use std::process;
use std::sync::{Arc, OnceLock};

use super::nodes::nodes_of;
use crate::config::Config;
use crate::lock::context::Context;

/// Dereferences to the `Context` of the calling process, so that a forked child gets its own.
#[derive(Clone)]
pub(crate) struct ProcessContext(Arc<Contexts>);

struct Contexts {
    first: Arc<Context>,
    /// The context of a forked child. It is set only in a child of the process that uses `first`.
    of_child: OnceLock<ProcessContext>,
}

impl ProcessContext {
    pub(super) fn new(context: impl Into<Arc<Context>>) -> Self {
        Self(Arc::new(Contexts { first: context.into(), of_child: OnceLock::new() }))
    }

    #[cold]
    fn in_child(&self) -> &Arc<Context> {
        let Contexts { first, of_child } = &*self.0;
        // If the locks are in memory, or the `Redlock` is closed, keep the parent's context, which
        // rejects the child's requests. A new context in memory would be unsafe, because its locks
        // would not exclude those of the parent.
        let has_servers = first.config.all_groups().any(|group| !group.servers().is_empty());
        if !has_servers || first.closing.initialized() {
            return first;
        }
        of_child.get_or_init(|| {
            // Reseed the random number generator. Each child inherits the generator's state, so all
            // children would otherwise draw the same random ids, which have to be unique: those of
            // probes, quarantines and incarnations (a server's periods without data loss).
            fastrand::seed(fastrand::u64(..) ^ u64::from(process::id()));
            Self::new(Context::new(Config::clone(&first.config), nodes_of))
        })
    }
}

impl Deref for ProcessContext {
    type Target = Arc<Context>;

    fn deref(&self) -> &Arc<Context> {
        match self.0.first.check_process() {
            Ok(()) => &self.0.first,
            Err(_) => self.in_child(),
        }
    }
}
