//! Percentages, such as `150%`.

use super::Refusal;
use super::attrs::shown;

/// Parses `150%` as 150. Fails with EINVAL.
pub fn parse(text: &str) -> Result<u32, Refusal> {
    let digits = text.strip_suffix('%').filter(|digits| digits.bytes().all(|b| b.is_ascii_digit()));
    let invalid = || Refusal::invalid(format!("invalid ratio '{}': expected a percentage, such as 150%", shown(text)));
    digits.and_then(|digits| digits.parse().ok()).ok_or_else(invalid)
}

/// Formats 150 as `150%`.
pub fn print(percent: u32) -> String {
    format!("{percent}%")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_round_trip() {
        assert_eq!(parse(&print(150)), Ok(150));
        for invalid in ["", "%", "150", "+1%", "-1%", "1.5%", "5000000000%"] {
            assert!(parse(invalid).unwrap_err().message.contains("as 150%"), "{invalid}");
        }
    }
}
