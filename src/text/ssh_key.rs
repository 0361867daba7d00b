//! OpenSSH public keys, in the one-line form of a `.pub` file.

use super::{Refusal, attrs::shown};
use base64::Engine;

/// The longest key line, in bytes. An RSA key of 16,384 bits takes 2,800.
pub const KEY_BYTES_MAX: usize = 4_096;

/// Checks that the text is `TYPE BASE64 [COMMENT]` and that the key in it is complete.
///
/// # Errors
/// EINVAL, with the cause. The message never repeats key material, because it may be a private key.
pub fn check(text: &str) -> Result<(), Refusal> {
    let invalid = |reason: &str| {
        Err(Refusal::invalid(format!(
            "invalid SSH key: {reason}; give the contents of a file like ~/.ssh/id_ed25519.pub"
        )))
    };
    if text.contains("PRIVATE KEY") {
        return invalid("this is a private key");
    }
    if text.len() > KEY_BYTES_MAX || text.chars().any(char::is_control) {
        return invalid(&format!("a key is one line of at most {KEY_BYTES_MAX} bytes"));
    }
    let mut words = text.split_whitespace();
    let (Some(kind), Some(encoded)) = (words.next(), words.next()) else {
        return invalid("expected a type and a key, as in 'ssh-ed25519 AAAA...'");
    };
    let Ok(blob) = base64::engine::general_purpose::STANDARD.decode(encoded) else {
        return invalid("the key is not complete base64");
    };
    match fields(&blob).as_deref() {
        Some([inner, _, ..]) if *inner == kind.as_bytes() => Ok(()),
        Some([_, _, ..]) => invalid(&format!("the key is not of type '{}'", shown(kind))),
        _ => invalid("the key is truncated"),
    }
}

/// Splits a key into its length-prefixed fields (RFC 4253, section 6.6).
fn fields(mut blob: &[u8]) -> Option<Vec<&[u8]>> {
    let mut fields = Vec::new();
    while !blob.is_empty() {
        let (length, rest) = blob.split_first_chunk::<4>()?;
        let (field, rest) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
        fields.push(field);
        blob = rest;
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use super::check;

    const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f";

    #[test]
    fn public_keys_are_accepted_with_or_without_a_comment() {
        check(KEY).unwrap();
        check(&format!("{KEY} ann's laptop")).unwrap();
    }

    #[test]
    fn malformed_keys_name_the_cause() {
        for (text, cause) in [
            (&KEY[..KEY.len() - 4], "truncated"),
            (&KEY[..KEY.len() - 1], "base64"),
            (&KEY.replace("ssh-ed25519", "ssh-rsa"), "not of type 'ssh-rsa'"),
            ("-----BEGIN OPENSSH PRIVATE KEY-----", "private key"),
            ("~/.ssh/id_ed25519.pub", "expected a type and a key"),
            (&format!("{KEY}\n{KEY}"), "one line"),
        ] {
            let message = check(text).unwrap_err().message;
            assert!(message.contains(cause), "{message}");
        }
    }
}
