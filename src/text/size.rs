//! Byte sizes, such as `512M` and `1G`. The suffixes are binary, as in QEMU and libvirt.

use super::{Refusal, attrs::shown, decimal};
use std::ops::RangeInclusive;

const SUFFIXES: &[(char, u32)] = &[('E', 60), ('P', 50), ('T', 40), ('G', 30), ('M', 20), ('K', 10)];

/// Parses a size into bytes: `512M`, `2GB`, `512MiB`, `512Mi`, `1.5G` or `2 gb`. Every unit is a power of 1024. A
/// fraction is rounded up to a whole M, or to the next smaller unit if it is a fraction of M or K.
///
/// # Errors
/// EINVAL for any other text, or for more than 2^64 - 1 bytes.
pub fn parse(text: &str) -> Result<u64, Refusal> {
    let invalid = |reason: &str| Refusal::invalid(format!("invalid size '{}': {reason}", shown(text)));
    let (number, unit) = decimal::split(text);
    if unit.starts_with(',') {
        return Err(invalid("a comma is ambiguous; write a form such as 1.5G or 1500M"));
    }
    let bytes = unit_shift(unit.strip_prefix(' ').unwrap_or(unit)).and_then(|shift| match shift {
        0 => number.parse().ok(),
        _ => {
            let step = (shift - 10).min(20);
            decimal::scale(number, 1 << (shift - step))?.checked_mul(1 << step)
        }
    });
    match bytes {
        Some(bytes) => u64::try_from(bytes).map_err(|_| invalid("it must be less than 16E")),
        None => parse_strict(text),
    }
}

/// The power of two that a unit stands for.
fn unit_shift(unit: &str) -> Option<u32> {
    let unit = unit.to_ascii_uppercase();
    if matches!(unit.as_str(), "" | "B") {
        return Some(0);
    }
    let is_spelling = |suffix: char| matches!(unit.strip_prefix(suffix), Some("" | "B" | "I" | "IB"));
    SUFFIXES.iter().find(|(suffix, _)| is_spelling(*suffix)).map(|(_, shift)| *shift)
}

/// Parses digits and an optional K, M, G, T, P or E, in either case. `apply` parses routes with this, so accepting or
/// refusing any other text needs new rules.
///
/// # Errors
/// EINVAL for any other text, or for more than 2^64 - 1 bytes.
pub fn parse_strict(text: &str) -> Result<u64, Refusal> {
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

/// If `text` is a bare number that is too small to mean bytes in `range`, the reason to refuse it, with the likely
/// unit. The reason ends in punctuation.
pub fn missing_unit(text: &str, range: &RangeInclusive<u64>) -> Option<String> {
    let count = text.parse::<u64>().ok().filter(|count| (1..*range.start()).contains(count))?;
    let with_unit = |unit: &str| {
        Some(format!("{count}{unit}")).filter(|size| parse_strict(size).is_ok_and(|bytes| range.contains(&bytes)))
    };
    let likely = match (count, with_unit("M"), with_unit("G")) {
        (..32, _, Some(giga)) => Some(giga),
        (..128, Some(mega), Some(giga)) => Some(format!("{mega} or {giga}")),
        (_, mega, giga) => mega.or(giga).or_else(|| with_unit("K")),
    };
    Some(likely.map_or_else(|| "it has no unit.".to_owned(), |size| format!("it has no unit; did you mean {size}?")))
}

/// For people: rounded to a tenth of the largest unit, as in `2.1G`.
pub fn readable(bytes: u64) -> String {
    let Some((suffix, shift)) = SUFFIXES.iter().find(|(_, shift)| bytes >> shift > 0) else { return bytes.to_string() };
    let count = format!("{:.1}", bytes as f64 / (1_u64 << shift) as f64);
    format!("{}{suffix}", count.trim_end_matches(".0"))
}

/// Two sizes that a message compares. They are exact if rounding would make them equal.
pub fn compared(a: u64, b: u64) -> [String; 2] {
    [a, b].map(if readable(a) == readable(b) { print } else { readable })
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
        for invalid in ["", "M", "-1M", "1.5", "1.5B", ".G", "1.2.3G", "1iB", "1MM", "１M", "0x10", "+1", "é"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
        for large in ["16E", "99999999999999999999"] {
            assert!(parse(large).unwrap_err().message.ends_with("it must be less than 16E"), "{large}");
        }
        assert_eq!(print(1536 << 20), "1536M");
        assert_eq!(print(0), "0");
    }

    #[test]
    fn ordinary_spellings_are_accepted_except_by_the_strict_parser() {
        for (text, canonical) in [
            ("2GB", "2G"),
            ("2 gb", "2G"),
            ("512MiB", "512M"),
            ("512Mi", "512M"),
            ("4kB", "4K"),
            ("100B", "100"),
            ("1.5G", "1536M"),
            (".5t", "512G"),
            ("1.1G", "1127M"),
            ("1.5M", "1536K"),
            ("0.1K", "103"),
        ] {
            assert_eq!(print(parse(text).unwrap()), canonical, "{text}");
            assert!(parse_strict(text).is_err(), "{text}");
        }
        assert!(parse("1,5G").unwrap_err().message.contains("a comma is ambiguous"));
    }

    proptest! {
        #[test]
        fn strict_text_keeps_its_meaning(text in "[0-9]{1,21}[KMGTPEkmgtpe]?") {
            prop_assert_eq!(parse(&text), parse_strict(&text));
        }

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
