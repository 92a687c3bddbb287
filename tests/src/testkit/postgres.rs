//! A real PostgreSQL server that ends with the process of the test.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use tempfile::TempDir;
use twox_hash::XxHash3_64;

use super::wait::eventually;
use crate::{HANG, clean_command};

/// Creates a cluster, runs it until standard input ends, and removes it, even if the test panics or
/// is killed. PostgreSQL refuses to run as root. `$2` is a port for TLS, `$3` a certificate and
/// `$4` its key; all three are optional together. `$PRIMARY` is the directory of a server to copy
/// and to follow.
///
/// `initdb` is slow, so its result is kept in the archive `$TEMPLATE`, and later servers unpack
/// that. The archive gets its name only when it is complete, so a process that starts at the same
/// time, or after a killed run, never reads half of it. If the archive can't be read or written,
/// `initdb` runs each time.
const LEASH: &str = r#"
trap : HUP INT TERM PIPE
as=
listen=listen_addresses=
if [ -n "$2" ]; then
  cp "$3" "$1/server.pem" && cp "$4" "$1/server.key" && chmod 600 "$1/server.key"
  listen="listen_addresses=127.0.0.1 -c port=$2 -c ssl=on
    -c ssl_cert_file=$1/server.pem -c ssl_key_file=$1/server.key"
fi
if [ "$(id -u)" = 0 ]; then
  user=postgres
  id postgres >/dev/null 2>&1 || user=nobody
  chown -R "$user" "$1"
  as="setpriv --reuid=$user --regid=$(id -g $user) --clear-groups"
fi
cd "$1" || exit
unset TAR_OPTIONS
unpack_template() {
  $as tar -xf - <"$TEMPLATE"
}
save_template() {
  draft=$(mktemp "$TEMPLATE.XXXXXX") || return
  tar -cf - data >"$draft" && chmod 644 "$draft" && sync "$draft" && mv -f "$draft" "$TEMPLATE"
  rm -f "$draft"
}
create() {
  if [ -n "$PRIMARY" ]; then
    $as "$0/pg_basebackup" -D data -R -X stream -c fast -h "$PRIMARY" -U redlock --no-sync
  elif ! unpack_template; then
    rm -rf data
    $as "$0/initdb" -D data -A trust -U redlock -E UTF8 --locale=C --no-sync || return
    save_template || true
  fi
}
if create >log 2>&1; then
  if [ -n "$2" ]; then echo 'hostssl all all 127.0.0.1/32 trust' >data/pg_hba.conf; fi
  $as "$0/postgres" -D "$1/data" -k "$1" -c $listen -c max_connections=300 \
    -c fsync=off -c synchronous_commit=off -c full_page_writes=off </dev/null >>log 2>&1 &
  echo started
  read -r _
  kill -QUIT $!
  wait $!
else
  cat log
fi
cd / && rm -rf "$1"
"#;

/// A server with an empty database `postgres`, on a Unix socket or with TLS. It ends when it is
/// dropped, or with the process.
#[derive(Debug)]
pub struct Postgres {
    directory: PathBuf,
    tls_port: Option<u16>,
    shell: Child,
}

impl Postgres {
    /// Starts a server, which may not accept connections yet. Panics if the setup fails.
    #[must_use]
    pub fn start() -> Self {
        Self::launch(None, None)
    }

    /// Starts a standby of this server, which has to accept connections already. Panics if the
    /// setup fails.
    #[must_use]
    pub fn start_standby(&self) -> Self {
        Self::launch(None, Some(&self.directory))
    }

    /// Starts a server that accepts connections with TLS only. Panics if the setup fails.
    #[must_use]
    pub fn start_with_tls(certificate: &Path, key: &Path) -> Self {
        Self::launch(Some((certificate, key)), None)
    }

    fn launch(tls: Option<(&Path, &Path)>, primary: Option<&Path>) -> Self {
        Self::launch_from(&template(), tls, primary)
    }

    fn launch_from(template: &Path, tls: Option<(&Path, &Path)>, primary: Option<&Path>) -> Self {
        let directory = tempfile::Builder::new().prefix("redlock-pg-").tempdir().unwrap().keep();
        let mut shell = clean_command("sh");
        shell.args(["-c", LEASH]).arg(programs()).arg(&directory);
        shell.env("PRIMARY", primary.unwrap_or_else(|| Path::new("")));
        shell.env("TEMPLATE", template);
        let mut tls_port = None;
        if let Some((certificate, key)) = tls {
            let port = crate::free_port().expect("a free port");
            shell.arg(port.to_string()).arg(certificate).arg(key);
            tls_port = Some(port);
        }
        let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut said = BufReader::new(shell.stdout.take().unwrap()).lines().map(Result::unwrap);
        let first = said.next().unwrap_or_default();
        assert_eq!(first, "started", "initdb: {:?}", said.collect::<Vec<_>>());
        Self { directory, tls_port, shell }
    }

    /// The TCP URL of a database, without parameters. Panics if the server has no TLS.
    #[must_use]
    pub fn tls_url(&self, database: &str) -> String {
        let port = self.tls_port.expect("a server started with TLS");
        format!("postgres://redlock@localhost:{port}/{database}")
    }

    /// The URL of a database through the Unix socket of a server without TLS.
    #[must_use]
    pub fn url(&self, database: &str) -> String {
        socket_url(&self.directory, database)
    }

    /// Runs a statement as the superuser, and returns its output. Panics if it fails.
    #[must_use]
    pub fn run(&self, statement: &str) -> String {
        self.try_run(statement).unwrap()
    }

    fn try_run(&self, statement: &str) -> Result<String, String> {
        let mut psql = clean_command(programs().join("psql"));
        psql.args(["-XAtq", "-U", "redlock", "-h"]).arg(&self.directory);
        let output = psql.args(["-c", statement, "postgres"]).output().unwrap();
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        Ok(String::from_utf8(output.stdout).unwrap().trim().to_owned())
    }

    /// Turns the read-only mode on or off, also for open connections. Panics if this fails.
    pub async fn set_read_only(&self, is_read_only: bool) {
        let value = if is_read_only { "on" } else { "off" };
        let _ = self.run(&format!("ALTER SYSTEM SET default_transaction_read_only = {value}"));
        let _ = self.run("SELECT pg_reload_conf()");
        eventually(HANG, "PostgreSQL has reloaded its settings", async || {
            self.run("SHOW transaction_read_only") == value
        })
        .await;
    }

    /// The Unix socket of a server without TLS.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.directory.join(".s.PGSQL.5432")
    }

    /// The directory of the Unix socket.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }
}

/// The URL of a database through the Unix socket in this directory.
pub(super) fn socket_url(directory: &Path, database: &str) -> String {
    // SQLx would take a missing port from `PGPORT`, and a missing mode from `PGSSLMODE`.
    format!(
        "postgres://redlock@localhost/{database}?host={}&port=5432&sslmode=prefer",
        directory.display()
    )
}

/// An address that leads to another server after a failover, like a host name.
#[derive(Debug)]
pub struct PostgresAddress {
    directory: TempDir,
}

impl PostgresAddress {
    /// Creates an address of this server.
    #[must_use]
    pub fn of(server: &Postgres) -> Self {
        let address = Self { directory: tempfile::tempdir().unwrap() };
        address.lead_to(server);
        address
    }

    /// Leads new connections to this server. Open ones stay where they are.
    pub fn lead_to(&self, server: &Postgres) {
        let new = self.directory.path().join("new");
        symlink(&server.directory, &new).unwrap();
        std::fs::rename(new, self.directory.path().join("server")).unwrap();
    }

    /// Replaces a server with a standby of the same data, and returns that. Open connections stay
    /// on the old server, which is read-only from now on. Panics if this fails.
    pub async fn fail_over(&self, old: &Postgres) -> Postgres {
        let new = old.start_standby();
        let written = old.run("SELECT pg_current_wal_lsn()");
        let has_all = format!("SELECT pg_last_wal_replay_lsn() >= '{written}'");
        eventually(HANG, "the standby has all changes", async || match new.try_run(&has_all) {
            Ok(answer) if answer == "t" => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        assert_eq!(new.run("SELECT pg_promote()"), "t");
        old.set_read_only(true).await;
        self.lead_to(&new);
        new
    }

    /// The URL of a database at this address.
    #[must_use]
    pub fn url(&self, database: &str) -> String {
        socket_url(&self.directory.path().join("server"), database)
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        drop(self.shell.stdin.take());
        let _ = self.shell.wait();
    }
}

/// The archive of a new cluster. It lies beside the test program, so `cargo clean` removes it. Its
/// name changes with the installed PostgreSQL, and with the script that creates the cluster.
fn template() -> PathBuf {
    let server = programs().join("postgres");
    let metadata = server.metadata().unwrap();
    let origin = format!("{:?}", (server, metadata.len(), metadata.modified().unwrap(), LEASH));
    let name = format!("postgres-template-{:016x}.tar", XxHash3_64::oneshot(origin.as_bytes()));
    std::env::current_exe().unwrap().with_file_name(name)
}

/// Finds the programs of the server. Debian installs them outside of `PATH`.
fn programs() -> PathBuf {
    let installed = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let debian = installed.map(|version| version.path().join("bin"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path: Vec<PathBuf> = std::env::split_paths(&path).collect();
    let complete = |programs: &PathBuf| {
        ["initdb", "postgres"].iter().all(|name| programs.join(name).is_file())
    };
    debian.chain(path).find(complete).expect(
        "PostgreSQL is not installed; scripts/test installs it: apt-get install -y postgresql",
    )
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    async fn start_from(template: &Path) -> Postgres {
        let server = Postgres::launch_from(template, None, None);
        eventually(HANG, "PostgreSQL", async || server.try_run("SELECT 1")).await;
        server
    }

    /// Each run of `initdb` chooses another identifier.
    fn identifier(server: &Postgres) -> String {
        server.run("SELECT system_identifier FROM pg_control_system()")
    }

    #[tokio::test]
    async fn a_damaged_template_is_replaced_and_later_servers_are_separate_copies() {
        let folder = tempfile::Builder::new().prefix("with a space ").tempdir().unwrap();
        let template = folder.path().join("template.tar");
        fs::write(&template, "no archive").unwrap();
        let first = start_from(&template).await;
        let _ = first.run("CREATE TABLE payments ()");

        let second = start_from(&template).await;
        assert_eq!(identifier(&second), identifier(&first));
        assert_eq!(second.run("SELECT to_regclass('payments') IS NULL"), "t");
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 1, "a draft is left");
    }

    #[tokio::test]
    async fn a_server_starts_although_its_template_cannot_be_written() {
        let folder = tempfile::tempdir().unwrap();
        let server = start_from(&folder.path().join("missing/template.tar")).await;
        assert_eq!(server.run("SELECT current_user"), "redlock");
    }
}
