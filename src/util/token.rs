//! The format of HTTP tokens: `blx_USER_SECRET`, with the user's id and 32 random bytes in hexadecimal.
//!
//! The id saves an index of all tokens, and the prefix lets secret scanners find a leaked one. A plain SHA-256 is
//! enough to store a token, because the secret is too long to guess.

use blixard_text::{Refusal, hex};
use sha2::{Digest, Sha256};

const PREFIX: &str = "blx_";
const SECRET_BYTES: usize = 32;

/// A new token for the user with this id, and its SHA-256.
pub fn generate(user_id: u64) -> Result<(String, [u8; 32]), Refusal> {
    let secret = crate::random::bytes::<SECRET_BYTES>()
        .map_err(|error| Refusal::fault(format!("cannot generate a token: {error}")))?;
    let token = format!("{PREFIX}{user_id}_{}", hex(secret));
    let sha256 = Sha256::digest(&token).into();
    Ok((token, sha256))
}

/// The user's id and the SHA-256 of a token; `None` if the text does not have the form of one.
pub fn parse(token: &str) -> Option<(u64, [u8; 32])> {
    let (user_id, secret) = token.strip_prefix(PREFIX)?.split_once('_')?;
    let user_id = user_id.parse().ok().filter(|_| secret.len() == 2 * SECRET_BYTES)?;
    Some((user_id, Sha256::digest(token).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_parses_to_its_user_and_hash() {
        let (token, sha256) = generate(42).unwrap();
        assert_eq!(parse(&token), Some((42, sha256)));
        assert_ne!(generate(42).unwrap().1, sha256);
        for text in ["", "blx_", "blx_42_", &token[1..], &token[..token.len() - 1], &token.replace("_42_", "_x_")] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
