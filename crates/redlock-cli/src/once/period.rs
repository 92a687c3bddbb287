//! The key that `--per` gives to a start of a job. These keys are a stored format: with another
//! spelling, the job of the current period would run again.

use jiff::Timestamp;
use jiff::tz::{self, TimeZone, TimeZoneDatabase};
use redlock_core::__private::parse_duration;

use crate::failure::{Failure, USAGE};

const HOUR_SECONDS: u64 = 3600;

/// Returns the key of the period that contains `now`.
pub(super) fn key_at(now: Timestamp, per: &str, zone: Option<&str>) -> Result<String, Failure> {
    let format = match per {
        "day" => "%Y-%m-%d",
        "week" => "%G-W%V",
        "month" => "%Y-%m",
        _ => return key_within_hour(now, per, zone),
    };
    let Some(zone) = zone else {
        let fix = "add --zone with the time zone of your scheduler, such as --zone Europe/Berlin";
        return Err(invalid("--per", per, fix));
    };
    Ok(now.to_zoned_datetime(find_zone(zone)?).strftime(format).to_string())
}

fn key_within_hour(now: Timestamp, per: &str, zone: Option<&str>) -> Result<String, Failure> {
    let Some(seconds) = divisor_of_hour(per) else {
        let fix = "pass `day`, `week`, `month`, or whole seconds that divide an hour, such as \
                   `15m` or `1h`; for another schedule, pass a KEY instead of --per";
        return Err(invalid("--per", per, fix));
    };
    if let Some(zone) = zone {
        let fix = format!("the periods of --per {per} are the same in all zones: remove --zone");
        return Err(invalid("--zone", zone, &fix));
    }
    let start = now.as_second() - now.as_second().rem_euclid(seconds);
    let start = Timestamp::from_second(start).unwrap_or(Timestamp::MIN);
    Ok(start.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
}

/// Returns the seconds of a duration, if they are whole and divide an hour.
fn divisor_of_hour(text: &str) -> Option<i64> {
    let period = parse_duration(text).ok()?;
    if period.subsec_nanos() != 0 || !HOUR_SECONDS.is_multiple_of(period.as_secs()) {
        return None;
    }
    period.as_secs().try_into().ok()
}

/// Prefers the rules of the system, which the scheduler uses too. A container may have none, or only
/// those of its own zone.
fn find_zone(name: &str) -> Result<TimeZone, Failure> {
    let found = tz::db().get(name).or_else(|_| TimeZoneDatabase::bundled().get(name));
    // `localtime` is a file beside the zones, and is another zone on each machine.
    let is_local = name.eq_ignore_ascii_case("localtime");
    match found {
        Ok(zone) if !is_local && !zone.is_unknown() => Ok(zone),
        _ => {
            let fix =
                "pass the IANA name of your scheduler's time zone, such as Europe/Berlin or UTC";
            Err(invalid("--zone", name, fix))
        }
    }
}

fn invalid(option: &str, value: &str, fix: &str) -> Failure {
    Failure::new(USAGE, format!("{option} = {value:?}: {fix}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BERLIN: Option<&str> = Some("Europe/Berlin");

    fn key(now: &str, per: &str, zone: Option<&str>) -> String {
        key_at(now.parse().unwrap(), per, zone).unwrap()
    }

    #[test]
    fn the_keys_keep_their_stored_format() {
        for (per, zone, expected) in [
            ("day", BERLIN, "2027-01-09"),
            ("week", BERLIN, "2027-W01"),
            ("month", BERLIN, "2027-01"),
            ("1h", None, "2027-01-09T03:00:00Z"),
            ("60m", None, "2027-01-09T03:00:00Z"),
            ("15m", None, "2027-01-09T03:15:00Z"),
            ("90s", None, "2027-01-09T03:28:30Z"),
            ("1s", None, "2027-01-09T03:29:59Z"),
        ] {
            assert_eq!(key("2027-01-09T03:29:59.999Z", per, zone), expected, "{per}");
        }
    }

    #[test]
    fn a_week_begins_on_monday_and_belongs_to_the_year_of_its_thursday() {
        for (now, expected) in [
            ("2027-01-01T12:00+01", "2026-W53"),
            ("2027-01-03T23:59:59+01", "2026-W53"),
            ("2027-01-04T00:00+01", "2027-W01"),
            ("2029-12-30T23:59:59+01", "2029-W52"),
            ("2029-12-31T00:00+01", "2030-W01"),
        ] {
            assert_eq!(key(now, "week", BERLIN), expected, "{now}");
        }
    }

    #[test]
    fn a_day_and_a_month_begin_at_midnight_in_the_zone() {
        let now = "2026-12-31T23:00Z";

        assert_eq!(key(now, "day", BERLIN), "2027-01-01");
        assert_eq!(key(now, "month", BERLIN), "2027-01");
        assert_eq!(key(now, "day", Some("UTC")), "2026-12-31");
        assert_eq!(key(now, "month", Some("America/New_York")), "2026-12");
    }

    #[test]
    fn a_day_on_which_the_clocks_change_has_one_key() {
        for (now, expected) in [
            ("2027-03-28T00:00+01", "2027-03-28"),
            ("2027-03-28T23:59:59+02", "2027-03-28"),
            ("2027-03-29T00:00+02", "2027-03-29"),
            ("2027-10-31T00:00+02", "2027-10-31"),
            ("2027-10-31T02:30+02", "2027-10-31"),
            ("2027-10-31T02:30+01", "2027-10-31"),
            ("2027-10-31T23:59:59+01", "2027-10-31"),
            ("2027-11-01T00:00+01", "2027-11-01"),
        ] {
            assert_eq!(key(now, "day", BERLIN), expected, "{now}");
        }
    }

    #[test]
    fn the_hour_that_repeats_has_two_keys() {
        assert_eq!(key("2027-10-31T02:30+02", "1h", None), "2027-10-31T00:00:00Z");
        assert_eq!(key("2027-10-31T02:30+01", "1h", None), "2027-10-31T01:00:00Z");
    }
}
