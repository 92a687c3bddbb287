//! Which file `SqlRecords::connect` opens, and when it creates one.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use redlock_tests::own_process;
use tower_redlock::records::SqlRecords;

fn mode(file: &Path) -> u32 {
    fs::metadata(file).unwrap().permissions().mode() & 0o777
}

async fn create_table(url: &str) {
    SqlRecords::connect(url).await.unwrap().create_table().await.unwrap();
}

#[tokio::test]
async fn a_missing_file_is_not_created_and_the_error_has_its_absolute_path() {
    own_process!();
    let folder = tempfile::tempdir().unwrap();
    std::env::set_current_dir(&folder).unwrap();
    let file = std::env::current_dir().unwrap().join("payments.db");

    for url in [
        "sqlite://payments.db",
        "sqlite:payments.db",
        "sqlite://./payments.db",
        "sqlite:file:payments.db",
        "SQLITE://payments.db",
        "sqlite://payments.db?cache=private",
        "sqlite://payments.db?mode=rw",
        &format!("sqlite://{}", file.display()),
    ] {
        let error = SqlRecords::connect(url).await.unwrap_err().to_string();

        assert!(error.contains(&format!("{} does not exist", file.display())), "{url}: {error}");
        assert!(error.contains("`touch`"), "{url}: {error}");
        assert!(!file.exists(), "{url}");
    }
}

/// SQLite would open a temporary database, which ends with its connection.
#[tokio::test]
async fn a_url_without_a_path_is_refused() {
    for url in
        ["sqlite:", "sqlite://", "sqlite:// ", " sqlite:", "sqlite://?mode=rwc", "sqlite:file:"]
    {
        let error = SqlRecords::connect(url).await.unwrap_err().to_string();

        assert!(error.contains("names no file"), "{url}: {error}");
    }
}

#[tokio::test]
async fn mode_rwc_creates_a_file_that_only_its_owner_can_read() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().display();
    symlink(folder.path().join("linked.db"), folder.path().join("link.db")).unwrap();

    for (url, file) in [
        (format!("sqlite://{path}/a.db?mode=rwc"), "a.db"),
        (format!("sqlite:{path}/b.db?cache=private&mode=rwc"), "b.db"),
        (format!("sqlite://{path}/c%20d.db?mode=rwc"), "c d.db"),
        (format!("sqlite:file:{path}/e.db?mode=rwc"), "e.db"),
        (format!("sqlite://{path}/link.db?mode=rwc"), "linked.db"),
    ] {
        create_table(&url).await;

        let file = folder.path().join(file);
        assert_eq!(mode(&file), 0o600, "{url}");
        assert_ne!(fs::metadata(&file).unwrap().len(), 0, "{url}");
    }
}

#[tokio::test]
async fn an_existing_file_keeps_its_table_and_its_permissions() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("payments.db");
    fs::write(&file, "").unwrap();
    fs::set_permissions(&file, Permissions::from_mode(0o660)).unwrap();
    let url = format!("sqlite://{}", file.display());
    create_table(&url).await;

    for parameters in ["", "?mode=rw", "?mode=rwc"] {
        let records = SqlRecords::connect(&format!("{url}{parameters}")).await.unwrap();

        assert_eq!(records.delete_expired().await.unwrap(), 0);
        assert_eq!(mode(&file), 0o660);
    }
}
