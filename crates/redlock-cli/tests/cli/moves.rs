//! What the commands tell an operator if servers fail while a group is added.

use std::fs;
use std::time::Duration;

use redlock_core::{Config, Redlock};
use redlock_tests::{Fleet, HANG, RedisServer, all_vote, clean_command, eventually, provision};
use tokio::process::Command;

use self::Settings::{Moving, New, Old};
use super::{Ended, answered, ended};

const GUIDE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operate/resharding.md");

/// The length of a quarantine and of step 4. Tests have to act within both, even on a busy machine.
const MAX_TTL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
enum Settings {
    Old,
    Moving,
    New,
}

/// The group `west` joins `north` and `south`, which have one server each.
struct Move {
    old: Fleet,
    west: Fleet,
    safety: &'static str,
}

impl Move {
    async fn before_step_2(new_servers: usize, safety: &'static str) -> Self {
        let old = Fleet::start(2).await;
        let west = Fleet::start(new_servers).await;
        let this = Self { old, west, safety };
        assert_ne!(this.config(New).group_of("first-contact").unwrap(), "west");

        let service = Redlock::new(this.config(Old));
        provision(&service).await;
        all_vote(&service).await;
        service.shutdown(HANG).await;
        this
    }

    async fn before_step_4(new_servers: usize) -> Self {
        let this = Self::before_step_2(new_servers, "guarded").await;
        this.serve_until_all_vote(Moving).await;
        this
    }

    fn variables(&self, settings: Settings) -> Vec<(&'static str, String)> {
        let old = format!("north={};south={}", self.old[0].url(), self.old[1].url());
        let new = format!("{old};west={}", self.west.urls().join(","));
        let epoch = ("REDLOCK_EPOCH", "1".into());
        let mut variables = match settings {
            Old => vec![("REDLOCK_SERVERS", old)],
            Moving => vec![("REDLOCK_SERVERS", new), ("REDLOCK_PREVIOUS", old), epoch],
            New => vec![("REDLOCK_SERVERS", new), epoch],
        };
        variables.extend([
            ("REDLOCK_KEY_PREFIX", "\"\"".into()),
            ("REDLOCK_SAFETY", self.safety.into()),
            ("REDLOCK_MAX_TTL", format!("{MAX_TTL:?}")),
            ("REDLOCK_SERVER_DEADLINE", "4s".into()),
        ]);
        variables
    }

    fn config(&self, settings: Settings) -> Config {
        Config::from_vars(self.variables(settings)).unwrap().build().unwrap()
    }

    fn redlock(&self, settings: Settings, arguments: &str) -> Command {
        let mut command = Command::from(clean_command(env!("CARGO_BIN_EXE_redlock")));
        command.envs(self.variables(settings)).args(arguments.split_whitespace());
        command.kill_on_drop(true);
        command
    }

    async fn serve_until_all_vote(&self, settings: Settings) {
        let service = Redlock::new(self.config(settings));
        all_vote(&service).await;
        service.shutdown(HANG).await;
    }

    /// Runs the commands that the guide prints in step 2, and returns the end of the last one.
    async fn step_2(&self) -> Ended {
        let guide = fs::read_to_string(GUIDE).unwrap();
        let (_, rest) = guide.split_once("\n2. ").unwrap();
        let (step, _) = rest.split_once("\n3. ").unwrap();
        let mut commands = step.split('`').filter_map(|code| code.strip_prefix("redlock "));
        let last = commands.next_back().unwrap();
        for arguments in commands {
            self.succeeds(Moving, arguments).await;
        }
        ended(self.redlock(Moving, last)).await
    }

    async fn succeeds(&self, settings: Settings, arguments: &str) {
        let ran = answered(|| self.redlock(settings, arguments)).await;
        assert_eq!(ran.code, Some(0), "{arguments}: {ran:?}");
    }

    /// Repeats `doctor` until its report has this text so many times. It has to fail each time.
    async fn doctor_fails(&self, settings: Settings, text: &str, times: usize) {
        eventually(HANG, text, async || {
            let report = ended(self.redlock(settings, "doctor")).await;
            assert_eq!(report.code, Some(69), "{report:?}");
            if report.stdout.matches(text).count() == times { Ok(()) } else { Err(report.stdout) }
        })
        .await;
    }

    /// Restarts servers without their data. A process with these settings begins their quarantines,
    /// and ends before they do.
    async fn lose_data(&self, servers: &[&RedisServer], settings: Settings) {
        for server in servers {
            server.restart().await;
        }
        let service = Redlock::new(self.config(settings));
        for server in servers {
            eventually(HANG, "the server record", async || {
                let _quarantined = service.health().await;
                has_new_epoch(server).await
            })
            .await;
        }
        service.shutdown(HANG).await;
    }
}

async fn has_new_epoch(server: &RedisServer) -> bool {
    server.try_run("HGET {redlock}:node epoch").await == Ok(Some(1))
}

#[track_caller]
fn assert_advises_to_repeat(failed: &Ended) {
    assert_eq!(failed.code, Some(69), "{failed:?}");
    assert!(failed.stderr.contains("may already refuse the old settings"), "{failed:?}");
    assert!(failed.stderr.contains("repeat this command"), "{failed:?}");
}

#[tokio::test]
async fn step_2_fails_in_either_mode_while_the_added_group_is_down() {
    let fails = async |safety| {
        let moving = Move::before_step_2(1, safety).await;
        moving.west.kill(0);

        let step = moving.step_2().await;

        assert_eq!(step.code, Some(69), "{step:?}");
        assert!(step.stdout.contains("west can't be locked"), "{step:?}");
    };
    tokio::join!(fails("guarded"), fails("plain"));
}

#[tokio::test]
async fn step_2_exits_with_1_while_a_minority_of_the_added_group_is_down() {
    let moving = Move::before_step_2(3, "guarded").await;
    moving.west.kill(0);

    let step = moving.step_2().await;

    assert_eq!(step.code, Some(1), "{step:?}");
}

#[tokio::test]
async fn after_step_2_the_added_group_votes_and_refuses_a_process_without_previous() {
    let moving = Move::before_step_2(3, "guarded").await;

    let step = moving.step_2().await;

    assert_eq!(step.code, Some(0), "{step:?}");
    for server in moving.west.iter() {
        let incarnation: String = server.try_run("HGET {redlock}:node id").await.unwrap();
        assert_ne!(incarnation, "", "the server is still in quarantine");
    }
    moving.doctor_fails(New, "Set `previous` (REDLOCK_PREVIOUS) as in your services.", 5).await;
    moving.succeeds(Old, "run job -- true").await;
}

#[tokio::test]
async fn the_old_settings_still_work_if_step_4_fails_before_its_first_change() {
    let moving = Move::before_step_4(1).await;
    moving.west.kill(0);

    let failed = ended(moving.redlock(Moving, "finish-resharding")).await;

    assert_advises_to_repeat(&failed);
    moving.succeeds(Old, "doctor").await;
    moving.succeeds(Old, "run job -- true").await;
}

#[tokio::test]
async fn step_4_warns_of_the_old_settings_and_can_be_repeated_if_it_fails_after_a_change() {
    let is_repeated = async |fault: fn(&RedisServer)| {
        let moving = Move::before_step_4(1).await;
        let server = &moving.west[0];
        let step = eventually(HANG, "a step that meets the fault", async || {
            let step = ended(moving.redlock(Moving, "finish-resharding")).await;
            if server.is_running() { Err(step.stderr) } else { Ok(step) }
        });
        let failure = async {
            eventually(HANG, "the changes", async || has_new_epoch(&moving.old[1]).await).await;
            fault(server);
        };

        let (failed, ()) = tokio::join!(step, failure);

        assert_advises_to_repeat(&failed);
        moving.doctor_fails(Old, "the epoch of your services", 2).await;
        // This run fails its first check, although the old settings are refused.
        assert_advises_to_repeat(&ended(moving.redlock(Moving, "finish-resharding")).await);

        server.restart().await;
        moving.succeeds(Moving, "finish-resharding").await;
        moving.succeeds(New, "doctor").await;
    };
    tokio::join!(is_repeated(RedisServer::kill), is_repeated(RedisServer::pause));
}

#[tokio::test]
async fn doctor_fails_in_step_5_while_only_a_process_with_previous_can_end_a_quarantine() {
    let fails = async |servers| {
        let moving = Move::before_step_4(servers).await;
        moving.succeeds(Moving, "finish-resharding").await;

        moving.lose_data(&Vec::from_iter(moving.west.iter()), Moving).await;

        moving.doctor_fails(New, "start a process that has `previous`", servers).await;
        moving.succeeds(Moving, "doctor").await;

        moving.serve_until_all_vote(Moving).await;
        moving.serve_until_all_vote(New).await;
    };
    tokio::join!(fails(1), fails(3));
}

#[tokio::test]
async fn doctor_fails_with_the_old_settings_if_they_can_not_end_a_quarantine() {
    let moving = Move::before_step_4(1).await;

    moving.lose_data(&[&moving.old[0]], Moving).await;

    moving.doctor_fails(Old, "start a process that has `previous`", 1).await;
}

#[tokio::test]
async fn doctor_succeeds_in_step_5_if_only_a_minority_in_quarantine_knows_of_the_move() {
    let moving = Move::before_step_4(3).await;
    moving.succeeds(Moving, "finish-resharding").await;

    moving.west.kill(1);
    moving.west.kill(2);
    moving.lose_data(&[&moving.west[0]], Moving).await;
    moving.lose_data(&[&moving.west[1], &moving.west[2]], New).await;

    moving.succeeds(New, "doctor").await;
    moving.serve_until_all_vote(New).await;
}

#[tokio::test]
async fn ls_names_the_group_that_is_down() {
    let moving = Move::before_step_2(3, "plain").await;
    moving.west.iter().for_each(RedisServer::kill);

    let error = eventually(HANG, "the answers of the other groups", async || {
        let error = ended(moving.redlock(Moving, "ls")).await.stderr;
        if error.contains("0 of 3") { Ok(error) } else { Err(error) }
    })
    .await;

    assert!(error.contains("0 of 3 servers of group west returned their keys"), "{error}");
}
