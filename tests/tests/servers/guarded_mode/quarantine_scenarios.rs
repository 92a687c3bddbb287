//! Runs the scenarios of `tests/data/quarantine/` against the quarantine script on a real server,
//! and against its double in memory. The README there has their language.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::Path;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{FromRedisValue, cmd};
use redlock_core::clock::Moment;
use redlock_core::internals::differential::{Op, QuarantineEndReason, Request, Stage, Wire};
use redlock_core::internals::scenario::{Caller, Double, Script, script};
use redlock_core::{Config, Key};
use redlock_tests::RedisServer;
use serde_json::json;

/// Answers `TIME` and `INFO` from the last argument. It has no line break, so errors have the line
/// numbers of the file.
const PREFIX: &str = "local real, fake = redis, cjson.decode(table.remove(ARGV)) \
    local redis = {pcall = real.pcall, sha1hex = real.sha1hex, call = function(command, ...) \
      if command == 'TIME' then return fake.time elseif command == 'INFO' then return fake.info end \
      return real.call(command, ...) \
    end} ";

/// The time on all clocks when a scenario begins, in milliseconds since 1970.
const BEGINNING: u64 = 1_800_000_000_000;

const HOUR: u64 = 3_600_000;

#[tokio::test]
async fn the_script_and_its_double_follow_every_scenario() {
    let server = RedisServer::start().await;
    let failures = failures(&server, script()).await;
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[tokio::test]
async fn the_scenarios_detect_mistakes_in_the_script() {
    let server = RedisServer::start().await;
    for (right, wrong) in [
        (" and record.number == request.quarantine", ""),
        (" and was_never_promoted\n    and info_field", " and info_field"),
        ("record.failover ~= request.failover", "false"),
        (" and began_empty", ""),
        ("(uptime - 2)", "uptime"),
        (" or not is_open() and has_old_primary", ""),
        ("now + 2 * asked", "now + asked"),
        ("if accepted.is_outsider then return false end", ""),
        ("tonumber(record.least) or 0, tonumber(request.value)", "tonumber(request.value)"),
        ("record.why == 'new' or tonumber(record.begun)", "tonumber(record.begun)"),
        (" and record.why ~= 'clock'", ""),
        ("math.max(tonumber(length), now - since)", "1e15"),
        ("if caller_follows_snapshot() then", "if false then"),
        (" or not record_is_foreign() then", " then"),
        ("return is_same_config(request.config, next_config)", "return true"),
        ("  accept_harmless_role_changes()\n", "\n"),
        (
            "  accept_harmless_role_changes()\n",
            "  if request.command ~= 'reclaim' then accept_harmless_role_changes() end\n",
        ),
        ("return may_write and call(...)", "return call(...)"),
        ("has_evicted() and not outlasts_all_locks()", "has_evicted()"),
        ("count ~= nil or evictions > 0", "evictions > 0"),
        ("now < tonumber(record.begun) +", "now < (evicted_at() or tonumber(record.begun)) +"),
        ("if evictions and number == record.number", "if number == record.number"),
        ("votes() and asked", "is_open() and asked"),
        ("record.why == 'new' and not evicted_at()", "record.why == 'new'"),
        ("  record_evictions()\n", "\n"),
        (" and its_run == run then return quarantine", " then return quarantine"),
        ("if not evictions or notice() then", "if not evictions then"),
        ("then holder = entry.token end", "then end"),
        ("if entry then write_entry(entry, token, now + ttl) end", ""),
        ("local last = last_named + 3 * i", "local last = last_named + 3"),
        ("KEYS[2 + i]", "KEYS[3]"),
        ("if left > tonumber(ttl) then ttl = integer(left) end", ""),
        ("if evicted_at() then end_quarantine", "if notice() then end_quarantine"),
        ("not may_evict and evictions == 0", "evictions == 0"),
        ("evictions == 0 and has_complete_statistics()", "has_complete_statistics()"),
        ("evictions == 0 and has_complete_statistics()", "evictions == 0"),
        ("if connection_is_outdated() then", "if false then"),
        (" and request.is_handshake ~= 'true'", ""),
        ("if epoch == record.epoch then return name end", "return name"),
        ("if stage() == PREVIOUS then return request.previous_group end", ""),
        ("ours ~= '' and theirs", "theirs"),
        ("may_write and not accepted.is_outsider and group", "not accepted.is_outsider and group"),
        ("own < recorded", "own ~= recorded"),
        ("may_write and request.is_handshake", "request.is_handshake"),
    ] {
        assert_eq!(script().matches(right).count(), 1, "{right}");
        let failures = failures(&server, &script().replace(right, wrong)).await;
        assert!(!failures.is_empty(), "no scenario needs `{right}`");
        assert!(!failures.concat().contains("user_script"), "it does not run: {failures:?}");
    }
}

#[test]
fn servers_get_every_line_of_the_script_and_no_comment() {
    let file = include_str!("../../../../crates/redlock-core/src/quarantine/quarantine.lua");
    assert!(!file.contains("--["), "only comments of one line are removed");
    assert_eq!(script().lines().count(), file.lines().count());

    // The first line has the functions for entries.
    for (sent, written) in script().lines().zip(file.lines()).skip(1) {
        let removed = written.strip_prefix(sent).expect(written).trim_start();
        assert!(removed.is_empty() || removed.starts_with("--"), "{written}");
        assert!(!sent.contains("--"), "{written}");
        let is_paired = |quote: char| sent.matches(quote).count().is_multiple_of(2);
        assert!(is_paired('\'') && is_paired('"'), "a string is cut: {written}");
    }
}

/// Returns the first wrong reply in each file.
async fn failures(server: &RedisServer, source: &str) -> Vec<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("data/quarantine");
    let mut files: Vec<_> =
        fs::read_dir(folder).unwrap().map(|file| file.unwrap().path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "txt"));
    files.sort();
    assert!(!files.is_empty());
    let mut failures = Vec::new();
    for file in files {
        let mut world = World::new(server, source).await;
        for (number, line) in (1..).zip(fs::read_to_string(&file).unwrap().lines()) {
            if line.starts_with("==") {
                world = World::new(server, source).await;
            } else if let Err(failure) = world.follow(line.trim()).await {
                failures.push(format!("{}:{number}: {line}\n{failure}", file.display()));
                break;
            }
        }
    }
    failures
}

/// One server, both as a real one and in memory, and its callers.
struct World {
    connection: MultiplexedConnection,
    script: Script,
    double: Double,
    /// The scenario has left the states that a server in memory can have.
    only_script: bool,
    callers: HashMap<String, Caller>,
    /// The right time, in milliseconds since 1970.
    now: u64,
    /// The milliseconds by which the server's clock is ahead.
    ahead: i64,
    /// The server's clock when its process started.
    started: u64,
    /// The fields of `INFO`.
    info: BTreeMap<String, String>,
    /// The number of ids that were made.
    ids: u64,
    role_changes: u64,
    /// The failover epoch of the Sentinels.
    failover: u64,
}

impl World {
    async fn new(server: &RedisServer, source: &str) -> Self {
        let wire = Wire::connect(&Config::servers([server.url()]).key_prefix("").build().unwrap())
            .await
            .unwrap();
        let mut world = Self {
            connection: server.connection().await,
            script: Script::new(wire, format!("{PREFIX}{source}")),
            double: Double::default(),
            only_script: false,
            callers: HashMap::from([(String::new(), caller(&mut Words::default()))]),
            now: BEGINNING,
            ahead: 0,
            started: 0,
            info: BTreeMap::new(),
            ids: 0,
            role_changes: 0,
            failover: 0,
        };
        world.restart();
        world.flush().await;
        world
    }

    async fn follow(&mut self, line: &str) -> Result<(), String> {
        if line.is_empty() || line.starts_with('#') {
            return Ok(());
        }
        let Some((command, expected)) = line.split_once("->") else {
            self.happen(&words(line)).await;
            return Ok(());
        };
        let (script, double) = match command.trim() {
            "holder" => self.holder(false).await,
            "entry" => self.holder(true).await,
            command => self.call(&words(command)).await?,
        };
        let is_expected = match expected.trim().strip_suffix("...") {
            Some(start) => script.starts_with(start),
            None => script == expected.trim(),
        };
        if is_expected && (self.only_script || double == script) {
            Ok(())
        } else {
            Err(format!("  the script: {script}\n  its double: {double}"))
        }
    }

    async fn happen(&mut self, event: &[String]) {
        match event.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["caller", name, ref settings @ ..] => {
                let name = if name == "default" { "" } else { name };
                self.callers.insert(name.to_owned(), caller(&mut Words::of(settings)));
            }
            ["advance", time] => self.now += millis(time),
            ["clock", "right"] => self.ahead = 0,
            ["clock", time, "ahead"] => self.ahead = millis(time).cast_signed(),
            ["clock", time, "behind"] => self.ahead = -millis(time).cast_signed(),
            ["restart"] => self.restart(),
            ["restart", "empty"] => {
                self.restart();
                self.flush().await;
            }
            ["flush"] => self.flush().await,
            ["flush", "scripts"] => {
                self.set_info("cmdstat_script|flush", "calls=1");
                self.double.flush_scripts();
            }
            ["delete", "counters"] => {
                self.redis::<()>(&["DEL", "counters"]).await;
                self.double.delete_counters();
            }
            ["evicting"] => self.set_evicting(true),
            ["not", "evicting"] => self.set_evicting(false),
            ["evict"] => {
                self.count_eviction();
                self.double.count_eviction();
            }
            ["evict", "lock"] => {
                self.count_eviction();
                self.redis::<()>(&["DEL", "lock"]).await;
                self.double.evict_lock();
            }
            ["attach", "replica"] => {
                self.new_id("master_replid");
                self.set_info("cmdstat_psync", "calls=1");
                self.double.attach_replica();
            }
            ["promote"] => {
                self.restart();
                self.change_role(1);
            }
            ["fail", "over", "and", "back"] => self.change_role(2),
            ["sentinel", "failover"] => self.failover += 1,
            ["vote", value] => {
                let id: String = self.redis(&["HGET", "record", "id"]).await;
                self.redis::<()>(&["ZADD", "counters", "XX", "GT", value, &format!("{id}:0")])
                    .await;
                self.double.vote(value.parse().unwrap());
            }
            ["info", name, value] => {
                self.set_info(name, value);
                self.only_script = true;
            }
            ["redis", ref command @ ..] => {
                self.redis::<()>(command).await;
                self.only_script = true;
            }
            _ => panic!("unknown event, or a command without a reply: {event:?}"),
        }
    }

    /// Returns the replies of the script and of its double.
    async fn call(&mut self, command: &[String]) -> Result<(String, String), String> {
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        let (name, command) = match command[0].strip_suffix(':') {
            Some(name) => (name, &command[1..]),
            None => ("", &command[..]),
        };
        let mut caller = self.callers[name].clone();
        caller.micros = self.now * 1_000;
        caller.failover = caller.failover.map(|behind| self.failover - behind);
        let requests: Vec<_> = command.split(|word| *word == "and").map(request).collect();
        let clock = self.clock();
        self.set_info(
            "uptime_in_seconds",
            &(clock.saturating_sub(self.started) / 1_000).to_string(),
        );
        let info: Vec<_> =
            self.info.iter().map(|(name, value)| format!("{name}:{value}")).collect();
        let fake =
            json!({"time": [clock / 1_000, clock % 1_000 * 1_000], "info": info.join("\r\n")});
        let script = self.script.call(&caller, &requests, &fake.to_string()).await?;
        Ok((script, self.double.call(&caller, &requests, clock * 1_000)?))
    }

    /// The real key expires by the real clock, so its lifetime is compared in hours.
    async fn holder(&mut self, of_copy: bool) -> (String, String) {
        let describe = |holder: Option<(String, u64)>| match holder {
            Some((token, left)) => {
                format!("{} for {}h", token.split_once(':').unwrap().0, left.div_ceil(HOUR))
            }
            None => "none".to_owned(),
        };
        let token: Option<String> = self.redis(&["GET", "lock"]).await;
        let left: i64 = self.redis(&["PTTL", "lock"]).await;
        let line: Option<String> = self.redis(&["HGET", "record", "entries:e117"]).await;
        let copy = line.and_then(|line| {
            let (ends, token) = line.strip_suffix(" lock\n")?.split_once(' ')?;
            Some((token.to_owned(), ends.parse::<u64>().unwrap().checked_sub(self.clock())?))
        });
        let key = token.map(|token| (token, left.unsigned_abs()));
        let [own_key, own_copy] =
            self.double.key_and_copy(&Key::new("lock").unwrap(), self.clock() * 1_000);
        if of_copy {
            (describe(copy), describe(own_copy))
        } else {
            (describe(key), describe(own_key))
        }
    }

    /// The server's clock.
    fn clock(&self) -> u64 {
        self.now.saturating_add_signed(self.ahead)
    }

    fn restart(&mut self) {
        self.info.clear();
        self.set_info("role", "master");
        self.set_info("redis_version", "7.2.0");
        self.set_info("aof_enabled", "1");
        self.set_info("second_repl_offset", "-1");
        self.set_info("cmdstat_info", "calls=3");
        self.set_info("evicted_keys", "0");
        self.set_info("maxmemory", "0");
        self.new_id("run_id");
        self.new_id("master_replid");
        self.started = self.clock();
        self.role_changes = 0;
        self.double.restart(self.started * 1_000);
    }

    fn set_evicting(&mut self, may_evict: bool) {
        self.set_info("maxmemory", "1000000");
        self.set_info("maxmemory_policy", if may_evict { "allkeys-lru" } else { "noeviction" });
        self.double.set_evicting(may_evict);
    }

    fn count_eviction(&mut self) {
        let evicted: u64 = self.info["evicted_keys"].parse().unwrap();
        self.set_info("evicted_keys", &(evicted + 1).to_string());
    }

    fn change_role(&mut self, times: u64) {
        self.role_changes += times;
        self.set_info("cmdstat_replicaof", &format!("calls={}", self.role_changes));
        self.set_info("second_repl_offset", "1");
        self.new_id("master_replid");
        self.double.promote();
    }

    async fn flush(&mut self) {
        self.redis::<()>(&["FLUSHALL"]).await;
        self.double.flush();
    }

    fn new_id(&mut self, name: &str) {
        self.ids += 1;
        self.set_info(name, &format!("{:040x}", self.ids));
    }

    fn set_info(&mut self, name: &str, value: &str) {
        self.info.insert(name.to_owned(), value.to_owned());
    }

    async fn redis<T: FromRedisValue>(&mut self, command: &[&str]) -> T {
        cmd(command[0]).arg(&command[1..]).query_async(&mut self.connection).await.unwrap()
    }
}

fn caller(settings: &mut Words<'_>) -> Caller {
    let has_sentinels = settings.has("sentinels");
    let resharding = settings.take("previous").zip(settings.take("next"));
    let caller = Caller {
        length: settings.time("length").unwrap_or(Duration::from_secs(30)),
        asked: settings.time("asked").unwrap_or_default(),
        leaving: settings.time("leaving").unwrap_or_default(),
        epoch: settings.number("epoch").try_into().unwrap(),
        config: settings.take("config").unwrap_or("A").to_owned(),
        resharding: resharding.map(|(previous, next)| (previous.to_owned(), next.to_owned())),
        is_in_previous: !settings.has("added"),
        group: settings.take("group").map(str::to_owned),
        previous_group: settings.take("previous-group").map(str::to_owned),
        durable: settings.has("durable"),
        read_only: settings.has("only-looks"),
        accepts_evictions: settings.has("accepts-evictions"),
        failover: has_sentinels.then(|| settings.number("behind")),
        is_handshake: !settings.has("connected"),
        micros: 0,
    };
    settings.end();
    caller
}

fn request(command: &[&str]) -> Request {
    let mut words = Words::of(&command[1..]);
    let op = match command[0] {
        "read" => Op::ReadState,
        "open" => Op::EndQuarantine {
            number: words.quarantine(),
            reason: match words.take("reason") {
                Some("due") => QuarantineEndReason::Due,
                Some("kept") => QuarantineEndReason::Kept,
                Some("fresh") => QuarantineEndReason::Fresh,
                Some("new") => QuarantineEndReason::New,
                other => panic!("unknown reason {other:?}"),
            },
            longest: words.take("longest").map_or(0, millis),
            value: words.number("value"),
            floor: words.number("floor"),
            stage: match words.take("stage") {
                None => Stage::None,
                Some("previous(0)") => Stage::Previous(0),
                Some("both") => Stage::Both,
                Some("next") => Stage::Next,
                Some(other) => panic!("unknown stage {other}"),
            },
        },
        "date" => Op::Backdate { number: words.quarantine() },
        "distrust" => Op::Distrust { since: words.time("since").unwrap() },
        "reclaim" => Op::Reclaim {
            ttl: words.time("ttl").unwrap(),
            lease_end: Moment::from_origin(words.time("lease").unwrap_or_default()),
        },
        "quarantine" => Op::Quarantine,
        "refuse_previous" => Op::RefusePrevious,
        "accept_next" => {
            Op::AcceptNext { value: words.number("value"), floor: words.number("floor") }
        }
        other => panic!("unknown command {other}"),
    };
    let token = format!("{}:{:032x}", words.take("token").unwrap_or("none"), 1).parse().unwrap();
    let key = Key::new(words.take("key").unwrap_or("lock")).unwrap();
    words.end();
    Request { op, key, token }
}

/// Arguments of the forms `name=value`, `flag` and `#number`.
#[derive(Default)]
struct Words<'a>(HashMap<&'a str, &'a str>);

impl<'a> Words<'a> {
    fn of(words: &[&'a str]) -> Self {
        let pair = |word: &&'a str| match word.strip_prefix('#') {
            Some(number) => ("#", number),
            None => word.split_once('=').unwrap_or((word, "")),
        };
        Self(words.iter().map(pair).collect())
    }

    fn take(&mut self, name: &str) -> Option<&'a str> {
        self.0.remove(name)
    }

    fn has(&mut self, flag: &str) -> bool {
        self.take(flag).is_some()
    }

    fn number(&mut self, name: &str) -> u64 {
        self.take(name).map_or(0, |number| number.parse().unwrap())
    }

    fn quarantine(&mut self) -> u64 {
        self.number("#")
    }

    fn time(&mut self, name: &str) -> Option<Duration> {
        self.take(name).map(|time| Duration::from_millis(millis(time)))
    }

    fn end(&self) {
        assert!(self.0.is_empty(), "unknown arguments: {:?}", self.0);
    }
}

/// Splits at spaces outside of double quotes.
fn words(line: &str) -> Vec<String> {
    let mut is_quoted = false;
    let words = line.split(|character: char| {
        is_quoted ^= character == '"';
        character == ' ' && !is_quoted
    });
    words.filter(|word| !word.is_empty()).map(|word| word.replace('"', "")).collect()
}

fn millis(time: &str) -> u64 {
    let (number, unit) = time.split_at(time.find(char::is_alphabetic).expect(time));
    let unit = match unit {
        "ms" => 1,
        "s" => 1_000,
        "h" => HOUR,
        _ => panic!("unknown unit in {time}"),
    };
    unit * number.parse::<u64>().unwrap()
}
