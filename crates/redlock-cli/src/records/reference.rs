//! Finds the record that an id or a reference names. A reference is the first half of an id. A
//! handler sends the reference to the payment provider, so the provider's data is where an operator
//! finds it.

use std::collections::HashMap;
use std::fmt;

use clap::Args;
use tower_redlock::__private::id_of_call;
use tower_redlock::records::RecordId;

use super::store::Store;
use crate::failure::Failure;

const DIGITS: usize = 32;

/// The end of the answer for a name that is invalid or finds no record. An operator often has only
/// the key of a client. Many such keys have 32 or 64 digits too, so the operator can take that
/// answer for the state of the client's request.
const NOT_A_KEY: &str = "A client's idempotency key is neither an id nor a reference: \
                                    find its id by the field `key_hash` in the service's log, \
                                    which needs `IdempotencyLayer::log_requests`";

/// The option that names a call of `Once`.
#[derive(Debug, Args)]
pub(super) struct OnceCall {
    /// A call of `Once`, instead of an id: the name of the `Once`, and the key of the call
    #[arg(long, num_args = 2, value_names = ["NAME", "KEY"], allow_hyphen_values = true)]
    #[arg(action = clap::ArgAction::Set)]
    once: Vec<String>,
}

impl OnceCall {
    pub(super) fn name(&self) -> Option<Name> {
        let [name, key] = &*self.once else { return None };
        Some(Name::Call(id_of_call(name, key)))
    }
}

/// The way in which an operator names a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Name {
    Id(RecordId),
    Reference(u128),
    /// The id that the name and the key of a call of `Once` give.
    Call(RecordId),
}

impl Name {
    /// Parses an id or a reference. It may be in quotes, as in JSON and in an `Idempotency-Key`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim().trim_matches('"');
        if let Ok(id) = text.parse() {
            return Ok(Self::Id(id));
        }
        if text.len() == DIGITS
            && let Some(reference) = reference_of(text)
        {
            return Ok(Self::Reference(reference));
        }
        Err(format!("expected an id of 64 hexadecimal digits, or a reference of 32. {NOT_A_KEY}"))
    }

    /// Returns the advice for a name that finds no record.
    pub(super) fn advice(self) -> &'static str {
        match self {
            Self::Id(_) | Self::Reference(_) => NOT_A_KEY,
            Self::Call(_) => {
                "A call has none after `settle --not-done`, or after its record has expired. \
                 Spell the name and the key exactly as the program passes them to `Once`"
            }
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) | Self::Call(id) => id.fmt(f),
            Self::Reference(reference) => write!(f, "{reference:032x}"),
        }
    }
}

/// An id or a reference that the operator has given, and the ids of the records that match it.
#[derive(Debug)]
pub(super) struct Named {
    pub(super) name: Name,
    ids: Vec<RecordId>,
}

impl Named {
    /// Returns the id of the record. Fails if the name matches no record, or several records.
    /// The error consists of a word that names the state in the JSON output, and a sentence for the
    /// text output.
    pub(super) fn id(&self, store: &Store) -> Result<RecordId, (&'static str, String)> {
        let name = self.name;
        match &*self.ids {
            [id] => Ok(*id),
            // The reference may belong to a finished record. Only unfinished records can be
            // listed, so a finished one is found only by its whole id.
            [] => Err((
                UNMATCHED,
                format!(
                    "{name} matches no unfinished record in {store}: its work may have \
                     finished. {NOT_A_KEY}"
                ),
            )),
            ids => {
                let ids = ids.iter().map(RecordId::to_string).collect::<Vec<_>>().join(", ");
                Err((
                    "ambiguous",
                    format!("{name} matches several unfinished records: use one of the ids {ids}"),
                ))
            }
        }
    }

    /// The id if it is known, and otherwise the reference.
    pub(super) fn clearest(&self) -> Name {
        if let [id] = *self.ids { Name::Id(id) } else { self.name }
    }
}

/// The state that is reported for a reference that matches the id of no unfinished record.
pub(super) const UNMATCHED: &str = "unmatched";

/// The ids of all unfinished records, by their references.
pub(super) struct Resolver(HashMap<u128, Vec<RecordId>>);

impl Resolver {
    /// Reads the store only if one of the names is a reference.
    pub(super) async fn of(names: &[Name], store: &Store) -> Result<Self, Failure> {
        let mut by_reference = HashMap::<_, Vec<_>>::new();
        if names.iter().any(|name| matches!(name, Name::Reference(_))) {
            let listing = store.list(usize::MAX).await?;
            let damaged = listing.damaged.iter().filter_map(|record| record.id.parse().ok());
            for id in listing.attempts.iter().map(|(id, _)| *id).chain(damaged) {
                if let Some(reference) = reference_of(&id.to_string()) {
                    by_reference.entry(reference).or_default().push(id);
                }
            }
        }
        Ok(Self(by_reference))
    }

    pub(super) fn resolve(&self, name: Name) -> Named {
        let ids = match name {
            Name::Id(id) | Name::Call(id) => vec![id],
            Name::Reference(reference) => self.0.get(&reference).cloned().unwrap_or_default(),
        };
        Named { name, ids }
    }
}

fn reference_of(text: &str) -> Option<u128> {
    // The digits are checked first, because `from_str_radix` would accept a sign.
    let is_hexadecimal = |digits: &&str| digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    u128::from_str_radix(text.get(..DIGITS).filter(is_hexadecimal)?, 16).ok()
}
