//! `redlock watch`: shows who holds keys, and refreshes the output until Ctrl-C.

use std::io::{self, IsTerminal, Write, stdout};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use redlock_core::status::{Inspection, ServerReport};
use redlock_core::{ErrorKind, LockError, Redlock};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::termios::tcgetwinsize;
use tokio::signal::ctrl_c;
use tokio::time::sleep;

use crate::failure::{Failure, OS_ERROR};
use crate::inspect::{describe, holder, inspect, slots};
use crate::quarantine::is_quarantined;
use crate::report::{print, printable};

const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// Shows the holders until Ctrl-C.
pub(crate) async fn watch(keys: &[String], redlock: &Redlock) -> Result<u8, Failure> {
    tokio::select! {
        ended = refresh(keys, redlock) => ended.map(|()| 0),
        interrupted = ctrl_c() => match interrupted {
            Ok(()) => Ok(0),
            Err(error) => Err(Failure::new(OS_ERROR, format!("can't wait for Ctrl-C: {error}"))),
        },
    }
}

/// Prints the state of the keys again and again, until the reader has closed the output.
async fn refresh(keys: &[String], redlock: &Redlock) -> Result<(), Failure> {
    let is_terminal = stdout().is_terminal();
    let mut shown: Vec<String> = Vec::new();
    loop {
        // Only four keys are inspected at a time. A free key has about a thousand possible slots.
        // Inspecting the key reads all of them, and too many commands at once would be refused.
        let lines = stream::iter(keys).map(|key| line(key, redlock, is_terminal)).buffered(4);
        let lines: Vec<String> = lines.try_collect().await?;
        print(|out| {
            if is_terminal {
                redraw(out, &lines, &shown)
            } else {
                print_changes(out, &lines, &shown)
            }
        })?;
        if is_closed() {
            return Ok(());
        }
        shown = lines;
        sleep(REFRESH_INTERVAL).await;
    }
}

/// Whether the reader has closed the output. A failed write would show this too, but nothing is
/// written while the locks stay the same.
fn is_closed() -> bool {
    let out = stdout();
    let mut polled = [PollFd::new(&out, PollFlags::empty())];
    poll(&mut polled, Some(&Timespec::default())).is_ok()
        && polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
}

/// Describes the state of a key. The remaining time changes at every refresh, so it is shown only
/// in a terminal.
async fn line(key: &str, redlock: &Redlock, with_time: bool) -> Result<String, LockError> {
    match inspect(key, redlock).await {
        Ok(inspection) if with_time || !inspection.held => {
            let slots = slots(key, &inspection, redlock).await;
            let is_free = !inspection.held && slots.is_empty();
            let doubt = if is_free && may_have_forgotten(&inspection, redlock).await {
                ", unless the servers have forgotten its lock: they are in quarantine"
            } else {
                ""
            };
            Ok(describe(key, &inspection, &slots) + doubt)
        }
        Ok(inspection) => Ok(format!("{} is locked by {}", printable(key), holder(&inspection))),
        Err(error) if error.kind() == ErrorKind::Unavailable && error.servers().len() == 1 => {
            Ok(format!("{}: the lock server does not answer", printable(key)))
        }
        Err(error) if error.kind() == ErrorKind::Unavailable => {
            Ok(format!("{}: no majority of the lock servers answers", printable(key)))
        }
        Err(error) => Err(error),
    }
}

/// Whether a majority of the servers of a key is in quarantine.
async fn may_have_forgotten(inspection: &Inspection, redlock: &Redlock) -> bool {
    let servers = redlock.health().await.into_iter().flatten().flat_map(|group| group.servers);
    let has_key =
        |server: &ServerReport| inspection.servers.iter().any(|one| one.server == server.server);
    servers.filter(is_quarantined).filter(has_key).count() > inspection.servers.len() / 2
}

/// Replaces the lines that are on the screen.
fn redraw(out: &mut dyn Write, lines: &[String], shown: &[String]) -> io::Result<()> {
    // Some terminals report no width.
    let width = tcgetwinsize(stdout()).map_or(0, |size| usize::from(size.ws_col));
    let width = if width == 0 { usize::MAX } else { width };
    let rows = |line: &String| line.chars().count().div_ceil(width);
    let on_screen: usize = shown.iter().map(rows).sum();
    if on_screen > 0 {
        // Moves the cursor up to the first line, and clears the screen below it.
        write!(out, "\x1b[{on_screen}F\x1b[J")?;
    }
    lines.iter().try_for_each(|line| writeln!(out, "{line}"))
}

fn print_changes(out: &mut dyn Write, lines: &[String], previous: &[String]) -> io::Result<()> {
    let changed = lines.iter().enumerate().filter(|(key, line)| previous.get(*key) != Some(*line));
    changed.map(|(_, line)| line).try_for_each(|line| writeln!(out, "{line}"))
}
