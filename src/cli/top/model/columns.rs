//! The columns of each list, and how they sort and filter.

use super::cluster::Cluster;
use super::row::{Kind, Row};
use super::usage::Metric;
use blixard_text::size;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    Text(&'static str),
    Number(&'static str),
    /// Text whose first word is good or bad news.
    Condition(&'static str),
    State,
    Age,
    Time,
    /// The object of an event, with its name.
    Subject,
    /// A sparkline and the current value.
    Usage(Metric),
    /// The share of a node's memory that is allocated.
    Allocated,
}

#[derive(Debug)]
pub struct Column {
    pub title: &'static str,
    pub content: Content,
    /// The least width.
    pub width: u16,
    /// Its share of any spare width.
    pub growth: u16,
    /// Narrower terminals omit the column.
    pub shown_from: u16,
}

const fn column(title: &'static str, content: Content, width: u16, growth: u16, shown_from: u16) -> Column {
    Column { title, content, width, growth, shown_from }
}

const VMS: &[Column] = &[
    column("ID", Content::Number("id"), 5, 0, 0),
    column("NAME", Content::Text("name"), 13, 2, 0),
    column("STATE", Content::State, 11, 0, 0),
    column("CPU", Content::Usage(Metric::Cpu), 12, 2, 52),
    column("MEMORY", Content::Usage(Metric::Memory), 12, 1, 66),
    column("NODE", Content::Text("node"), 7, 1, 74),
    column("HEALTH", Content::Condition("health"), 9, 0, 124),
    column("ADDRESS", Content::Text("ip"), 15, 0, 98),
    column("TAGS", Content::Text("tags"), 10, 2, 110),
    column("AGE", Content::Age, 4, 0, 80),
];
const NODES: &[Column] = &[
    column("NAME", Content::Text("name"), 10, 1, 0),
    column("STATE", Content::State, 11, 0, 0),
    column("CPU", Content::Usage(Metric::Cpu), 13, 2, 42),
    column("MEMORY", Content::Usage(Metric::Memory), 13, 2, 57),
    column("ALLOCATED", Content::Allocated, 13, 1, 79),
    column("VMS", Content::Number("vms"), 5, 0, 64),
    column("ROLE", Content::Text("role"), 7, 0, 90),
    column("SCHEDULE", Content::Condition("schedule"), 9, 0, 104),
    column("HEALTH", Content::Condition("health"), 9, 0, 116),
];
const JOBS: &[Column] = &[
    column("ID", Content::Number("id"), 7, 0, 0),
    column("STATE", Content::State, 11, 0, 0),
    column("OWNER", Content::Text("owner"), 8, 1, 60),
    column("NODE", Content::Text("node"), 8, 1, 70),
    column("AGE", Content::Age, 4, 0, 50),
    column("COMMAND", Content::Text("command"), 14, 12, 0),
];
const EVENTS: &[Column] = &[
    column("TIME", Content::Time, 8, 0, 0),
    column("OBJECT", Content::Subject, 14, 1, 0),
    column("EVENT", Content::Condition("event"), 10, 4, 0),
];

pub fn all(kind: Kind) -> &'static [Column] {
    match kind {
        Kind::Vms => VMS,
        Kind::Nodes => NODES,
        Kind::Jobs => JOBS,
        Kind::Events => EVENTS,
    }
}

impl Content {
    /// A text and then a number, so that `web2` comes before `web10`.
    pub fn sort_key<'r>(self, cluster: &Cluster, row: &'r Row) -> (&'r str, u64) {
        let natural = |text: &'r str| {
            let stem = text.trim_end_matches(|c: char| c.is_ascii_digit());
            (stem, text.get(stem.len()..).and_then(|digits| digits.parse().ok()).unwrap_or(0))
        };
        let figure = |value: Option<f64>| ("", value.map_or(0, |value| (value * 1e3 + 1.0) as u64));
        match self {
            Content::Number("id") | Content::Time => ("", row.id),
            Content::Text(field) | Content::Number(field) | Content::Condition(field) => natural(row.get(field)),
            Content::State => (state(row), 0),
            Content::Subject => natural(row.get("object")),
            Content::Age => ("", u64::MAX - row.id),
            Content::Usage(metric) => figure(cluster.current(row, metric)),
            Content::Allocated => figure(allocated_share(row)),
        }
    }

    /// Whether the largest values come first, unless the user reverses the order.
    pub fn descends(self, kind: Kind) -> bool {
        matches!(self, Content::Usage(_) | Content::Allocated | Content::Time)
            || (matches!(self, Content::Number(_)) && kind != Kind::Vms)
    }

    /// Whether the cell contains a lowercase word.
    pub fn contains(self, cluster: &Cluster, row: &Row, word: &str) -> bool {
        let has_word = |row: &Row, field: &str| row.get(field).to_lowercase().contains(word);
        match self {
            Content::Text(field) | Content::Number(field) | Content::Condition(field) => has_word(row, field),
            Content::State => has_word(row, "state") || state(row).contains(word),
            Content::Subject => {
                has_word(row, "object") || cluster.subject(row).is_some_and(|subject| has_word(subject, "name"))
            }
            Content::Age | Content::Time | Content::Usage(_) | Content::Allocated => false,
        }
    }
}

/// The state, or what is more notable about a running object: a narrow terminal has no column for that.
pub fn state(row: &Row) -> &str {
    match (row.get("state"), row.get("schedule"), row.get("health")) {
        _ if row.get("node-lost") == "yes" => "node-lost",
        _ if row.get("service") == "restarting" => "restarting",
        ("up", schedule @ ("cordoned" | "draining" | "drained" | "leaving"), _) => schedule,
        ("up" | "running", _, health @ ("degraded" | "unhealthy")) => health,
        (state, ..) => state,
    }
}

pub fn allocated_share(node: &Row) -> Option<f64> {
    let total = size::parse(node.get("memory")).ok().filter(|bytes| *bytes > 0)?;
    Some(size::parse(node.get("promised")).unwrap_or(0) as f64 / total as f64)
}
