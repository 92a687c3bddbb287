//! The steps of the guide that turn on the append-only file of a server that has data.

use redlock_tests::{HANG, RedisServer, eventually};

const GUIDE: &str = include_str!("../../../../deploy/README.md");

const KEYS: usize = 200;

/// The code blocks under "Turning on the append-only file".
struct Steps {
    command: String,
    awaited_info: String,
    setting: String,
}

impl Steps {
    fn as_printed() -> Self {
        let (_, rest) = GUIDE.split_once("\n## Turning on the append-only file\n").unwrap();
        let (section, _) = rest.split_once("\n#").unwrap();
        let blocks: Vec<_> = section.split("```text\n").skip(1).map(code_of).collect();
        let [command, awaited_info, setting] = blocks.try_into().unwrap();
        Self { command, awaited_info, setting }
    }

    async fn wait_for_the_file(&self, server: &RedisServer) {
        eventually(HANG, "the append-only file to be complete", async || {
            let info: String = server.try_run("INFO persistence").await.unwrap();
            let is_shown = |awaited| info.lines().any(|line| line == awaited);
            self.awaited_info.lines().all(is_shown)
        })
        .await;
    }
}

/// Returns the lines up to the end of a code block, without their indentation.
fn code_of(block: &str) -> String {
    let (code, _) = block.split_once("```").unwrap();
    let lines: Vec<_> = code.trim().lines().map(str::trim).collect();
    lines.join("\n")
}

async fn server_with_data() -> RedisServer {
    // By default a primary waits five seconds for more replicas before it sends its data.
    let options = RedisServer::options().config("repl-diskless-sync-delay", "0");
    let server = options.start().await;
    for number in 0..KEYS {
        let key = format!("session:{number}");
        server.run(&["SET", &key, "data"]).await;
    }
    server
}

#[tokio::test]
async fn a_primary_and_its_replica_keep_their_data_through_the_printed_steps_and_a_restart() {
    let steps = Steps::as_printed();
    let primary = server_with_data().await;
    let replica = RedisServer::start().await;
    replica.follow(primary.port()).await;

    for server in [&primary, &replica] {
        server.try_run::<()>(&steps.command).await.unwrap();
    }
    for server in [&primary, &replica] {
        steps.wait_for_the_file(server).await;
    }
    // The replica restarts without its primary, so its data comes from its own file.
    replica.restart_with(&steps.setting).await;
    primary.restart_with(&steps.setting).await;

    assert_eq!(primary.keys().await.len(), KEYS);
    assert_eq!(replica.keys().await.len(), KEYS);
}

#[tokio::test]
async fn appendonly_in_the_configuration_file_alone_loses_the_data_of_the_snapshot() {
    let steps = Steps::as_printed();
    let server = server_with_data().await;
    server.run(&["SAVE"]).await;
    server.restart_with("").await;
    assert_eq!(server.keys().await.len(), KEYS, "the snapshot has the data");

    server.restart_with(&steps.setting).await;

    assert_eq!(server.keys().await.len(), 0);
}
