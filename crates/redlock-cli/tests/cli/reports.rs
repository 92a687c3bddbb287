//! The commands that report, as text and as JSON.

use std::time::Duration;

use redlock_core::config::Safety;
use redlock_core::locks::Released;
use redlock_core::{Config, Redlock};
use redlock_tests::{
    Fleet, HANG, LONG_TTL, Proxy, RedisServer, all_answer, clean_command, eventually,
};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::{
    DEADLINE, Running, SECRET, WAIT, answered, ended, eventually_released, in_terminal, redlock,
    with_servers,
};

async fn fleet() -> Fleet {
    Fleet::start_with(3, RedisServer::options().password(SECRET)).await
}

/// Locks that other processes hold.
async fn holder(fleet: &Fleet) -> Redlock {
    let config = Config::servers(fleet.urls()).key_prefix("").safety(Safety::Plain).label("web-1");
    let redlock = Redlock::new(config.server_deadline(DEADLINE).build().unwrap());
    all_answer(&redlock).await;
    redlock
}

#[tokio::test]
async fn inspect_shows_the_holder_and_the_answer_of_each_server() {
    let fleet = fleet().await;
    let inspect = async |format: &[&str]| {
        let arguments = [&["inspect", "job"], format].concat();
        // A majority decides, so on a busy machine one server may be late each time.
        eventually(HANG, "the answers of all servers", async || {
            let inspection = answered(|| redlock(&fleet, &arguments)).await;
            assert_eq!(inspection.code, Some(0), "{inspection:?}");
            let is_whole = !inspection.stdout.contains("no answer yet");
            if is_whole { Ok(inspection) } else { Err(inspection.stdout) }
        })
        .await
    };

    let free = inspect(&["--json"]).await.json();

    assert_eq!(free["locked"], false);
    assert_eq!(free["servers"][2]["answer"], "not held");

    let guard = holder(&fleet).await.lock("job").ttl(LONG_TTL).wait(HANG).await.unwrap();
    let locked = inspect(&["--json"]).await.json();
    assert_eq!(locked["locked"], true);
    assert_eq!(locked["holder"], "web-1");
    assert!(
        locked["free_in_ms"].as_u64().is_some_and(|left| Duration::from_millis(left) <= LONG_TTL),
        "{locked}"
    );

    let text = inspect(&[]).await.stdout;
    assert!(text.starts_with("job is locked by web-1 for another "), "{text}");
    assert_eq!(
        text.lines().filter(|line| line.contains(": held by web-1 for another ")).count(),
        3,
        "{text}"
    );
    guard.release().await;
}

#[tokio::test]
async fn release_takes_the_token_of_the_lock_or_force() {
    let fleet = fleet().await;
    let redlock_of_holder = holder(&fleet).await;
    let release = async |arguments: &[&str]| {
        answered(|| redlock(&fleet, &[&["release", "job"], arguments].concat())).await
    };

    for force in [false, true] {
        let guard = redlock_of_holder.lock("job").ttl(LONG_TTL).wait(HANG).await.unwrap();
        let other = release(&["--token", "of-an-earlier-lock"]).await;
        assert_eq!(other.code, Some(75), "{other:?}");

        let token = guard.into_token();
        let arguments = if force { ["--force", "--yes"] } else { ["--token", token.as_str()] };
        if force {
            let unconfirmed = release(&["--force"]).await;
            assert_eq!(unconfirmed.code, Some(64), "{unconfirmed:?}");
            assert!(
                unconfirmed.stderr.contains("The holder may still be working"),
                "{unconfirmed:?}"
            );
        }

        let released = release(&arguments).await;
        assert_eq!(released.code, Some(0));
        assert_eq!(released.stdout, "job is released (no key prefix)\n");
        eventually_released(&fleet).await;
    }

    let free = release(&["--force", "--yes", "--json"]).await;
    assert_eq!(free.code, Some(0), "{free:?}");
    assert_eq!(free.json()["released"].as_bool(), Some(false), "{free:?}");
}

#[tokio::test]
async fn a_release_by_force_keeps_a_lock_that_is_newer_than_its_question() {
    let fleet = fleet().await;
    let holders = holder(&fleet).await;
    let first = holders.lock("job").ttl(LONG_TTL).wait(HANG).await.unwrap();
    let release = "\"$PROGRAM\" --server-deadline 4s --safety plain release job --force";
    let mut release = Running::start(in_terminal(&fleet, release));
    assert!(release.line().await.starts_with("job is locked by web-1 "));
    assert!(release.line().await.starts_with("The holder may still be working."));
    assert!(release.line().await.starts_with("Is the holder stopped?"));

    first.release().await;
    let second = holders.lock("job").label("web-2").ttl(LONG_TTL).wait(HANG).await.unwrap();
    release.child.stdin.as_mut().unwrap().write_all(b"y\n").await.unwrap();
    let refused = release.ended().await;
    assert_eq!(refused.code, Some(75), "{refused:?}");
    assert!(refused.stdout.contains("by a lock with a different token"), "{refused:?}");
    assert_eq!(second.release().await, Released::Released);
}

#[tokio::test]
async fn a_release_by_force_stops_the_command_of_the_holder_also_over_tls() {
    let fleet = Fleet::start_with(1, RedisServer::options().password(SECRET).tls_only()).await;
    let with_authority = |arguments: &[&str]| {
        let mut command = redlock(&fleet, arguments);
        command.env("SSL_CERT_FILE", fleet[0].ca_path());
        command
    };
    // On a busy machine the first TLS connections may take too long.
    let holder = ["run", "--wait", WAIT, "job", "--", "sh", "-c", "echo locked; sleep 900"];
    let mut holder = Running::start(with_authority(&holder));

    assert_eq!(holder.line().await, "locked");

    let released = answered(|| with_authority(&["release", "job", "--force", "--yes"])).await;
    assert_eq!(released.code, Some(0), "{released:?}");
    assert_eq!(holder.ended().await.code, Some(70));
}

#[tokio::test]
async fn provision_opens_new_servers_once() {
    let fleet = fleet().await;
    for is_new in [true, false] {
        let provisioned = answered(|| with_servers(&fleet, &["provision", "--json"])).await;
        assert_eq!(provisioned.json()["provisioned"], is_new, "{provisioned:?}");
    }
}

/// The steps of `docs/operate/resharding.md#from-one-server-to-three`.
#[tokio::test]
async fn locks_move_from_one_server_to_three() {
    let old = Fleet::start(1).await;
    let new = Fleet::start(3).await;
    let redlock = |fleet: &Fleet, epoch: &str, arguments: &[&str]| {
        let mut command = with_servers(fleet, arguments);
        command.envs([
            ("REDLOCK_TTL", "10s"),
            ("REDLOCK_MAX_TTL", "10s"),
            ("REDLOCK_EPOCH", epoch),
        ]);
        command
    };
    let during = |arguments: &[&str]| {
        let mut command = redlock(&new, "1", arguments);
        command.env("REDLOCK_PREVIOUS", old[0].url());
        command
    };
    let job = ["run", "--wait", WAIT, "job", "--", "true"];

    for service in [redlock(&old, "0", &job), during(&job)] {
        let ended = ended(service).await;
        assert_eq!(ended.code, Some(0), "{ended:?}");
    }
    // A single call needs an answer of every server in time.
    eventually(HANG, "the end of the resharding", async || {
        let finished = ended(during(&["finish-resharding"])).await;
        if finished.code == Some(0) { Ok(()) } else { Err(format!("{finished:?}")) }
    })
    .await;
    let after = ended(redlock(&new, "1", &job)).await;
    assert_eq!(after.code, Some(0), "{after:?}");

    let late = ended(redlock(&old, "0", &["run", "job", "--", "true"])).await;
    assert_eq!(late.code, Some(69), "{late:?}");
    assert!(late.stderr.contains("out of date"), "{late:?}");
}

#[tokio::test]
async fn doctor_lists_servers_that_do_not_vote_first_and_ends_with_the_state_of_the_majority() {
    let fleet = fleet().await;

    for (running, code, available) in [(3, 0, true), (2, 1, true), (1, 69, false)] {
        if running < 3 {
            fleet.kill(running);
        }
        // A busy machine may need several attempts to connect.
        let report = eventually(HANG, "the expected number of votes", async || {
            let report = ended(redlock(&fleet, &["doctor", "--json"])).await;
            if report.json()["voting"] == running { Ok(report) } else { Err(report.stdout) }
        })
        .await;

        assert_eq!(report.code, Some(code), "{report:?}");
        let report = report.json();
        assert_eq!(report["available"], available, "{report}");
        let votes: Vec<bool> =
            (0..3).map(|server| report["servers"][server]["votes"].as_bool().unwrap()).collect();
        assert!(votes.is_sorted(), "{report}");
        if running < 3 {
            assert_eq!(report["servers"][0]["advice"], "Start the server, or correct its address.");
        }
    }

    let text = ended(redlock(&fleet, &["doctor"])).await.stdout;
    assert!(text.contains("role master, "), "{text}");
    assert!(
        text.ends_with(
            "1 of 3 servers vote: keys can't be locked, because that takes a majority (no key prefix)\n"
        ),
        "{text}"
    );
}

#[tokio::test]
async fn doctor_warns_of_backups_after_a_reset_of_the_statistics_and_succeeds() {
    let fleet = Fleet::start(1).await;

    assert_eq!(answered(|| with_servers(&fleet, &["provision"])).await.code, Some(0));

    fleet.reset_stats().await;
    eventually(HANG, "the warning", async || {
        let report = ended(with_servers(&fleet, &["doctor"])).await;
        let warns = report.stdout.contains("\n  Warning: A backup that connects as a replica");
        if warns && report.code == Some(0) { Ok(()) } else { Err(format!("{report:?}")) }
    })
    .await;
}

/// The connection of `doctor` is new, so `doctor` gets the locks that a service may be refused.
#[tokio::test]
async fn doctor_says_why_services_may_refuse_locks_while_a_replica_is_missing() {
    let fleet = Fleet::start(1).await;
    let replica = RedisServer::start().await;
    fleet[0].config_set("repl-diskless-sync-delay", "0").await;
    replica.follow(fleet[0].port()).await;
    assert_eq!(answered(|| with_servers(&fleet, &["provision"])).await.code, Some(0));
    let reports = async |is_missing: bool| {
        let report = ended(with_servers(&fleet, &["doctor"])).await;
        let warns = report.stdout.contains("\n  Warning: A replica is missing");
        if warns == is_missing && report.code == Some(0) {
            Ok(())
        } else {
            Err(format!("{report:?}"))
        }
    };

    eventually(HANG, "a report without the warning", async || reports(false).await).await;
    replica.kill();
    eventually(HANG, "the warning", async || reports(true).await).await;
}

/// No service is connected that would end the quarantine.
#[tokio::test]
async fn doctor_waits_until_a_restarted_server_votes_again() {
    let fleet = fleet().await;
    fleet.restart(0).await;
    let waited = ended(redlock(&fleet, &["doctor", "--wait"])).await;
    assert_eq!(waited.code, Some(0), "{waited:?}");
    assert!(waited.stdout.contains("3 of 3 servers vote"), "{waited:?}");
}

#[tokio::test]
async fn doctor_names_the_groups_without_a_majority() {
    let fleets = [Fleet::start(1).await, Fleet::start(1).await, Fleet::start(1).await];
    let [eu, us, ap] = fleets.each_ref().map(|fleet| fleet[0].url());
    let servers = format!("eu={eu};us={us};ap={ap}");

    fleets[1].kill(0);

    eventually(HANG, "the votes of the others", async || {
        let report = ended(redlock(&fleets[0], &["doctor", "--servers", &servers])).await;
        assert_eq!(report.code, Some(69), "{report:?}");
        let end = "2 of 3 servers vote: keys of us can't be locked (no key prefix)\n";
        if report.stdout.ends_with(end) { Ok(()) } else { Err(report.stdout) }
    })
    .await;
}

#[tokio::test]
async fn doctor_tells_why_servers_are_in_quarantine_and_which_configuration_they_have() {
    let fleet = Fleet::start(3).await;
    let report = async |epoch: &str, expected: &str| {
        eventually(HANG, expected, async || {
            let mut doctor = with_servers(&fleet, &["doctor"]);
            doctor.env("REDLOCK_MAX_TTL", "60s").env("REDLOCK_EPOCH", epoch);
            let report = ended(doctor).await.stdout;
            if report.matches(expected).count() == 3 { Ok(report) } else { Err(report) }
        })
        .await
    };
    // The program itself leaves no trace on the servers.
    let service = |epoch| {
        let config = Config::servers(fleet.urls())
            .key_prefix("")
            .max_ttl(Duration::from_secs(60))
            .epoch(epoch);
        Redlock::new(config.server_deadline(DEADLINE).build().unwrap())
    };
    let _first = service(1);

    let new = report("1", "quarantine it was never used").await;
    assert!(new.contains("run `redlock doctor --wait`"), "{new}");

    let _later = service(2);
    report("2", "epoch 2").await;
    report(
        "7",
        "This command has epoch 7. Set `epoch` (--epoch) to 2, the epoch that your services use.",
    )
    .await;
    let refused = report("1", "this process is out of date").await;
    assert!(refused.contains("Use both the servers and the epoch of your services."), "{refused}");
    assert!(refused.contains("epoch 2"), "{refused}");

    let mut doctor = with_servers(&fleet, &["doctor", "--json"]);
    let json = ended({
        doctor.env("REDLOCK_EPOCH", "1");
        doctor
    })
    .await
    .json();
    let facts = &json["servers"][0]["facts"];
    assert!(facts["configuration"].as_str().unwrap().contains("servers 127.0.0.1:"), "{json}");
}

#[tokio::test]
async fn doctor_compares_the_distance_of_a_server_with_its_deadline() {
    let server = RedisServer::start().await;
    let proxy = Proxy::in_front_of(&server).await;
    proxy.delay_replies(Duration::from_millis(80));
    let doctor = async |deadline: &str, votes: &str| {
        eventually(HANG, "advice on the distance", async || {
            let mut doctor = Command::from(clean_command(env!("CARGO_BIN_EXE_redlock")));
            doctor.args(["--safety", "plain", "--server-deadline", deadline, "doctor"]);
            let report = ended({
                doctor
                    .env("REDLOCK_KEY_PREFIX", "\"\"")
                    .env("REDLOCK_SERVERS", proxy.url())
                    .kill_on_drop(true);
                doctor
            });
            let report = report.await.stdout;
            let compares = report.contains("A round trip takes ")
                && report.contains("Set a longer --server-deadline")
                && report.contains(votes);
            if compares { Ok(()) } else { Err(report) }
        })
        .await;
    };

    doctor("50ms", "has 50 ms to answer").await;
    doctor("150ms", "1 of 1 servers vote").await;
}

#[tokio::test]
async fn watch_ends_with_the_reader_of_its_output() {
    let fleet = fleet().await;
    let mut watch = Running::start(redlock(&fleet, &["watch", "job"]));

    assert_eq!(watch.line().await, "job is free");

    let Running { mut child, stdout } = watch;
    drop(stdout);
    let ended = tokio::time::timeout(HANG, child.wait()).await;
    assert_eq!(ended.expect("it ends").unwrap().code(), Some(0));
}

#[tokio::test]
async fn watch_replaces_all_rows_of_a_line_that_is_longer_than_the_terminal_is_wide() {
    let fleet = fleet().await;
    let watch = "stty cols 4; exec \"$PROGRAM\" --server-deadline 4s --safety plain watch job";
    let mut watch = Running::start(in_terminal(&fleet, watch));
    assert_eq!(watch.line().await, "redlock: watching with no key prefix");
    assert_eq!(watch.line().await, "job is free");
    assert_eq!(watch.line().await, "\x1b[3F\x1b[Jjob is free");
}

#[tokio::test]
async fn completions_and_manual_pages_list_the_commands_and_options() {
    let fleet = Fleet::start(1).await;

    for (arguments, part) in [
        (&["completions", "bash"][..], "--min-hold"),
        (&["completions", "zsh"], "#compdef redlock"),
        (&["completions", "fish"], "complete -c redlock"),
        (&["man"], "redlock\\-run(1)"),
        (&["man", "run"], "\\-\\-min\\-hold"),
    ] {
        let mut command = redlock(&fleet, arguments);
        // These commands need no servers.
        command.env_remove("REDLOCK_SERVERS");
        let printed = ended(command).await;
        assert_eq!(printed.code, Some(0), "{arguments:?}: {printed:?}");
        assert!(printed.stdout.contains(part), "{arguments:?}: {printed:?}");
    }

    let unknown = ended(redlock(&fleet, &["man", "lock"])).await;
    assert_eq!(unknown.code, Some(64), "{unknown:?}");
}

#[tokio::test]
async fn a_release_by_force_keeps_the_values_of_other_programs() {
    let fleet = Fleet::start(3).await;

    for server in &fleet {
        server.set_foreign("job", "a-value", LONG_TTL).await;
    }
    let refused = ended(redlock(&fleet, &["release", "job", "--force", "--yes"])).await;
    assert_eq!(refused.code, Some(69), "{refused:?}");
    assert!(refused.stderr.contains("--token"), "{refused:?}");
    assert_eq!(fleet.total_keys().await, 3);

    let released = ended(redlock(&fleet, &["release", "job", "--token", "a-value"])).await;
    assert_eq!(released.code, Some(0), "{released:?}");
}

/// Another team may look at a server before its service uses it.
#[tokio::test]
async fn commands_that_look_leave_no_trace_on_a_server() {
    let fleet = Fleet::start(1).await;

    for command in [&["doctor"][..], &["ls"], &["inspect", "job"], &["ring", "job"]] {
        let arguments = [&["--key-prefix", "other:"], command].concat();
        let looked = ended(with_servers(&fleet, &arguments)).await;
        assert!(looked.code.is_some_and(|code| code != 64), "{command:?}: {looked:?}");
    }

    assert_eq!(fleet.total_keys().await, 0);

    let mut connection = fleet[0].connection().await;
    let keys: Vec<String> = redis::cmd("KEYS").arg("*").query_async(&mut connection).await.unwrap();
    assert!(keys.is_empty(), "{keys:?}");
}
