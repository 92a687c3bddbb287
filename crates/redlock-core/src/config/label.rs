//! The label of this process, which other processes see as the holder of its locks.

use gethostname::gethostname;

use crate::config::ConfigError;
use crate::token::{MAX_LABEL_LEN, is_label};

/// Checks that `label` can be embedded in a token, the value that is stored under a lock's key.
pub(crate) fn check_label(label: &str) -> Result<(), ConfigError> {
    if is_label(label) {
        return Ok(());
    }
    let fix =
        format!("use 1 to {MAX_LABEL_LEN} visible ASCII characters, with no spaces and no colon");
    let start: String = label.chars().take(MAX_LABEL_LEN).collect();
    let value = if label.contains('@') {
        // Hide the value: if two settings were mixed up, it may be a URL with a password.
        "***".into()
    } else {
        format!("\"{}\" ({} bytes)", start.escape_debug(), label.len())
    };
    Err(ConfigError::new("label", value, fix))
}

/// Returns the default label, which consists of the host name and the process id.
pub(super) fn default_label() -> String {
    let process = std::process::id();
    let host = gethostname();
    if host.is_empty() {
        return format!("pid/{process}");
    }
    label_of_host(&host.to_string_lossy(), process)
}

/// Returns the label `host/process`. Characters that are invalid in a label become `-`, and the
/// host name is truncated so that the label fits into `MAX_LABEL_LEN`.
fn label_of_host(host: &str, process: u32) -> String {
    let process = format!("/{process}");
    let host = host.chars().map(|c| if c.is_ascii_graphic() && c != ':' { c } else { '-' });
    host.take(MAX_LABEL_LEN - process.len()).chain(process.chars()).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_default_label_is_valid_for_any_host_name(host in "\\PC{0,100}", process: u32) {
            let label = label_of_host(&host, process);
            prop_assert!(is_label(&label), "{}", label);
            let end = format!("/{process}");
            prop_assert!(label.ends_with(&end));
        }
    }
}
