//! Candidates stand for election for hours while servers fail, on simulated servers in virtual
//! time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redlock_core::election::Term;
use redlock_core::testing::{Checker, Cluster, SimulatedServer};
use tokio::time::{Instant, sleep};

use super::{SECOND, TTL};

/// The terms of all candidates of one election.
#[derive(Clone)]
struct History {
    checker: Checker,
    vacant: Arc<Mutex<Vacant>>,
}

struct Vacant {
    since: Instant,
    longest: Duration,
}

/// Ends with the work of a term.
struct Leads(Arc<Mutex<Vacant>>);

impl Drop for Leads {
    fn drop(&mut self) {
        self.0.lock().since = Instant::now();
    }
}

impl History {
    fn lead(&self) -> Leads {
        let mut vacant = self.vacant.lock();
        vacant.longest = vacant.longest.max(vacant.since.elapsed());
        Leads(Arc::clone(&self.vacant))
    }

    /// Works for hours. Most terms end with a failure of the servers, and some with a resignation.
    async fn work(self, term: Term) {
        let _leads = self.lead();
        let _hold = self.checker.enter("mailer", &term);
        loop {
            sleep(SECOND * fastrand::u32(..120)).await;
            match fastrand::u32(..3) {
                0 => term.resign(),
                // The next term begins if the rest of this one is too short.
                _ => drop(term.ensure(2 * SECOND)),
            }
        }
    }
}

/// Lets servers fail every two minutes, checks the terms, and returns their number.
async fn terms_during(failures: usize) -> usize {
    const OUTAGE: Duration = Duration::from_secs(40);
    let faults: [fn(&SimulatedServer); 7] = [
        |server| server.pause(),
        |server| server.delay(SECOND / 50),
        |server| server.lose_replies(true),
        |server| server.lose_requests(true),
        |server| server.cut(),
        |server| server.restart_empty(),
        |server| server.deliver_late(SECOND * 20),
    ];
    let cluster = Cluster::new(3);
    let vacant = Vacant { since: Instant::now(), longest: Duration::ZERO };
    let history = History { checker: Checker::new(), vacant: Arc::new(Mutex::new(vacant)) };
    for _ in 0..2 {
        let history = history.clone();
        let election = cluster.redlock().election("mailer").ttl(TTL);
        tokio::spawn(election.run(move |term| history.clone().work(term)));
    }
    for _ in 0..failures {
        let failing = fastrand::usize(..3);
        if fastrand::u32(..5) == 0 {
            cluster.servers().for_each(|server| server.pause());
        } else {
            fastrand::choice(faults).unwrap()(&cluster.server(failing));
        }
        sleep(OUTAGE).await;
        cluster.heal();
        sleep(2 * OUTAGE).await;
    }
    history.checker.assert_exclusive();
    let longest = history.vacant.lock().longest;
    assert!(longest <= OUTAGE + TTL, "no process led for {longest:?}");
    history.checker.holds()
}

#[tokio::test(start_paused = true)]
async fn candidates_never_lead_together_and_one_leads_soon_after_each_failure() {
    let terms = terms_during(12).await;
    assert!(terms > 1, "{terms} terms");
}

#[tokio::test(start_paused = true)]
#[ignore = "keeps a core busy for minutes: run by .ci/full"]
async fn candidates_never_lead_together_in_two_hours_of_failures() {
    let terms = terms_during(60).await;
    assert!(terms > 20, "{terms} terms");
}
