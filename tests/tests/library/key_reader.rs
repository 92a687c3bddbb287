//! The reader with which the command line lists locks.

use redlock_core::__private::KeyReader;
use redlock_core::status::CauseKind;
use redlock_tests::{FakeServer, RedisServer, Reply, plain_config};

#[tokio::test]
async fn the_url_of_one_cluster_node_is_refused_unless_that_node_has_all_lock_keys() {
    let server = RedisServer::start().await;
    let node = FakeServer::in_front_of(&server, |command| match &*command.name() {
        "HELLO" => {
            Some(Reply::Raw(b"%2\r\n$5\r\nproto\r\n:3\r\n$4\r\nmode\r\n$7\r\ncluster\r\n".into()))
        }
        "PTTL" if command.args()[0].starts_with("{elsewhere}") => {
            Some(Reply::Error("CLUSTERDOWN Hash slot not served".into()))
        }
        _ => None,
    });

    let refused = Err(Some(CauseKind::WrongUrl));
    for (prefix, expected) in [("{here}:", Ok(())), ("{elsewhere}:", refused), ("app:", refused)] {
        let config = plain_config([node.url()]).key_prefix(prefix).build().unwrap();
        let reader = KeyReader::connect(&config).await.remove(0).remove(0);
        assert_eq!(reader.map(drop).map_err(|report| report.cause()), expected, "{prefix}");
    }
}
