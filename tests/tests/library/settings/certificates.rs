//! Files with certificates, keys and passwords, as people make them.

use std::fs;
use std::path::Path;
use std::process::Command;

use redlock_core::config::{Safety, Server};
use redlock_core::{Config, Redlock};
use redlock_tests::{Certificates, HANG, RedisServer, eventually};

use super::millis;

fn client(server: impl Into<Server>) -> Redlock {
    let config = Config::servers([server.into()]).key_prefix("").safety(Safety::Plain);
    Redlock::new(config.server_deadline(millis(4_000)).build().unwrap())
}

/// Runs `openssl` in the folder.
fn make(folder: &Path, command: &str) {
    let made = Command::new("sh").args(["-c", command]).current_dir(folder).output().unwrap();
    assert!(made.status.success(), "{command}: {}", String::from_utf8_lossy(&made.stderr));
}

async fn server_with(folder: &Path) -> RedisServer {
    let path = |name: &str| folder.join(name).display().to_string();
    let options = RedisServer::options().tls_and_plain();
    let options = options.config("tls-cert-file", &path("redis.crt"));
    options.config("tls-key-file", &path("redis.key")).start().await
}

#[tokio::test]
async fn the_command_in_the_error_of_a_self_signed_certificate_makes_a_usable_one() {
    let folder = tempfile::tempdir().unwrap();
    let ca = folder.path().join("redis.crt");
    let url = |server: &RedisServer| {
        let port = server.tls_url().trim_end_matches('/').rsplit_once(':').unwrap().1.to_owned();
        format!("rediss://localhost:{port}?ca={}", ca.display())
    };
    make(
        folder.path(),
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost \
         -keyout redis.key -out redis.crt",
    );
    let server = server_with(folder.path()).await;
    let redlock = client(url(&server));

    let error = eventually(HANG, "the reason", async || {
        let error = redlock.try_lock("order").await.unwrap_err().to_string();
        if error.contains("that of a certificate authority") { Ok(error) } else { Err(error) }
    })
    .await;

    let command = error.split('`').find(|part| part.contains("-addext")).unwrap();
    make(folder.path(), &command.replace("NAME", "localhost"));
    let server = server_with(folder.path()).await;
    let redlock = client(url(&server));
    let guard = eventually(HANG, "a lock", async || redlock.try_lock("order").await).await;
    guard.release().await;
}

#[tokio::test]
async fn a_byte_order_mark_is_no_part_of_a_password_or_certificate() {
    let options = RedisServer::options().password("s3cret").tls_only();
    let server = options.start().await;
    let folder = tempfile::tempdir().unwrap();
    let [ca, password] = ["ca.pem", "password"].map(|name| folder.path().join(name));
    let utf16 = |text: &str| -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
    };
    let marked = |text: &str| format!("\u{feff}{text}").into_bytes();

    let pem = server.ca_pem();
    for (pem, secret) in [
        (marked(pem), marked("s3cret\r\n")),
        (utf16(&pem.replace('\n', "\r\n")), utf16("s3cret\r\n")),
        (pem.as_bytes().to_vec(), b"s3cret\r".to_vec()),
    ] {
        fs::write(&ca, &pem).unwrap();
        fs::write(&password, secret).unwrap();
        let port = server.tls_url().trim_end_matches('/').rsplit_once(':').unwrap().1.to_owned();
        let by_file = Server::new("localhost").port(port.parse().unwrap()).password_file(&password);
        for server in [by_file.clone().tls_ca_file(&ca), by_file.tls_ca(pem)] {
            let redlock = client(server);
            let guard = eventually(HANG, "a lock", async || redlock.try_lock("order").await).await;
            guard.release().await;
        }
    }
}

#[test]
fn a_private_key_in_the_place_of_a_certificate_is_not_shown() {
    let folder = tempfile::tempdir().unwrap();
    let files = Certificates::create_in(folder.path()).unwrap();

    let key = fs::read_to_string(files.key_path()).unwrap();
    let joined = folder.path().join("joined.key");
    let secret = key.lines().nth(1).unwrap();

    // Some tools store a file as one line. The error of a PEM parser has the bytes of that line.
    for content in
        [key.replace('\n', ""), key.replace('\n', " "), key.replace('\n', "\\n"), key.clone()]
    {
        fs::write(&joined, content).unwrap();
        let joined = || joined.clone();
        for server in [
            Server::new("a").tls_cert_file(joined()).tls_key_file(files.key_path()),
            Server::new("a").tls_ca_file(joined()),
            Server::new("a").tls_ca(fs::read(joined()).unwrap()),
        ] {
            let error = Config::servers([server]).build().unwrap_err().to_string();
            let bytes = secret.as_bytes()[..8].iter().map(u8::to_string).collect::<Vec<_>>();
            assert!(error.contains("-----BEGIN CERTIFICATE-----"), "{error}");
            assert!(!error.contains(&secret[..8]) && !error.contains(&bytes.join(", ")), "{error}");
        }
    }
}
