//! The columns of each list, and how they sort and filter.

use super::cluster::Cluster;
use super::row::{Field, Item, Kind, Row};
use super::usage::Metric;
use blixard_api::view::{Health, NodeState, Schedule, ServiceState, VmRow, VmState};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    Text(Field),
    Number(Field),
    /// Text whose first word is good or bad news.
    Condition(Field),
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
    column("ID", Content::Number(Field::Id), 5, 0, 0),
    column("NAME", Content::Text(Field::Name), 13, 2, 0),
    column("STATE", Content::State, 11, 0, 0),
    column("CPU", Content::Usage(Metric::Cpu), 12, 2, 52),
    column("MEMORY", Content::Usage(Metric::Memory), 12, 1, 66),
    column("NODE", Content::Text(Field::Node), 7, 1, 74),
    column("HEALTH", Content::Condition(Field::Health), 9, 0, 124),
    column("ADDRESS", Content::Text(Field::Address), 15, 0, 98),
    column("TAGS", Content::Text(Field::Tags), 10, 2, 110),
    column("AGE", Content::Age, 4, 0, 80),
];
const NODES: &[Column] = &[
    column("NAME", Content::Text(Field::Name), 10, 1, 0),
    column("STATE", Content::State, 11, 0, 0),
    column("CPU", Content::Usage(Metric::Cpu), 13, 2, 42),
    column("MEMORY", Content::Usage(Metric::Memory), 13, 2, 57),
    column("ALLOCATED", Content::Allocated, 13, 1, 79),
    column("VMS", Content::Number(Field::Vms), 5, 0, 64),
    column("ROLE", Content::Text(Field::Role), 7, 0, 90),
    column("SCHEDULE", Content::Condition(Field::Schedule), 9, 0, 104),
    column("HEALTH", Content::Condition(Field::Health), 9, 0, 116),
];
const JOBS: &[Column] = &[
    column("ID", Content::Number(Field::Id), 7, 0, 0),
    column("STATE", Content::State, 11, 0, 0),
    column("OWNER", Content::Text(Field::Owner), 8, 1, 60),
    column("NODE", Content::Text(Field::Node), 8, 1, 70),
    column("AGE", Content::Age, 4, 0, 50),
    column("COMMAND", Content::Text(Field::Command), 14, 12, 0),
];
const EVENTS: &[Column] = &[
    column("TIME", Content::Time, 8, 0, 0),
    column("OBJECT", Content::Subject, 14, 1, 0),
    column("EVENT", Content::Condition(Field::Event), 10, 4, 0),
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
    pub fn sort_key(self, cluster: &Cluster, row: &Row) -> (String, u64) {
        let natural = |field: Field| {
            let text = row.text(field);
            let stem = text.trim_end_matches(|c: char| c.is_ascii_digit());
            (stem.to_owned(), text.get(stem.len()..).and_then(|digits| digits.parse().ok()).unwrap_or(0))
        };
        let figure = |value: Option<f64>| (String::new(), value.map_or(0, |value| (value * 1e3 + 1.0) as u64));
        match self {
            Content::Number(Field::Id) | Content::Time => (String::new(), row.id),
            Content::Text(field) | Content::Number(field) | Content::Condition(field) => natural(field),
            Content::State => (state(row).to_owned(), 0),
            Content::Subject => natural(Field::Object),
            Content::Age => (String::new(), u64::MAX - row.id),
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
        let has_word = |row: &Row, field: Field| row.text(field).to_lowercase().contains(word);
        match self {
            Content::Text(field) | Content::Number(field) | Content::Condition(field) => has_word(row, field),
            Content::State => has_word(row, Field::State) || state(row).contains(word),
            Content::Subject => {
                has_word(row, Field::Object)
                    || cluster.subject(row).is_some_and(|subject| has_word(subject, Field::Name))
            }
            Content::Age | Content::Time | Content::Usage(_) | Content::Allocated => false,
        }
    }
}

/// The state, or what is more notable about a running object: a narrow terminal has no column for that.
pub fn state(row: &Row) -> &str {
    match &row.item {
        Item::Vm(vm) if vm.node_lost => "node-lost",
        Item::Vm(VmRow { service: Some(service @ ServiceState::Restarting), .. }) => service.as_str(),
        Item::Vm(VmRow { state: VmState::Running, health: Some(health), .. }) if is_poor(health) => health.as_str(),
        Item::Vm(vm) => vm.state.as_str(),
        Item::Node(node) if node.state != NodeState::Up => node.state.as_str(),
        Item::Node(node) if !matches!(node.schedule, Schedule::Open | Schedule::Other(_)) => node.schedule.as_str(),
        Item::Node(node) if is_poor(&node.health) => node.health.as_str(),
        Item::Node(node) => node.state.as_str(),
        Item::Job(job) => job.state.as_str(),
        Item::Event { .. } => "",
    }
}

fn is_poor(health: &Health) -> bool {
    matches!(health, Health::Degraded | Health::Unhealthy)
}

pub fn allocated_share(row: &Row) -> Option<f64> {
    let node = row.node().filter(|node| node.memory > 0)?;
    Some(node.promised as f64 / node.memory as f64)
}
