//! The guide's stand-in for a provider, which its readers take as the model for their own search.

use std::{env, fs};

use http::StatusCode;
use redlock_tests::{assert_printed, own_process};

use super::GUIDE;
use crate::recipes::shop::Decision;

#[rustfmt::skip]
#[allow(unreachable_pub)]
// The recipe begins.
mod provider {
    use std::fs::{File, read_to_string};
    use std::io::{ErrorKind, Write};
    use std::time::Duration;

    use axum::http::StatusCode;

    use super::Decision;

    /// Send `reference` to a real provider as your reference of the charge, and
    /// as the idempotency key if the provider has such keys.
    pub async fn charge(reference: &str, cents: u64) -> Result<Decision, StatusCode> {
        let is_paid = cents <= 100_000;
        let state = if is_paid { "paid" } else { "declined" };
        let line = format!("{reference} {state} {cents}\n");
        let file = File::options().create(true).append(true).open("charges.txt");
        let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
        written.map_err(bad_gateway)?;
        tokio::time::sleep(Duration::from_secs(3)).await;
        Ok(if is_paid { Decision::Paid } else { Decision::Declined })
    }

    /// Search a real provider's charges for the reference, whatever their state.
    /// `None` leads to a new charge, so return an error if the search fails or
    /// finds a pending charge. A charge for a different amount is an error too,
    /// unless a charge for the requested amount is paid.
    pub async fn find(reference: &str, cents: u64) -> Result<Option<Decision>, StatusCode> {
        let charges = match read_to_string("charges.txt") {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            charges => charges.map_err(bad_gateway)?,
        };
        let mut found = None;
        let mut has_other_amount = false;
        let has_reference = |line: &&str| line.split(' ').next() == Some(reference);
        for charge in charges.lines().filter(has_reference) {
            if charge.split(' ').nth(2) != Some(&cents.to_string()) {
                has_other_amount = true;
                continue;
            }
            match charge.split(' ').nth(1) {
                Some("paid" | "refunded") => return Ok(Some(Decision::Paid)),
                // Keep searching, because another of these charges may be paid.
                Some("declined") => found = Some(Decision::Declined),
                _ => return Err(bad_gateway("the charge is pending")),
            }
        }
        if has_other_amount {
            return Err(bad_gateway("the reference has a charge of another amount"));
        }
        Ok(found)
    }

    fn bad_gateway(error: impl std::fmt::Display) -> StatusCode {
        tracing::error!(error = error.to_string(), "the provider gave no decision");
        StatusCode::BAD_GATEWAY
    }
}
// The recipe ends.

#[test]
fn the_guide_has_the_provider_that_is_tested() {
    assert_printed(GUIDE, include_str!("stand_in.rs"));
}

#[tokio::test(start_paused = true)]
async fn the_search_of_the_guide_has_no_decision_for_a_charge_that_may_still_be_paid() {
    // The working directory belongs to the process.
    own_process!();
    let folder = tempfile::tempdir().unwrap();
    env::set_current_dir(&folder).unwrap();
    let find = async |cents| provider::find("ab", cents).await;
    assert_eq!(find(999_999).await, Ok(None));
    assert_eq!(provider::charge("ab", 999_999).await, Ok(Decision::Declined));
    assert_eq!(find(999_999).await, Ok(Some(Decision::Declined)));

    let paid = Ok(Some(Decision::Paid));
    let pending = Err(StatusCode::BAD_GATEWAY);
    for (charges, expected) in [
        ("ab pending 5", pending),
        ("ab requires_action 5", pending),
        ("ab authorized 5", pending),
        ("ab unpaid 5", pending),
        ("ab declined 5\nab pending 5", pending),
        ("ab paid 5", paid),
        ("ab refunded 5", paid),
        ("ab declined 5\nab paid 5", paid),
        ("abc paid 5\ncd pending 5", Ok(None)),
    ] {
        fs::write("charges.txt", charges).unwrap();
        assert_eq!(find(5).await, expected, "{charges}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_search_of_the_guide_takes_no_decision_from_a_charge_of_another_amount() {
    own_process!();
    let folder = tempfile::tempdir().unwrap();
    env::set_current_dir(&folder).unwrap();

    let paid = Ok(Some(Decision::Paid));
    let unknown = Err(StatusCode::BAD_GATEWAY);
    for (charges, expected) in [
        ("ab paid 500", unknown),
        ("ab paid 7000", unknown),
        ("ab paid 700000", unknown),
        ("ab paid", unknown),
        ("ab refunded 500", unknown),
        ("ab declined 500", unknown),
        ("ab paid 500\nab declined 70000", unknown),
        ("ab declined 999999\nab paid 70000", paid),
        ("ab paid 500\nab paid 70000", paid),
        ("cd paid 500", Ok(None)),
    ] {
        fs::write("charges.txt", charges).unwrap();
        assert_eq!(provider::find("ab", 70_000).await, expected, "{charges}");
    }
}
