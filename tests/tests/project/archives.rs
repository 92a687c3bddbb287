//! The archives of the `redlock` CLI, and the files that have to agree with `scripts/dist`.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::{env, fs};

use crate::markdown::root;

/// Takes the place of Cargo, because one machine can't build and run the program for all targets.
const CARGO: &str = r#"#!/bin/sh
for argument; do
  if [ "${previous:-}" = --output-file ]; then echo notices >"$argument"; fi
  previous=$argument
done
[ "$1" = build ] || exit 0
mkdir -p "$CARGO_TARGET_DIR/$TARGET/release" && cd "$CARGO_TARGET_DIR/$TARGET/release"
printf '#!/bin/sh\necho Commands:\necho "  run"\n' >redlock && chmod +x redlock
"#;

fn read(file: &str) -> String {
    fs::read_to_string(root().join(file)).unwrap()
}

fn table(file: &str) -> toml::Table {
    read(file).parse().unwrap()
}

fn output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn binstall_finds_the_program_in_the_archive_of_each_released_target() {
    let folder = tempfile::tempdir().unwrap();
    let cargo = folder.path().join("cargo");
    fs::write(&cargo, CARGO).unwrap();
    fs::set_permissions(&cargo, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", folder.path().display(), env::var("PATH").unwrap());

    let manifest = table("crates/redlock-cli/Cargo.toml");
    let binstall = &manifest["package"]["metadata"]["binstall"];
    assert_eq!(binstall["pkg-fmt"].as_str(), Some("tgz"));
    let workflow = read(".github/workflows/release.yml");
    let targets: Vec<_> =
        workflow.split("{ target: ").skip(1).filter_map(|rest| rest.split(',').next()).collect();
    assert_eq!(targets.len(), 4, "{targets:?}");

    for target in targets {
        let expand = |key: &str| {
            (binstall[key].as_str().unwrap())
                .replace("{ version }", env!("CARGO_PKG_VERSION"))
                .replace("{ target }", target)
                .replace("{ bin }", manifest["bin"][0]["name"].as_str().unwrap())
        };
        let url = expand("pkg-url");
        let download = url.strip_prefix("{ repo }/releases/download/").expect(&url);
        let (tag, archive) = download.split_once('/').unwrap();
        output(
            Command::new(root().join("scripts/dist"))
                .args([target, tag])
                .envs([("PATH", &*path), ("TARGET", target)])
                .env("CARGO_TARGET_DIR", folder.path())
                // This machine may lack the notice of musl.
                .env_remove("CI"),
        );
        let archive = folder.path().join("dist").join(archive);
        let files = output(Command::new("tar").arg("-tzf").arg(archive));

        let program = expand("bin-dir");

        assert!(files.lines().any(|file| file == program), "{program} is not among\n{files}");
        assert!(files.lines().any(|file| file.ends_with("/notices/crates.txt")), "{files}");
        assert!(files.lines().any(|file| file.ends_with("/docs/operate/cli.md")), "{files}");
    }
}

/// Otherwise a dependency could pass `scripts/audit`, and stop the archives after the crates are
/// published.
#[test]
fn the_notices_accept_the_same_licenses_as_the_audit() {
    assert_eq!(table(".config/about.toml")["accepted"], table("deny.toml")["licenses"]["allow"]);
}
