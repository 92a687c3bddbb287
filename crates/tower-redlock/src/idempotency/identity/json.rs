//! Finds single values in a JSON text without parsing it into a `serde_json::Value`.
//!
//! A `Value` can need a hundred times the memory of its text. Parsing into a `Value` also fails for
//! input such as `1e999` or half of a surrogate pair. A handler accepts such input in the fields
//! that it does not deserialize, so the layer has to accept it too.

use std::iter;

use serde_json::Deserializer;
use serde_json::value::RawValue;

/// The text of one valid JSON value.
#[derive(Clone, Copy)]
pub(crate) struct Json<'t>(&'t str);

impl<'t> Json<'t> {
    pub(crate) fn new(text: &'t str) -> Result<Self, serde_json::Error> {
        serde_json::from_str::<&RawValue>(text).map(|value| Self(value.get()))
    }

    pub(crate) fn text(self) -> &'t str {
        self.0
    }

    /// Returns the value at a JSON pointer (RFC 6901). If an object has two fields with the same
    /// name, the last one is used.
    pub(crate) fn pointer(self, pointer: &str) -> Option<Self> {
        pointer.split('/').skip(1).try_fold(self, |value, step| {
            if value.0.starts_with('[') {
                let index = step.parse::<usize>().ok().filter(|index| index.to_string() == step)?;
                return value.children('[').nth(index);
            }
            let step = step.replace("~1", "/").replace("~0", "~");
            value.fields().filter(|(name, _)| *name == step).last().map(|(_, value)| value)
        })
    }

    /// Returns the fields of an object, and nothing for other JSON values. Skips fields whose names
    /// are not valid Unicode.
    pub(crate) fn fields(self) -> impl Iterator<Item = (String, Self)> {
        let mut children = self.children('{');
        iter::from_fn(move || children.next().zip(children.next()))
            .filter_map(|(name, value)| Some((serde_json::from_str(name.0).ok()?, value)))
    }

    /// Returns the elements of an array if `bracket` is `[`, or the alternating names and values of
    /// an object if it is `{`.
    fn children(self, bracket: char) -> impl Iterator<Item = Self> {
        let mut rest = self.0.strip_prefix(bracket);
        iter::from_fn(move || {
            let text = rest.take()?;
            let mut values = Deserializer::from_str(text).into_iter::<&RawValue>();
            let value = values.next()?.ok()?;
            rest = text.get(values.byte_offset()..)?.trim_start().strip_prefix([',', ':']);
            Some(Self(value.get()))
        })
    }
}
