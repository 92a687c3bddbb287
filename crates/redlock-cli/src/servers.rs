//! The lock servers, and the settings that all of their processes share.

use std::env;
use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use humantime::format_duration;
use redlock_core::{Config, ConfigError};

use crate::failure::{Failure, USAGE};

/// The lower and upper limit of the default server deadline. A new process has no connections yet,
/// so its first commands take longer than the commands of a running service.
const DEFAULT_SERVER_DEADLINES: [Duration; 2] =
    [Duration::from_millis(5), Duration::from_millis(500)];

/// Each option overrides the environment variable for the same setting. The library validates
/// options and variables.
#[derive(Debug, Args)]
#[command(next_help_heading = "Lock servers (use the same settings as your services)")]
pub(crate) struct Servers {
    /// URLs of an odd number of servers, separated by commas [default: $REDLOCK_SERVERS]
    ///
    /// If the URLs contain passwords, use the variable instead, because other users of the machine
    /// can read command-line arguments.
    ///
    /// To spread keys over several groups of servers, separate the groups with semicolons. Name
    /// them from the start, so that their addresses can change: eu=redis://eu-1;us=redis://us-1.
    ///
    /// A Redis Cluster counts as one server. List some of its nodes in one URL:
    /// redis+cluster://node-1,node-2.
    #[arg(long, global = true, value_name = "URLS")]
    servers: Option<String>,
    /// Prefix of all keys on the servers [default: $REDLOCK_KEY_PREFIX, or none]
    ///
    /// Processes share locks only if they have the same prefix. On a Redis Cluster, the prefix
    /// needs a hash tag, and is `{locks}:` by default.
    ///
    /// If the servers don't know the prefix, commands other than `run` name the prefixes that the
    /// servers do know. A server learns a prefix from a service, and from `run`, `provision`,
    /// `finish-resharding` and `doctor --wait`. It learns none in the plain mode, and forgets them
    /// when it loses its data.
    ///
    /// The search for other prefixes takes at most 2 seconds, and needs the permission for SCAN.
    /// Because the variable is easily forgotten, a command without a prefix always searches, but
    /// only for 0.2 seconds if other processes have no prefix either. With --json, the result of a
    /// command about locks has the fields `key_prefix`, `key_prefix_used` and `other_key_prefixes`.
    #[arg(long, global = true, value_name = "PREFIX")]
    key_prefix: Option<String>,
    /// Safety mode [default: $REDLOCK_SAFETY, or guarded]
    ///
    /// In `guarded` mode, a server that may have lost locks grants no locks until the lost locks
    /// have expired. `plain` mode has no such quarantine, so a server that restarts can grant a
    /// lock that is still held.
    #[arg(long, global = true, value_name = "MODE", value_parser = ["guarded", "plain"], ignore_case = true)]
    safety: Option<String>,
    /// Longest time to live that any lock may have [default: $REDLOCK_MAX_TTL, or 30s]
    ///
    /// This is also how long a server stays in quarantine after it may have lost locks.
    #[arg(long, global = true, value_name = "TIME")]
    max_ttl: Option<String>,
    /// Version number of the configuration [default: $REDLOCK_EPOCH, or 0]
    ///
    /// Never use a higher epoch than your services have. The servers would grant no locks for
    /// --max-ttl, and would refuse your services from then on.
    #[arg(long, global = true, value_name = "NUMBER")]
    epoch: Option<String>,
    /// Name for the whole list of servers [default: $REDLOCK_FLEET, or none]
    ///
    /// The servers refuse a process whose list of servers differs from the list of the other
    /// processes. With a fleet name, they compare this name instead of the addresses, so that you
    /// can replace a server. If there are several groups, each also needs its own name for that.
    #[arg(long, global = true, value_name = "NAME")]
    fleet: Option<String>,
    /// Declare that the servers keep every write, even after a power failure
    /// [default: $REDLOCK_DURABLE]
    #[arg(long, global = true)]
    durable: bool,
    /// How long to wait for the answer of a server
    /// [default: $REDLOCK_SERVER_DEADLINE, or 500ms, but at most a quarter of $REDLOCK_TTL and of --ttl]
    #[arg(long, global = true, value_name = "TIME")]
    server_deadline: Option<String>,
}

impl Servers {
    /// Builds the configuration from the environment and the options. The default server deadline
    /// is shortened to fit `ttl`.
    pub(crate) fn config(&self, ttl: Option<Duration>) -> Result<Config, Failure> {
        self.read(ttl.unwrap_or(Duration::MAX)).map_err(|error| self.name_option(&error))
    }

    pub(crate) fn has_key_prefix_option(&self) -> bool {
        self.key_prefix.is_some()
    }

    fn read(&self, ttl: Duration) -> Result<Config, ConfigError> {
        let options = self.options().into_iter().filter_map(|(variable, value)| {
            value.map(|value| (OsString::from(variable), OsString::from(value)))
        });
        // Drop empty variables, so that they don't override the default deadline below. Empty
        // options are kept, so that an empty option still overrides its variable.
        let variables = env::vars_os().filter(|(_, value)| !value.is_empty());
        let variables: Vec<_> = variables.chain(options).collect();
        let ttl = Config::from_vars(variables.iter().cloned())?.build()?.ttl().min(ttl);
        // The default deadline is at most a quarter of the time to live, because two deadlines and
        // the clock drift have to fit into the time to live.
        let [least, most] = DEFAULT_SERVER_DEADLINES;
        let deadline = format_duration((ttl / 4).clamp(least, most)).to_string();
        let default = (OsString::from("REDLOCK_SERVER_DEADLINE"), OsString::from(deadline));
        Config::from_vars([default].into_iter().chain(variables))?.build()
    }

    /// Each variable that an option can override, with the value of that option.
    fn options(&self) -> [(&'static str, Option<&str>); 8] {
        [
            ("REDLOCK_SERVERS", self.servers.as_deref()),
            ("REDLOCK_KEY_PREFIX", self.key_prefix.as_deref()),
            ("REDLOCK_SAFETY", self.safety.as_deref()),
            ("REDLOCK_MAX_TTL", self.max_ttl.as_deref()),
            ("REDLOCK_EPOCH", self.epoch.as_deref()),
            ("REDLOCK_FLEET", self.fleet.as_deref()),
            ("REDLOCK_DURABLE", self.durable.then_some("true")),
            ("REDLOCK_SERVER_DEADLINE", self.server_deadline.as_deref()),
        ]
    }

    /// Converts an error. If the invalid value came from an option, the message names the option
    /// instead of the variable.
    fn name_option(&self, error: &ConfigError) -> Failure {
        let given = self.options().into_iter().filter(|(_, value)| value.is_some());
        let named = given.into_iter().find_map(|(variable, _)| {
            let position = error.field().strip_prefix(variable)?;
            let option = variable.trim_start_matches("REDLOCK_").replace('_', "-").to_lowercase();
            Some(format!("--{option}{position}"))
        });
        let field = named.as_deref().unwrap_or_else(|| error.field());
        Failure::new(USAGE, format!("{field} = {}: {}", error.value(), error.fix()))
    }
}
