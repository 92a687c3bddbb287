//! The signals that a command gets, from `redlock` itself and when its lock is lost.

use std::fs;

use redlock_tests::{Fleet, HANG, LONG_TTL, SlowClock, eventually};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use super::{
    RELEASED, Running, WAIT, answered, ended, eventually_released, in_terminal, redlock,
    started_by, with_servers,
};

/// Prints the signals that it gets, and ends at TERM. It also ends after 15 minutes, because a test
/// that fails leaves it behind.
const PRINTS_SIGNALS: &str = "trap 'echo INT' INT; trap 'echo HUP' HUP; trap 'echo TERM; exit 7' TERM; \
                              echo ready; i=0; while [ $((i+=1)) -lt 18000 ]; do sleep 0.05; done";

#[tokio::test]
async fn signals_are_passed_on_and_the_command_decides_about_its_end() {
    let fleet = Fleet::start(3).await;
    let arguments = ["run", "--wait", WAIT, "job", "--", "sh", "-c", PRINTS_SIGNALS];
    let mut running = Running::start(redlock(&fleet, &arguments));

    assert_eq!(running.line().await, "ready");

    for (signal, name) in [(Signal::INT, "INT"), (Signal::HUP, "HUP"), (Signal::TERM, "TERM")] {
        running.send(signal);
        assert_eq!(running.line().await, name);
    }
    assert_eq!(running.ended().await.code, Some(7));
    eventually_released(&fleet).await;
}

/// Prints the signals that it gets, and ends only at USR2 or after 15 minutes.
const SURVIVES_SIGNALS: &str = "for name in INT TERM HUP USR1; do trap \"echo $name\" $name; done; \
                                trap exit USR2; echo ready; i=0; \
                                while [ $((i+=1)) -lt 18000 ]; do sleep 0.05; done 2>/dev/null";

#[tokio::test]
async fn a_stop_that_arrives_twice_is_passed_on_once_and_other_signals_each_time() {
    let fleet = Fleet::start(1).await;
    let clock = SlowClock::build();
    let slow = clock.command("env");
    let arguments = ["run", "--wait", WAIT, "job", "--", "sh", "-c", SURVIVES_SIGNALS];
    let mut command = redlock(&fleet, &arguments);
    command.envs(slow.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let mut running = Running::start(command);
    assert_eq!(running.line().await, "ready");

    for (signal, name) in [(Signal::HUP, "HUP"), (Signal::USR1, "USR1")].repeat(2) {
        running.send(signal);
        assert_eq!(running.line().await, name);
    }
    for (signal, name) in [(Signal::TERM, "TERM"), (Signal::INT, "INT")] {
        running.send(signal);
        assert_eq!(running.line().await, name);
        running.send(signal);
        // Two answers show that the command would have printed the duplicate by now.
        for _ in 0..2 {
            running.send(Signal::USR1);
            assert_eq!(running.line().await, "USR1");
        }
    }

    running.send(Signal::USR2);
    assert_eq!(running.ended().await.stdout, "");
}

#[tokio::test]
async fn a_stop_that_is_repeated_for_longer_is_passed_on_again() {
    let fleet = Fleet::start(1).await;
    let script = "trap 'trap \"exit 7\" INT TERM' INT TERM; echo ready; \
                  i=0; while [ $((i+=1)) -lt 18000 ]; do sleep 0.05; done";
    for signal in [Signal::TERM, Signal::INT] {
        let arguments = ["run", "--wait", WAIT, "job", "--", "sh", "-c", script];
        let mut running = Running::start(redlock(&fleet, &arguments));
        assert_eq!(running.line().await, "ready");

        eventually(HANG, "the end of the command", async || {
            running.send(signal);
            running.child.try_wait().unwrap()
        })
        .await;

        assert_eq!(running.ended().await.code, Some(7), "{signal:?}");
    }
}

/// A script whose program outlives it. The program prints the ids of the script and of `redlock`,
/// and works until the file `$WORK` is deleted.
const OUTLIVED: &str = r#"sh -c 'trap "" INT TERM HUP USR1; echo $0 $1; i=0
    while [ -e "$WORK" ] && [ $((i+=1)) -lt 18000 ]; do sleep 0.05; done' $$ $PPID & wait"#;

/// Sends a signal that ends the script of a command with [`OUTLIVED`], and returns the exit code of
/// `redlock`.
async fn exit_code_after_the_rest_of_the_work(
    fleet: &Fleet,
    mut command: Command,
    signal: Signal,
    to_script: bool,
) -> Option<i32> {
    let work = tempfile::NamedTempFile::new().unwrap();
    command.env("WORK", work.path());
    let mut running = Running::start(command);
    let ids = running.line().await;
    let (script, parent) = ids.split_once(' ').unwrap();
    let receiver = if to_script { script } else { parent };
    kill_process(Pid::from_raw(receiver.parse().unwrap()).unwrap(), signal).unwrap();
    eventually(HANG, "the end of the script", async || {
        !fs::exists(format!("/proc/{script}")).unwrap()
    })
    .await;
    let next = answered(|| redlock(fleet, &["run", "--wait", "1s", "job", "--", "true"])).await;
    assert_eq!(next.code, Some(75), "{signal:?}: {next:?}");
    drop(work);
    let code = running.ended().await.code;
    fleet.eventually_empty(RELEASED).await;
    code
}

#[tokio::test]
async fn after_a_signal_the_lock_is_held_until_all_programs_of_a_script_have_ended() {
    let fleet = Fleet::start(1).await;
    let handles_term = format!("trap 'exit 7' TERM; {OUTLIVED}");
    for (script, signal, to_script, code) in [
        (OUTLIVED, Signal::TERM, false, 143),
        (OUTLIVED, Signal::HUP, false, 129),
        (OUTLIVED, Signal::USR1, false, 128 + Signal::USR1.as_raw()),
        (&handles_term, Signal::TERM, false, 7),
        (OUTLIVED, Signal::KILL, true, 137),
    ] {
        let command = redlock(&fleet, &["run", "--wait", WAIT, "job", "--", "sh", "-c", script]);
        let ended = exit_code_after_the_rest_of_the_work(&fleet, command, signal, to_script).await;
        assert_eq!(ended, Some(code), "{signal:?}");
    }
}

#[tokio::test]
async fn after_a_signal_in_a_terminal_the_lock_is_held_until_all_programs_of_a_script_have_ended() {
    let fleet = Fleet::start(1).await;
    let mut terminal = in_terminal(&fleet, &format!("{RUN_JOB} sh -c \"$SCRIPT\"; exit $?"));
    terminal.env("SCRIPT", OUTLIVED);
    let ended = exit_code_after_the_rest_of_the_work(&fleet, terminal, Signal::TERM, false).await;
    assert_eq!(ended, Some(143));
}

#[tokio::test]
async fn in_a_terminal_term_ends_the_program_of_a_script_but_no_other_child() {
    let fleet = Fleet::start(1).await;
    // `cat` is a child of `redlock` as well, and ends only after it.
    let job = format!("bash -c 'exec > >(cat); exec {RUN_JOB} sh -c \"$SCRIPT\"'; exit $?");
    let mut terminal = in_terminal(&fleet, &job);
    terminal.env("SCRIPT", "sleep 900 & echo $$ $PPID; wait");
    let mut running = Running::start(terminal);

    let ids = running.line().await;
    send(ids.split_once(' ').unwrap().1, Signal::TERM);

    assert_eq!(running.ended().await.code, Some(143));
}

pub(super) fn send(pid: &str, signal: Signal) {
    kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), signal).unwrap();
}

fn exists(pid: &str) -> bool {
    fs::exists(format!("/proc/{pid}")).unwrap()
}

/// The options `run` and a script that starts `$WORKER` in this way, and waits for it. The worker
/// gets the id of the script.
fn with_worker(fleet: &Fleet, run: &[&str], starter: &str, worker: &str) -> Running {
    let script = format!("{starter} sh -c \"$WORKER\" $$ & wait");
    let arguments = [&["run", "--wait", WAIT], run, &["--", "sh", "-c", &script]].concat();
    let mut command = redlock(fleet, &arguments);
    command.env("WORKER", worker);
    Running::start(command)
}

/// The lock is held until these programs have ended.
#[tokio::test]
async fn the_programs_of_an_interrupted_script_get_term_in_any_process_group() {
    let fleet = Fleet::start(1).await;
    let worker = "trap 'trap \"\" TERM; sleep 0.2; echo finished; exit' TERM; echo $0 $$; \
                  i=0; while [ $((i+=1)) -lt 18000 ]; do sleep 0.05; done";
    for starter in ["", "timeout 1h", "setsid"] {
        for is_killed in [false, true] {
            let mut running = with_worker(&fleet, &["job"], starter, worker);
            let ids = running.line().await;
            let (script, worker) = ids.split_once(' ').unwrap();

            if is_killed {
                send(script, Signal::KILL)
            } else {
                running.send(Signal::TERM)
            }
            timeout(HANG, running.child.wait()).await.expect("redlock ends").unwrap();
            assert!(!exists(worker), "`{starter}`, {is_killed}: the worker has outlived the lock");

            let ended = running.ended().await;
            let code = if is_killed { 137 } else { 143 };
            assert_eq!(ended.code, Some(code), "{ended:?}");
            assert_eq!(ended.stdout, "finished\n", "{ended:?}");
        }
    }
}

/// Prints the ids of the script and of itself, and ignores TERM.
const STUBBORN: &str = "trap '' TERM; echo $0 $$; exec sleep 900";

#[tokio::test]
async fn a_program_that_ignores_term_is_named_in_one_line_and_then_killed() {
    let fleet = Fleet::start(1).await;
    let mut running = with_worker(&fleet, &["--kill-after", "2s", "job"], "setsid", STUBBORN);
    let ids = running.line().await;
    let (script, worker) = ids.split_once(' ').unwrap();

    send(script, Signal::KILL);
    // This deadline is the claim: sooner than the default of `--kill-after`.
    let ended = timeout(std::time::Duration::from_secs(60), running.ended()).await.unwrap();

    assert_eq!(ended.code, Some(137), "{ended:?}");
    assert_eq!(ended.stderr.lines().count(), 1, "{ended:?}");
    assert!(ended.stderr.contains(&format!("(sleep {worker})")), "{ended:?}");
    fleet.eventually_empty(RELEASED).await;
}

#[tokio::test]
async fn the_end_of_the_lock_kills_programs_in_other_process_groups() {
    let fleet = Fleet::start(1).await;
    let mut running =
        with_worker(&fleet, &["--max-hold", "5s", "--kill-after", "1h", "job"], "setsid", STUBBORN);

    let ids = running.line().await;
    let ended = running.ended().await;

    let worker = ids.split_once(' ').unwrap().1;
    assert_eq!(ended.code, Some(70), "{ended:?}");
    assert_eq!(ended.stderr.lines().count(), 1, "{ended:?}");
    assert!(ended.stderr.contains(&format!("sleep {worker}")), "{ended:?}");
    assert!(!exists(worker));
}

#[tokio::test]
async fn a_command_that_ends_by_itself_leaves_its_background_programs_running() {
    let fleet = Fleet::start(1).await;
    // In its own session, so that the signal for the command does not reach it.
    let script = "trap 'exit 0' USR1; setsid sleep 900 >/dev/null 2>&1 & echo $!; wait";
    let mut running =
        Running::start(redlock(&fleet, &["run", "--wait", WAIT, "job", "--", "sh", "-c", script]));
    let daemon = running.line().await;
    let is_started =
        async || fs::read_to_string(format!("/proc/{daemon}/comm")).unwrap() == "sleep\n";

    eventually(HANG, "the daemon", is_started).await;
    running.send(Signal::USR1);

    assert_eq!(running.ended().await.code, Some(0));
    assert!(!fs::read_to_string(format!("/proc/{daemon}/stat")).unwrap().contains(") Z "));
    send(&daemon, Signal::KILL);
}

#[tokio::test]
async fn a_daemon_outlives_a_command_that_ends_with_0_after_any_signal_but_term() {
    let fleet = Fleet::start(1).await;
    let script = "trap 'exit $0' HUP INT TERM; exec 2>/dev/null; \
                  setsid sleep 900 >/dev/null & daemon=$!; \
                  (trap '' HUP; exec sleep 900 >/dev/null) & echo $daemon $!; wait";
    for (signal, code, is_kept) in [
        (Signal::HUP, "0", true),
        (Signal::INT, "0", true),
        (Signal::HUP, "3", false),
        (Signal::TERM, "0", false),
    ] {
        let arguments = ["run", "--wait", WAIT, "job", "--", "sh", "-c", script, code];
        let mut running = Running::start(redlock(&fleet, &arguments));
        let ids = running.line().await;
        let (daemon, worker) = ids.split_once(' ').unwrap();
        let is_started = |pid| fs::read(format!("/proc/{pid}/comm")).unwrap() == b"sleep\n";

        eventually(HANG, "both programs", async || is_started(daemon) && is_started(worker)).await;
        running.send(signal);
        let ended = running.ended().await;
        let runs = exists(daemon);
        if runs {
            send(daemon, Signal::KILL);
        }
        let is_named = |pid, what| {
            let mut lines = ended.stderr.lines();
            lines.any(|line| line.contains(&format!("sleep {pid}")) && line.contains(what))
        };
        let of_daemon = (runs, is_named(daemon, "without the lock"), is_named(daemon, "TERM"));

        assert_eq!(of_daemon, (is_kept, is_kept, !is_kept), "{signal:?}: {ended:?}");
        assert!(!exists(worker), "{signal:?}: {ended:?}");
        assert!(is_named(worker, "TERM"), "{signal:?}: {ended:?}");

        let lines = 1 + usize::from(is_kept);
        assert_eq!(ended.code, code.parse().ok());
        assert_eq!(ended.stderr.lines().count(), lines);
    }
}

#[tokio::test]
async fn a_daemon_that_is_still_starting_when_its_command_ends_is_kept_and_named() {
    let fleet = Fleet::start(1).await;
    let script = "trap 'setsid sleep 900 >/dev/null 2>&1 & echo $!; exit 0' HUP; echo ready; \
                  i=0; while [ $((i+=1)) -lt 18000 ]; do sleep 0.05; done 2>/dev/null";
    let mut running =
        Running::start(redlock(&fleet, &["run", "--wait", WAIT, "job", "--", "sh", "-c", script]));

    assert_eq!(running.line().await, "ready");

    running.send(Signal::HUP);
    let daemon = running.line().await;
    let ended = running.ended().await;
    assert!(exists(&daemon), "{ended:?}");

    send(&daemon, Signal::KILL);
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert_eq!(ended.stderr.lines().count(), 1, "{ended:?}");
    assert!(ended.stderr.contains(&format!(" {daemon})")), "{ended:?}");
}

#[tokio::test]
async fn a_daemon_of_a_command_that_got_no_signal_is_kept_in_silence() {
    let fleet = Fleet::start(1).await;
    let script = "setsid sleep 900 >/dev/null 2>&1 & echo $!";

    let ended = answered(|| redlock(&fleet, &["run", "job", "--", "sh", "-c", script])).await;
    let daemon = ended.stdout.trim();
    assert!(exists(daemon), "{ended:?}");

    send(daemon, Signal::KILL);
    assert_eq!(ended.code, Some(0));
    assert_eq!(ended.stderr, "");
}

/// Bash continues a script after Ctrl-C, unless the signal has ended the program in the foreground.
#[tokio::test]
async fn ctrl_c_ends_the_command_and_the_script_that_called_redlock() {
    let fleet = Fleet::start(3).await;
    let options = "--server-deadline 4s --safety plain run --wait 5m";
    let script = format!("bash -c '\"$PROGRAM\" {options} job -- sh -c \"$SCRIPT\"; echo next'");
    let mut terminal = in_terminal(&fleet, &script);
    terminal.env("SCRIPT", "echo ready; exec sleep 900");
    let mut running = Running::start(terminal);

    assert_eq!(running.line().await, "ready");

    let mut keyboard = running.child.stdin.take().unwrap();
    keyboard.write_all(b"\x03").await.unwrap();
    let ended = running.ended().await;
    assert_eq!(ended.code, Some(128 + Signal::INT.as_raw()), "{ended:?}");
    assert!(!ended.stdout.contains("next"), "{ended:?}");
}

#[tokio::test]
async fn a_signal_that_is_ignored_as_by_nohup_is_not_passed_on() {
    let fleet = Fleet::start(3).await;
    let starter = ["env", "--ignore-signal=HUP", "--default-signal=INT"];
    let run = ["--safety", "plain", "run", "--wait", WAIT, "job"];
    let arguments = [&run[..], &["--", "sh", "-c", PRINTS_SIGNALS]].concat();
    let mut running = Running::start(started_by(&starter, &fleet, &arguments));

    assert_eq!(running.line().await, "ready");

    running.send(Signal::HUP);
    for (signal, name) in [(Signal::INT, "INT"), (Signal::TERM, "TERM")] {
        running.send(signal);
        assert_eq!(running.line().await, name);
    }
    assert_eq!(running.ended().await.code, Some(7));
}

#[tokio::test]
async fn a_signal_ends_redlock_while_it_waits_for_the_key() {
    let fleet = Fleet::start(3).await;
    for server in &fleet {
        server.set_foreign("job", "of another program", LONG_TTL).await;
    }
    let arguments = ["run", "--wait", "600s", "job", "--", "true"];
    let running = Running::start(redlock(&fleet, &arguments));

    eventually(HANG, "an attempt", async || {
        fleet.commands().await.get("set").is_some_and(|calls| *calls >= 6)
    })
    .await;
    running.send(Signal::INT);

    assert_eq!(running.ended().await.code, Some(128 + Signal::INT.as_raw()));
}

#[tokio::test]
async fn a_command_whose_lock_is_lost_gets_term_and_at_the_end_of_the_lease_kill() {
    let fleet = Fleet::start(3).await;
    // The background process has the output, so `ended` also waits for its end.
    let ignores_term = "trap '' TERM; sleep 900 & echo ready; sleep 900";
    let mut runs = Vec::new();

    for (key, script) in [("a", PRINTS_SIGNALS), ("b", ignores_term)] {
        let arguments = ["run", "--wait", WAIT, key, "--", "sh", "-c", script];
        let mut run = Running::start(redlock(&fleet, &arguments));
        assert_eq!(run.line().await, "ready");
        runs.push(run);
    }

    (0..3).for_each(|server| fleet.kill(server));
    for (run, stdout) in runs.into_iter().zip(["TERM\n", ""]) {
        let lost = run.ended().await;
        assert_eq!(lost.code, Some(70), "{lost:?}");
        assert_eq!(lost.stdout, stdout, "{lost:?}");
        assert!(lost.stderr.contains("The command was stopped"), "{lost:?}");
    }
}

/// For longer than a lock lasts that is not renewed.
#[tokio::test]
async fn a_command_runs_on_through_a_flush_and_an_empty_restart_of_the_only_server() {
    let runs_on = async |loss: &str| {
        let fleet = Fleet::start(1).await;
        let script = "echo ready; sleep 25";
        let arguments = ["--max-ttl", "10s", "run", "job", "--", "sh", "-c", script];
        let mut run = Running::start(with_servers(&fleet, &arguments));
        assert_eq!(run.line().await, "ready");
        match loss {
            "flush" => fleet[0].run(&["FLUSHALL"]).await,
            _ => fleet.restart(0).await,
        }
        run.ended().await
    };
    let goes_on = async |loss| {
        let mut ended = runs_on(loss).await;
        // A machine that stands still for some seconds ends the lock as well.
        if ended.code == Some(70) {
            ended = runs_on(loss).await;
        }
        assert_eq!(ended.code, Some(0), "{loss}: {ended:?}");
    };
    tokio::join!(goes_on("flush"), goes_on("restart"));
}

#[tokio::test]
async fn a_command_is_stopped_before_the_end_of_max_hold() {
    let fleet = Fleet::start(3).await;
    let run = ["run", "--wait", WAIT, "--max-hold", "12s", "job"];
    let arguments = [&run[..], &["--", "sh", "-c", PRINTS_SIGNALS]].concat();
    let stopped = Running::start(redlock(&fleet, &arguments)).ended().await;
    assert_eq!(stopped.code, Some(70), "{stopped:?}");
    assert_eq!(stopped.stdout, "ready\nTERM\n", "{stopped:?}");
}

#[tokio::test]
async fn a_command_whose_lock_is_lost_is_stopped_although_standard_error_is_full() {
    let fleet = Fleet::start(3).await;
    let starter = ["sh", "-c", "exec \"$@\" 2>/dev/full", "sh"];
    let run = ["--safety", "plain", "run", "--wait", WAIT, "--max-hold", "12s", "job"];
    let arguments = [&run[..], &["--", "sh", "-c", PRINTS_SIGNALS]].concat();
    let lost = Running::start(started_by(&starter, &fleet, &arguments)).ended().await;

    assert_eq!(lost.code, Some(70), "{lost:?}");
    assert_eq!(lost.stdout, "ready\nTERM\n", "{lost:?}");
}

#[tokio::test]
async fn signals_without_a_fixed_meaning_are_passed_on() {
    let fleet = Fleet::start(3).await;
    let script = format!("trap 'echo USR1' USR1; trap 'echo USR2' USR2; {PRINTS_SIGNALS}");
    let arguments = ["run", "--wait", WAIT, "job", "--", "sh", "-c", &script];
    let mut running = Running::start(redlock(&fleet, &arguments));

    assert_eq!(running.line().await, "ready");

    for (signal, name) in [(Signal::USR1, "USR1"), (Signal::USR2, "USR2"), (Signal::TERM, "TERM")] {
        running.send(signal);
        assert_eq!(running.line().await, name);
    }
    assert_eq!(running.ended().await.code, Some(7));
}

#[tokio::test]
async fn a_signal_ends_a_command_that_the_system_has_stopped() {
    let fleet = Fleet::start(3).await;
    // A command that reads from a terminal in the background gets TTIN instead of STOP.
    let arguments = ["run", "--wait", WAIT, "job", "--", "sh", "-c", "echo $$; kill -STOP $$"];
    let mut running = Running::start(redlock(&fleet, &arguments));

    let stat = format!("/proc/{}/stat", running.line().await);
    eventually(HANG, "the command is stopped", async || {
        fs::read_to_string(&stat).is_ok_and(|stat| stat.contains(") T "))
    })
    .await;
    running.send(Signal::TERM);

    assert_eq!(running.ended().await.code, Some(143));
}

/// Runs a pipeline in a terminal, types Ctrl-Z and then a line. `$SCRIPT` prints the line.
async fn goes_on_after_ctrl_z(pipeline: &str, script: &str) {
    let fleet = Fleet::start(3).await;
    // The terminal can only stop a group that a shell with job control has started. `exit` keeps
    // the shell.
    let mut terminal = in_terminal(&fleet, &format!("bash -mc '{pipeline}; exit'"));
    terminal.env("SCRIPT", script);
    let mut running = Running::start(terminal);
    assert_eq!(running.line().await, "ready");
    let mut keyboard = running.child.stdin.take().unwrap();
    keyboard.write_all(b"\x1adone\n").await.unwrap();
    let ended = running.ended().await;
    assert!(ended.stdout.contains("got done"), "{ended:?}");
}

pub(super) const RUN_JOB: &str =
    r#""$PROGRAM" --server-deadline 4s --safety plain run --wait 5m --kill-after 1h job --"#;

#[tokio::test]
async fn ctrl_z_suspends_neither_redlock_nor_its_command() {
    let script = "echo ready; read -r line; echo \"got $line\"";
    goes_on_after_ctrl_z(&format!("{RUN_JOB} sh -c \"$SCRIPT\""), script).await;
}

/// The terminal stops the first program of the pipeline, and the command waits for it.
#[tokio::test]
async fn ctrl_z_suspends_no_program_of_a_pipeline_with_redlock() {
    let script = "echo ready; read -r line </dev/tty; echo \"got $line\"";
    goes_on_after_ctrl_z(&format!("sh -c \"$SCRIPT\" | {RUN_JOB} cat"), script).await;
}

#[tokio::test]
async fn a_command_that_reads_from_a_terminal_in_the_background_goes_on_after_fg() {
    let fleet = Fleet::start(3).await;
    let job = format!("{RUN_JOB} sh -c \"$SCRIPT\" & read -r line; fg; exit");
    let mut terminal = in_terminal(&fleet, &format!("bash -mc '{job}'"));
    terminal.env("SCRIPT", "echo $$ $PPID; read -r line; echo \"got $line\"");
    let mut running = Running::start(terminal);
    let ids = running.line().await;
    let (command, parent) = ids.split_once(' ').unwrap();
    let stat = |pid: &str| fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();

    eventually(HANG, "the command is stopped", async || stat(command).contains(") T ")).await;
    assert!(!stat(parent).contains(") T "), "{}", stat(parent));

    let mut keyboard = running.child.stdin.take().unwrap();
    keyboard.write_all(b"fg\ndone\n").await.unwrap();
    let ended = running.ended().await;
    assert!(ended.stdout.contains("got done"), "{ended:?}");
}

#[tokio::test]
#[ignore = "only root may start programs of other users: run by .ci/full"]
async fn a_command_of_another_user_is_reported_when_its_lock_is_lost() {
    let fleet = Fleet::start(3).await;
    // Root may send signals to all users only with this capability.
    let starter = ["setpriv", "--bounding-set=-kill"];
    let script = "exec setpriv --reuid=65534 --clear-groups sleep 30 >/dev/null 2>&1";
    let run = ["--safety", "plain", "run", "--wait", WAIT, "--max-hold", "2s", "job"];
    let arguments = [&run[..], &["--", "sh", "-c", script]].concat();

    let lost = ended(started_by(&starter, &fleet, &arguments)).await;

    assert_eq!(lost.code, Some(70), "{lost:?}");
    assert!(lost.stderr.contains("The command may still run"), "{lost:?}");
}
