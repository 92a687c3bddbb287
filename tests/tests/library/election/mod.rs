//! Leader election: one process leads at a time, and another one takes over after any failure.

mod hours;
mod real_servers;
mod roles;
mod terms;

use std::future::pending;
use std::ops::Deref;
use std::time::Duration;

use redlock_core::election::{Election, Term};
use redlock_core::{LockError, Redlock};
use redlock_tests::HANG;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

/// The default time to live.
const TTL: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);

/// The pause after a term by default: the longest one of the retry policy, and a server deadline.
const PAUSE: Duration = Duration::from_millis(3_050);

/// A term whose work waits until it is dropped.
struct Working {
    term: Term,
    dropped: oneshot::Receiver<()>,
}

impl Working {
    /// Waits until the work is dropped, and returns how long that took.
    async fn dropped(self) -> Duration {
        let start = Instant::now();
        assert!(timeout(HANG, self.dropped).await.expect("the work is dropped").is_err());
        start.elapsed()
    }
}

impl Deref for Working {
    type Target = Term;

    fn deref(&self) -> &Term {
        &self.term
    }
}

struct Candidate {
    run: JoinHandle<Result<(), LockError>>,
    terms: mpsc::UnboundedReceiver<Working>,
}

impl Candidate {
    fn of(election: Election) -> Self {
        let (sender, terms) = mpsc::unbounded_channel();
        let run = election.run(move |term| {
            let (works, dropped) = oneshot::channel();
            let _test_is_over = sender.send(Working { term, dropped });
            async move {
                let _works = works;
                pending().await
            }
        });
        Self { run: tokio::spawn(run), terms }
    }

    async fn next_term(&mut self) -> Working {
        timeout(HANG, self.terms.recv()).await.expect("another term").expect("a running election")
    }
}

fn candidate(redlock: &Redlock, label: &str) -> Candidate {
    Candidate::of(redlock.election("mailer").label(label))
}
