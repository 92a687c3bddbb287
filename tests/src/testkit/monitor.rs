//! Counts the commands that servers receive.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use redis::cmd;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::fleet::NOT_COUNTED;
use crate::Fleet;

/// A text that no other client sends. It ends the count.
const END: &str = "end of the monitor";

/// Counts the commands that arrive over the network from now on. Unlike [`Fleet::commands`], it
/// leaves out commands that scripts run.
///
/// It works with servers without a password and TLS, and makes every command a little slower.
#[derive(Debug)]
pub struct Monitor(JoinSet<BTreeMap<String, u64>>);

impl Monitor {
    /// Starts to count on all servers of a fleet.
    pub async fn start(fleet: &Fleet) -> Self {
        let mut watching = JoinSet::new();
        for server in fleet {
            let connection = TcpStream::connect(("127.0.0.1", server.port())).await;
            let mut connection = BufReader::new(connection.expect("the server accepts"));
            connection.write_all(b"MONITOR\r\n").await.expect("the server reads");
            let mut answer = String::new();
            connection.read_line(&mut answer).await.expect("the server answers");
            assert_eq!(answer, "+OK\r\n");
            watching.spawn(count(connection));
        }
        Self(watching)
    }

    /// The number of calls of each command so far, by its lower-case name. Commands that only
    /// connect or inspect are left out.
    pub async fn commands(self, fleet: &Fleet) -> BTreeMap<String, u64> {
        let ends = fleet.iter().map(async |server| {
            server.try_ask::<String>(cmd("ECHO").arg(END)).await.expect("the server answers");
        });
        join_all(ends).await;
        let mut sums = BTreeMap::new();
        for (name, calls) in self.0.join_all().await.into_iter().flatten() {
            *sums.entry(name).or_default() += calls;
        }
        sums
    }
}

async fn count(server: BufReader<TcpStream>) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    let mut lines = server.split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        let line = String::from_utf8_lossy(&line);
        let Some((from, command)) = line.split_once("] \"") else { continue };
        let mut words = command.split('"');
        let name = words.next().unwrap_or_default().to_lowercase();
        if name == "echo" && words.nth(1) == Some(END) {
            break;
        }
        if !from.ends_with(" lua") && !NOT_COUNTED.contains(&name.as_str()) {
            *counts.entry(name).or_default() += 1;
        }
    }
    counts
}
