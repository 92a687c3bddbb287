//! Finds the subject, which is the user that a JWT or a request signature names. The subject stays
//! the same when a retry has a new token or signature.
//!
//! The layer verifies neither JWTs nor signatures, so a client can claim any subject. A matching
//! subject is therefore used only to reject a request, and never to replay a response.

use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

use crate::idempotency::identity::json::Json;
use crate::records::fingerprint::hash;

// Do not change the lists in this file. Stored ids depend on them, so after a change, retries would
// no longer find their first requests.

/// The claims of a JWT that name its user.
const USER: [&str; 4] = ["sub", "uid", "userId", "user_id"];

/// The claims of a JWT that name the issuer or tenant. A user's name is unique only together with
/// these claims.
const REALM: [&str; 4] = ["iss", "org_id", "tenant", "tenant_id"];

/// The claims that describe one token or session, and not its user.
const OF_TOKEN: [&str; 9] =
    ["aud", "auth_time", "exp", "iat", "jti", "nbf", "nonce", "orig_iat", "sid"];

/// The authentication schemes that sign each request. Each scheme is listed with the parameters
/// that name the signer.
const SIGNERS: [(&str, &[&str]); 4] = [
    ("AWS4-HMAC-SHA256", &["Credential"]),
    ("Digest", &["realm", "username", "username*"]),
    ("Hawk", &["id"]),
    ("OAuth", &["oauth_consumer_key", "oauth_token"]),
];

/// Returns a hash of the user that a JWT or a signature names, or `None` for other credentials.
/// `credentials` is a normalized header value.
pub(crate) fn of(credentials: &[u8]) -> Option<[u8; 32]> {
    let credentials = std::str::from_utf8(credentials).ok()?;
    let (scheme, rest) = credentials.split_once(' ').unwrap_or(("", credentials));
    let mut fields = match SIGNERS.iter().find(|(signs, _)| *signs == scheme) {
        Some((_, names)) => signer(rest, names).or_else(|| user(rest))?,
        None => user(rest)?,
    };
    fields.sort_unstable();
    Some(hash(fields.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()])))
}

fn signer(parameters: &str, names: &[&str]) -> Option<Vec<(String, String)>> {
    let parameters = parameters.split(',').filter_map(|parameter| parameter.trim().split_once('='));
    let signer = parameters.filter(|(name, _)| names.contains(name)).map(|(name, value)| {
        // AWS sends `Credential=ACCESS_KEY/DATE/...`. Keep only the access key, because the date
        // changes.
        let value = match value.split_once('/') {
            Some((access_key, _)) if name == "Credential" => access_key,
            _ => value,
        };
        (name.to_owned(), value.to_owned())
    });
    Some(signer.collect::<Vec<_>>()).filter(|signer| !signer.is_empty())
}

/// Returns the claims that identify the user of a JWT: those in [`USER`] and [`REALM`]. If it has
/// no claim from `USER`, returns all claims except those in [`OF_TOKEN`].
fn user(token: &str) -> Option<Vec<(String, String)>> {
    let [_header, claims, _signature] = token.split('.').collect::<Vec<_>>()[..] else {
        return None;
    };
    let claims = String::from_utf8(from_base64(claims)?).ok()?;
    let claims = Json::new(&claims).ok()?.fields();
    let mut claims: Vec<_> = claims.map(|(name, value)| (name, value.text().to_owned())).collect();
    if claims.iter().any(|(name, _)| USER.contains(&&**name)) {
        claims.retain(|(name, _)| USER.contains(&&**name) || REALM.contains(&&**name));
    } else {
        claims.retain(|(name, _)| !OF_TOKEN.contains(&&**name));
    }
    // The issuer alone identifies nobody, because all users share it.
    claims.iter().any(|(name, _)| name != "iss").then_some(claims)
}

/// Decodes both alphabets of Base64 (RFC 4648), with or without padding.
fn from_base64(text: &str) -> Option<Vec<u8>> {
    const CONFIG: GeneralPurposeConfig = GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true);
    const BASE64: GeneralPurpose = GeneralPurpose::new(&URL_SAFE, CONFIG);

    BASE64.decode(text.replace('+', "-").replace('/', "_")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_are_decoded_from_both_alphabets_with_and_without_padding() {
        for text in ["Pj4-Pz8_YQ", "Pj4-Pz8_YQ==", "Pj4+Pz8/YQ", "Pj4+Pz8/YQ=="] {
            assert_eq!(from_base64(text).unwrap(), b">>>???a", "{text}");
        }
        assert_eq!(from_base64("Pj4*"), None);
    }
}
