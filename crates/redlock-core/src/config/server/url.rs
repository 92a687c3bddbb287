//! Parses the URL of a server.

use std::path::PathBuf;

use ::url::{ParseError, Url, form_urlencoded};
use percent_encoding::percent_decode_str;

use crate::config::server::sentinel::checked_name;
use crate::config::server::{
    DEFAULT_PORT, Endpoint, Fault, NodeAddress, Password, Server, absolute_names, checked_host,
    non_empty,
};
use crate::config::text;

/// The suffix of the URL schemes for Sentinels, as in `redis+sentinel://`.
const SENTINEL: &str = "+sentinel://";

/// The suffix of the URL schemes for a Redis Cluster, as in `redis+cluster://`.
const CLUSTER: &str = "+cluster://";

/// The schemes that an error may show, while it masks the rest of a URL. The list has the valid
/// schemes, and the wrong ones that users commonly write.
const SHOWN_SCHEMES: [&str; 19] = [
    "redis://",
    "rediss://",
    "valkey://",
    "valkeys://",
    "unix://",
    "redis+unix://",
    "valkey+unix://",
    "redis+sentinel://",
    "rediss+sentinel://",
    "valkey+sentinel://",
    "valkeys+sentinel://",
    "redis+cluster://",
    "rediss+cluster://",
    "valkey+cluster://",
    "valkeys+cluster://",
    "http://",
    "https://",
    "tcp://",
    "tls://",
];

/// The characters that end the list of hosts in a URL.
const AFTER_HOSTS: [char; 3] = ['/', '?', '#'];

const NO_SCHEME: &str = "it is not a URL, because it has no scheme (in a list, each comma and semicolon begins a \
                         new URL)";

const URL_FIX: &str = "write redis://host:6379/0, rediss:// for TLS, redis+cluster://node1,node2 for a cluster, \
                       redis+sentinel://s1,s2,s3/NAME for Sentinels or redis+unix:///path, an IPv6 address in \
                       brackets, and percent-encode @ : / ? # % , ; in the password";

const SENTINEL_FIX: &str =
    "write redis+sentinel://s1:26379,s2:26379,s3:26379/mymaster, with the name of the primary";

const CLUSTER_FIX: &str = "each seed is a host with an optional port from 1 to 65535: write \
                           redis+cluster://node1:6379,node2:6379, and percent-encode @ : / ? # % , ; in the password";

const SENTINEL_PARAMETERS_FIX: &str = "the parameters of Sentinels are sentinel_username, sentinel_password and \
                                       sentinel_password_file: leave out others";

const TWO_PASSWORDS: &str = "it has a password and a password_file: leave out one of them";

const PARAMETERS_FIX: &str = "the only parameters after the database are ca, cert, key and password_file: leave out \
    others, and write ? and # in a password as %3F and %23";

const TLS_FIX: &str = "only the scheme turns TLS on: for TLS, write rediss:// (or rediss+cluster:// or \
                       rediss+sentinel://), and leave out parameters such as ssl, tls and scheme";

impl From<&str> for Server {
    fn from(url: &str) -> Self {
        let url = text::bare(url);
        if url.is_empty() {
            let fix = "this URL is empty: write redis://host:6379/0, or leave it out";
            return Self::unusable(Fault::new("(empty)", fix));
        }
        Self::parse(url).unwrap_or_else(|fix| {
            // Look for an unexpanded variable only in the part of the URL that follows the
            // credentials, because a password may contain `$`.
            let address = url.rsplit_once('@').map_or(url, |(_, address)| address);
            let fix = text::value(address).map_or_else(|flaw| flaw.fix_in_server().into(), |_| fix);
            Self::unusable(Fault::new(masked(url), fix))
        })
    }
}

impl From<String> for Server {
    fn from(url: String) -> Self {
        Self::from(url.as_str())
    }
}

impl From<&String> for Server {
    fn from(url: &String) -> Self {
        Self::from(url.as_str())
    }
}

impl Server {
    fn parse(text: &str) -> Result<Self, String> {
        if let Some((scheme, rest)) = split_at_scheme(text, SENTINEL) {
            return Self::parse_sentinel(scheme, rest);
        }
        if let Some((scheme, rest)) = split_at_scheme(text, CLUSTER) {
            return Self::parse_cluster(scheme, rest);
        }
        let url = parse_url(text)?;
        match url.scheme() {
            "unix" | "redis+unix" | "valkey+unix" => Self::parse_unix(&url),
            _ => Self::parse_tcp(&url, parameters(&url)?),
        }
    }

    fn parse_tcp(url: &Url, parameters: Vec<(String, String)>) -> Result<Self, String> {
        let tls = match url.scheme() {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            _ if url.has_authority() => return Err(format!("its scheme is unknown: {URL_FIX}")),
            // The text has no real scheme. `Url` has accepted it only because it takes the `host`
            // of `host:6379` for a scheme.
            _ => return Err(format!("{NO_SCHEME}: {URL_FIX}")),
        };
        let host = url.host_str().filter(|host| !host.is_empty());
        let on_host = Self::on_host(host.ok_or("it has no host: write redis://host:6379")?, tls)?;
        // Check for TLS parameters such as `?ssl=true` before the other parameters. The general
        // error advises removing an unknown parameter, and a user who followed that advice would
        // connect without TLS.
        if !tls && has_tls_parameter(url) {
            return Err(TLS_FIX.into());
        }
        if url.fragment().is_some() {
            return Err(PARAMETERS_FIX.into());
        }
        let in_path = url.path().strip_prefix('/').unwrap_or_default();
        let database = if in_path.is_empty() { 0 } else { parse_database(in_path)? };
        let password = url.password().unwrap_or_default();
        let mut server = Self {
            username: non_empty(&decoded(url.username())?),
            password: Password::Fixed(non_empty(&decoded(password)?)),
            ..on_host.database(database)
        };
        if let Some(port) = url.port() {
            server = server.port(port);
        }
        for (name, value) in parameters {
            server = match &*name {
                "password_file" => server.parse_password_file(&value)?,
                // The database may also be a parameter, as it is in the URL of a Unix socket.
                "db" if in_path.is_empty() => server.database(parse_database(&value)?),
                "ca" | "cert" | "key" if !tls => {
                    return Err("ca, cert and key need TLS: write rediss://".into());
                }
                "ca" => server.tls_ca_file(parse_path(&value)?),
                "cert" => server.tls_cert_file(parse_path(&value)?),
                "key" => server.tls_key_file(parse_path(&value)?),
                // Other clients list the nodes of a cluster in these parameters, so the error shows
                // how to write the URL of a cluster.
                "addr" | "node" => return Err(CLUSTER_FIX.into()),
                _ => return Err(PARAMETERS_FIX.into()),
            };
        }
        Ok(server)
    }

    /// Parses `redis+sentinel://user:password@s1,s2/name/database`. `scheme` is the text before
    /// `+sentinel://`, and `rest` is the text after it. The hosts are split here, because `Url`
    /// accepts only one host.
    fn parse_sentinel(scheme: &str, rest: &str) -> Result<Self, String> {
        let (authority, path) = rest.split_once('/').ok_or(SENTINEL_FIX)?;
        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (name, rest) = path.split_at(path.find(['/', '?', '#']).unwrap_or(path.len()));
        let primary = checked_name(name.into())?;
        let rest = rest.trim_prefix('/');
        let url = parse_url(&format!("{scheme}://{login}@primary/{rest}"))?;
        let (of_sentinels, own): (Vec<_>, Vec<_>) =
            parameters(&url)?.into_iter().partition(|(name, _)| name.starts_with("sentinel_"));
        let server = Self::parse_tcp(&url, own)?;
        let sentinel = |host: &str| {
            let url = parse_url(&format!("{scheme}://{host}"))?;
            let mut sentinel =
                Self { tls: server.tls.clone(), ..Self::parse_tcp(&url, parameters(&url)?)? };
            for (name, value) in &of_sentinels {
                sentinel = match &**name {
                    "sentinel_username" => sentinel.username(value),
                    "sentinel_password" => sentinel.auth(value),
                    "sentinel_password_file" => sentinel.parse_password_file(value)?,
                    _ => return Err(SENTINEL_PARAMETERS_FIX.to_owned()),
                };
            }
            Ok(sentinel)
        };
        let sentinels = hosts.split(',').map(str::trim).map(sentinel).collect::<Result<_, _>>()?;
        let endpoint = Endpoint::Sentinel { primary, tls: server.endpoint.has_tls() };
        Ok(Self { endpoint, ..server }.found_by(sentinels))
    }

    /// Parses `redis+cluster://user:password@seed1,seed2?parameters`. `scheme` is the text before
    /// `+cluster://`, and `rest` is the text after it.
    fn parse_cluster(scheme: &str, rest: &str) -> Result<Self, String> {
        let (authority, rest) = rest.split_at(rest.find(AFTER_HOSTS).unwrap_or(rest.len()));
        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        let url = parse_url(&format!("{scheme}://{login}@cluster{rest}"))?;
        let server = Self::parse_tcp(&url, parameters(&url)?)?;
        let mut seeds = Vec::new();
        let mut written = Vec::new();
        for host in hosts.split(',').map(str::trim) {
            let url = Url::parse(&format!("redis://{host}")).map_err(|_| CLUSTER_FIX)?;
            let host = url.host_str().filter(|host| !host.is_empty() && url.port() != Some(0));
            written.extend(host.map(str::to_owned));
            let host = checked_host(host.ok_or(CLUSTER_FIX)?)?;
            let seed = NodeAddress { host, port: url.port().unwrap_or(DEFAULT_PORT) };
            if !seeds.contains(&seed) {
                seeds.push(seed);
            }
        }
        let endpoint = Endpoint::Cluster { seeds, tls: server.endpoint.has_tls() };
        let absolute_names = absolute_names(written.iter().map(String::as_str));
        Ok(Self { endpoint, absolute_names, ..server })
    }

    fn parse_password_file(self, path: &str) -> Result<Self, String> {
        match &self.password {
            Password::Fixed(None) => Ok(self.password_file(parse_path(path)?)),
            _ => Err(TWO_PASSWORDS.into()),
        }
    }

    #[cfg(unix)]
    fn parse_unix(url: &Url) -> Result<Self, String> {
        const FIX: &str = "write redis+unix:///path/to/socket, with three slashes";
        if !url.has_authority() || url.host().is_some() || url.fragment().is_some() {
            return Err(FIX.into());
        }
        let path = url.to_file_path().map_err(|()| FIX)?;
        let mut server = Self::unix(path);
        for (name, value) in parameters(url)? {
            server = match &*name {
                "db" => server.database(parse_database(&value)?),
                "user" => server.username(value),
                "pass" if matches!(server.password, Password::File(_)) => {
                    return Err(TWO_PASSWORDS.into());
                }
                "pass" => server.auth(value),
                "password_file" => server.parse_password_file(&value)?,
                _ => {
                    return Err("the only parameters are db, user, pass and password_file".into());
                }
            };
        }
        Ok(server)
    }

    #[cfg(not(unix))]
    fn parse_unix(_: &Url) -> Result<Self, String> {
        Err("this system has no Unix domain sockets: write redis://host:6379".into())
    }
}

/// Splits a URL at `end`, which is the last part of a scheme, such as `+sentinel://`. Returns the
/// text before `end` and the text after it.
fn split_at_scheme<'u>(url: &'u str, end: &str) -> Option<(&'u str, &'u str)> {
    let at = url.to_ascii_lowercase().find(end)?;
    Some((&url[..at], &url[at + end.len()..]))
}

fn parse_url(text: &str) -> Result<Url, String> {
    Url::parse(text).map_err(|error| match error {
        ParseError::RelativeUrlWithoutBase => format!("{NO_SCHEME}: {URL_FIX}"),
        error => format!("it is not a URL ({error}): {URL_FIX}"),
    })
}

/// Splits a list of URLs at its commas. The commas between the Sentinels or the cluster seeds of
/// one URL, as in `redis+cluster://a,b`, do not split that URL.
pub(in crate::config) fn split_urls(list: &str) -> Vec<String> {
    let mut urls: Vec<String> = Vec::new();
    for part in list.split(',') {
        let names_sentinels =
            |url: &str| split_at_scheme(url, SENTINEL).is_some_and(|(_, rest)| !rest.contains('/'));
        // Decide whether `part` is a further seed of the previous cluster URL. A path ends the list
        // of seeds, but a cluster URL need not have a path. So the list also ends at a part that
        // has a scheme, because such a part begins another URL.
        let names_seeds = |url: &str| {
            let rest = split_at_scheme(url, CLUSTER).map(|(_, rest)| rest);
            rest.is_some_and(|rest| !rest.contains(AFTER_HOSTS)) && !part.contains("://")
        };
        match urls.last_mut().filter(|url| names_sentinels(url) || names_seeds(url)) {
            Some(url) => {
                url.push(',');
                url.push_str(part);
            }
            None => urls.push(part.into()),
        }
    }
    urls
}

/// Returns the percent-decoded query parameters of the URL.
fn parameters(url: &Url) -> Result<Vec<(String, String)>, String> {
    // `form_urlencoded` would decode `+` as a space. Escape it, so that it stays a plus sign, as it
    // does in the other parts of the URL.
    let query = url.query().unwrap_or_default().replace('+', "%2B");
    let parameters: Vec<(String, String)> =
        form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    if parameters.iter().any(|(_, value)| value.contains(char::REPLACEMENT_CHARACTER)) {
        return Err("a parameter is not UTF-8: percent-encode its bytes".into());
    }
    if parameters.iter().any(|(_, value)| text::is_variable(value)) {
        return Err(text::Flaw::Variable.fix_in_server().into());
    }
    Ok(parameters)
}

/// True if the URL has a query parameter that other Redis clients use to configure TLS, such as
/// `useTls`, `verify_peer` or `scheme=tls`.
fn has_tls_parameter(url: &Url) -> bool {
    url.query_pairs().any(|(name, value)| match &*name.to_ascii_lowercase() {
        "scheme" => matches!(&*value.to_ascii_lowercase(), "tls" | "rediss"),
        // `cert` is one of our own parameters, so the advice of `TLS_FIX` to remove it would be
        // wrong. `parse_tcp` has a separate error for `cert` without TLS.
        "cert" => false,
        name => ["ssl", "tls", "secure", "cert", "verify"].iter().any(|word| name.contains(word)),
    })
}

/// Parses the path of a file. A relative path is rejected, because it may be a misplaced password,
/// which a later error about the missing file would print.
fn parse_path(path: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(path);
    if !path.is_absolute() {
        return Err("ca, cert, key and password_file need absolute paths, such as \
                      ?password_file=/run/secrets/redis"
            .into());
    }
    Ok(path)
}

fn decoded(login: &str) -> Result<String, String> {
    // Reject an unexpanded `${NAME}`. `Url` has percent-encoded its braces, so restore them for the
    // check. If a password really has this form, the user can write its dollar sign as `%24`.
    if text::is_variable(&login.replace("%7B", "{").replace("%7D", "}")) {
        return Err(text::Flaw::Variable.fix_in_server().into());
    }
    let decoded = percent_decode_str(login).decode_utf8();
    let decoded =
        decoded.map_err(|_| "user and password are not UTF-8: percent-encode their bytes")?;
    Ok(decoded.into_owned())
}

fn parse_database(number: &str) -> Result<u32, String> {
    let is_number = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
    let database = if is_number { number.parse().ok() } else { None };
    database.ok_or_else(|| {
        "the database is a number: write redis://host:6379/0 or redis+unix:///path?db=0, \
         and / in a password as %2F"
            .into()
    })
}

/// Masks everything but a well-known scheme. In an invalid URL the password may be anywhere,
/// because its special characters may not be encoded.
fn masked(url: &str) -> String {
    match SHOWN_SCHEMES.iter().find(|scheme| url.starts_with(**scheme)) {
        Some(scheme) => format!("{scheme}***"),
        None => "***".into(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::tests::{checked, login, refusal};
    use super::*;

    #[test]
    fn the_error_of_an_invalid_url_never_shows_a_password() {
        for url in [
            "redis://u:s3cret@h:port",
            "redis://u:x/s3cret@h",
            "redis://u:x#s3cret@h",
            "redis://u:x?s3cret@h",
            "redis://u:x@s3cret@h/x",
            "redis://s3cret@h/x",
            "redis://u:s3cret",
            "redis://:s3cret",
            "redis://:1/s3cret",
            "http://u:s3cret@h",
            "u:s3cret@h",
            "u:s3cret",
            ":s3cret",
            "redis://h?password=s3cret",
            "unix:/s3cret",
            "unix:s3cret",
            "redis://h?password=a@s3cret",
            "unix:///s?pass=s3cret&x=1",
            "unix:///s?pass=x@s3cret&x=1",
            "unix://u:s3cret@/s",
            "redis://h/0#s3cret",
            "redis://u:s3cret@h h",
            "u:s3cret://h",
            "u://s3cret",
            "s3cret",
            "s3cret://h",
            "s3cret/0",
            "redis://s3cret h",
            "redis://s3cret/one",
            "redis://s3cret@h/one",
            "unix:///s3cret?x=1",
            "REDIS://u:s3cret@h/x",
            "redis:/u:s3cret@h",
            "redis:u:s3cret@h",
            "redis:\\\\u:s3cret@h",
            "redis://u:s3cret@h,redis://b",
            "redis://a redis://u:s3cret@h",
            "redis://redis://u:s3cret@h",
            "redis://u:%s3cret@h:x",
            "redis://u:s3cret%@h/x",
            "redis://u:s3cret@[h]",
            "redis://u:s3cret@[::1",
            "redis://u:s3cret@h\0h",
            "redis://u:pass\ns3cret@h h",
            "redis+unix://u:s3cret@h/s",
        ] {
            refusal(url);
        }
    }

    #[test]
    fn a_url_is_read_in_the_spelling_of_any_tool() {
        for url in [
            "redis://u:p@h/1",
            " redis://u:p@h/1\r\n",
            "\"redis://u:p@h/1\"",
            "'redis://u:p@h/1'\r",
            "\u{feff}redis://u:p@h/1",
            "REDIS://u:p@H/1",
        ] {
            let server = checked(url);
            assert_eq!(server.address(), "h:6379/1", "{url:?}");
            assert_eq!(login(&server), Some((Some("u".to_owned()), "p".to_owned())), "{url:?}");
        }
        assert_eq!(checked("Redis+Sentinel://s1,s2/a").sentinels.len(), 2);
    }

    #[test]
    fn a_password_in_a_url_can_have_any_characters() {
        for password in ["$ecret", "$SECRET", "pa$WORD", "\"quoted", "'quoted'", "${A}b", "$"] {
            let server = checked(format!("redis://:{password}@h"));
            assert_eq!(login(&server), Some((None, password.to_owned())));
        }
        let encoded = checked("redis://:%24%7BSECRET%7D@h");
        assert_eq!(login(&encoded), Some((None, "${SECRET}".to_owned())));
    }

    #[test]
    fn a_variable_or_a_comment_in_a_url_is_named_as_the_cause() {
        for (url, cause) in [
            ("redis://$REDIS_HOST:6379", "that was not expanded"),
            ("${REDIS_URL}", "that was not expanded"),
            ("redis://:${REDIS_PASSWORD}@h", "that was not expanded"),
            ("redis://$(REDIS_USER):p@h", "that was not expanded"),
            ("redis://h?password_file=${FILE}", "that was not expanded"),
            ("redis://:s3cret@h # the first one", "a comment follows the value"),
            ("redis://:s3cret@h/0 # the first one", "a comment follows the value"),
        ] {
            let error = refusal(url);
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn parameters_that_can_not_be_used_are_refused_with_the_fix() {
        for (url, fix) in [
            ("redis://h?ca=/ca.pem", "need TLS: write rediss://"),
            ("rediss://h?ca=ca.pem", "need absolute paths"),
            ("redis://h?password_file=s3cret", "need absolute paths"),
            ("redis://h?password=s3cret", "the only parameters"),
            ("redis://:s3cret@h?password_file=/run/p", "leave out one of them"),
            ("redis://h/0?password_file=%FF", "not UTF-8"),
        ] {
            let error = refusal(url);
            assert!(error.contains(fix), "{error}");
        }
    }

    #[test]
    fn the_error_of_an_unusable_file_has_its_path() {
        let dir = std::env::temp_dir();
        let path = dir.join(format!("redlock-{:x}", fastrand::u64(..)));
        let given = |name: &str| format!("rediss://h?{name}={}", path.display());
        let pair = format!("{}&key={}", given("cert"), path.display());
        let urls = [given("password_file"), given("ca"), pair];

        for url in &urls {
            let error = refusal(url);
            assert!(error.contains(&*path.to_string_lossy()), "{error}");
            assert!(
                error.contains("can't be read") && error.contains("correct the path"),
                "{error}"
            );
        }

        std::fs::write(&path, "\ns3cret").unwrap();
        let errors = urls.map(refusal);
        std::fs::remove_file(&path).unwrap();
        let reasons = [
            "has no password in its first line",
            "has no certificate authority",
            "no certificate in PEM",
        ];

        for (error, reason) in errors.iter().zip(reasons) {
            assert!(error.contains(reason), "{error}");
            assert!(error.contains(&*path.to_string_lossy()), "{error}");
        }

        let error = refusal(given("cert"));
        assert!(error.contains("needs its key"), "{error}");
    }

    proptest! {
        #[test]
        fn only_a_known_scheme_of_an_invalid_url_is_shown(
            scheme in "(redis://|unix://|http://|s3cret://|)",
            rest in "\\PC{0,40}",
        ) {
            let shown = masked(&format!("{scheme}{rest}"));
            let shown = shown.strip_suffix("***");
            prop_assert!(shown.is_some_and(|scheme| scheme.is_empty() || SHOWN_SCHEMES.contains(&scheme)));
        }

        #[test]
        fn no_url_shows_its_password(
            scheme in "(redis://|rediss://|http://|unix://|)",
            user in "[a-z]{0,3}",
            before in "[!-?A-~]{0,4}",
            after in "[!-~]{0,4}",
            rest in "(@h|@h:0|@h/x|@h:x|@h?x|@|)",
        ) {
            let url = format!("{scheme}{user}:{before}s3cret{after}{rest}");
            let server = Server::from(&url);
            let shown = match server.check() {
                Ok(_) => format!("{server:?} {}", server.address()),
                Err(error) => format!("{server:?} {error} {error:?}"),
            };
            prop_assert!(!shown.contains("s3cret"), "{} shown as {}", url, shown);
        }

        #[test]
        fn no_url_shows_a_password_in_the_place_of_the_user(
            scheme in "(redis://|rediss://|valkey://|)",
            before in "[!-~]{0,4}",
            after in "[!-~]{0,4}",
            rest in "(@h|@h:0|@h/x|@h:x|@h?x|@)",
        ) {
            let secret = format!("{before}s3cret{after}");
            let server = Server::from(format!("{scheme}{secret}{rest}"));
            let shown = match server.check() {
                Ok(checked) => format!("{server:?} {checked:?}"),
                Err(error) => format!("{server:?} {error} {error:?}"),
            };
            prop_assert!(!shown.contains("s3cret"), "{} shown as {}", secret, shown);
            let bare = refusal(&secret);
            prop_assert!(!bare.contains("s3cret"), "{} shown as {}", secret, bare);
        }

        #[test]
        fn any_encoded_password_is_decoded(password in "\\PC{1,20}") {
            let encoded: String =
                password.bytes().map(|byte| format!("%{byte:02X}")).collect();
            let login = login(&checked(format!("redis://u:{encoded}@h")));
            prop_assert_eq!(login, Some((Some("u".to_owned()), password)));
        }
    }
}
