//! Saves what happened in a run for later analysis.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use redlock_tests::{Fleet, Stamp};
use serde::Serialize;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Report;
use super::counter_losses::Gap;
use super::injector::InjectedFault;

/// The folder for the histories of the clients, inside the folder of a run.
pub(crate) const HISTORY: &str = "history";

/// Creates the folder for the histories of the clients. Panics if it contains those of another run,
/// because all histories in it are checked as one.
pub(crate) fn histories(folder: &Path) -> PathBuf {
    let histories = folder.join(HISTORY);
    assert!(!histories.exists(), "--keep {}: contains another run", folder.display());
    fs::create_dir_all(&histories).expect("the folder of --keep can be created");
    histories
}

/// Saves the faults, the missing counters and the report.
pub(crate) fn write(folder: &Path, faults: &[InjectedFault], gaps: &[Gap], report: &Report) {
    let write = |name, text: String| {
        fs::write(folder.join(name), text).expect("the archive can be written");
    };
    write("faults.jsonl", lines(faults));
    write("unknown-counters.jsonl", lines(gaps));
    let unix = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
    write("clock.json", json!({"stamp": Stamp::now(), "unix_micros": unix as u64}).to_string());
    write("report.json", report.to_string());
}

fn lines<T: Serialize>(rows: &[T]) -> String {
    let line = |row| serde_json::to_string(row).expect("JSON") + "\n";
    rows.iter().map(line).collect()
}

/// Saves all commands that the servers run, until the result is dropped. Commands right after a
/// restart may be missing.
pub(crate) fn monitor(fleet: &Fleet, folder: &Path) -> JoinSet<()> {
    let path = |index| folder.join(format!("server-{index}.monitor"));
    fleet.iter().enumerate().map(|(index, server)| save(server.port(), path(index))).collect()
}

async fn save(port: u16, path: PathBuf) {
    let mut file = File::create(&path).expect("the archive can be written");
    loop {
        writeln!(file, "-- connecting at {:?}", Stamp::now()).expect("the archive can be written");
        if let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)).await {
            let ask = b"AUTH redlock-harness redlock-harness\r\nMONITOR\r\n";
            if stream.write_all(ask).await.is_ok() {
                let mut buffer = vec![0; 1 << 16];
                // The connection ends when the server is killed.
                while let Ok(read @ 1..) = stream.read(&mut buffer).await {
                    file.write_all(&buffer[..read]).expect("the archive can be written");
                }
            }
        }
        sleep(Duration::from_millis(2)).await;
    }
}
