//! Where a node's time goes: the steps in its debug log, as a timeline.

use jiff::Timestamp;
use std::collections::BTreeMap;

/// Selects the modules that log `step="NAME"` when they have finished a step.
pub const LOG_FILTER: &str = "error,blixard::engine::agent=debug,blixard::engine::hypervisor=debug";

pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The times are milliseconds since the start of a round.
#[derive(Default)]
pub struct Steps {
    ends: BTreeMap<String, Vec<f64>>,
    totals: Vec<f64>,
}

impl Steps {
    /// Adds a round. A step that it has more than once counts the first time.
    pub fn record(&mut self, log: &str, start: Timestamp, total_ms: f64) {
        let mut ends = BTreeMap::new();
        for (time, name) in log.lines().filter_map(parse) {
            let end_ms = time.duration_since(start).as_secs_f64() * 1e3;
            if (0.0..=total_ms).contains(&end_ms) {
                ends.entry(name).or_insert(end_ms);
            }
        }
        for (name, end_ms) in ends {
            self.ends.entry(name.to_owned()).or_default().push(end_ms);
        }
        self.totals.push(total_ms);
    }

    /// Steps may overlap, so each has the time by which it outlasted the one before it.
    pub fn print(&self, last_step: &str) {
        let usual = self.ends.iter().filter(|(_, ends)| ends.len() * 2 > self.totals.len());
        let mut rows = Vec::from_iter(usual.map(|(name, ends)| (name.as_str(), median(ends.clone()))));
        rows.sort_by(|one, other| one.1.total_cmp(&other.1));
        rows.push((last_step, median(self.totals.clone())));
        println!("  {:<40} {:>9} {:>9}", "blixard's steps", "ends at", "adds");
        let mut previous_ms = 0.0;
        for (name, end_ms) in rows {
            println!("    {name:<38} {end_ms:>6.0} ms {:>6.0} ms", end_ms - previous_ms);
            previous_ms = end_ms;
        }
    }
}

fn parse(line: &str) -> Option<(Timestamp, &str)> {
    let (time, rest) = line.split_once(' ')?;
    let (_, name) = rest.split_once(" step=\"")?;
    Some((time.parse().ok()?, name.strip_suffix('"')?))
}
