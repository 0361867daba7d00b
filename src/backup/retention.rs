//! Decides which backups of one disk have expired.

use std::collections::BTreeSet;

use blixard_text::Refusal;
use blixard_text::time::canonical_zone;
use clap::Args;
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

/// A backup stays if any rule keeps it. Without a rule, all stay.
#[derive(Debug, Clone, Args)]
pub struct Retention {
    /// Keep the newest backups of each VM and volume
    #[arg(long = "keep-last", value_name = "COUNT", default_value_t)]
    pub last: u32,
    /// Keep the last backup of this many hours; hours without a backup do not count
    #[arg(long = "keep-hourly", value_name = "COUNT", default_value_t)]
    pub hourly: u32,
    /// The same for days
    #[arg(long = "keep-daily", value_name = "COUNT", default_value_t)]
    pub daily: u32,
    /// The same for weeks, which start on Monday
    #[arg(long = "keep-weekly", value_name = "COUNT", default_value_t)]
    pub weekly: u32,
    /// The same for months
    #[arg(long = "keep-monthly", value_name = "COUNT", default_value_t)]
    pub monthly: u32,
    /// The same for years
    #[arg(long = "keep-yearly", value_name = "COUNT", default_value_t)]
    pub yearly: u32,
    /// The time zone of those periods
    #[arg(long = "keep-zone", value_name = "ZONE", default_value = "UTC", value_parser = parse_zone)]
    pub zone: TimeZone,
}

pub fn parse_zone(name: &str) -> Result<TimeZone, Refusal> {
    TimeZoneDatabase::bundled().get(&canonical_zone(name)?).map_err(|error| Refusal::invalid(error.to_string()))
}

impl Retention {
    /// For the backups that users ask a plan for between its runs.
    pub(super) const FOR_EXTRAS: Retention =
        Retention { last: 10, hourly: 0, daily: 0, weekly: 0, monthly: 0, yearly: 0, zone: TimeZone::UTC };

    /// `backups` has their names and times, oldest first.
    pub fn expired<'a>(&self, backups: &[(&'a String, u64)]) -> Vec<&'a String> {
        // The offset tells apart the hour that is repeated in autumn.
        let rules = [
            (self.hourly, "%F %H %z"),
            (self.daily, "%F"),
            (self.weekly, "%G-%V"),
            (self.monthly, "%Y-%m"),
            (self.yearly, "%Y"),
        ];
        if self.last == 0 && rules.iter().all(|(count, _)| *count == 0) {
            return Vec::new();
        }
        let mut kept = BTreeSet::from_iter(backups.iter().rev().take(self.last as usize).map(|(name, _)| *name));
        for (count, format) in rules {
            let mut periods = BTreeSet::new();
            for (name, ms) in backups.iter().rev() {
                if periods.len() < count as usize && periods.insert(self.period(*ms, format)) {
                    kept.insert(name);
                }
            }
        }
        backups.iter().map(|(name, _)| *name).filter(|name| !kept.contains(name)).collect()
    }

    fn period(&self, ms: u64, format: &str) -> String {
        let time = Timestamp::from_millisecond(ms.cast_signed()).unwrap_or_default();
        time.to_zoned_datetime(self.zone.clone()).strftime(format).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::parse_ms;

    fn kept(times: &[&str], [last, hourly, daily, weekly, monthly, yearly]: [u32; 6], zone: &str) -> Vec<usize> {
        let names = Vec::from_iter(times.iter().map(|time| format!("{time}0000Z")));
        let backups = Vec::from_iter(names.iter().map(|name| (name, parse_ms(name).unwrap())));
        let expired = Retention { last, hourly, daily, weekly, monthly, yearly, zone: parse_zone(zone).unwrap() }
            .expired(&backups);
        (0..names.len()).filter(|at| !expired.contains(&&names[*at])).collect()
    }

    #[test]
    fn each_rule_keeps_the_last_backup_of_its_periods() {
        let times = ["20261130T02", "20261227T02", "20261231T02", "20270101T02", "20270101T14"];
        assert_eq!(kept(&times, [0; 6], "UTC"), [0, 1, 2, 3, 4]);
        assert_eq!(kept(&times, [1, 0, 0, 0, 0, 0], "UTC"), [4]);
        assert_eq!(kept(&times, [0, 3, 0, 0, 0, 0], "UTC"), [2, 3, 4]);
        assert_eq!(kept(&times, [0, 0, 3, 0, 0, 0], "UTC"), [1, 2, 4]);
        assert_eq!(kept(&times, [0, 0, 0, 2, 0, 0], "UTC"), [1, 4]);
        assert_eq!(kept(&times, [2, 0, 0, 0, 9, 0], "UTC"), [0, 2, 3, 4]);
        assert_eq!(kept(&times, [0, 0, 0, 0, 0, 9], "UTC"), [2, 4]);
    }

    #[test]
    fn no_period_is_lost_to_summer_time() {
        let nights = ["20270327T00", "20270328T00", "20270328T23"];
        assert_eq!(kept(&nights, [0, 0, 7, 0, 0, 0], "Europe/Berlin"), [0, 1, 2]);
        assert_eq!(kept(&nights, [0, 0, 7, 0, 0, 0], "UTC"), [0, 2]);
        assert_eq!(kept(&["20271031T00", "20271031T01"], [0, 7, 0, 0, 0, 0], "Europe/Berlin"), [0, 1]);
    }
}
