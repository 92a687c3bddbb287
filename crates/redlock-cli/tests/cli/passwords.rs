//! `deploy/redis` has no password that works, and the file of Compose has the same permissions.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use redlock_tests::{HANG, clean_command, eventually};
use tokio::process::{Child, Command};

const README: &str = include_str!("../../../../deploy/README.md");
const SHIPPED: &str = include_str!("../../../../deploy/redis/users.acl");
const OF_COMPOSE: &str = include_str!("../../../../deploy/docker/users.acl");
const GUIDE: &str = include_str!("../../../../docs/operate/security.md");

/// Starts a server on a socket in `folder`. The test kit would not read the users from a file.
fn start(folder: &Path, users: &str) -> Child {
    fs::write(folder.join("users.acl"), users).unwrap();
    let mut server = Command::from(clean_command("redis-server"));
    server.args(["--port", "0", "--unixsocket", "socket", "--aclfile", "users.acl", "--save", ""]);
    server.current_dir(folder).stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap()
}

/// Waits until the server has ended or answers, and returns whether it answers.
async fn has_started(server: &mut Child, folder: &Path) -> bool {
    eventually(HANG, "the server to answer or to end", async || {
        if server.try_wait().unwrap().is_some() {
            return Some(false);
        }
        ping(folder, "nobody", "").await.contains("NOAUTH").then_some(true)
    })
    .await
}

async fn ping(folder: &Path, user: &str, password: &str) -> String {
    let mut client = Command::from(clean_command("redis-cli"));
    client.args(["-s", "socket", "--user", user, "--pass", password, "ping"]).current_dir(folder);
    String::from_utf8(client.output().await.unwrap().stdout).unwrap()
}

/// Returns the password of a user, and the permissions after it.
fn user<'u>(users: &'u str, name: &str) -> (&'u str, &'u str) {
    let line = users.lines().find_map(|line| line.strip_prefix(&format!("user {name} on ")));
    line.unwrap().split_once(' ').unwrap()
}

#[tokio::test]
async fn redis_does_not_start_until_both_passwords_and_the_prefix_are_filled_in() {
    let values =
        [("#OPERATOR_PASSWORD", ">a"), ("#LOCKER_PASSWORD", ">b"), ("#KEY_PATTERN", "~locks:*")];

    for (forgotten, _) in values {
        let filled_in = values.iter().filter(|(placeholder, _)| *placeholder != forgotten);
        let users = filled_in.fold(SHIPPED.to_owned(), |users, (from, to)| users.replace(from, to));
        let folder = tempfile::tempdir().unwrap();
        let mut server = start(folder.path(), &users);

        assert!(!has_started(&mut server, folder.path()).await, "{users}");
    }
}

#[tokio::test]
async fn the_commands_of_the_readme_give_each_user_a_password_that_works() {
    let home = tempfile::tempdir().unwrap();
    let mut blocks = README.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let commands = blocks.find(|commands| commands.contains("openssl rand")).unwrap();
    let mut shell = Command::from(clean_command("sh"));
    shell.args(["-ec", commands]).env("HOME", home.path());
    shell.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    assert!(shell.status().await.unwrap().success());
    let users = fs::read_to_string(home.path().join("users.acl")).unwrap();

    let folder = tempfile::tempdir().unwrap();
    let mut server = start(folder.path(), &users);

    assert!(has_started(&mut server, folder.path()).await);
    for name in ["operator", "locker"] {
        let password = user(&users, name).0.strip_prefix('>').unwrap();
        assert_eq!(ping(folder.path(), name, password).await, "PONG\n");
    }
    assert!(user(&users, "locker").1.contains(" ~locks:* "), "{users}");
    assert_ne!(user(&users, "operator").0, user(&users, "locker").0);
}

#[test]
fn the_line_in_the_guide_has_the_placeholder_of_the_shipped_file() {
    assert_eq!(user(GUIDE, "locker").0, user(SHIPPED, "locker").0);
}

/// Other tests run on the file of Compose.
#[test]
fn the_user_of_compose_has_the_shipped_permissions() {
    let shipped = SHIPPED.replace("#KEY_PATTERN", "~locks:* ~{locks}:*");

    assert_eq!(user(OF_COMPOSE, "locker").1, user(&shipped, "locker").1);
    assert_eq!(OF_COMPOSE.lines().next(), SHIPPED.lines().next());
}
