//! The servers in the configurations of locks.

use bb8_redis::RedisConnectionManager;
use bb8_redis::bb8::Pool;
use redlock_core::config::Server;

/// The server with this URL. With `REDLOCK_TEST_POOL=1` its connections come from a pool, so that
/// the same tests show that locks work on both kinds.
///
/// # Panics
///
/// If there is a pool and the URL is not valid, or no runtime.
pub fn lock_server(url: impl AsRef<str>) -> Server {
    let server = Server::from(url.as_ref());
    let url = url.as_ref();
    if std::env::var_os("REDLOCK_TEST_POOL").is_none() {
        return server;
    }
    let manager = RedisConnectionManager::new(url).expect("the URL of a test server is valid");
    server.pool(Pool::builder().build_unchecked(manager))
}
