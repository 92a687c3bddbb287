//! Any text as the URL of a server gives a configuration or an error, and neither shows a password.
#![no_main]

use libfuzzer_sys::fuzz_target;
use redlock_core::Config;
use redlock_core::config::Server;

/// All texts about the URL: `Debug` output and error messages.
fn texts_about(url: &str) -> String {
    let server = Server::from(url);
    let debug = format!("{server:?}");
    match Config::servers([server]).key_prefix("").build() {
        Ok(config) => format!("{debug} {config:?}"),
        Err(error) => format!("{debug} {error} {error:?}"),
    }
}

fuzz_target!(|parts: (&str, &str, &str)| {
    let (url, before, after) = parts;
    texts_about(url);
    let password = format!("{before}s3cr3t{after}");
    for url in [
        format!("redis://bob:{password}@host/1"),
        format!("redis://:{password}@host/1"),
        format!("redis://{password}@host/1"),
        format!("unix:///run/redis.sock?pass={password}&db=1"),
        format!("unix:///run/redis.sock?user={password}&db=1"),
    ] {
        let texts = texts_about(&url);
        assert!(!texts.contains("s3cr3t"), "the password of {url} is shown: {texts}");
    }
    if !password.contains("://") {
        let texts = texts_about(&password);
        assert!(!texts.contains("s3cr3t"), "the password {password} is shown: {texts}");
    }
});
