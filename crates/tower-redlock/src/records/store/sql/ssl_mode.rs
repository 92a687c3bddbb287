//! Derives the `sslmode` of a PostgreSQL URL from `ssl` and `sslrootcert`. Users set these
//! parameters to ask for TLS, but SQLx does not let them affect the mode.

use std::env;

use sqlx::any::AnyConnectOptions;

const MODES: [&str; 6] = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];

/// The values of `ssl` with which other clients leave TLS off.
const OFF: [&str; 4] = ["false", "0", "no", "off"];

/// The URL parameters that SQLx accepts for the file of certificate authorities (CAs).
pub(super) const ROOT: [&str; 3] = ["sslrootcert", "ssl-root-cert", "ssl-ca"];

/// The value of a [`ROOT`] parameter that tells libpq to trust the CAs of the system.
const SYSTEM: &str = "system";

/// An empty CA file, which makes SQLx trust only the CAs of the system.
///
/// SQLx always trusts the CAs of the system, and adds those of a file. If the URL names no file,
/// SQLx reads the one in `PGSSLROOTCERT`. Naming an empty file in the URL overrides that variable.
pub(super) const EMPTY_FILE: &str = if cfg!(windows) { "NUL" } else { "/dev/null" };

/// Sets the `sslmode` that `ssl` and `sslrootcert` ask for. SQLx alone would accept any
/// certificate, or a server without TLS.
pub(super) fn apply(database: &mut AnyConnectOptions) {
    let url = &mut database.database_url;
    let mut parameters: Vec<_> = url.query_pairs().into_owned().collect();
    let variable = |name: &str| env::var(name).ok();
    let Some(mode) = implied_mode(&parameters, variable) else { return };
    if is_root_of_system(&parameters, variable) {
        parameters.retain(|(name, _)| !ROOT.contains(&name.as_str()));
        // With its `tls-native-tls` feature, SQLx rejects an empty file. So name one only if
        // `PGSSLROOTCERT` has to be overridden.
        if env::var_os("PGSSLROOTCERT").is_some() {
            parameters.push((ROOT[0].into(), EMPTY_FILE.into()));
        }
    }
    // Remove `ssl`, because SQLx would log it as an unknown parameter.
    parameters.retain(|(name, _)| name != "ssl");
    url.query_pairs_mut().clear().extend_pairs(parameters).append_pair("sslmode", mode);
}

fn implied_mode(
    parameters: &[(String, String)],
    variable: impl Fn(&str) -> Option<String>,
) -> Option<&'static str> {
    let mode = match last(parameters, &["sslmode", "ssl-mode"]) {
        // Treat an unknown mode as SQLx does. If it is in the URL, leave the URL unchanged, so that
        // SQLx rejects it. If it is in `PGSSLMODE`, ignore it.
        Some(mode) => Some(known_mode(mode)?),
        None => variable("PGSSLMODE").and_then(|mode| known_mode(&mode)),
    };
    // A user who sets `sslrootcert=system` expects a verified connection, and libpq rejects each
    // weaker mode with that value. Only an explicit `disable` is respected, so that a local
    // database without TLS can still be used.
    if is_root_of_system(parameters, &variable) && mode != Some("disable") {
        return Some("verify-full");
    }
    let mode = mode.or_else(|| mode_of_ssl(last(parameters, &["ssl"])?));
    let has_root = last(parameters, &ROOT).is_some_and(|root| !root.is_empty());
    // A file in `PGSSLROOTCERT` may be meant for another database. So it upgrades `require`, but
    // does not turn TLS on if no mode is set.
    let has_root_variable = variable("PGSSLROOTCERT").is_some_and(|root| !root.is_empty());
    // Use `verify-full`, because `verify-ca` does not check the host name. SQLx also trusts the
    // public CAs, from which anybody can get a certificate for a host of their own.
    match mode {
        None if has_root => Some("verify-full"),
        Some("require") if has_root || has_root_variable => Some("verify-full"),
        mode => mode,
    }
}

fn is_root_of_system(
    parameters: &[(String, String)],
    variable: impl Fn(&str) -> Option<String>,
) -> bool {
    match last(parameters, &ROOT).filter(|root| !root.is_empty()) {
        Some(root) => root == SYSTEM,
        None => variable("PGSSLROOTCERT").is_some_and(|root| root == SYSTEM),
    }
}

/// Returns the last value of a parameter that has several names.
fn last<'p>(parameters: &'p [(String, String)], names: &[&str]) -> Option<&'p str> {
    let (_, value) = parameters.iter().rfind(|(name, _)| names.contains(&name.as_str()))?;
    Some(value)
}

fn known_mode(text: &str) -> Option<&'static str> {
    MODES.into_iter().find(|mode| mode.eq_ignore_ascii_case(text))
}

fn mode_of_ssl(value: &str) -> Option<&'static str> {
    if OFF.iter().any(|off| off.eq_ignore_ascii_case(value)) {
        return None;
    }
    known_mode(value).or(Some("require"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(query: &str, variables: &[(&str, &str)]) -> Option<&'static str> {
        let database: AnyConnectOptions = format!("postgres://db?{query}").parse().unwrap();
        let parameters: Vec<_> = database.database_url.query_pairs().into_owned().collect();
        implied_mode(&parameters, |name| {
            let (_, value) = variables.iter().find(|(variable, _)| *variable == name)?;
            Some((*value).into())
        })
    }

    #[test]
    fn a_mode_is_never_weakened() {
        assert_eq!(mode("sslmode=verify-full&sslrootcert=a&ssl=true", &[]), Some("verify-full"));
        assert_eq!(mode("ssl=verify-full&sslrootcert=a", &[]), Some("verify-full"));
        assert_eq!(mode("sslrootcert=a", &[("PGSSLMODE", "verify-full")]), Some("verify-full"));
        assert_eq!(mode("sslmode=verify_full&sslrootcert=a", &[]), None, "SQLx refuses it");
    }

    #[test]
    fn verify_ca_stays_only_with_an_authority_of_the_user() {
        assert_eq!(mode("sslmode=verify-ca&sslrootcert=a", &[]), Some("verify-ca"));
        assert_eq!(mode("sslmode=verify-ca&sslrootcert=system", &[]), Some("verify-full"));
        assert_eq!(mode("sslmode=verify-ca", &[("PGSSLROOTCERT", "system")]), Some("verify-full"));
    }

    #[test]
    fn a_file_in_the_url_replaces_the_system_in_the_variable() {
        let system = [("PGSSLROOTCERT", "system")];

        assert_eq!(mode("sslmode=verify-ca&sslrootcert=a", &system), Some("verify-ca"));
    }

    #[test]
    fn the_variables_of_postgresql_count() {
        assert_eq!(mode("sslrootcert=a", &[("PGSSLMODE", "disable")]), Some("disable"));
        assert_eq!(mode("sslrootcert=a", &[("PGSSLMODE", "Require")]), Some("verify-full"));
        assert_eq!(mode("ssl=true", &[("PGSSLMODE", "")]), Some("require"));
        assert_eq!(mode("sslmode=require", &[("PGSSLROOTCERT", "a")]), Some("verify-full"));
        assert_eq!(mode("", &[("PGSSLROOTCERT", "a")]), None);
    }
}
