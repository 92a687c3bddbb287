//! Makes servers evict keys.

use redlock_core::Redlock;
use tokio::time::timeout;

use crate::{HANG, LONG_TTL, RedisServer, all_vote, eventually};

/// Moves the start of the quarantine after an eviction to 1970. Returns 1 when that quarantine is
/// over.
const SKIP_QUARANTINE: &str = "local notice = redis.call('HGET', KEYS[1], 'evicted') or '' \
    local earlier, count = string.gsub(notice, 'quarantine=%d+', 'quarantine=1') \
    if count > 0 then redis.call('HSET', KEYS[1], 'evicted', earlier, 'begun', 1) end \
    return string.find(notice, 'quarantine=over') and 1 or 0";

/// Writes cache entries until a server with `volatile-ttl` has evicted all locks.
pub async fn crowd_out_locks(server: &RedisServer) {
    let entry = "x".repeat(10_000);
    let fill = async {
        while server.keys().await.iter().any(|key| !key.starts_with("cache:")) {
            for _ in 0..20 {
                server.set_foreign(&format!("cache:{}", fastrand::u64(..)), &entry, LONG_TTL).await;
            }
        }
    };
    timeout(HANG, fill).await.expect("the locks are evicted");
}

/// Makes the servers of `redlock` evict a key, and returns when they vote again and keep entries.
/// No lock may be held. In a cluster, pass only the owner of the slot.
pub async fn keep_copies(servers: impl IntoIterator<Item = &RedisServer>, redlock: &Redlock) {
    let prefix = String::from_utf8_lossy(redlock.config().key_prefix());
    for server in servers {
        server.set_foreign(&format!("{prefix}cache"), "value", HANG).await;
        server.evict_all().await;
        let mut skip = redis::cmd("EVAL");
        skip.arg(SKIP_QUARANTINE).arg(1).arg(format!("{prefix}{{redlock}}:node"));
        eventually(HANG, "the end of the quarantine", async || {
            let _reads_the_states = redlock.health().await;
            server.try_ask::<bool>(&skip).await.unwrap_or_default()
        })
        .await;
    }
    all_vote(redlock).await;
}
