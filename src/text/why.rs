//! The format of a job's `why` file: a line per node, which is `NODE is eligible` or a reason against the node.

const ELIGIBLE: &str = " is eligible";

pub fn eligible_line(node: &str) -> String {
    format!("{node}{ELIGIBLE}\n")
}

/// The lines that say what holds the job back.
pub fn reasons(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.ends_with(ELIGIBLE))
}
