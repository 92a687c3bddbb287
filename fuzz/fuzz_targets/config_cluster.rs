//! Any text as the URL of a cluster gives a configuration or an error, and neither shows a
//! password.
#![no_main]

use libfuzzer_sys::fuzz_target;
use redlock_core::Config;
use redlock_core::config::Server;

/// All texts about the URL: `Debug` output and error messages.
fn texts_about(url: &str, key_prefix: &str) -> String {
    let server = Server::from(url);
    let debug = format!("{server:?}");
    match Config::servers([server]).key_prefix(key_prefix).build() {
        Ok(config) => format!("{debug} {config:?}"),
        Err(error) => format!("{debug} {error} {error:?}"),
    }
}

fuzz_target!(|parts: (&str, &str, &str, &str)| {
    let (seeds, key_prefix, before, after) = parts;
    texts_about(&format!("redis+cluster://{seeds}"), key_prefix);
    let password = format!("{before}s3cr3t{after}");
    // `host?ca=/a@b` is a valid URL without a login, because the path of a file may have an `@`.
    if password.split_once('?').is_some_and(|(_, query)| query.contains('=')) {
        return;
    }
    for login in [format!("bob:{password}"), format!(":{password}"), password] {
        let url = format!("redis+cluster://{login}@a,b:7000,[::1]");
        let texts = texts_about(&url, "{app}:");
        assert!(!texts.contains("s3cr3t"), "the password of {url} is shown: {texts}");
    }
});
