//! `PORT` or `FIRST-LAST`. A range is stored as its first port and the number of further ones.

use std::fmt;
use std::ops::RangeInclusive;

pub(super) fn parse(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = first.parse().ok().filter(|port| *port != 0)?;
    Some((first, last.parse::<u16>().ok()?.checked_sub(first)?))
}

pub(super) fn of(first: u16, further: u16) -> RangeInclusive<u16> {
    first..=first.saturating_add(further)
}

pub(super) fn print(f: &mut fmt::Formatter<'_>, ports: RangeInclusive<u16>) -> fmt::Result {
    write!(f, "{}", ports.start())?;
    if ports.len() > 1 { write!(f, "-{}", ports.end()) } else { Ok(()) }
}
