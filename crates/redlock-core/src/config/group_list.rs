//! Parses a list of groups and their servers from one string.

use crate::config::server::{Server, split_urls};
use crate::config::{Group, text};

/// Parses a list such as `redis://a,redis://b,redis://c` or `eu=redis://eu-1;us=redis://us-1`.
/// Semicolons separate groups, and commas separate the servers of a group.
pub(super) fn groups_in(list: &str) -> Vec<Group> {
    text::bare(list).split(';').map(group).collect()
}

fn group(list: &str) -> Group {
    let list = text::bare(list);
    let servers =
        |list: &str| split_urls(text::bare(list)).into_iter().map(Server::from).collect::<Vec<_>>();
    match list.split_once('=') {
        // Distinguish `name=URL` from a URL with a parameter such as `?name=value`. Only the URL
        // has a colon before its first equals sign.
        Some((name, list)) if !name.contains([':', ',']) => {
            Group::named(text::bare(name), servers(list))
        }
        _ => Group::unnamed(servers(list)),
    }
}

#[cfg(test)]
mod tests {
    use crate::config::environment::tests::build;
    use crate::config::tests::addresses;
    use crate::config::variables::SERVERS_VARIABLE;

    #[test]
    fn commas_separate_servers_and_semicolons_separate_groups() {
        let groups = |list| build(&[(SERVERS_VARIABLE, list)]).unwrap();
        let config = groups(" redis://a, redis://b/1 ,rediss://u:p%2C%3B@c:7000");

        assert_eq!(addresses(&config), [["a:6379/0", "b:6379/1", "c:7000/0"]]);

        let config = groups("redis://a;redis://b");
        assert_eq!(addresses(&config), [["a:6379/0"], ["b:6379/0"]]);
        assert_eq!(config.groups[0].name(), "a:6379/0");

        let config = groups("eu=redis://u:p=w@a; us = redis://b");
        assert_eq!(addresses(&config), [["a:6379/0"], ["b:6379/0"]]);
        assert_eq!([config.groups[0].name(), config.groups[1].name()], ["eu", "us"]);
    }

    #[test]
    fn commas_also_separate_the_sentinels_of_a_server() {
        let groups = |list| build(&[(SERVERS_VARIABLE, list)]);
        let config = groups("redis+sentinel://:p@s1, s2:7000, s3/mymaster/1").unwrap();

        assert_eq!(addresses(&config), [["mymaster/1"]]);
        assert_eq!(config.groups[0].servers()[0].sentinels.len(), 3);

        let config = groups("eu=rediss+sentinel://s1,s2/eu;us=redis+sentinel://s1/us").unwrap();
        assert_eq!(addresses(&config), [["eu/0"], ["us/0"]]);

        let error = groups("redis://a,redis+sentinel://s1,s2/mymaster,redis://b").unwrap_err();
        assert_eq!(error.field(), "REDLOCK_SERVERS[0]");
        assert!(error.to_string().contains("name each server by its own address"), "{error}");

        let durable = [(SERVERS_VARIABLE, "redis+sentinel://s1/a"), ("REDLOCK_DURABLE", "true")];
        assert_eq!(build(&durable).unwrap_err().field(), "REDLOCK_DURABLE");
    }

    #[test]
    fn servers_are_read_in_the_spelling_of_any_tool() {
        let list = "eu=redis://a,redis://b,redis://c;us=redis://d";

        for spelling in [
            list.to_owned(),
            format!("\"{list}\"\r\n"),
            format!("\u{feff}'{list}'"),
            "eu=\"redis://a,redis://b,redis://c\"; us='redis://d'".into(),
            "eu=\"redis://a\",\"redis://b\",\"redis://c\";\"us\"=redis://d".into(),
        ] {
            let config = build(&[(SERVERS_VARIABLE, &spelling)]).unwrap();
            let expected = [vec!["a:6379/0", "b:6379/0", "c:6379/0"], vec!["d:6379/0"]];
            assert_eq!(addresses(&config), expected, "{spelling}");
            assert_eq!([config.groups[0].name(), config.groups[1].name()], ["eu", "us"]);
        }

        let quoted = build(&[(SERVERS_VARIABLE, "\"redis://a\",\"redis://b\",\"redis://c\"")]);
        assert_eq!(addresses(&quoted.unwrap()), [["a:6379/0", "b:6379/0", "c:6379/0"]]);
    }
}
