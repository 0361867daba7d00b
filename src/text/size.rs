//! Byte sizes, such as `512M` and `1G`. The suffixes are binary, as in QEMU and libvirt.

use super::{Refusal, attrs::shown};

const SUFFIXES: &[(char, u32)] = &[('E', 60), ('P', 50), ('T', 40), ('G', 30), ('M', 20), ('K', 10)];

/// Parses a size into bytes: digits and an optional K, M, G, T, P or E (powers of 1024, in either case).
///
/// # Errors
/// EINVAL for any other text, or for more than 2^64 - 1 bytes.
pub fn parse(text: &str) -> Result<u64, Refusal> {
    let invalid = || {
        Refusal::invalid(format!(
            "invalid size '{}': expected digits and one of K M G T P E, such as 512M",
            shown(text)
        ))
    };
    let last = text.chars().next_back().ok_or_else(invalid)?;
    let shift = SUFFIXES.iter().find(|(s, _)| *s == last.to_ascii_uppercase()).map(|(_, shift)| *shift);
    let digits = if shift.is_some() { text.get(..text.len() - 1).unwrap_or_default() } else { text };
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return Err(invalid());
    }
    let count = digits.parse().ok().and_then(|count: u64| count.checked_mul(1 << shift.unwrap_or(0)));
    count.ok_or_else(|| Refusal::invalid(format!("invalid size '{}': it must be less than 16E", shown(text))))
}

/// The shortest exact text: the largest suffix that divides the bytes.
pub fn print(bytes: u64) -> String {
    let fits = |shift: u32| bytes != 0 && bytes.trailing_zeros() >= shift;
    match SUFFIXES.iter().find(|(_, shift)| fits(*shift)) {
        Some((suffix, shift)) => format!("{}{suffix}", bytes >> shift),
        None => bytes.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn sizes() {
        assert_eq!(parse("512M").unwrap(), 512 << 20);
        assert_eq!(parse("1e").unwrap(), 1 << 60);
        assert_eq!(parse("7").unwrap(), 7);
        for invalid in ["", "M", "-1M", "1MB", "1.5G", "１M", "0x10", "+1", "1 M", "é"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
        for large in ["16E", "99999999999999999999"] {
            assert!(parse(large).unwrap_err().message.ends_with("it must be less than 16E"), "{large}");
        }
        assert_eq!(print(1536 << 20), "1536M");
        assert_eq!(print(0), "0");
    }

    proptest! {
        #[test]
        fn sizes_round_trip(bytes: u64) {
            prop_assert_eq!(parse(&print(bytes)).unwrap(), bytes);
        }

        #[test]
        fn accepted_text_round_trips(text in "[0-9]{0,21}[KMGTPEkmg. é\\PC]?") {
            if let Ok(bytes) = parse(&text) {
                prop_assert_eq!(parse(&print(bytes)).unwrap(), bytes);
            }
        }
    }
}
