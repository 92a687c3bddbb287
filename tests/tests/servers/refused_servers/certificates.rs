//! Certificates that are not usable, as `openssl` makes them.

use std::fs;
use std::path::Path;
use std::process::Command;

use redlock_core::Config;
use redlock_core::config::Server;
use redlock_tests::{HANG, RedisServer, eventually};
use tempfile::TempDir;

use super::{check_reason, no_lock, redlock};

const NEW_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";

/// Runs a command in the folder.
fn make(folder: &Path, command: &str) {
    let made = Command::new("sh").args(["-c", command]).current_dir(folder).output().unwrap();
    assert!(made.status.success(), "{command}: {}", String::from_utf8_lossy(&made.stderr));
}

/// A folder with the authority `ca.crt`, and with the key `redis.key` and its request `redis.csr`.
fn authority() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    make(
        folder.path(),
        &format!("openssl req -x509 {NEW_KEY} -subj /CN=ca -keyout ca.key -out ca.crt"),
    );
    let request =
        format!("openssl req {NEW_KEY} -subj /CN=localhost -keyout redis.key -out redis.csr");
    make(folder.path(), &request);
    folder
}

/// Makes `redis.crt` with these extensions.
fn sign(folder: &Path, extensions: &str) {
    fs::write(folder.join("extensions"), extensions).unwrap();
    let file = if extensions.is_empty() { "" } else { "-extfile extensions" };
    let signing = "openssl x509 -req -in redis.csr -CA ca.crt -CAkey ca.key -CAcreateserial";
    make(folder, &format!("{signing} {file} -out redis.crt"));
}

fn error_of(server: Server) -> String {
    Config::servers([server]).build().unwrap_err().to_string()
}

#[tokio::test]
async fn the_error_for_a_certificate_without_the_needed_extension_names_the_extension() {
    let folder = authority();
    let path = |name: &str| folder.path().join(name).display().to_string();
    for (extensions, fix) in [
        ("", "subjectAltName=DNS:NAME"),
        ("keyUsage=digitalSignature", "subjectAltName=DNS:NAME"),
        (
            "subjectAltName=DNS:localhost\nextendedKeyUsage=clientAuth",
            "extendedKeyUsage=serverAuth",
        ),
    ] {
        sign(folder.path(), extensions);
        let options =
            RedisServer::options().tls_and_plain().config("tls-cert-file", &path("redis.crt"));
        let server = options.config("tls-key-file", &path("redis.key")).start().await;
        let port = server.tls_url().trim_end_matches('/').rsplit_once(':').unwrap().1.to_owned();
        let redlock = redlock(&[format!("rediss://localhost:{port}?ca={}", path("ca.crt"))]);
        eventually(HANG, fix, async || check_reason(&no_lock(&redlock).await.servers()[0], fix))
            .await;
    }
}

#[test]
fn the_error_for_a_client_certificate_of_version_1_says_that_it_needs_an_extension() {
    let folder = authority();
    let path = |name: &str| folder.path().join(name);
    sign(folder.path(), "");
    let server = Server::new("a").tls_cert_file(path("redis.crt")).tls_key_file(path("redis.key"));
    // From version 3.2 on, OpenSSL adds extensions by itself.
    let mut text = Command::new("openssl");

    let text =
        text.args(["x509", "-noout", "-text", "-in"]).arg(path("redis.crt")).output().unwrap();

    if String::from_utf8_lossy(&text.stdout).contains("Version: 1") {
        let error = error_of(server.clone());
        assert!(error.contains("has no extensions") && error.contains("-extfile"), "{error}");
    }
    sign(folder.path(), "extendedKeyUsage=clientAuth");
    Config::servers([server]).key_prefix("").build().unwrap();
}

#[test]
fn the_error_for_a_file_in_another_format_names_pem() {
    let folder = authority();
    let path = |name: &str| folder.path().join(name);
    sign(folder.path(), "extendedKeyUsage=clientAuth");
    let as_ca = |name: &str| Server::new("a").tls_ca_file(path(name));
    let as_text = |name: &str| Server::new("a").tls_ca(fs::read(path(name)).unwrap());
    let as_cert =
        |name: &str| Server::new("a").tls_cert_file(path(name)).tls_key_file(path("redis.key"));
    let as_key =
        |name: &str| Server::new("a").tls_cert_file(path("redis.crt")).tls_key_file(path(name));
    type Setting<'a> = &'a dyn Fn(&str) -> Server;
    let cases: [(&str, Setting<'_>); 6] = [
        ("x509 -in ca.crt -outform der", &as_ca),
        ("x509 -in ca.crt -outform der", &as_text),
        ("x509 -in redis.crt -outform der", &as_cert),
        ("pkey -in redis.key -outform der", &as_key),
        ("crl2pkcs7 -nocrl -certfile ca.crt", &as_ca),
        ("x509 -in ca.crt -trustout", &as_ca),
    ];

    for (making, server) in cases {
        make(folder.path(), &format!("openssl {making} -out FILE"));
        let error = error_of(server("FILE"));
        assert!(error.contains("in PEM"), "{making}: {error}");
    }

    let error = error_of(as_cert("redis.csr"));
    assert!(error.contains("-----BEGIN CERTIFICATE-----"), "{error}");
}
