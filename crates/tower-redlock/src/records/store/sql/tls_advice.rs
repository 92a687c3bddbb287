//! Adds advice to the errors of a TLS connection to PostgreSQL. The messages of SQLx and rustls say
//! neither which file is at fault, nor how to fix the problem.

use std::{env, fmt, fs, io};

use sqlx::any::AnyConnectOptions;

use super::ssl_mode::{EMPTY_FILE, ROOT};

/// The length of the longest path that an error message quotes. A longer value is more likely to be
/// an encoded private key than a path.
const MAX_QUOTED_PATH: usize = 150;

const WITHOUT_TLS: &str = "the URL or `PGSSLMODE` asks for TLS, as `sslrootcert` and \
    `PGSSLROOTCERT=system` do too: turn TLS on in the server, or add `sslmode=disable` to the URL \
    to connect in clear text";

const WITHOUT_FEATURE: &str = "enable the feature `tls-aws-lc` or `tls-ring` of `tower-redlock`, \
    or add `sslmode=disable` to the URL to connect in clear text";

const OTHER_NAME: &str = "connect by a host name that the certificate contains. If it has none, \
    set `sslmode=verify-ca`, with the file of its authority in `sslrootcert`. That mode also \
    accepts a public certificate of any other host";

const UNVERIFIABLE: &str = "the server's certificate is that of an authority, as `openssl req \
    -x509` creates by default, or has no extensions. Create one with `-addext \
    basicConstraints=critical,CA:FALSE -addext subjectAltName=DNS:HOST`. To encrypt without \
    verifying the server, set `sslmode=require`, and remove `sslrootcert` and `PGSSLROOTCERT`";

const OUT_OF_DATE: &str = "renew the server's certificate, or correct the clock of this machine";

/// Adds advice to a TLS error, and keeps its `sqlx::Error` variant. Other errors are returned
/// unchanged. `database` must have the URL that SQLx connected with, as `ssl_mode::apply` has
/// changed it.
pub(super) fn with_tls_advice(error: sqlx::Error, database: &AnyConnectOptions) -> sqlx::Error {
    let advised = match &error {
        sqlx::Error::Io(cause) => {
            let advice = for_certificate(cause, database).or_else(|| for_file(cause, database));
            advice.map(|advice| io::Error::new(cause.kind(), format!("{cause}: {advice}")).into())
        }
        sqlx::Error::Tls(cause) => for_missing_tls(&cause.to_string())
            .map(|advice| sqlx::Error::Tls(format!("{cause}: {advice}").into())),
        _ => None,
    };
    advised.unwrap_or(error)
}

/// Returns advice if the server or this build of SQLx has no TLS support. The message is compared,
/// because SQLx has no types for these errors.
fn for_missing_tls(message: &str) -> Option<&'static str> {
    if message.contains("server does not support TLS") {
        return Some(WITHOUT_TLS);
    }
    message.contains("built without TLS support").then_some(WITHOUT_FEATURE)
}

/// Returns advice if rustls has rejected the server's certificate. It compares the message instead
/// of downcasting the error, because the application chooses the TLS library through its features
/// of SQLx.
fn for_certificate(error: &io::Error, database: &AnyConnectOptions) -> Option<String> {
    let message = error.to_string();
    let problem = message.strip_prefix("invalid peer certificate")?;
    let is_any = |words: &[&str]| words.iter().any(|word| problem.contains(word));
    if is_any(&["not valid for name", "NotValidForName"]) {
        Some(OTHER_NAME.into())
    } else if is_any(&["CaUsedAsEndEntity", "UnsupportedCertVersion"]) {
        Some(UNVERIFIABLE.into())
    } else if is_any(&["UnknownIssuer", "BadSignature"]) {
        Some(for_unknown_authority(database))
    } else {
        is_any(&["expired", "Expired", "not valid yet", "NotValidYet"]).then(|| OUT_OF_DATE.into())
    }
}

fn for_unknown_authority(database: &AnyConnectOptions) -> String {
    match Setting::authorities(database) {
        Some(file) => format!(
            "the authority of the server's certificate is neither in the system nor in {file}: \
             add it to that file, in the PEM format"
        ),
        None => "the system does not know the authority of the server's certificate: set \
                 `sslrootcert` to the PEM file of that authority, or install `ca-certificates` if \
                 it is a public one"
            .into(),
    }
}

/// If `error` comes from reading a certificate or key file, returns advice that names the file. The
/// error has no path, so this reads the files again, in the same order as SQLx, until one fails in
/// the same way.
fn for_file(error: &io::Error, database: &AnyConnectOptions) -> Option<String> {
    let mode = Setting::in_url(database, &["sslmode"]).map(|mode| mode.value);
    let mode = mode.as_deref().unwrap_or("prefer");
    if matches!(mode, "disable" | "allow") {
        return None;
    }
    let files = [
        Setting::find(database, &["sslcert", "ssl-cert"], "PGSSLCERT"),
        Setting::find(database, &["sslkey", "ssl-key"], "PGSSLKEY"),
        Setting::authorities(database).filter(|_| mode.starts_with("verify")),
    ];
    let file = files.into_iter().flatten().find(|file| file.fails_with(error))?;
    Some(format!("can't read {file}: correct the path, or the permissions of the file"))
}

/// A parameter of the URL, or the environment variable that applies if the URL lacks the parameter.
/// `Display` describes the file that the setting names.
struct Setting {
    name: String,
    value: String,
    is_variable: bool,
}

impl Setting {
    fn in_url(database: &AnyConnectOptions, names: &[&str]) -> Option<Self> {
        let parameters = database.database_url.query_pairs().into_owned();
        let (name, value) = parameters.filter(|(name, _)| names.contains(&name.as_str())).last()?;
        Some(Self { name, value, is_variable: false })
    }

    fn find(database: &AnyConnectOptions, names: &[&str], variable: &str) -> Option<Self> {
        Self::in_url(database, names).or_else(|| {
            let value = env::var(variable).ok()?;
            Some(Self { name: variable.into(), value, is_variable: true })
        })
    }

    /// Returns the setting that names a file of certificate authorities (CAs), or `None` if only
    /// the CAs of the system are trusted.
    fn authorities(database: &AnyConnectOptions) -> Option<Self> {
        Self::find(database, &ROOT, "PGSSLROOTCERT").filter(|file| file.value != EMPTY_FILE)
    }

    fn fails_with(&self, error: &io::Error) -> bool {
        // SQLx also accepts the content of a PEM file in a variable.
        let text = self.value.trim();
        if self.is_variable && text.starts_with("-----BEGIN") && text.ends_with("-----") {
            return false;
        }
        fs::read(&self.value).is_err_and(|own| own.kind() == error.kind())
    }

    /// Returns true if the value must not be quoted. It may be a private key, or may contain the
    /// password because of a typo, as in `sslrootcert=ca.pem?password=secret`.
    fn may_have_secret(&self) -> bool {
        self.value.contains(['=', '@', '\n'])
            || self.value.contains("-----")
            || self.value.len() > MAX_QUOTED_PATH
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, value, .. } = self;
        if self.may_have_secret() {
            write!(f, "the file in `{name}`")
        } else {
            write!(f, "the file `{value}` in `{name}`")
        }
    }
}
