//! Object names: `[a-z0-9][a-z0-9.-]{0,62}`, but neither all digits nor reserved.

use super::Refusal;
use super::attrs::{all_bytes, shown};

/// The maximum length, that of a DNS label (RFC 1035).
pub const NAME_BYTES_MAX: usize = 63;
/// Leaves room in the name of an image for the suffix of a version.
const IMAGE_BASE_BYTES_MAX: usize = 54;

/// The names of files that share a directory with objects, now or in future. No object may use them.
pub const RESERVED: &[&str] = &["ctl", "events", "json", "list", "new", "status"];

/// Validates a name. Fails with EINVAL and the violated rule.
pub fn check(name: &str) -> Result<(), Refusal> {
    let is_alphanumeric = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let invalid = |reason: &str| Err(Refusal::invalid(format!("invalid name '{}': {reason}", shown(name))));
    if name.is_empty() {
        return invalid("it is empty");
    }
    if name.len() > NAME_BYTES_MAX {
        return invalid(&format!("it has {} bytes; the limit is {NAME_BYTES_MAX}", name.len()));
    }
    if !name.bytes().next().is_some_and(is_alphanumeric) {
        return invalid("it must start with a lowercase letter or a digit");
    }
    if !all_bytes(name, |b| is_alphanumeric(b) || b == b'.' || b == b'-') {
        return invalid("it may contain only lowercase letters a to z, digits, '.' and '-'");
    }
    if all_bytes(name, |b| b.is_ascii_digit()) {
        return invalid("a name of only digits would be taken for an id; add a letter");
    }
    if RESERVED.contains(&name) {
        return invalid("it is reserved");
    }
    Ok(())
}

/// The name under which the next version of an image is imported.
pub fn of_update(image: &str) -> String {
    format!("{image:.IMAGE_BASE_BYTES_MAX$}.update")
}

/// The name that a version of an image has after an update.
pub fn of_replaced_image(image: &str, sha256: &str) -> String {
    format!("{image:.IMAGE_BASE_BYTES_MAX$}.{sha256:.8}")
}

/// Parses the name of a secret. The error does not quote the text, which may be the secret itself.
pub fn of_secret(text: &str) -> Result<String, Refusal> {
    check(text).map(|()| text.to_owned()).map_err(|_| {
        Refusal::invalid(
            "invalid name: write the name of a secret; store its value with 'blixard secret set NAME < FILE'",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn names() {
        for good in ["web", "a", "0a", "db-1.example", "listing", &"a".repeat(63)] {
            assert!(check(good).is_ok(), "{good}");
        }
        for invalid in [
            "",
            "42",
            "-a",
            ".",
            "..",
            "a/b",
            "A",
            "a b",
            "ä",
            "a\0",
            "a\n",
            "list",
            "new",
            &"a".repeat(64),
            &"a".repeat(10_240),
        ] {
            let message = check(invalid).unwrap_err().message;
            assert!(message.len() < 200, "{message}");
        }
    }
}
