//! The log of a test.

use std::fs;
use std::sync::Arc;

use tempfile::NamedTempFile;
use tracing::Level;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::util::SubscriberInitExt;

use super::own_process::is_own_process;

/// The events of this thread, including those of dependencies.
///
/// `tracing` caches for the whole process whether an event is enabled. So a test that listens
/// begins with [`own_process!`](crate::own_process).
#[derive(Debug)]
pub struct Log {
    file: NamedTempFile,
    _listening: DefaultGuard,
}

impl Log {
    /// Records the events up to this level until the log is dropped.
    #[must_use]
    pub fn listen(level: Level) -> Self {
        assert!(is_own_process(), "a test that listens to the log begins with `own_process!()`");
        let file = NamedTempFile::new().unwrap();
        let events = tracing_subscriber::fmt().with_max_level(level).with_ansi(false);
        let events = events.with_writer(Arc::new(file.reopen().unwrap()));
        Self { file, _listening: events.finish().set_default() }
    }

    /// The recorded events, each in one line.
    #[must_use]
    pub fn text(&self) -> String {
        fs::read_to_string(self.file.path()).unwrap()
    }

    /// The lines with this text.
    #[must_use]
    pub fn lines(&self, event: &str) -> Vec<String> {
        self.text().lines().filter(|line| line.contains(event)).map(str::to_owned).collect()
    }
}
