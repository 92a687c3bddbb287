//! The output of `-h` and `--help`.

use redlock_tests::{Fleet, clean_command};

use super::{ended, in_terminal};

pub(crate) const ADVICE_FOR_A_DECLINE: &str = "For a declined payment, use --done --status 402, \
    but only if your search at the provider shows all of its charges";

/// Without a terminal, the width comes from `COLUMNS`.
fn help(arguments: &str, columns: usize) -> String {
    let mut redlock = clean_command(env!("CARGO_BIN_EXE_redlock"));
    redlock.args(arguments.split_whitespace()).env("COLUMNS", columns.to_string());
    let output = redlock.output().unwrap();
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn width(text: &str) -> usize {
    text.lines().map(|line| line.chars().count()).max().unwrap()
}

/// A command, and all commands below it.
fn commands(command: &str) -> Vec<String> {
    let text = help(&format!("{command} -h"), 1_000);
    let rows = text.lines().skip_while(|line| *line != "Commands:").skip(1);
    let names = rows.map_while(|row| row.split_whitespace().next()).filter(|name| *name != "help");
    names.flat_map(|name| commands(&format!("{command} {name}"))).chain([command.into()]).collect()
}

#[test]
fn the_help_of_each_command_fits_into_80_columns() {
    let commands = commands("");
    assert!(commands.iter().any(|command| command.ends_with("records settle")), "{commands:?}");
    for command in commands {
        for flag in ["-h", "--help"] {
            let text = help(&format!("{command} {flag}"), 80);
            assert!(width(&text) <= 80, "{text}");
        }
    }
}

#[test]
fn the_tables_of_exit_codes_keep_their_layout_in_80_columns() {
    for arguments in ["--help", "once --help", "run --help", "records settle --help"] {
        let table =
            |columns| help(arguments, columns).split_once("\nExit codes").unwrap().1.to_owned();
        assert_eq!(table(80), table(1_000));
    }
}

#[tokio::test]
async fn the_help_is_wrapped_at_the_width_of_the_terminal() {
    let fleet = Fleet::start(1).await;
    for columns in [70, 140] {
        let shell = format!("stty rows 24 cols {columns}; NO_COLOR=1 \"$PROGRAM\" run --help");
        let text = ended(in_terminal(&fleet, &shell)).await.stdout;
        assert!((columns - 10..=columns).contains(&width(&text)), "{text}");
    }
}

#[test]
fn the_short_and_the_long_help_say_how_and_when_to_settle_a_decline() {
    for arguments in ["records settle -h", "records settle --help"] {
        let text = help(arguments, 1_000);
        assert!(text.contains(ADVICE_FOR_A_DECLINE), "{text}");
    }
}
