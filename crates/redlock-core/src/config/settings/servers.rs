//! Reads the servers and groups of a configuration file.

use super::fields::{Fields, not_given, wrong};
use super::value::Value;
use crate::config::group_list::groups_in;
use crate::config::server::{Server, split_urls};
use crate::config::{ConfigError, Group, text};

const SERVER_FIELDS: &[&str] = &[
    "host",
    "primary",
    "sentinels",
    "port",
    "ssl",
    "username",
    "auth",
    "password_file",
    "database",
    "tls_ca_file",
    "tls_cert_file",
    "tls_key_file",
];

/// Reads servers from a list, or from one string in the format of `REDLOCK_SERVERS`.
pub(super) fn servers(field: &str, value: Value) -> Result<Vec<Server>, ConfigError> {
    match value {
        Value::List(list) => {
            let servers = list.into_iter().enumerate();
            servers.map(|(index, value)| server(&format!("{field}[{index}]"), value)).collect()
        }
        Value::Text(list) => {
            Ok(split_urls(text::bare(&list)).into_iter().map(Server::from).collect())
        }
        _ => Err(wrong(field, "write a list of servers in brackets")),
    }
}

pub(super) fn groups(field: &str, value: Value) -> Result<Vec<Group>, ConfigError> {
    match value {
        Value::List(list) => {
            let groups = list.into_iter().enumerate();
            groups.map(|(index, value)| group(&format!("{field}[{index}]"), value)).collect()
        }
        Value::Text(list) => Ok(groups_in(&list)),
        _ => Err(wrong(field, how_to_write_groups(field))),
    }
}

fn how_to_write_groups(field: &str) -> String {
    format!(
        "write a list of groups; in TOML, begin each group with the line [[{field}]], followed by \
         its name and servers"
    )
}

/// Reads a group, which is written as `[…]` or as `{ name = …, servers = […] }`.
fn group(field: &str, value: Value) -> Result<Group, ConfigError> {
    match value {
        Value::List(_) => Ok(Group::unnamed(servers(field, value)?)),
        Value::Fields(fields) => {
            let mut fields = Fields::new(field, fields, &["name", "servers"])?;
            let name = fields.text("name")?;
            let name =
                name.ok_or_else(|| not_given(format!("{field}.name"), "give the group a name"))?;
            let field = format!("{field}.servers");
            match fields.take("servers") {
                Some(list) => Ok(Group::named(name, servers(&field, list)?)),
                None => Err(not_given(field, "give the servers of the group")),
            }
        }
        _ => Err(wrong(
            field,
            "write a list of servers in brackets, or a name and servers in braces",
        )),
    }
}

/// Reads a server, which is written as `"redis://…"` or as `{ host = … }`.
fn server(field: &str, value: Value) -> Result<Server, ConfigError> {
    let mut fields = match value {
        Value::Text(url) => return Ok(url.into()),
        Value::Fields(fields) => Fields::new(field, fields, SERVER_FIELDS)?,
        _ => {
            let fix = "write the URL of a server in quotes, or its fields in braces";
            return Err(wrong(field, fix));
        }
    };
    let sentinels = fields.take("sentinels");
    let mut server = match (fields.text("host")?, fields.text("primary")?, sentinels) {
        (Some(host), None, None) => Server::new(host),
        (None, Some(name), Some(sentinels)) => {
            Server::sentinel(name, servers(&format!("{field}.sentinels"), sentinels)?)
        }
        _ => Server::without_address(),
    };
    if let Some(port) = fields.number("port", "write a port from 1 to 65535, such as 6379")? {
        server = server.port(port);
    }
    if let Some(username) = fields.secret("username")? {
        server = server.username(username);
    }
    if let Some(password) = fields.secret("auth")? {
        server = server.auth(password);
    }
    if let Some(path) = fields.text("password_file")? {
        server = server.password_file(path);
    }
    if let Some(path) = fields.text("tls_ca_file")? {
        server = server.tls_ca_file(path);
    }
    if let Some(path) = fields.text("tls_cert_file")? {
        server = server.tls_cert_file(path);
    }
    if let Some(path) = fields.text("tls_key_file")? {
        server = server.tls_key_file(path);
    }
    // Apply `ssl` after the certificate files. The `tls_*_file` setters turn TLS on, and would
    // otherwise override `ssl = false`.
    if let Some(ssl) = fields.flag("ssl")? {
        server = server.ssl(ssl);
    }
    Ok(match fields.number("database", "write the number of a database, such as 0")? {
        Some(database) => server.database(database),
        None => server,
    })
}

#[cfg(test)]
mod tests {
    use crate::config::CheckedServer;
    use crate::config::server::tests::login;
    use crate::config::settings::file::tests::read;
    use crate::config::tests::addresses;

    #[test]
    fn servers_are_urls_or_fields() {
        let config = read(
            r#"{ "key_prefix": "", "servers": [
                "redis://a/1", { "host": "b" },
                { "host": "c", "port": 7, "ssl": true, "username": "u", "auth": "p", "database": 2 }
            ] }"#,
        )
        .unwrap();

        assert_eq!(addresses(&config), [["a:6379/1", "b:6379/0", "c:7/2"]]);
        let third = &config.groups[0].servers()[2];
        assert_eq!(login(third), Some((Some("u".to_owned()), "p".to_owned())));
        assert!(third.tls.is_some());
    }

    #[test]
    fn a_server_can_have_a_name_and_sentinels() {
        let config = read(
            r#"{ "key_prefix": "", "servers": [{
                "primary": "mymaster", "auth": "p", "database": 2,
                "sentinels": ["redis://s1", { "host": "s2", "port": 7000, "auth": "s" }]
            }] }"#,
        )
        .unwrap();

        assert_eq!(addresses(&config), [["mymaster/2"]]);
        let server = &config.groups[0].servers()[0];
        let sentinels: Vec<&str> = server.sentinels.iter().map(CheckedServer::address).collect();
        assert_eq!(sentinels, ["s1:26379", "s2:7000"]);
        assert_eq!(login(server), Some((None, "p".to_owned())));
        assert_eq!(login(&server.sentinels[1]), Some((None, "s".to_owned())));
    }

    #[test]
    fn servers_can_be_one_text_as_in_the_environment() {
        let config =
            read(r#"{ "key_prefix": "", "servers": "redis://a, redis://b,redis://c" }"#).unwrap();
        assert_eq!(addresses(&config), [["a:6379/0", "b:6379/0", "c:6379/0"]]);
        let config =
            read(r#"{ "key_prefix": "", "cluster": "eu=redis://a;us=redis://b" }"#).unwrap();
        assert_eq!(config.groups[1].name(), "us");
    }

    #[test]
    fn a_cluster_has_groups_with_names_or_without() {
        let config = read(
            r#"{ "key_prefix": "", "cluster": [["redis://a"], { "name": "us", "servers": [{ "host": "b" }] }] }"#,
        )
        .unwrap();
        assert_eq!(addresses(&config), [["a:6379/0"], ["b:6379/0"]]);
        assert_eq!(config.groups[0].name(), "a:6379/0");
        assert_eq!(config.groups[1].name(), "us");
    }
}
