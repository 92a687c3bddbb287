//! The service reads its variables by the rules of the library, and reports those that can't work.

use std::net::TcpListener;

use crate::support::{Database, Log, Service, command, fleet};

#[tokio::test]
async fn a_byte_order_mark_in_front_of_the_servers_does_not_keep_the_locks_in_memory() {
    let fleet = fleet().await;
    let database = Database::sqlite();
    let mut command = command(&database);
    command
        .env("REDLOCK_KEY_PREFIX", "\"\"")
        .env("\u{feff}REDLOCK_SERVERS", fleet.urls().join(","))
        .env("REDLOCK_SERVER_DEADLINE", "4s");
    let service = Service::start(&mut command);
    assert!(service.locks.contains("on the servers of REDLOCK_SERVERS"), "{}", service.locks);
}

#[test]
fn a_value_that_no_reader_can_mean_is_refused() {
    let database = Database::sqlite();
    let directory = tempfile::tempdir().unwrap();

    // A service that accepts the value ends as well, because its address is in use.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    for (variable, value, fix) in [
        ("PAYMENTS_GRACE", "1M", "minutes or months"),
        ("PAYMENTS_RECOVERY", "“1M”", "minutes or months"),
        ("\u{feff}PAYMENTS_PROVIDER_TIMEOUT", "0s", "longer than zero"),
        ("PAYMENTS_PROVIDER_DELAY", "1s # slow", "a comment follows the value"),
        ("DATABASE_URL", "sqlite://pay.db # of the shop", "a comment follows the value"),
        ("DATABASE_URL", "sqlite://${NAME}.db", "a variable that was not expanded"),
        ("DATABASE_URL", "sqlite://{{ name }}.db", "placeholder that was not filled in"),
        (
            "DATABASE_URL",
            "postgres://pay:s3cret@{{ host }}/pay",
            "placeholder that was not filled in",
        ),
    ] {
        let mut command = command(&database);
        command
            .current_dir(&directory)
            .env("PAYMENTS_ADDR", taken.local_addr().unwrap().to_string());
        let error =
            String::from_utf8(command.env(variable, value).output().unwrap().stderr).unwrap();
        let variable = variable.trim_start_matches('\u{feff}');
        assert!(error.contains(variable) && error.contains(fix), "{value}: {error}");
        assert!(!error.contains("s3cret"), "{error}");
    }
}

#[test]
fn the_password_in_a_url_can_look_like_a_variable() {
    let database = Database::sqlite();
    let provider = "\"http://pay:a$B{{c}}@127.0.0.1:4000\"\r";
    let service = Service::start(command(&database).env("PAYMENTS_PROVIDER", provider));
    assert!(service.locks.contains("in memory"), "{}", service.locks);
}

#[test]
fn an_https_provider_is_refused_with_the_feature_that_it_needs() {
    let database = Database::sqlite();

    // A service that accepts the provider ends as well, because its address is in use.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    for provider in [
        format!("https://{address}"),
        format!("\"HTTPS://{address}/v1\""),
        format!("https://pay:s3cret@{address}?key=s3cret"),
    ] {
        let mut command = command(&database);
        command.env("PAYMENTS_ADDR", &address).env("PAYMENTS_PROVIDER", provider);

        let output = command.output().unwrap();

        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert!(error.contains("PAYMENTS_PROVIDER"), "{error}");
        assert!(error.contains("the feature `rustls` of reqwest"), "{error}");
        assert!(!error.contains("s3cret"), "{error}");
    }
}

#[tokio::test]
async fn the_start_warns_of_the_plain_mode_exactly_if_withdrawals_fail() {
    for (safety, has_servers, warnings, withdrawal) in
        [("plain", true, 1, 500), ("guarded", true, 0, 200), ("plain", false, 0, 200)]
    {
        let fleet = fleet().await;
        let database = Database::sqlite();
        let mut command = command(&database);
        command.env("REDLOCK_SAFETY", safety).env("REDLOCK_SERVER_DEADLINE", "4s");
        if has_servers {
            command
                .env("REDLOCK_KEY_PREFIX", "\"\"")
                .env("REDLOCK_SERVERS", fleet.urls().join(","));
        }
        let log = Log::of(&mut command);

        let service = Service::start(&mut command);

        let log = log.text();
        assert_eq!(service.pay("k", "alice", 10).await.status, 201);
        assert_eq!(service.withdraw("k", "alice", 10).await.status, withdrawal);
        assert_eq!(log.matches("withdrawals need fencing tokens").count(), warnings, "{log}");
    }
}
