//! `redlock ls`: lists the locks that are held.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use redlock_core::__private::{KeyReader, parse_duration};
use redlock_core::status::{ServerAnswer, ServerReport};
use redlock_core::{Config, Key};
use serde_json::json;
use tokio::time::Instant;

use crate::failure::{Failure, UNAVAILABLE};
use crate::inspect::forms;
use crate::report::{Format, Report, printable, readable};

#[derive(Debug, Args)]
pub(crate) struct List {
    /// List only keys that match this pattern, such as 'order:*'
    #[arg(default_value = "*", hide_default_value = true)]
    pattern: String,
    /// Maximum number of locks to list
    #[arg(long, value_name = "NUMBER", default_value_t = 1_000)]
    limit: usize,
    /// Maximum time to spend scanning the servers for keys
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    pub(crate) format: Format,
}

/// The names of locked keys on one server.
struct Search {
    server: KeyReader,
    names: BTreeSet<Vec<u8>>,
    is_complete: bool,
}

/// A locked key.
struct Lock {
    key: Vec<u8>,
    holder: String,
    /// `None` if the key never expires, or if too few servers answered.
    free_in: Option<Duration>,
}

impl List {
    /// Lists the locks. All commands to the servers are read-only.
    pub(crate) async fn report(&self, config: &Config) -> Result<Report, Failure> {
        // The timeout is capped, because adding a huge duration to an `Instant` would panic.
        let deadline = Instant::now() + self.timeout.min(Duration::from_secs(u32::MAX.into()));
        let groups = KeyReader::connect(config).await.into_iter();
        let groups = groups.map(|servers| self.locks_of(servers, config, deadline));
        let mut locks = Vec::new();
        let mut is_complete = true;
        for found in join_all(groups).await {
            let (of_group, is_whole_group) = found?;
            locks.extend(of_group);
            is_complete &= is_whole_group;
        }
        // During a resharding, a key that moves is locked on two groups. Keep the entry that
        // expires later.
        let end = |lock: &Lock| Reverse(lock.free_in.unwrap_or(Duration::MAX));
        locks.sort_by(|a, b| a.key.cmp(&b.key).then_with(|| end(a).cmp(&end(b))));
        locks.dedup_by(|other, first| other.key == first.key);
        let aliases: BTreeSet<_> = locks.iter().flat_map(aliases).collect();
        locks.retain(|lock| !aliases.contains(&(lock.key.clone(), lock.holder.clone())));
        is_complete &= locks.len() <= self.limit;
        locks.truncate(self.limit);
        Ok(report(&locks, &self.pattern, is_complete))
    }

    /// Returns the locks on a group of servers, and whether the list is complete.
    async fn locks_of(
        &self,
        connected: Vec<Result<KeyReader, ServerReport>>,
        config: &Config,
        deadline: Instant,
    ) -> Result<(Vec<Lock>, bool), Failure> {
        let prefix = config.key_prefix();
        let is_one_name = escaped(self.pattern.as_bytes()) == self.pattern.as_bytes();
        let forms = if is_one_name { forms(&self.pattern) } else { vec![self.pattern.clone()] };
        let with_prefix = |form: &String| [&escaped(prefix), form.as_bytes()].concat();
        let mut patterns: Vec<_> = forms.iter().map(with_prefix).collect();
        // Also search for the slots of the matching keys, but not with `--json`. The JSON output
        // lists only keys that match the user's pattern, so a script sees a slot only if the slot's
        // own name matches that pattern.
        if !self.pattern.ends_with('*') && !self.format.json {
            // This pattern finds the slots of a shared key, such as `KEY#0`, `KEY#r0` and `KEY#w`.
            patterns.extend(forms.iter().map(|form| with_prefix(&format!("{form}#[0-9rw]*"))));
        }
        let all = connected.len();
        // A server may lack keys that the others have, so all of them are searched.
        let searches = connected.into_iter().map(|server| self.search(server, &patterns, deadline));
        let mut servers = Vec::new();
        let mut names = BTreeSet::new();
        let mut is_complete = true;
        let mut errors = Vec::new();
        for search in join_all(searches).await {
            match search {
                Ok(search) => {
                    names.extend(search.names);
                    is_complete &= search.is_complete;
                    servers.push(search.server);
                }
                Err(error) => errors.push(error),
            }
        }
        let names: Vec<Vec<u8>> = names.into_iter().collect();
        let mut answers = Vec::new();
        for answer in join_all(servers.iter_mut().map(|server| server.holders(&names))).await {
            match answer {
                Ok(answer) => answers.push(answer),
                Err(error) => errors.push(error),
            }
        }
        let majority = all / 2 + 1;
        if answers.len() < majority
            && let Some(error) = errors.first()
        {
            let answered = answers.len();
            let group = of_group(&error.server, config);
            let message =
                format!("{answered} of {all} servers{group} returned their keys: {error}");
            return Err(Failure::new(UNAVAILABLE, message));
        }
        let lock = |(index, name): (usize, &Vec<u8>)| {
            let key = name.get(prefix.len()..)?.to_vec();
            let answers: Vec<_> = answers.iter().map(|answers| &answers[index]).collect();
            lock(key, &answers, majority)
        };
        Ok((names.iter().enumerate().filter_map(lock).collect(), is_complete))
    }

    /// Searches a server for keys with a token of this library.
    async fn search(
        &self,
        server: Result<KeyReader, ServerReport>,
        patterns: &[Vec<u8>],
        deadline: Instant,
    ) -> Result<Search, ServerReport> {
        let mut server = server?;
        let mut found = BTreeSet::new();
        for pattern in patterns {
            let mut cursor = 0;
            loop {
                let (next, names) = server.scan(pattern, cursor).await?;
                let answers = server.holders(&names).await?;
                let is_lock = |(name, answer): &(Vec<u8>, ServerAnswer)| {
                    holder(answer).is_some() && !is_reserved(name)
                };
                found.extend(names.into_iter().zip(answers).filter(is_lock).map(|(name, _)| name));
                cursor = next;
                if cursor == 0 {
                    break;
                }
                if found.len() > self.limit || Instant::now() >= deadline {
                    return Ok(Search { server, names: found, is_complete: false });
                }
            }
        }
        Ok(Search { server, names: found, is_complete: true })
    }
}

/// Returns the rows under which the servers may have the alias of a lock, each as its key and its
/// holder. The alias of a slot is that slot of the hash.
fn aliases(lock: &Lock) -> Vec<(Vec<u8>, String)> {
    let slot_at = lock.key.iter().rposition(|byte| *byte == b'#');
    let splits = [Some(lock.key.len()), slot_at].into_iter().flatten();
    let alias = |(name, slot): (&[u8], &[u8])| [Key::hashed(name).as_bytes(), slot].concat();
    let aliases = splits.map(|at| alias(lock.key.split_at(at))).filter(|alias| *alias != lock.key);
    aliases.map(|alias| (alias, lock.holder.clone())).collect()
}

/// Searches the servers for locks for two seconds. Returns their keys, including the prefix, and
/// whether the search has covered all keys of all servers.
pub(crate) async fn held_keys(config: &Config) -> (Vec<Vec<u8>>, bool) {
    let timeout = Duration::from_secs(2);
    let format = Format { json: false };
    let list = List { pattern: "*".into(), limit: 1_000, timeout, format };
    // A key on a single server counts as held, because its holder may not have reached a majority
    // yet.
    let servers = KeyReader::connect(config).await.into_iter().flatten();
    let deadline = Instant::now() + timeout;
    let patterns = [[&*escaped(config.key_prefix()), b"*"].concat()];
    let searches = join_all(servers.map(|server| list.search(server, &patterns, deadline))).await;
    let is_complete =
        searches.iter().all(|search| search.as_ref().is_ok_and(|one| one.is_complete));
    (searches.into_iter().flatten().flat_map(|search| search.names).collect(), is_complete)
}

/// The words that name the group of a server in an error. Empty if there is only one group.
fn of_group(server: &str, config: &Config) -> String {
    let groups: Vec<_> = config.groups().chain(config.previous()).collect();
    match groups.iter().find(|(_, servers)| servers.contains(&server)) {
        Some((name, _)) if groups.len() > 1 => format!(" of group {name}"),
        _ => String::new(),
    }
}

/// Returns the holder's label and the remaining time, if the answer is about a lock of this
/// library.
fn holder(answer: &ServerAnswer) -> Option<(&str, Duration)> {
    match answer {
        ServerAnswer::Held { label: Some(label), remaining } => {
            Some((label, remaining.unwrap_or(Duration::MAX)))
        }
        _ => None,
    }
}

/// Returns the lock on a key, or `None` if the key is free on a majority of the servers.
fn lock(key: Vec<u8>, answers: &[&ServerAnswer], majority: usize) -> Option<Lock> {
    let holders = answers.iter().map(|answer| holder(answer));
    let mut free_in: Vec<Duration> =
        holders.clone().map(|held| held.map_or(Duration::ZERO, |(_, left)| left)).collect();
    if holders.clone().filter(Option::is_none).count() >= majority {
        return None;
    }
    let mut servers = BTreeMap::new();
    for (label, _) in holders.flatten() {
        *servers.entry(label).or_insert(0) += 1;
    }
    let holder = servers.into_iter().max_by_key(|(_, servers)| *servers)?.0.to_owned();
    free_in.sort_unstable();
    let free_in = free_in.get(majority - 1).copied().filter(|free_in| *free_in < Duration::MAX);
    Some(Lock { key, holder, free_in })
}

fn report(locks: &[Lock], pattern: &str, is_complete: bool) -> Report {
    let key = |lock: &Lock| String::from_utf8_lossy(&lock.key).into_owned();
    let shown: Vec<String> = locks.iter().map(|lock| printable(&key(lock))).collect();
    let keys = shown.iter().map(|key| key.chars().count()).max().unwrap_or_default();
    let holders = locks.iter().map(|lock| lock.holder.len()).max().unwrap_or_default();
    let mut text = String::new();
    for (key, Lock { holder, free_in, .. }) in shown.iter().zip(locks) {
        let free_in =
            free_in.map_or("does not expire".into(), |left| format!("{} left", readable(left)));
        let _infallible = writeln!(text, "{key:keys$}  {holder:holders$}  {free_in}");
    }
    let _infallible = match (locks.len(), is_complete) {
        (0, true) if pattern == "*" => write!(text, "no key is locked"),
        (0, true) => write!(text, "no key is locked that matches {pattern:?}"),
        (1, true) => write!(text, "1 key is locked"),
        (locks, true) => write!(text, "{locks} keys are locked"),
        (locks, false) => {
            write!(text, "{locks} locked keys, and maybe more: raise --limit or --timeout")
        }
    };
    let lock = |lock: &Lock| {
        let free_in = lock.free_in.map(|free_in| free_in.as_millis());
        json!({ "key": key(lock), "holder": lock.holder, "free_in_ms": free_in })
    };
    let json = json!({
        "locks": locks.iter().map(lock).collect::<Vec<_>>(),
        "complete": is_complete,
    });
    Report { code: 0, text, json }
}

/// The prefix as a pattern that matches only itself.
fn escaped(prefix: &[u8]) -> Vec<u8> {
    let escape = |byte: &u8| match byte {
        b'*' | b'?' | b'[' | b']' | b'\\' => vec![b'\\', *byte],
        byte => vec![*byte],
    };
    prefix.iter().flat_map(escape).collect()
}

/// Whether the library uses this name for its own records instead of a lock.
fn is_reserved(name: &[u8]) -> bool {
    let reserved = Key::RESERVED.as_bytes();
    name.windows(reserved.len()).any(|part| part == reserved)
}
