//! Durations: `30s`, `1h30m`, `500ms`.

use super::{Refusal, attrs::shown, decimal};

const UNITS: &[(&str, u64)] = &[("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// The spellings of each unit, largest unit first.
const SPELLINGS: &[(&[&str], u64)] = &[
    (&["w", "week", "weeks"], 604_800_000),
    (&["d", "day", "days"], 86_400_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000),
    (&["s", "sec", "secs", "second", "seconds"], 1_000),
    (&["ms", "msec", "millisecond", "milliseconds"], 1),
];

/// Parses a duration into milliseconds: `1h30m`, `1.5h`, `10min`, `1w`, `2 hours` or `01:30:00`. A fraction is rounded
/// up to a millisecond.
///
/// # Errors
/// EINVAL for any other text, or if the result overflows 64 bits.
pub fn parse(text: &str) -> Result<u64, Refusal> {
    let invalid = |reason: &str| Refusal::invalid(format!("invalid duration '{}': {reason}", shown(text)));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    if is_number(text) {
        return Err(invalid("it has no unit; expected a form such as 30s, 1h30m or 500ms"));
    }
    if text.split_once(':').is_some_and(|(first, second)| is_number(first) && is_number(second)) {
        return Err(invalid("it could be hours and minutes, or minutes and seconds; write 01:30:00, 1h30m or 1m30s"));
    }
    if text.strip_suffix('M').is_some_and(is_number) {
        return Err(invalid("M could be minutes or months; write a form such as 10m or 30d"));
    }
    parse_clock(text).or_else(|| parse_terms(text)).map_or_else(|| parse_strict(text), Ok)
}

/// Parses `HOURS:MM:SS`.
fn parse_clock(text: &str) -> Option<u64> {
    let number = |part: &str| part.parse::<u64>().ok().filter(|_| !part.starts_with('+'));
    let below_sixty = |part: &str| number(part).filter(|count| part.len() == 2 && *count < 60);
    let (hours, rest) = text.split_once(':')?;
    let (minutes, seconds) = rest.split_once(':')?;
    number(hours)?.checked_mul(3_600_000)?.checked_add(below_sixty(minutes)? * 60_000 + below_sixty(seconds)? * 1_000)
}

/// Parses numbers with units. Larger units come first, each at most once.
fn parse_terms(text: &str) -> Option<u64> {
    let (mut rest, mut units, mut total) = (text, SPELLINGS.iter(), 0_u128);
    loop {
        let (number, after) = decimal::split(rest);
        let after = after.trim_start_matches(' ');
        let (unit, after) = after.split_at(after.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after.len()));
        let is_unit = |name: &&str| unit != "M" && name.eq_ignore_ascii_case(unit);
        let (_, millis) = units.find(|(names, _)| names.iter().any(is_unit))?;
        total = total.checked_add(decimal::scale(number, *millis)?)?;
        rest = after.trim_start_matches(' ');
        if rest.is_empty() {
            return u64::try_from(total).ok();
        }
    }
}

/// Parses whole numbers, each with a unit (d, h, m, s or ms); larger units come first, each at most once. `apply`
/// parses routes with this, so accepting or refusing any other text needs new rules.
///
/// # Errors
/// EINVAL for any other text, or if the result overflows 64 bits.
pub fn parse_strict(text: &str) -> Result<u64, Refusal> {
    let invalid =
        || Refusal::invalid(format!("invalid duration '{}': expected a form such as 30s, 1h30m or 500ms", shown(text)));
    let (mut rest, mut units, mut total) = (text, UNITS, 0_u64);
    while !rest.is_empty() {
        let (digits, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).ok_or_else(invalid)?);
        let (unit, after) = after.split_at(after.find(|c: char| c.is_ascii_digit()).unwrap_or(after.len()));
        let index = units.iter().position(|(u, _)| *u == unit).ok_or_else(invalid)?;
        let (_, millis) = units.get(index).ok_or_else(invalid)?;
        let count: u64 = digits.parse().map_err(|_| invalid())?;
        total = count.checked_mul(*millis).and_then(|ms| total.checked_add(ms)).ok_or_else(invalid)?;
        units = units.get(index + 1..).unwrap_or_default();
        rest = after;
    }
    if text.is_empty() { Err(invalid()) } else { Ok(total) }
}

/// The shortest exact text, largest unit first.
pub fn print(mut ms: u64) -> String {
    if ms == 0 {
        return "0s".to_owned();
    }
    let mut text = String::new();
    for (unit, millis) in UNITS {
        if ms >= *millis {
            text.push_str(&format!("{}{unit}", ms / millis));
            ms %= millis;
        }
    }
    text
}

/// Like [`print`], but only as exact as a person needs: `40s`, `3h12m` or `90d`.
pub fn print_rounded(ms: u64) -> String {
    let unit_ms = match ms {
        ..3_600_000 => 1_000,
        3_600_000..86_400_000 => 60_000,
        86_400_000.. => 3_600_000,
    };
    print(ms.saturating_add(unit_ms / 2) / unit_ms * unit_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn durations() {
        assert_eq!(parse("1h30m").unwrap(), 5_400_000);
        assert_eq!(parse("500ms").unwrap(), 500);
        assert_eq!(parse("0s").unwrap(), 0);
        assert_eq!(parse("1m500ms").unwrap(), 60_500);
        for invalid in
            ["", "5", "s", "-5s", "1s1h", "1h1h", "1.5", "99999999999999999999d", "1h30", "1:60:00", "1month"]
        {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn ordinary_spellings_are_accepted_except_by_the_strict_parser() {
        for (text, canonical) in [
            ("1.5h", "1h30m"),
            ("10min", "10m"),
            ("1w", "7d"),
            ("01:30:00", "1h30m"),
            ("100:00:05", "4d4h5s"),
            ("2 Hours", "2h"),
            ("1h 30m", "1h30m"),
            ("0.25s", "250ms"),
            ("30S", "30s"),
        ] {
            assert_eq!(print(parse(text).unwrap()), canonical, "{text}");
            assert!(parse_strict(text).is_err(), "{text}");
        }
        for (text, cause) in [("90", "no unit"), ("01:30", "or minutes and seconds"), ("1M", "or months")] {
            assert!(parse(text).unwrap_err().message.contains(cause), "{text}");
        }
    }

    proptest! {
        #[test]
        fn strict_text_keeps_its_meaning(text in "([0-9]{1,12}(d|h|m|s|ms)){1,3}") {
            prop_assert_eq!(parse(&text), parse_strict(&text));
        }

        #[test]
        fn durations_round_trip(ms: u64) {
            prop_assert_eq!(parse(&print(ms)).unwrap(), ms);
        }

        #[test]
        fn accepted_text_round_trips(text in "([0-9]{0,21}(d|h|m|s|ms|x|é)?){0,6}") {
            if let Ok(ms) = parse(&text) {
                prop_assert_eq!(parse(&print(ms)).unwrap(), ms);
            }
        }
    }
}
