//! Asks the operator before a step that can't be undone.

use std::io::{IsTerminal, Write, stderr, stdin};

use tokio::task::spawn_blocking;

/// Prints a question on standard error, and returns whether a person at a terminal has answered
/// yes.
pub(crate) async fn confirm(question: &str) -> bool {
    let _asked = writeln!(stderr(), "{question} [y/N]");
    // Read the answer on another thread, so that the runtime keeps running. Otherwise, connections
    // to a primary that Sentinels named would be closed during the wait.
    let answer = spawn_blocking(|| {
        let mut answer = String::new();
        let is_read = stdin().is_terminal() && stdin().read_line(&mut answer).is_ok();
        is_read && matches!(answer.trim(), "y" | "Y" | "yes")
    });
    answer.await.unwrap_or_default()
}
