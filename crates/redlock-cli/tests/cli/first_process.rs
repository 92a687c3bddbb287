//! `redlock` as the first process of a container, which becomes the parent of all processes whose
//! parents have ended.

use std::env;
use std::os::unix::process::CommandExt;
use std::process::Command;

use redlock_tests::Fleet;
use rustix::process::{Pid, set_child_subreaper};

use super::{ended, started_by};

#[tokio::test]
async fn processes_whose_parents_have_ended_do_not_stay_in_the_list_of_processes() {
    let fleet = Fleet::start(1).await;
    let tests = env::current_exe().unwrap();
    let starter = [tests.to_str().unwrap(), "--exact", "--ignored", "--nocapture", STARTER, "--"];
    let orphan = "sh -c 'sleep 0.1 >/dev/null & echo $!'";
    let script =
        format!("orphan=$({orphan}); while [ -e /proc/$orphan ]; do sleep 0.05; done; echo gone");
    let arguments = ["--safety", "plain", "run", "job", "--", "sh", "-c", &script];

    let run = ended(started_by(&starter, &fleet, &arguments)).await;

    assert_eq!(run.code, Some(0), "{run:?}");
    assert!(run.stdout.ends_with("gone\n"), "{run:?}");
}

const STARTER: &str = "first_process::starts_redlock_as_the_parent_of_orphans";

#[test]
#[ignore = "the test above runs it in a process of its own"]
fn starts_redlock_as_the_parent_of_orphans() {
    let mut command = env::args().skip_while(|argument| argument != "--").skip(1);
    let Some(program) = command.next() else { return };
    // Containers need rights that not every machine gives. This has the same effect.
    set_child_subreaper(Some(Pid::INIT)).unwrap();
    panic!("{}", Command::new(program).args(command).exec());
}
