//! TLS to PostgreSQL: which servers the store accepts, and what its errors advise.

use std::assert_matches;
use std::env;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use redlock_tests::{Certificates, HANG, Postgres, Proxy, clean_command, eventually, own_process};
use tempfile::TempDir;
use tower_redlock::records::SqlRecords;

const CONNECTED: &str = "the client has connected";

fn certificates() -> (TempDir, Certificates) {
    let folder = tempfile::tempdir().unwrap();
    let certificates = Certificates::create_in(folder.path()).unwrap();
    (folder, certificates)
}

#[tokio::test]
async fn sslrootcert_is_checked_unless_the_url_chooses_a_weaker_mode() {
    own_process!();
    let (_own_folder, own) = certificates();
    let (_other_folder, other) = certificates();
    let server = Postgres::start_with_tls(own.cert_path(), own.key_path());
    let url = server.tls_url("postgres");
    let connect = async |parameters: &str, authority: &Certificates| {
        SqlRecords::connect(&format!("{url}?{parameters}={}", authority.ca_path().display())).await
    };
    eventually(HANG, "PostgreSQL", async || connect("sslrootcert", &own).await).await;

    for parameters in [
        "sslrootcert",
        "sslmode=require&sslrootcert",
        "ssl-mode=REQUIRE&ssl-root-cert",
        "ssl=true&ssl-ca",
        "sslmode=prefer&sslmode=require&sslrootcert",
    ] {
        connect(parameters, &own).await.unwrap();
        let error = connect(parameters, &other).await.unwrap_err();

        assert!(error.to_string().contains("certificate"), "{parameters}: {error}");
    }

    connect("sslmode=prefer&sslrootcert", &other).await.unwrap();
    SqlRecords::connect(&format!("{url}?sslmode=require")).await.unwrap();
    SqlRecords::connect(&format!("{url}?ssl=true")).await.unwrap();
}

#[tokio::test]
async fn sslrootcert_refuses_the_certificate_of_another_host_unless_the_mode_is_verify_ca() {
    own_process!();
    let (_folder, own) = certificates();
    let server = Postgres::start_with_tls(own.cert_path(), own.key_path());
    let url = server.tls_url("postgres");
    let port = url.parse::<http::Uri>().unwrap().port_u16().unwrap();
    let _other_host = Proxy::start_at((Ipv4Addr::new(127, 0, 0, 2), port), port).await;
    let url = url.replace("localhost", "127.0.0.2");
    let connect = async |mode: &str| {
        SqlRecords::connect(&format!("{url}?{mode}sslrootcert={}", own.ca_path().display())).await
    };

    eventually(HANG, "PostgreSQL", async || connect("sslmode=verify-ca&").await).await;

    for mode in ["", "sslmode=require&", "ssl=true&"] {
        let error = connect(mode).await.unwrap_err();

        assert!(error.to_string().contains("not valid for name"), "{mode}: {error}");
        assert!(error.to_string().contains("`sslmode=verify-ca`"), "{mode}: {error}");
    }
}

#[tokio::test]
#[ignore = "the process to which other tests give their environment variables"]
async fn client_with_variables() {
    let Ok(url) = env::var("DATABASE_OF_TEST") else { return };
    match SqlRecords::connect(&url).await {
        Ok(_) => println!("{CONNECTED}"),
        Err(error) => println!("{error}\n{error:?}"),
    }
}

/// Connects in a process with these variables. The output has [`CONNECTED`] or the error.
fn connect_with(url: &str, variables: &[(&str, &str)]) -> String {
    let mut client = clean_command(env::current_exe().unwrap());
    client.args(["postgresql_tls::client_with_variables", "--ignored", "--nocapture"]);
    client.env("DATABASE_OF_TEST", url).env_remove("SSL_CERT_DIR").envs(variables.iter().copied());
    String::from_utf8(client.output().unwrap().stdout).unwrap()
}

/// Returns a server that accepts only TLS, and its URL without parameters.
async fn server_with(certificate: &Path, key: &Path) -> (Postgres, String) {
    let server = Postgres::start_with_tls(certificate, key);
    let url = server.tls_url("postgres");
    eventually(HANG, "PostgreSQL", async || SqlRecords::connect(&url).await).await;
    (server, url)
}

async fn error_of(url: &str) -> String {
    SqlRecords::connect(url).await.unwrap_err().to_string()
}

#[tokio::test]
async fn sslrootcert_system_trusts_the_authorities_of_the_system_and_no_others() {
    own_process!();
    let (_own_folder, own) = certificates();
    let (_other_folder, other) = certificates();
    let (_server, url) = server_with(own.cert_path(), own.key_path()).await;

    for (parameters, variable) in [
        ("sslrootcert=system", None),
        ("sslmode=verify-full&ssl-ca=system", None),
        ("sslmode=prefer&sslrootcert=system", None),
        ("sslrootcert=system", own.ca_path().to_str()),
        ("sslmode=require", Some("system")),
        ("", Some("system")),
    ] {
        let connect = |system: &Certificates| {
            let mut variables = vec![("SSL_CERT_FILE", system.ca_path().to_str().unwrap())];
            variables.extend(variable.map(|root| ("PGSSLROOTCERT", root)));
            connect_with(&format!("{url}?{parameters}"), &variables)
        };

        let trusted = connect(&own);
        let unknown = connect(&other);

        assert!(trusted.contains(CONNECTED), "{parameters}: {trusted}");
        assert!(unknown.contains("invalid peer certificate"), "{parameters}: {unknown}");
    }
}

#[tokio::test]
async fn sslrootcert_system_refuses_a_server_without_tls_unless_the_mode_is_disable() {
    own_process!();
    let server = Postgres::start();
    let url = server.url("postgres").replace("&sslmode=prefer", "");
    eventually(HANG, "PostgreSQL", async || SqlRecords::connect(&url).await).await;
    let system = ("PGSSLROOTCERT", "system");

    for (parameters, variables) in [
        ("", &[system][..]),
        ("&sslmode=prefer", &[system]),
        ("&sslrootcert=", &[system]),
        ("", &[system, ("PGSSLMODE", "allow")]),
        ("&sslrootcert=system&sslmode=prefer", &[]),
        ("&sslrootcert=system&sslmode=allow", &[]),
        ("&sslrootcert=system&ssl=false", &[]),
        ("&sslrootcert=system&ssl=disable", &[]),
        ("&sslrootcert=system", &[("PGSSLMODE", "prefer")]),
    ] {
        let output = connect_with(&format!("{url}{parameters}"), variables);

        assert!(output.contains("does not support TLS"), "{parameters} {variables:?}: {output}");
        assert!(output.contains("`sslmode=disable`"), "{parameters} {variables:?}: {output}");
    }

    for (parameters, variables) in [
        ("&sslmode=disable", &[system][..]),
        ("&sslrootcert=system&sslmode=disable", &[]),
        ("", &[system, ("PGSSLMODE", "disable")]),
        ("", &[("PGSSLROOTCERT", "/of/another/database.pem")]),
    ] {
        let output = connect_with(&format!("{url}{parameters}"), variables);

        assert!(output.contains(CONNECTED), "{parameters} {variables:?}: {output}");
    }
}

#[tokio::test]
async fn the_error_of_an_unreadable_file_names_the_file_and_its_setting() {
    own_process!();
    let (folder, own) = certificates();
    let (_server, url) = server_with(own.cert_path(), own.key_path()).await;
    let folder = folder.path().to_str().unwrap();
    let missing = format!("{folder}/missing.pem");
    let certificate = own.cert_path().display();
    let key = own.key_path().display();

    for (parameters, setting, file) in [
        (format!("sslrootcert={missing}"), "sslrootcert", &*missing),
        (format!("ssl-ca={folder}"), "ssl-ca", folder),
        (format!("sslcert={missing}&sslkey={key}"), "sslcert", &missing),
        (format!("sslcert={certificate}&sslkey={missing}"), "sslkey", &missing),
    ] {
        let error = error_of(&format!("{url}?{parameters}")).await;

        assert!(error.contains(&format!("`{file}` in `{setting}`")), "{error}");
    }

    let output = connect_with(&format!("{url}?sslmode=require"), &[("PGSSLROOTCERT", &missing)]);
    assert!(output.contains(&format!("`{missing}` in `PGSSLROOTCERT`")), "{output}");
}

#[tokio::test]
async fn the_error_of_an_unreadable_file_quotes_no_password_and_no_key() {
    own_process!();
    let (_folder, own) = certificates();
    let (_server, url) = server_with(own.cert_path(), own.key_path()).await;
    let with_certificate = format!("{url}?sslcert={}", own.cert_path().display());
    let cut_key = "-----BEGIN PRIVATE KEY----- s3cret";

    for (url, variables, setting) in [
        (format!("{url}?sslrootcert=ca.pem?password=s3cret"), &[][..], "`sslrootcert`"),
        (format!("{with_certificate}&sslkey={cut_key}"), &[], "`sslkey`"),
        (with_certificate.clone(), &[("PGSSLKEY", cut_key)], "`PGSSLKEY`"),
    ] {
        let output = connect_with(&url, variables);

        assert!(output.contains(setting), "{output}");
        assert!(!output.contains("s3cret"), "{output}");
    }
}

#[tokio::test]
async fn a_missing_socket_is_not_blamed_on_a_file_that_the_mode_does_not_read() {
    own_process!();
    let folder = tempfile::tempdir().unwrap();
    let url = format!("postgres://app@localhost/shop?host={}", folder.path().display());

    for parameters in ["sslmode=prefer&sslrootcert=gone.pem", "sslmode=disable&sslcert=gone.pem"] {
        let error = error_of(&format!("{url}&{parameters}")).await;

        assert!(!error.contains("gone.pem"), "{error}");
    }
}

#[tokio::test]
async fn the_error_of_an_unknown_authority_names_the_file_or_asks_for_one() {
    own_process!();
    let (_own_folder, own) = certificates();
    let (_other_folder, other) = certificates();
    let (_server, url) = server_with(own.cert_path(), own.key_path()).await;
    let file = other.ca_path().display();

    let with_wrong_file = error_of(&format!("{url}?sslrootcert={file}")).await;
    let without_file = error_of(&format!("{url}?sslmode=verify-full")).await;

    assert!(with_wrong_file.contains(&format!("`{file}` in `sslrootcert`")), "{with_wrong_file}");
    assert!(without_file.contains("`sslrootcert`"), "{without_file}");
}

/// Creates a self-signed certificate without a host name, and returns its file and that of its key.
fn self_signed(folder: &TempDir, constraint: &str) -> (PathBuf, PathBuf) {
    let mut openssl = clean_command("openssl");
    openssl.current_dir(folder).args(["req", "-x509", "-config", "/dev/null", "-subj", "/CN=db"]);
    openssl.args(["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]);
    openssl.arg("-addext").arg(format!("basicConstraints=critical,{constraint}"));
    let output = openssl.args(["-out", "server.pem", "-keyout", "server.key"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    (folder.path().join("server.pem"), folder.path().join("server.key"))
}

#[tokio::test]
async fn the_error_of_a_certificate_that_no_host_can_use_names_a_mode_that_connects() {
    own_process!();
    // `verify-ca` needs the TLS provider that this call installs.
    let _provider = certificates();

    for (constraint, advice, way_out) in [
        ("CA:FALSE", "`sslmode=verify-ca`", "sslmode=verify-ca&sslrootcert=FILE"),
        ("CA:TRUE", "`sslmode=require`", "sslmode=require"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let (certificate, key) = self_signed(&folder, constraint);
        let (_server, url) = server_with(&certificate, &key).await;
        let file = certificate.to_str().unwrap();

        let error = error_of(&format!("{url}?sslrootcert={file}")).await;

        assert!(error.contains(advice), "{error}");
        SqlRecords::connect(&format!("{url}?{}", way_out.replace("FILE", file))).await.unwrap();
    }
}

#[tokio::test]
async fn ssl_true_refuses_a_server_without_tls_unless_the_url_has_a_mode() {
    own_process!();
    let server = Postgres::start();
    let url = server.url("postgres").replace("&sslmode=prefer", "");
    eventually(HANG, "PostgreSQL", async || SqlRecords::connect(&url).await).await;

    for parameters in ["ssl=true", "ssl=True", "ssl=1", "ssl=require", "ssl"] {
        let error = SqlRecords::connect(&format!("{url}&{parameters}")).await.unwrap_err();

        assert_matches!(error, sqlx::Error::Tls(_), "{parameters}: {error}");
    }

    for parameters in ["ssl=false", "ssl=0", "ssl=true&sslmode=disable", "sslrootcert="] {
        SqlRecords::connect(&format!("{url}&{parameters}")).await.unwrap();
    }
}
