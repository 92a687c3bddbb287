//! Parses the replies of `records.lua`. A reply of an unexpected type is an error. It must never
//! count as a missing entry, because the handler would then run again.

use redlock_core::__private::client::Reply;

use super::error::Failure;
use super::format::Fields;
use crate::records::store::WriteResult;

pub(super) fn number(reply: &Reply) -> Result<u64, Failure> {
    let Reply::Integer(number @ 0..) = reply else { return Err(Failure::unexpected_reply()) };
    Ok(number.unsigned_abs())
}

pub(super) fn write_result(reply: &Reply) -> Result<WriteResult, Failure> {
    Ok(if number(reply)? == 0 { WriteResult::Superseded } else { WriteResult::Stored })
}

pub(super) fn list(reply: Reply) -> Result<Vec<Reply>, Failure> {
    let Reply::List(items) = reply else { return Err(Failure::unexpected_reply()) };
    Ok(items)
}

pub(super) fn strings(reply: Reply) -> Result<Vec<Vec<u8>>, Failure> {
    let string = |item| match item {
        Reply::Bytes(bytes) => Ok(bytes),
        _ => Err(Failure::unexpected_reply()),
    };
    list(reply)?.into_iter().map(string).collect()
}

/// Parses a reply in which names and values alternate, such as the reply to `HGETALL`.
pub(super) fn fields(reply: Reply) -> Result<Fields, Failure> {
    let mut strings = strings(reply)?.into_iter();
    let mut fields = Vec::with_capacity(strings.len() / 2);
    while let Some(name) = strings.next() {
        fields.push((name, strings.next().ok_or_else(Failure::unexpected_reply)?));
    }
    Ok(Fields(fields))
}
