//! `scripts/packages`, with mocks of apt and systemd.

use std::fs;

use redlock_tests::clean_command;

use crate::markdown::root;

/// A file in the current folder stands for an enabled service.
const INSTALL: &str = r#"
set -euo pipefail
. "$0"
id() { echo 1000; }
sudo() {
  for word; do
    case $word in redis-server | postgresql) touch "$word.service" ;; broken) return 100 ;; esac
  done
}
systemctl() {
  if [ "$1" = is-enabled ]; then [ -e "$3" ]; else echo "$STATE" && [ "$STATE" = running ]; fi
}
install_packages "$@"
"#;

#[test]
fn under_systemd_an_installation_says_how_to_turn_off_only_the_servers_that_it_has_added() {
    for (state, enabled, packages, named, code) in [
        ("running", None, "redis-server gcc postgresql", Some("postgresql redis-server"), 0),
        ("degraded", Some("postgresql"), "redis-server postgresql", Some("redis-server"), 0),
        ("running", None, "redis-server broken postgresql", Some("redis-server"), 100),
        ("running", Some("redis-server"), "gcc", None, 0),
        ("offline", None, "redis-server", None, 0),
        ("", None, "redis-server", None, 0),
    ] {
        let folder = tempfile::tempdir().unwrap();

        if let Some(name) = enabled {
            fs::write(folder.path().join(format!("{name}.service")), "").unwrap();
        }
        let mut bash = clean_command("bash");
        bash.args(["-c", INSTALL]).arg(root().join("scripts/packages")).args(packages.split(' '));
        let output = bash.env("STATE", state).current_dir(&folder).output().unwrap();
        let advice = String::from_utf8(output.stderr).unwrap();
        let command = named.map(|named| format!("  sudo systemctl disable --now {named}"));

        assert_eq!(advice.lines().last(), command.as_deref(), "{state}: {packages}");
        assert_eq!(output.status.code(), Some(code), "{state}: {packages}");
    }
}
