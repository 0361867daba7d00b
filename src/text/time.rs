//! Times: RFC 3339, UTC, milliseconds.

use super::{Refusal, attrs::shown, duration, nearest};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZoneDatabase;

const EXPECTED: &str = "expected a time such as 2026-12-24T18:00:00Z, or a duration from now such as 1h30m";

/// Formats a time as `2026-11-24T10:56:27.123Z`. Times after the year 9999 are clamped.
pub fn rfc3339(millis: u64) -> String {
    let millis = i64::try_from(millis).unwrap_or(i64::MAX);
    let time = Timestamp::from_millisecond(millis).unwrap_or(Timestamp::MAX);
    format!("{time:.3}")
}

/// Returns the zone's name as the database spells it.
pub fn canonical_zone(name: &str) -> Result<String, Refusal> {
    let zones = TimeZoneDatabase::bundled();
    // Accept only listed names: no paths, and no aliases that depend on the host.
    if let Some(known) = zones.available().find(|known| known.as_str().eq_ignore_ascii_case(name)) {
        return Ok(known.as_str().to_owned());
    }
    let known: Vec<String> = zones.available().map(|known| known.as_str().to_owned()).collect();
    let known: Vec<&str> = known.iter().map(String::as_str).collect();
    let hint = nearest(name, &known).map(|near| format!("did you mean '{near}'? ")).unwrap_or_default();
    let name = shown(name);
    Err(Refusal::invalid(format!("invalid time zone '{name}': {hint}use a name such as Europe/Berlin or UTC")))
}

/// Parses an RFC 3339 time, a time with a zone such as `2027-01-01 02:30 Europe/Berlin`, or a duration from now such as
/// `90s`, into milliseconds since the epoch.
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
    let time = parse_absolute(text).and_then(|time| u64::try_from(time.as_millisecond()).map_err(|_| EXPECTED.into()));
    time.map_err(|reason| Refusal::invalid(format!("invalid time '{}': {reason}", shown(text))))
}

/// Parses a date and a time with an offset or a zone. The error is the reason.
fn parse_absolute(text: &str) -> Result<Timestamp, String> {
    if let Ok(time) = text.parse() {
        return Ok(time);
    }
    if parse_wall_time(text).is_some() {
        return Err(format!("it has no time zone; add one, as in '{text} UTC' or '{text} Europe/Berlin'"));
    }
    let (wall_text, zone) = text.rsplit_once(' ').ok_or(EXPECTED)?;
    let wall = parse_wall_time(wall_text).ok_or(EXPECTED)?;
    if let Ok(time) = [wall_text, zone].concat().parse::<Timestamp>() {
        return Ok(time);
    }
    // The bundled database gives the same result on every node.
    let zone = TimeZoneDatabase::bundled().get(zone).map_err(|_| {
        format!(
            "the time zone '{}' is unknown; use UTC, an offset such as -08:00, or a name such as Europe/Berlin",
            shown(zone)
        )
    })?;
    zone.to_ambiguous_timestamp(wall).unambiguous().map_err(|_| {
        "a clock change skips or repeats this time in that zone; give an offset such as +01:00 instead".to_owned()
    })
}

/// Parses a date and a time that have no offset and no zone.
fn parse_wall_time(text: &str) -> Option<DateTime> {
    let pieces = Pieces::parse(text).ok()?;
    let has_zone = pieces.offset().is_some() || text.contains('[');
    pieces.time().filter(|_| !has_zone).map(|time| pieces.date().to_datetime(time))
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
    fn a_time_needs_a_zone() {
        let parse = |text: &str| super::parse(text, 0).map(super::rfc3339).map_err(|refusal| refusal.message);
        for text in ["01:30 UTC", "01:30Z", "01:30 Z", "02:30 +01:00", "02:30:00 +0100", "02:30 Europe/Berlin"] {
            assert_eq!(parse(&format!("2027-01-01 {text}")).unwrap(), "2027-01-01T01:30:00.000Z", "{text}");
        }
        for (text, cause) in [
            ("2027-01-01 02:30", "it has no time zone; add one, as in '2027-01-01 02:30 UTC'"),
            ("2027-01-01T02:30:00", "it has no time zone"),
            ("2027-01-01 02:30 PST", "the time zone 'PST' is unknown"),
            ("2027-03-28 02:30 Europe/Berlin", "skips or repeats"),
            ("2027-10-31 02:30 Europe/Berlin", "skips or repeats"),
        ] {
            assert!(parse(text).unwrap_err().contains(cause), "{text}");
        }
    }

    #[test]
    fn times_and_durations_are_parsed() {
        assert_eq!(super::parse("2026-11-24T10:56:27.120Z", 0), Ok(1_795_517_787_120));
        assert_eq!(super::parse("2026-11-24T12:56:27.120+02:00", 0), Ok(1_795_517_787_120));
        assert_eq!(super::parse("1m30s", 1_000), Ok(91_000));
        for invalid in ["", "tomorrow", "2026-11-24", "1900-01-01T00:00:00Z"] {
            assert!(super::parse(invalid, 0).unwrap_err().message.contains("expected a time such as"), "{invalid}");
        }
    }
}
