//! A benchmark's rows in `./bench summary`. benches/summary.sh formats them.
#![allow(dead_code, reason = "each bench uses some of it")]

use std::io::Write;

/// Names the file that gets the rows. Only a summary sets it.
const VARIABLE: &str = "BLIXARD_BENCH_ROWS";

/// Whether this run is part of a summary, which has time only for the main measurements.
pub fn is_running() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Records a figure beside its peer's, which has the same unit.
pub fn row(work: &str, ours: f64, unit: &str, peer: &str, theirs: f64) {
    append(&format!("{work}\t{ours}\t{unit}\t{peer}\t{theirs}\n"));
}

/// Records a figure that has no peer.
pub fn row_without_peer(work: &str, ours: f64, unit: &str) {
    append(&format!("{work}\t{ours}\t{unit}\n"));
}

fn append(line: &str) {
    let Some(path) = std::env::var_os(VARIABLE) else { return };
    std::fs::File::options().append(true).open(path).unwrap().write_all(line.as_bytes()).unwrap();
}
