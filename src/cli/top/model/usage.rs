//! Samples from the `usage` and `vm-usage` files.

use blixard_api::lines::Heading;
use blixard_api::view::UsageRow;
use jiff::Timestamp;

/// The time between two samples.
pub const SAMPLE_SECONDS: u64 = 10;
/// An hour.
const SAMPLES_MAX: usize = 360;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Sample {
    pub time: Timestamp,
    /// Of one core for a VM, and of all cores for a node.
    pub cpu_percent: Option<f64>,
    pub memory_bytes: Option<f64>,
    /// Only nodes have it.
    pub memory_total_bytes: Option<f64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Metric {
    Cpu,
    Memory,
}

impl Metric {
    pub fn of(self, sample: &Sample) -> Option<f64> {
        match self {
            Metric::Cpu => sample.cpu_percent,
            Metric::Memory => sample.memory_bytes,
        }
    }

    /// The value at the top of a chart of these samples.
    pub fn ceiling(self, samples: &[Sample]) -> f64 {
        let peak = samples.iter().filter_map(|sample| self.of(sample)).fold(1.0, f64::max);
        match self {
            Metric::Cpu => (peak / 100.0).round().max(1.0) * 100.0,
            Metric::Memory => samples.last().and_then(|sample| sample.memory_total_bytes).unwrap_or(peak * 1.5),
        }
    }
}

/// The rows of a usage file, each with its VM if the file names it.
pub fn parse(text: &str) -> impl Iterator<Item = (Option<u64>, Sample)> {
    let mut lines = text.lines();
    let heading = Heading::parse(lines.next().unwrap_or_default());
    lines.filter_map(move |line| {
        let row: UsageRow = heading.row(line).ok()?;
        let sample = Sample {
            time: row.time.parse().ok()?,
            cpu_percent: row.cpu,
            memory_bytes: row.guest_memory.or(row.memory).map(|bytes| bytes as f64),
            memory_total_bytes: row.memory_total.map(|bytes| bytes as f64),
        };
        Some((row.vm, sample))
    })
}

/// The samples of a `usage` file, evenly spaced.
pub fn history(text: &str) -> Vec<Sample> {
    let mut history = Vec::new();
    parse(text).for_each(|(_, sample)| append(&mut history, sample));
    history
}

/// Adds a sample to a history, unless it is there already. Empty samples fill the time for which a VM was off.
pub fn append(history: &mut Vec<Sample>, sample: Sample) {
    if let Some(last) = history.last() {
        if last.time >= sample.time {
            return;
        }
        let intervals = (sample.time.as_second().abs_diff(last.time.as_second()) / SAMPLE_SECONDS) as usize;
        // A reader that is slightly slower than the sampler misses one now and then.
        if intervals > 2 {
            history.resize(history.len() + intervals.min(SAMPLES_MAX) - 1, Sample::default());
        }
    }
    history.push(sample);
    history.drain(..history.len().saturating_sub(SAMPLES_MAX));
}

/// Combines the histories of nodes, given with their numbers of CPUs. They are aligned at their newest samples.
pub fn total(nodes: &[(f64, &[Sample])]) -> Vec<Sample> {
    let combine = |age: usize| {
        let samples = || nodes.iter().filter_map(move |(cpus, history)| Some((*cpus, history.iter().nth_back(age)?)));
        let loads = samples().filter_map(|(cpus, sample)| Some((cpus, cpus * sample.cpu_percent?)));
        Sample {
            time: samples().map(|(_, sample)| sample.time).max().unwrap_or_default(),
            cpu_percent: loads.reduce(|a, b| (a.0 + b.0, a.1 + b.1)).map(|(cpus, load)| load / cpus.max(1.0)),
            memory_bytes: samples().filter_map(|(_, sample)| sample.memory_bytes).reduce(|a, b| a + b),
            memory_total_bytes: samples().filter_map(|(_, sample)| sample.memory_total_bytes).reduce(|a, b| a + b),
        }
    };
    (0..nodes.iter().map(|(_, history)| history.len()).max().unwrap_or(0)).rev().map(combine).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_weighted_by_their_cpus() {
        let history = |rows: &str| history(&format!("time cpu memory\n{rows}"));
        let small = history("2026-01-01T00:00:00Z - 1\n2026-01-01T00:00:10Z 100 2\n");
        let large = history("2026-01-01T00:00:12Z 20 5\n");
        let sum = total(&[(1.0, &small), (3.0, &large)]);
        let figures = Vec::from_iter(sum.iter().map(|sample| (sample.cpu_percent, sample.memory_bytes)));
        assert_eq!(figures, [(None, Some(1.0)), (Some(40.0), Some(7.0))]);
    }
}
