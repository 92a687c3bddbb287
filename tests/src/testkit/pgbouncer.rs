//! A real PgBouncer in front of a PostgreSQL server. It ends with the process of the test.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use super::optional::{find, not_found};
use super::postgres::{Postgres, socket_url};

/// Runs the pooler `$1` in the folder `$0` until standard input ends. The pooler refuses to run as
/// root.
const LEASH: &str = r#"
trap : HUP INT TERM PIPE
as=
if [ "$(id -u)" = 0 ]; then
  user=postgres
  id postgres >/dev/null 2>&1 || user=nobody
  chown -R "$user" "$0"
  as="setpriv --reuid=$user --regid=$(id -g $user) --clear-groups"
fi
$as "$1" "$0/pgbouncer.ini" </dev/null >"$0/log" 2>&1 &
read -r _
kill -TERM $!
wait $!
"#;

/// A pooler between clients and a [`Postgres`] server.
#[derive(Debug)]
pub struct PgBouncer {
    directory: TempDir,
    shell: Child,
}

impl PgBouncer {
    /// Starts a pooler with this `pool_mode`, which may not accept connections yet. Panics if the
    /// setup fails.
    #[must_use]
    pub fn start(server: &Postgres, pool_mode: &str) -> Self {
        let program = find("pgbouncer").unwrap_or_else(|| panic!("{}", not_found("pgbouncer")));
        let directory = tempfile::Builder::new().prefix("redlock-pgb-").tempdir().unwrap();
        let own = directory.path().display();
        let of_server = server.directory().display();
        let settings = format!(
            "[databases]\n* = host={of_server}\n[pgbouncer]\nunix_socket_dir = {own}\n\
             listen_port = 5432\nauth_type = trust\nauth_file = {own}/users\n\
             pool_mode = {pool_mode}\ndefault_pool_size = 5\n\
             ignore_startup_parameters = extra_float_digits\n"
        );
        std::fs::write(directory.path().join("pgbouncer.ini"), settings).unwrap();
        std::fs::write(directory.path().join("users"), "\"redlock\" \"\"\n").unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", LEASH]).arg(directory.path()).arg(program).stdin(Stdio::piped());
        Self { directory, shell: shell.spawn().unwrap() }
    }

    /// The URL of a database behind the pooler.
    #[must_use]
    pub fn url(&self, database: &str) -> String {
        socket_url(self.directory.path(), database)
    }

    /// The Unix socket of the pooler.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.directory.path().join(".s.PGSQL.5432")
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        drop(self.shell.stdin.take());
        let _ = self.shell.wait();
    }
}
