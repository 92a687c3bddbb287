//! Any text as `REDLOCK_SERVERS`, as other variables or as a configuration file gives a
//! configuration or an error.
#![no_main]

use libfuzzer_sys::fuzz_target;
use redlock_core::Config;
use redlock_core::config::ConfigBuilder;

fuzz_target!(|text: &str| {
    let servers = Config::from_vars([("REDLOCK_SERVERS", text), ("REDLOCK_KEY_PREFIX", "\"\"")])
        .and_then(ConfigBuilder::build);
    let lines = text.lines().filter_map(|line| line.split_once('='));
    let variables =
        [("REDLOCK_SERVERS", "redis://a"), ("REDLOCK_KEY_PREFIX", "app:")].into_iter().chain(lines);
    let variables = Config::from_vars(variables).and_then(ConfigBuilder::build);
    let from_file = serde_json::from_str::<Config>(text).map_err(|error| error.to_string());
    let [servers, variables] =
        [servers, variables].map(|read| read.map_err(|error| error.to_string()));
    for config in [servers, variables, from_file] {
        match config {
            Ok(config) => assert!(!format!("{config:?}").is_empty()),
            Err(error) => assert!(!error.is_empty()),
        }
    }
});
