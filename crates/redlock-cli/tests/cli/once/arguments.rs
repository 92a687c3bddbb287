//! The arguments of `redlock once`, and the variables of its job.

use std::time::{Duration, UNIX_EPOCH};

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use tower_redlock::__private::id_of_call;

use super::{Site, ended};

#[tokio::test]
async fn a_wrong_period_or_zone_is_64_with_the_value_and_the_fix() {
    let site = Site::start().await;

    for (words, value, fix) in [
        ("--per daily job", "--per = \"daily\"", "pass `day`, `week`, `month`"),
        ("--per 1d job", "--per = \"1d\"", "pass `day`"),
        ("--per 2h job", "--per = \"2h\"", "divide an hour"),
        ("--per 7m job", "--per = \"7m\"", "divide an hour"),
        ("--per 0s job", "--per = \"0s\"", "divide an hour"),
        ("--per 1500ms job", "--per = \"1500ms\"", "whole seconds"),
        ("--per day job", "--per = \"day\"", "add --zone"),
        ("--per day --zone Berlin job", "--zone = \"Berlin\"", "such as Europe/Berlin"),
        ("--per day --zone +01:00 job", "--zone = \"+01:00\"", "IANA name"),
        ("--per day --zone localtime job", "--zone = \"localtime\"", "IANA name"),
        ("--per day --zone Etc/Unknown job", "--zone = \"Etc/Unknown\"", "IANA name"),
        ("--per 1h --zone UTC job", "--zone = \"UTC\"", "remove --zone"),
        ("--zone UTC job a", "--zone = \"UTC\"", "remove --zone"),
        ("--per 1h job a", "--per", "cannot be used with"),
        ("job", "KEY", "required"),
        ("job ", "KEY is empty", "pass what the job runs once for"),
        (" a", "NAME is empty", "pass a name"),
    ] {
        // With a URL among the arguments, the errors of the parser hide their values.
        let words = format!("--store={} {words}", site.fleet[0].url());

        let refused = ended(site.once(&words, "echo ran")).await;

        assert_eq!(refused.code, Some(64), "{words}: {refused:?}");
        assert_eq!(refused.stdout, "", "{words}");
        assert!(refused.stderr.contains(value), "{words}: {refused:?}");
        assert!(refused.stderr.contains(fix), "{words}: {refused:?}");
    }
}

#[tokio::test]
async fn the_key_of_a_day_comes_from_the_zone_of_the_option_with_or_without_tzdata() {
    let site = Site::start().await;
    let zone = TimeZone::fixed(Offset::constant(14));
    let today = || Timestamp::now().to_zoned_datetime(zone.clone()).date().to_string();
    // Like a container that has only the file of its own zone.
    let tzdata = tempfile::tempdir().unwrap();
    std::fs::write(tzdata.path().join("UTC"), "TZif2").unwrap();

    for (name, folder) in [("system", None), ("bundled", Some(tzdata.path()))] {
        let mut job =
            site.once(&format!("--per day --zone Pacific/Kiritimati {name}"), "echo $ONCE_KEY");
        job.env("TZ", "WEST+12").envs(folder.map(|folder| ("TZDIR", folder)));

        let before = today();
        let ran = ended(job).await;

        assert!([before, today()].contains(&ran.stdout.trim().into()), "{ran:?}");
    }
}

#[tokio::test]
async fn the_job_gets_its_key_its_reference_and_a_fencing_token() {
    let site = Site::start().await;
    let script =
        "echo $ONCE_KEY $ONCE_REFERENCE ${ONCE_RERUN-unset} $REDLOCK_KEY $REDLOCK_FENCING_TOKEN";
    let mut job = site.once("import a.csv", script);
    // The job that starts this one may be a rerun.
    job.env("ONCE_RERUN", "1");

    let ran = ended(job).await;

    let reference = site.in_rust("import").await.reference("a.csv");
    let (variables, token) = ran.stdout.trim().rsplit_once(' ').unwrap();
    assert_eq!(variables, format!("a.csv {reference} unset import"));
    assert!(token.parse::<u64>().is_ok(), "{ran:?}");
}

#[tokio::test]
async fn the_record_of_a_period_is_kept_for_40_days_and_that_of_a_key_forever() {
    let site = Site::start().await;
    let days_left = async |name: &str, words: &str| {
        let key = ended(site.once(words, "echo $ONCE_KEY")).await.stdout;
        let record = format!("{{redlock}}:records:{}", id_of_call(name, key.trim()));
        let expiry: u64 =
            site.fleet[0].try_run(&format!("HGET {record} expires_at")).await.unwrap();
        let left = Duration::from_secs(expiry) - UNIX_EPOCH.elapsed().unwrap();
        (left.as_secs_f64() / 86_400.).round()
    };

    assert_eq!(days_left("report", "--per 1h report").await, 40.);
    assert!(days_left("import", "import a.csv").await > 365_000.);
}
