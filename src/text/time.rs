//! Times: RFC 3339, UTC, milliseconds.

use super::{Refusal, attrs::shown, duration};

/// Formats a time as `2026-11-24T10:56:27.123Z`. Times after the year 9999 are clamped.
pub fn rfc3339(millis: u64) -> String {
    let millis = i64::try_from(millis).unwrap_or(i64::MAX);
    let time = jiff::Timestamp::from_millisecond(millis).unwrap_or(jiff::Timestamp::MAX);
    format!("{time:.3}")
}

/// Parses an RFC 3339 time, or a duration from now such as `90s`, into milliseconds since the epoch.
///
/// # Errors
/// EINVAL for any other text, or for a time before the epoch.
pub fn parse(text: &str, now_ms: u64) -> Result<u64, Refusal> {
    if let Ok(from_now) = duration::parse(text) {
        if text.contains(':') {
            return Err(Refusal::invalid(format!(
                "invalid time '{}': it could be a time of day or a duration; add a date and a zone, or write {}",
                shown(text),
                duration::print(from_now)
            )));
        }
        return Ok(now_ms.saturating_add(from_now));
    }
    let time = text.parse::<jiff::Timestamp>().ok().and_then(|time| u64::try_from(time.as_millisecond()).ok());
    time.ok_or_else(|| {
        Refusal::invalid(format!(
            "invalid time '{}': expected a time such as 2026-12-24T18:00:00Z, or a duration from now such as 1h30m",
            shown(text)
        ))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn times_print_as_rfc3339() {
        assert_eq!(super::rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(super::rfc3339(1_795_517_787_120), "2026-11-24T10:56:27.120Z");
        assert!(super::rfc3339(u64::MAX).starts_with("9999-12-30"));
    }

    #[test]
    fn times_and_durations_are_parsed() {
        assert_eq!(super::parse("2026-11-24T10:56:27.120Z", 0), Ok(1_795_517_787_120));
        assert_eq!(super::parse("2026-11-24T12:56:27.120+02:00", 0), Ok(1_795_517_787_120));
        assert_eq!(super::parse("1m30s", 1_000), Ok(91_000));
        for invalid in ["", "tomorrow", "2026-11-24", "1900-01-01T00:00:00Z", "2026-11-24T10:56:27"] {
            assert!(super::parse(invalid, 0).unwrap_err().message.contains("expected a time such as"), "{invalid}");
        }
    }
}
