//! A counter that loses increments if two clients increment it at the same time.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The digits of the greatest `u64`. All values have the same length, so a reader never sees part
/// of an older value.
const WIDTH: usize = 20;

/// An unprotected counter: it reads, yields, and writes the value plus one.
///
/// If a lock protects it, [`total`](Self::total) equals the number of increments. A smaller total
/// proves that two clients were inside at the same time.
#[derive(Debug)]
pub struct Ledger(File);

impl Ledger {
    /// A counter in a file, shared by all processes that open it. A new file starts at zero.
    ///
    /// # Errors
    ///
    /// When the file cannot be opened.
    pub fn file(path: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).open(path).map(Self)
    }

    /// Reads the counter, yields, and writes the value plus one.
    pub async fn increment(&self) {
        let value = self.total() + 1;
        tokio::task::yield_now().await;
        let digits = format!("{value:0WIDTH$}");
        self.0.write_all_at(digits.as_bytes(), 0).expect("the ledger can be written");
    }

    /// The current value.
    #[must_use]
    pub fn total(&self) -> u64 {
        let mut digits = [0; WIDTH];
        match self.0.read_exact_at(&mut digits, 0) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
            read => {
                read.expect("the ledger can be read");
                let digits = std::str::from_utf8(&digits).expect("digits");
                digits.parse().expect("a number")
            }
        }
    }
}
