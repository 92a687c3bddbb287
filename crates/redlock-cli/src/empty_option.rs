//! Empty options. A script passes one by accident, as in `--fleet "$FLEET"` if `FLEET` is not set,
//! so an empty option must not replace the value of a variable with the default.

use redlock_core::__private::read_variable;

use crate::failure::{Failure, USAGE};

/// What the library strips from a value, besides spaces.
const STRIPPED: [char; 8] = ['"', '\'', '“', '”', '‘', '’', '\u{feff}', '\u{200b}'];

/// Refuses an option whose `value` is empty, if its variable has a value.
pub(crate) fn check_hides_nothing(
    option: &str,
    value: &str,
    variable: &str,
) -> Result<(), Failure> {
    let is_empty = value.chars().all(|one| one.is_whitespace() || STRIPPED.contains(&one));
    if !is_empty {
        return Ok(());
    }
    let hidden = match read_variable(variable) {
        Ok(None) => return Ok(()),
        // A URL may have a password.
        Ok(Some(hidden)) if hidden.contains(['@', '/', '=']) => "set".to_owned(),
        Ok(Some(hidden)) => format!("{hidden:?}"),
        Err(_) => "set".to_owned(),
    };
    let message = format!(
        "{option} is empty, but {variable} is {hidden}: remove the option, or put `{variable}=` before \
         this command if that value does not apply to it"
    );
    Err(Failure::new(USAGE, message))
}
