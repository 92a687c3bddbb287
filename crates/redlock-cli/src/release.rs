//! `redlock release`: releases a lock that another process holds.

use std::collections::HashSet;

use clap::{ArgGroup, Args};
use futures_util::future::join_all;
use redlock_core::{Config, KeyReader, Redlock, Released, ServerReport, Token};
use serde_json::json;

use crate::confirm::confirm;
use crate::failure::{Failure, LOCKED, UNAVAILABLE, USAGE};
use crate::inspect::{describe, inspect, slots};
use crate::report::{Format, Report, printable};

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("proof").args(["token", "force"]).required(true))]
pub(crate) struct Release {
    /// The key
    key: String,
    /// Release the lock only if it has this token, which you get from the holder
    #[arg(long)]
    token: Option<String>,
    /// Release the lock without its token
    ///
    /// Stop the holder first. A running holder notices the loss only at its next renewal. Until then it keeps working,
    /// while another process can lock the key and work at the same time.
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation that the holder has been stopped
    #[arg(long, requires = "force")]
    yes: bool,
    #[command(flatten)]
    pub(crate) format: Format,
}

impl Release {
    pub(crate) async fn report(&self, redlock: &Redlock) -> Result<Report, Failure> {
        let key = &self.key;
        let token = self.token.as_deref().map(str::parse::<Token>).transpose();
        let token = token.map_err(|error| Failure::new(USAGE, format!("--token: {error}")))?;
        // This also waits for the connections, which the release needs.
        let inspection = inspect(key, redlock).await?;
        let tokens = match token {
            Some(token) => HashSet::from([token]),
            None if !inspection.held => HashSet::new(),
            None => {
                // Read the tokens before the prompt. If another process locks the key while the prompt waits, its lock
                // has another token and is not released.
                let tokens = tokens(key, inspection.holder.as_deref(), redlock.config()).await?;
                self.confirm(&describe(key, &inspection, &[])).await?;
                tokens
            }
        };
        let mut released = Released::AlreadyExpired;
        for token in tokens {
            match redlock.unlock(key, &token).await? {
                Released::AlreadyExpired => {}
                result => released = result,
            }
        }
        let (code, result) = match released {
            Released::Released => (0, "is released"),
            Released::AlreadyExpired if !inspection.held => (0, "was free already"),
            // During a resharding, only a minority of the servers may have had the key.
            Released::AlreadyExpired if !inspect(key, redlock).await?.held => (0, "is released"),
            Released::AlreadyExpired => {
                (LOCKED, "is still locked, by a lock with a different token")
            }
            _ => (UNAVAILABLE, "may still be locked, because too few servers answered in time"),
        };
        let slots = slots(key, &inspection, redlock).await;
        let (code, text) = match &*slots {
            slots @ [(first, _), ..] if code == 0 && self.token.is_none() => {
                let held = describe(key, &inspection, slots);
                (
                    LOCKED,
                    format!(
                        "{held}. To release one of these locks, give its full key, such as {}",
                        printable(first)
                    ),
                )
            }
            [_, ..] if code == 0 && released != Released::Released => {
                (LOCKED, format!("{}, with other tokens", describe(key, &inspection, &slots)))
            }
            _ => (code, format!("{} {result}", printable(key))),
        };
        let names: Vec<_> = slots.iter().map(|(slot, _)| slot).collect();
        let was_held = inspection.held || released == Released::Released && self.token.is_some();
        let json = json!({ "key": key, "released": code == 0 && was_held, "slots": names });
        Ok(Report { code, text, json })
    }

    /// Asks whether the holder was stopped, unless `--yes` is given.
    async fn confirm(&self, holder: &str) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        let question = format!(
            "{holder}.\nThe holder may still be working. After the release, another process can lock the key \
             and work at the same time.\nIs the holder stopped?"
        );
        match confirm(&question).await {
            true => Ok(()),
            false => Err(Failure::new(USAGE, "nothing was released: answer y, or add --yes")),
        }
    }
}

/// Reads the tokens that `holder` has stored under the key, from all servers that answer. The result is empty if
/// another lock has replaced the lock of `holder`.
pub(crate) async fn tokens(
    key: &str,
    holder: Option<&str>,
    config: &Config,
) -> Result<HashSet<Token>, Failure> {
    let name = [config.key_prefix(), key.as_bytes()].concat();
    let token = |server: Result<KeyReader, ServerReport>| async { server?.token(&name).await };
    let servers = KeyReader::connect(config).await.into_iter().flatten();
    let (mut tokens, mut errors) = (HashSet::new(), Vec::new());
    for answer in join_all(servers.map(token)).await {
        match answer {
            // A value without a label was written by another program, and may not be a lock.
            Ok(token) => tokens.extend(token.filter(|token| Some(token.label()) == holder)),
            Err(error) => errors.push(error.to_string()),
        }
    }
    let reason = match errors.into_iter().next() {
        _ if !tokens.is_empty() => return Ok(tokens),
        Some(reason) => reason,
        None if holder.is_some() => return Ok(tokens),
        None => {
            "another program has set the key. If it is a lock, pass its value as --token".into()
        }
    };
    let name = printable(&String::from_utf8_lossy(&name));
    let message = format!("no server returned a token for {name}: {reason}");
    Err(Failure::new(UNAVAILABLE, message))
}
