//! Decides which backups of one VM have expired.

use std::collections::BTreeSet;

use clap::Args;
use jiff::Timestamp;

/// A backup stays if any rule keeps it. Without a rule, all stay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Args)]
pub struct Retention {
    /// Keep the newest backups of each VM
    #[arg(long = "keep-last", value_name = "COUNT", default_value_t)]
    pub(super) last: u32,
    /// Keep the last backup of this many days, in UTC; days without a backup do not count
    #[arg(long = "keep-daily", value_name = "COUNT", default_value_t)]
    pub(super) daily: u32,
    /// The same for weeks, which start on Monday
    #[arg(long = "keep-weekly", value_name = "COUNT", default_value_t)]
    pub(super) weekly: u32,
    /// The same for months
    #[arg(long = "keep-monthly", value_name = "COUNT", default_value_t)]
    pub(super) monthly: u32,
}

impl Retention {
    /// A backup whose name has no time is kept, and so is one from the future, which would displace all later ones.
    pub(super) fn expired(self, backups: &[String], now: Timestamp) -> Vec<&String> {
        if self == Retention::default() {
            return Vec::new();
        }
        let dated = backups.iter().filter_map(|name| Some((name.rsplit_once('@')?.1.parse::<Timestamp>().ok()?, name)));
        let dated = BTreeSet::from_iter(dated.filter(|(time, _)| *time <= now));
        let mut kept = BTreeSet::from_iter(dated.iter().rev().take(self.last as usize));
        for (count, period) in [(self.daily, "%F"), (self.weekly, "%G-%V"), (self.monthly, "%Y-%m")] {
            let mut newest = Vec::from_iter(dated.iter().rev());
            newest.dedup_by_key(|(time, _)| time.strftime(period).to_string());
            kept.extend(newest.into_iter().take(count as usize));
        }
        dated.iter().filter(|backup| !kept.contains(backup)).map(|(_, name)| *name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_keeps_the_last_backup_of_its_periods() {
        let times = ["20261130T02", "20261227T02", "20261231T02", "20270101T02", "20270101T14", "20990101T00"];
        let backups = times.map(|time| format!("web@{time}0000.000Z"));
        let kept = |last, daily, weekly, monthly| {
            let expired =
                Retention { last, daily, weekly, monthly }.expired(&backups, "2027-06-01T00:00Z".parse().unwrap());
            Vec::from_iter((0..backups.len()).filter(|at| !expired.contains(&&backups[*at])))
        };
        assert_eq!(kept(0, 0, 0, 0), [0, 1, 2, 3, 4, 5]);
        assert_eq!(kept(1, 0, 0, 0), [4, 5]);
        assert_eq!(kept(0, 3, 0, 0), [1, 2, 4, 5]);
        assert_eq!(kept(0, 0, 2, 0), [1, 4, 5]);
        assert_eq!(kept(2, 0, 0, 9), [0, 2, 3, 4, 5]);
    }
}
