//! Validates the settings. Each error names the invalid value and how to correct it.

mod clusters;
pub(super) mod groups;

use std::time::Duration;

use crate::clock::millis;
use crate::config::check::groups::Source;
use crate::config::defaults::DEFAULT_MAX_TTL;
use crate::config::drift::Drift;
use crate::config::label::check_label;
use crate::config::timing::Timing;
use crate::config::variables::KEY_PREFIX_VARIABLE;
use crate::config::{Backoff, ConfigBuilder, ConfigError, Group, Safety, Server, text};
use crate::key::{Key, may_become_reserved};

const MAX_POOL_SIZE: usize = 64;
const MAX_PREFIX_LEN: usize = 256;

/// The longest duration of any setting. A longer one is a mistake, such as a wrong unit.
const YEAR: Duration = Duration::from_hours(365 * 24);

/// The largest number of holders that may share a key.
const MAX_HOLDERS: u32 = 1_000;

const MILLISECOND: Duration = Duration::from_millis(1);

impl ConfigBuilder {
    /// Checks everything except the servers.
    pub(super) fn check_settings(&self) -> Result<(), ConfigError> {
        if !(0.0..1.0).contains(&self.settings.drift_factor) {
            let fix = "this is a share of the lease, from 0 to below 1; 0.01 suits most clocks";
            return Err(ConfigError::new("drift_factor", self.settings.drift_factor, fix));
        }
        let ttl = self.effective_ttl();
        if let Some(deadline) = self.server_deadline {
            check_server_deadline(deadline, ttl)?;
        }
        if let Some(skew) = self.settings.max_clock_skew {
            check_max_clock_skew(skew, self.settings.safety)?;
        }
        let reserve_of = |ttl| Timing::new(ttl, self.server_deadline).ttl_reserve();
        let usable = usable_ttl(ttl, self.drift(), reserve_of);
        // If the user has set only `max_ttl`, and `ttl` was derived from it, make the error name
        // `max_ttl`.
        usable.map_err(|error| match (self.ttl, self.max_ttl) {
            (None, Some(max_ttl)) if max_ttl == ttl => error.of("max_ttl"),
            _ => error,
        })?;
        self.check_max_ttl(ttl)?;
        if !(1..=MAX_POOL_SIZE).contains(&self.settings.pool_size) {
            let fix =
                format!("use 1 to {MAX_POOL_SIZE} connections; 1 is enough for most services");
            return Err(ConfigError::new("pool_size", self.settings.pool_size, fix));
        }
        check_interval("retry_interval", self.settings.retry_interval)?;
        check_interval("reconnection_interval", self.settings.reconnection_interval)?;
        if let Some(prefix) = &self.key_prefix {
            check_key_prefix(prefix)?;
        }
        self.check_durable()?;
        if let Some(label) = &self.label {
            check_label(label)?;
        }
        if self.settings.max_waiters == 0 {
            let fix = "no request could ever wait for a key: allow at least 1";
            return Err(ConfigError::new("max_waiters", 0, fix));
        }
        check_holders("max_readers", self.settings.max_readers)?;
        Ok(())
    }

    /// Rejects a configuration that has servers but does not set `key_prefix`. No default would be
    /// safe. With an empty prefix, a cache on the same server can delete the lock keys. With any
    /// other default, this process would not exclude running processes that use no prefix.
    pub(super) fn check_prefix_is_chosen(&self) -> Result<(), ConfigError> {
        if self.key_prefix.is_some() || self.source == Source::Memory {
            return Ok(());
        }
        // If the settings come from environment variables, advise setting the variable, and never a
        // call of `key_prefix`. Such a call would override the variable in every deployment that
        // already sets a prefix.
        let (field, value, no_prefix) = match self.source {
            Source::Environment => (
                KEY_PREFIX_VARIABLE,
                "(empty or not set)",
                // Describe the quotes in words. If `main` returns this error, it is printed with
                // `Debug`, which puts a backslash before each quote.
                "two quote characters as the value (in a shell: two double quotes inside of single quotes)",
            ),
            _ => ("key_prefix", "(not set)", "\"\""),
        };
        let example = if self.has_cluster() { "{locks}:" } else { "locks:" };
        let fix = format!(
            "set the prefix that all processes with these locks share. For a new service, choose one that no cache \
             uses, such as \"{example}\". If the service has run without a prefix, write {no_prefix}, because any other \
             prefix would not exclude its running processes or find its records"
        );
        Err(ConfigError::new(field, value, fix))
    }

    /// Rejects `durable` for servers behind Sentinels, because `durable` skips the quarantine after
    /// a restart. A promoted replica can lack locks that are still held. If that replica restarts
    /// before any process has connected to it, only the quarantine after the restart keeps it from
    /// granting those locks again.
    fn check_durable(&self) -> Result<(), ConfigError> {
        let mut servers = self.groups.iter().chain(&self.previous).flat_map(Group::servers);
        if self.settings.durable && servers.any(Server::is_found_by_sentinels) {
            let fix =
                "a replica that Sentinels promote can lack the last writes: remove this setting";
            return Err(ConfigError::new("durable", true, fix));
        }
        Ok(())
    }

    fn check_max_ttl(&self, ttl: Duration) -> Result<(), ConfigError> {
        let Some(max_ttl) = self.max_ttl else {
            let has_quarantine =
                self.settings.safety == Safety::Guarded && self.source != Source::Memory;
            if has_quarantine && ttl > DEFAULT_MAX_TTL {
                let fix = format!(
                    "it is longer than max_ttl, which is {DEFAULT_MAX_TTL:?} by default: set max_ttl to the longest \
                     TTL of any lock, in all processes"
                );
                return Err(ConfigError::new("ttl", format!("{ttl:?}"), fix));
            }
            return Ok(());
        };
        let error = |fix: String| Err(ConfigError::new("max_ttl", format!("{max_ttl:?}"), fix));
        if max_ttl < ttl {
            return error(format!(
                "it is shorter than the ttl, {ttl:?}: set at least that, or a shorter ttl"
            ));
        }
        if max_ttl > YEAR {
            return error("it is longer than a year: set at most 365 days".into());
        }
        Ok(())
    }
}

/// Returns `ttl` rounded down to whole milliseconds. Fails if it is above a year, or is not longer
/// than the clock drift plus twice the [reserve](Timing::ttl_reserve) for a round trip to the
/// servers. `reserve_of` returns the reserve that would apply to a given TTL.
pub(super) fn usable_ttl(
    ttl: Duration,
    drift: Drift,
    reserve_of: impl Fn(Duration) -> Duration,
) -> Result<Duration, ConfigError> {
    let whole = whole_millis(ttl);
    let error = |fix: String| Err(ConfigError::new("ttl", format!("{ttl:?}"), fix));
    if whole.is_zero() {
        return error("servers count in milliseconds: set at least 1ms".into());
    }
    if ttl > YEAR {
        return error("it is longer than a year: set at most 365 days".into());
    }
    let drifted = drift.of(whole);
    let reserve = reserve_of(ttl);
    if leaves_validity(whole, drift, reserve) {
        return Ok(whole);
    }
    let longer = shortest_ttl(whole, drift, reserve_of);
    let longer = longer.map(|ttl| format!("a ttl of at least {}ms", ttl.as_millis()));
    let fixes: Vec<_> = longer.into_iter().chain(other_fix(whole, drift, reserve)).collect();
    let fixes = if fixes.is_empty() {
        "a smaller max_clock_skew and a shorter server_deadline".into()
    } else {
        fixes.join(", or ")
    };
    error(format!(
        "nothing is left of the ttl after the clock drift, {drifted:?}, and two server deadlines of \
         {reserve:?}: set {fixes}"
    ))
}

/// True if some of `ttl` is left after subtracting the clock drift and twice the `reserve`.
fn leaves_validity(ttl: Duration, drift: Drift, reserve: Duration) -> bool {
    ttl > drift.of(ttl).saturating_add(reserve.saturating_mul(2))
}

/// Returns the shortest usable TTL above `ttl`, unless that is longer than a year.
fn shortest_ttl(
    mut ttl: Duration,
    drift: Drift,
    reserve_of: impl Fn(Duration) -> Duration,
) -> Option<Duration> {
    // Solve `ttl = drift(ttl) + 2 * reserve` for `ttl`. This needs a loop, because the default
    // reserve grows with the TTL, so the solution may need a larger reserve than was assumed.
    while !leaves_validity(ttl, drift, reserve_of(ttl)) {
        let fixed = drift.fixed().saturating_add(reserve_of(ttl).saturating_mul(2));
        let solution =
            Duration::try_from_secs_f64(fixed.as_secs_f64() / (1.0 - drift.factor)).ok()?;
        ttl = whole_millis(solution).max(ttl).saturating_add(MILLISECOND);
        if ttl > YEAR {
            return None;
        }
    }
    Some(ttl)
}

/// Returns advice on which setting other than `ttl` to change so that this TTL becomes usable.
/// Returns `None` if there is no such advice.
fn other_fix(ttl: Duration, drift: Drift, reserve: Duration) -> Option<String> {
    if leaves_validity(ttl, Drift { max_skew: MILLISECOND, ..drift }, reserve) {
        return Some("a smaller max_clock_skew, which is subtracted four times".into());
    }
    if drift.factor > 0.5 {
        return Some("a smaller drift_factor".into());
    }
    // Advise a concrete value, and not just "a shorter deadline". By default a server has 500 ms to
    // answer, but the reserve is only 50 ms. A deadline that the user sets becomes the reserve, so
    // 200 ms, for example, would make the problem worse.
    let deadline = whole_millis(drift.validity_of(ttl).saturating_sub(MILLISECOND) / 2);
    if deadline.is_zero() {
        return None;
    }
    let deadline = deadline.as_millis();
    Some(format!(
        "a server_deadline of at most {deadline}ms, if your servers always answer so fast"
    ))
}

fn check_max_clock_skew(skew: Duration, safety: Safety) -> Result<(), ConfigError> {
    let error = |fix: &str| Err(ConfigError::new("max_clock_skew", format!("{skew:?}"), fix));
    if safety != Safety::Guarded {
        return error("clocks are compared only in the default mode: set safety to guarded");
    }
    if skew < MILLISECOND {
        return error(
            "clocks never agree so closely, and commands take time: set at least 1ms, such as 500ms",
        );
    }
    Ok(())
}

fn check_server_deadline(deadline: Duration, ttl: Duration) -> Result<(), ConfigError> {
    let error =
        |fix: String| Err(ConfigError::new("server_deadline", format!("{deadline:?}"), fix));
    if deadline < MILLISECOND {
        return error("no server answers so fast: set at least a few milliseconds".into());
    }
    if deadline >= ttl / 2 && !ttl.is_zero() {
        return error(format!(
            "one silent server could use up the lease: set less than half of the ttl, {ttl:?}"
        ));
    }
    Ok(())
}

/// Checks that the number of holders that may share a key (the readers of a read-write lock, or the
/// permits of a semaphore) is from 1 to `MAX_HOLDERS`.
pub(crate) fn check_holders(field: &str, holders: u32) -> Result<(), ConfigError> {
    if (1..=MAX_HOLDERS).contains(&holders) {
        return Ok(());
    }
    let fix = format!("each holder needs its own key on the servers: use 1 to {MAX_HOLDERS}");
    Err(ConfigError::new(field, holders, fix))
}

fn check_interval(field: &str, interval: Backoff) -> Result<(), ConfigError> {
    let Backoff { base, cap } = interval;
    let error = |fix| Err(ConfigError::new(field, format!("{base:?} to {cap:?}"), fix));
    if base < MILLISECOND {
        return error("attempts without a pause flood the servers: set a base of at least 1ms");
    }
    if base > cap {
        return error(
            "the first pause (base) is longer than the longest pause (cap): set a base up to the cap",
        );
    }
    if cap > YEAR {
        return error("the cap is longer than a year: set at most 365 days");
    }
    Ok(())
}

fn check_key_prefix(prefix: &str) -> Result<(), ConfigError> {
    let error = |value: String, fix: String| Err(ConfigError::new("key_prefix", value, fix));
    let len = prefix.len();
    if len > MAX_PREFIX_LEN {
        let fix = format!("shorten it to at most {MAX_PREFIX_LEN} bytes");
        return error(format!("{len} bytes"), fix);
    }
    if prefix.trim() != prefix || prefix.contains(char::is_control) {
        // Reject stray spaces and control characters, because templates and env files often add a
        // line break to a value.
        let fix = "the prefix begins or ends with a space, or contains a line break or another control character, \
            so processes without that character would lock other keys: remove it";
        return error(format!("\"{}\"", prefix.escape_debug()), fix.into());
    }
    if text::is_certainly_template(prefix) {
        let fix = "the prefix contains a template placeholder that was not filled in, so this process would lock \
            the wrong keys: write the value instead";
        return error(format!("\"{}\"", prefix.escape_debug()), fix.into());
    }
    if may_become_reserved(prefix.as_bytes()) {
        let fix = format!(
            "the prefix contains {0} or ends with its first characters, and {0} is reserved for the library: remove \
             that part, or end the prefix with a colon",
            Key::RESERVED
        );
        return error(format!("\"{}\"", prefix.escape_debug()), fix);
    }
    Ok(())
}

pub(super) fn whole_millis(duration: Duration) -> Duration {
    Duration::from_millis(millis(duration))
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::config::Config;

    const fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn one() -> ConfigBuilder {
        Config::servers(["redis://a"]).key_prefix("")
    }

    #[track_caller]
    pub(in crate::config) fn assert_refused(
        builder: ConfigBuilder,
        field: &str,
        value: &str,
        fix: &str,
    ) {
        let error = builder.build().unwrap_err();
        assert_eq!(error.field(), field);
        let shown = error.to_string();
        assert!(shown.starts_with(&format!("{field} = {value}: ")), "{shown}");
        assert!(shown.contains(fix), "{shown}");
    }

    #[test]
    fn a_ttl_is_longer_than_the_clock_drift_and_two_server_deadlines() {
        assert_refused(one().ttl(Duration::ZERO), "ttl", "0ns", "at least 1ms");
        assert_refused(one().ttl(Duration::from_micros(999)), "ttl", "999µs", "at least 1ms");
        assert!(one().ttl(YEAR).max_ttl(YEAR).build().is_ok());
        assert_refused(one().ttl(YEAR + millis(1)), "ttl", "31536000.001s", "a year");

        let short = one().ttl(millis(100)).server_deadline(millis(49)).drift_factor(0.5);
        assert_refused(short.clone(), "ttl", "100ms", "the clock drift, 52ms");
        assert_refused(short.clone(), "ttl", "100ms", "two server deadlines of 49ms");
        assert_refused(short.clone(), "ttl", "100ms", "a ttl of at least 201ms");
        assert!(short.clone().ttl(millis(201)).build().is_ok());
        assert!(short.ttl(millis(200)).build().is_err());

        let default = "two server deadlines of 5ms";
        assert_refused(one().ttl(millis(12)), "ttl", "12ms", default);
        assert!(one().ttl(millis(13)).build().is_ok());
    }

    /// Returns the duration that follows `words` in the advice of `error`.
    fn advised(error: &ConfigError, words: &str) -> Duration {
        let (_, advice) = error.fix().split_once(words).unwrap();
        let (number, _) = advice.split_once("ms").unwrap();
        millis(number.parse().unwrap())
    }

    #[test]
    fn the_server_deadline_that_an_error_advises_makes_a_short_ttl_usable() {
        for ttl in [millis(6), millis(50), millis(100), millis(103)] {
            let error = one().build().unwrap().usable_ttl(ttl).unwrap_err();

            let deadline = advised(&error, "a server_deadline of at most ");

            let config = one().server_deadline(deadline).build().unwrap();
            assert!(config.usable_ttl(ttl).is_ok(), "{error}");
        }
        let too_short = one().ttl(millis(3)).build().unwrap_err();
        assert!(too_short.fix().ends_with("set a ttl of at least 13ms"), "{too_short}");
    }

    #[test]
    fn the_ttl_that_an_error_advises_allows_for_its_longer_default_reserve() {
        for skew in [20, 50, 200, 500] {
            let builder = one().max_clock_skew(millis(skew));
            let error = builder.clone().ttl(millis(50)).build().unwrap_err();

            let ttl = advised(&error, "a ttl of at least ");

            assert!(builder.clone().ttl(ttl).build().is_ok(), "{error}");
            assert!(builder.ttl(ttl - MILLISECOND).build().is_err(), "{error}");
        }
    }

    #[test]
    fn a_ttl_is_cut_to_whole_milliseconds() {
        let config = one().ttl(Duration::from_micros(1_000_999)).build().unwrap();
        assert_eq!(config.ttl(), Duration::from_secs(1));
        assert!(one().ttl(Duration::from_micros(12_999)).build().is_err());
    }

    #[test]
    fn a_ttl_beyond_max_ttl_is_refused() {
        assert_refused(one().ttl(millis(30_001)), "ttl", "30.001s", "max_ttl");
        let shorter = one().ttl(millis(10_000)).max_ttl(millis(9_999));
        assert_refused(shorter, "max_ttl", "9.999s", "shorter than the ttl, 10s");
        assert_refused(one().max_ttl(YEAR + millis(1)), "max_ttl", "31536000.001s", "365 days");
        assert!(one().ttl(millis(30_001)).safety(Safety::Plain).build().is_ok());
    }

    #[test]
    fn the_default_ttl_and_server_deadline_follow_a_shorter_max_ttl() {
        for safety in [Safety::Guarded, Safety::Plain] {
            let config = one().safety(safety).max_ttl(millis(400)).build().unwrap();
            assert_eq!(config.ttl(), millis(400));
            assert_eq!(config.server_deadline(), millis(20));
            assert_eq!(config.max_ttl(), millis(400));
        }

        let longer = one().max_ttl(millis(60_000)).build().unwrap();
        assert_eq!(longer.ttl(), millis(10_000));
        assert_eq!(longer.server_deadline(), millis(50));
        assert_refused(one().max_ttl(millis(12)), "max_ttl", "12ms", "a ttl of at least 13ms");
        assert_refused(one().max_ttl(Duration::ZERO), "max_ttl", "0ns", "at least 1ms");
    }

    #[test]
    fn a_server_that_sentinels_name_is_alone_and_not_durable() {
        let primary = || Server::sentinel("mymaster", ["redis://s1"]);
        let three = [primary(), "redis://a".into(), "redis://b".into()];
        let fix = "name each server by its own address";

        assert_refused(Config::servers(three), "servers", "mymaster/0", fix);

        let two = [Server::from("redis://a"), primary()];
        assert_refused(Config::servers(two), "servers", "mymaster/0", fix);

        let durable = Config::servers([primary()]).key_prefix("").durable(true);
        assert_refused(durable, "durable", "true", "can lack the last writes");

        let previous = one().previous([[primary()]]).epoch(1).durable(true);
        assert_refused(previous, "durable", "true", "can lack the last writes");

        let twice = Config::cluster([[primary()], [primary().database(1)]]).key_prefix("");
        assert_refused(twice, "cluster[1].servers[0]", "mymaster/1", "the same server");
    }

    #[test]
    fn the_quarantine_of_a_server_that_sentinels_name_is_longer() {
        let config = Config::servers([Server::sentinel("a", ["redis://s1"])])
            .key_prefix("")
            .build()
            .unwrap();
        // `max_ttl` (30 s) and `OLD_PRIMARY_GRACE` (3 s), plus a drift of 1% and 2 ms.
        assert_eq!(config.quarantine(), millis(33_332));
        assert_eq!(one().build().unwrap().quarantine(), millis(30_302));
    }

    #[test]
    fn the_default_server_deadline_follows_the_ttl() {
        let deadline = |ttl| one().ttl(millis(ttl)).build().unwrap().server_deadline();
        assert_eq!(deadline(10_000), millis(50));
        assert_eq!(deadline(1000), millis(50));
        assert_eq!(deadline(400), millis(20));
        assert_eq!(deadline(50), millis(5));
    }

    #[test]
    fn a_server_deadline_is_less_than_half_of_the_ttl() {
        let none = one().server_deadline(Duration::ZERO);
        assert_refused(none, "server_deadline", "0ns", "milliseconds");
        let half = one().server_deadline(Duration::from_secs(5));
        assert_refused(half, "server_deadline", "5s", "less than half of the ttl, 10s");
        assert!(one().server_deadline(millis(4900)).build().is_ok());
    }

    #[test]
    fn a_drift_factor_is_from_zero_to_below_one() {
        for (factor, value) in
            [(1.0, "1"), (-0.1, "-0.1"), (f64::NAN, "NaN"), (f64::INFINITY, "inf")]
        {
            assert_refused(one().drift_factor(factor), "drift_factor", value, "from 0 to below 1");
        }
        assert!(one().drift_factor(0.0).build().is_ok());
    }

    #[test]
    fn a_pool_has_1_to_64_connections() {
        assert_refused(one().pool_size(0), "pool_size", "0", "1 to 64");
        assert_refused(one().pool_size(65), "pool_size", "65", "1 to 64");
        assert!(one().pool_size(64).build().is_ok());
    }

    #[test]
    fn an_interval_has_a_base_from_1_ms_up_to_its_cap() {
        let base = millis(2);
        let cap = millis(1);
        let zero = Duration::ZERO;
        let value = "0ns to 1ms";

        assert_refused(one().retry_interval(zero, cap), "retry_interval", value, "at least 1ms");

        let builder = one().reconnection_interval(zero, cap);
        assert_refused(builder, "reconnection_interval", value, "at least 1ms");

        let value = "2ms to 1ms";
        assert_refused(one().retry_interval(base, cap), "retry_interval", value, "up to the cap");

        let builder = one().reconnection_interval(base, cap);
        assert_refused(builder, "reconnection_interval", value, "up to the cap");
        assert!(one().retry_interval(cap, cap).max_retry(u32::MAX).build().is_ok());
    }

    #[test]
    fn a_key_prefix_has_at_most_256_bytes() {
        let prefix = |len| one().key_prefix("p".repeat(len));
        assert_refused(prefix(257), "key_prefix", "257 bytes", "at most 256");
        assert_eq!(prefix(256).build().unwrap().key_prefix().len(), 256);
    }

    #[test]
    fn a_key_prefix_with_a_line_break_or_an_outer_space_is_refused() {
        for (prefix, value) in [
            ("app:\n", "\"app:\\n\""),
            (" app:", "\" app:\""),
            ("app: ", "\"app: \""),
            ("a\0:", "\"a\\0:\""),
        ] {
            assert_refused(one().key_prefix(prefix), "key_prefix", value, "remove it");
        }
        assert_eq!(one().key_prefix("my app:").build().unwrap().key_prefix(), b"my app:");
    }

    #[test]
    fn a_key_prefix_that_can_lead_to_a_reserved_name_is_refused() {
        for prefix in ["{redlock}", "a{redlock}:", "{", "app:{redlock"] {
            let builder = one().key_prefix(prefix);
            let value = format!("{prefix:?}");
            assert_refused(builder, "key_prefix", &value, "end the prefix with a colon");
        }
        for prefix in ["redlock:", "{redlock:", "{app}:", "redlock}"] {
            assert_eq!(one().key_prefix(prefix).build().unwrap().key_prefix(), prefix.as_bytes());
        }
    }

    #[test]
    fn a_label_has_1_to_64_visible_characters_without_a_colon() {
        let long = "l".repeat(65);
        for (label, value) in [
            ("", "\"\" (0 bytes)"),
            ("a:b", "\"a:b\" (3 bytes)"),
            ("a b", "\"a b\" (3 bytes)"),
            ("\n", "\"\\n\" (1 bytes)"),
            ("ä", "\"ä\" (2 bytes)"),
            (&long, &format!("\"{}\" (65 bytes)", "l".repeat(64))),
        ] {
            assert_refused(one().label(label), "label", value, "1 to 64 visible ASCII");
        }
        assert_eq!(&*one().label(&long[1..]).build().unwrap().label, &long[1..]);
    }

    #[test]
    fn max_readers_is_1_to_1000() {
        assert_refused(one().max_readers(0), "max_readers", "0", "1 to 1000");
        assert_refused(one().max_readers(1_001), "max_readers", "1001", "1 to 1000");
    }

    #[test]
    fn max_waiters_is_at_least_1() {
        assert_refused(one().max_waiters(0), "max_waiters", "0", "at least 1");
    }

    #[test]
    fn a_clock_skew_needs_the_guarded_mode_and_leaves_some_validity() {
        let none = one().max_clock_skew(Duration::ZERO);
        assert_refused(none, "max_clock_skew", "0ns", "at least 1ms, such as 500ms");

        let plain = one().max_clock_skew(millis(50)).safety(Safety::Plain);
        assert_refused(plain, "max_clock_skew", "50ms", "guarded");

        let short = one().ttl(millis(200)).max_clock_skew(millis(50));
        assert_refused(short, "ttl", "200ms", "a smaller max_clock_skew");

        let config = one().max_clock_skew(millis(50)).build().unwrap();
        assert_eq!(config.max_clock_skew(), Some(millis(50)));
        assert_eq!(config.quarantine(), millis(30_502));
    }

    proptest! {
        #[test]
        fn a_usable_ttl_outlives_drift_and_two_deadlines(
            ttl in 0_u64..100_000_000,
            factor in -0.5..1.5,
            deadline in 0_u64..100_000,
        ) {
            let ttl = Duration::from_micros(ttl);
            let deadline = millis(deadline);
            if let Ok(config) = one().ttl(ttl).drift_factor(factor).server_deadline(deadline).build() {
                prop_assert!(config.ttl() <= ttl);
                prop_assert!(config.ttl() > config.drift().of(config.ttl()) + 2 * deadline);
            }
        }

        #[test]
        fn the_ttl_that_an_error_recommends_is_usable(
            factor in 0.0..0.99,
            skew in 0_u64..1_000,
            deadline in 1_u64..100_000,
        ) {
            let drift = Drift { factor, max_skew: millis(skew) };
            let error = usable_ttl(millis(1), drift, |_| millis(deadline)).unwrap_err().to_string();
            let (_, advice) = error.split_once("a ttl of at least ").unwrap();
            let (advice, _) = advice.split_once("ms").unwrap();
            let advised = millis(advice.parse().unwrap());
            prop_assert!(usable_ttl(advised, drift, |_| millis(deadline)).is_ok(), "{}", error);
        }
    }
}
