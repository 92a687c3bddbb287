//! Configuration by environment variables. A process cannot change its own safely, so the tests
//! start another one.

use std::process::Output;

use redlock_tests::{Fleet, RedisServer, clean_command};

/// The output of a process that reads its servers from this environment variable.
async fn with_servers(servers: Option<String>) -> String {
    let mut process = clean_command(env!("CARGO_BIN_EXE_contender"));
    process.arg("environment").env("REDLOCK_KEY_PREFIX", "\"\"");
    process.envs(servers.map(|servers| ("REDLOCK_SERVERS", servers)));
    let ended = tokio::task::spawn_blocking(move || process.output());
    let Output { status, stdout, stderr } = ended.await.unwrap().unwrap();
    let output = String::from_utf8(stdout).unwrap();
    assert!(status.success(), "{output}{}", String::from_utf8_lossy(&stderr));
    output
}

#[tokio::test]
async fn the_environment_variable_separates_servers_with_commas() {
    let fleet = Fleet::start(3).await;
    let output = with_servers(Some(fleet.urls().join(", "))).await;
    assert!(output.contains("locked"), "{output}");
    let keys = fleet.keys().await;
    let votes =
        |order| keys.values().filter(|keys| keys.contains(&format!("order:{order}"))).count();
    assert!((0..20).all(|order| votes(order) >= 2), "{keys:?}");
}

#[tokio::test]
async fn the_environment_variable_can_name_files_with_passwords_and_certificates() {
    let options = RedisServer::options().password("s3cret").tls_and_plain();
    let fleet = Fleet::start_with(3, options.config("tls-auth-clients", "yes")).await;
    let dir = tempfile::tempdir().unwrap();
    let password = dir.path().join("password");
    std::fs::write(&password, "s3cret\n").unwrap();
    let urls = fleet.iter().map(|server| {
        let files = server.certificates();
        let ca = files.ca_path();
        let cert = files.cert_path();
        let key = files.key_path();
        let address = server.tls_url().replace(":s3cret@", "");
        format!(
            "{address}?ca={}&cert={}&key={}&password_file={}",
            ca.display(),
            cert.display(),
            key.display(),
            password.display()
        )
    });

    let output = with_servers(Some(urls.collect::<Vec<_>>().join(","))).await;

    assert!(output.contains("locked"), "{output}");
}

#[tokio::test]
async fn the_environment_variable_separates_groups_with_semicolons() {
    let eu = Fleet::start(3).await;
    let us = Fleet::start(1).await;

    let output =
        with_servers(Some(format!("{};{}", eu.urls().join(","), us.urls().join(",")))).await;
    assert!(output.contains("locked"), "{output}");

    let in_us = us[0].keys().await;
    assert!((1..20).contains(&in_us.len()), "{in_us:?}");

    let in_eu: Vec<String> = eu.keys().await.into_values().flatten().collect();
    assert!(!in_us.iter().any(|key| in_eu.contains(key)), "{in_us:?} and {in_eu:?}");

    let mut everywhere = [in_us, in_eu].concat();
    everywhere.sort();
    everywhere.dedup();
    assert_eq!(everywhere.len(), 20, "{everywhere:?}");
}

#[tokio::test]
async fn errors_of_the_environment_variable_name_it_without_the_password() {
    for (servers, error) in [
        (None, "REDLOCK_SERVERS / REDLOCK_SERVERS = (empty or not set): set it to the URL of"),
        (Some(""), "REDLOCK_SERVERS / REDLOCK_SERVERS = (empty or not set): set it to the URL of"),
        (
            Some("redis://a,redis://b"),
            "REDLOCK_SERVERS[0] / REDLOCK_SERVERS[0] = 2 servers: an even",
        ),
        (Some("redis://a;redis://:s3cret@b/x"), "REDLOCK_SERVERS[1][0] / REDLOCK_SERVERS[1][0] = "),
        (
            Some("redis://a,redis://:s3cret@b,redis://:s3cret@b"),
            "it is the same server as REDLOCK_SERVERS[0][1]",
        ),
    ] {
        let output = with_servers(servers.map(str::to_owned)).await;
        assert!(output.contains(error), "{output}");
        assert!(!output.contains("s3cret"), "{output}");
    }
}
