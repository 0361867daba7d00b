//! The kinds of rows, and how they are parsed from `list`, `status` and `events` files.

use super::printable::printable;
use blixard_text::kv;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Kind {
    #[default]
    Vms,
    Nodes,
    Jobs,
    Events,
}

impl Kind {
    pub const ALL: [Kind; 4] = [Kind::Vms, Kind::Nodes, Kind::Jobs, Kind::Events];

    pub fn title(self) -> &'static str {
        match self {
            Kind::Vms => "VMs",
            Kind::Nodes => "Nodes",
            Kind::Jobs => "Jobs",
            Kind::Events => "Events",
        }
    }

    /// Its name in the root of the tree.
    pub fn path(self) -> String {
        self.title().to_lowercase()
    }

    /// The files of an object that can be opened.
    pub fn files(self) -> &'static [&'static str] {
        match self {
            Kind::Vms => &["status", "log", "why", "health"],
            Kind::Nodes => &["status", "health"],
            Kind::Jobs => &["status", "out", "err", "why"],
            Kind::Events => &[],
        }
    }

    fn fields(self) -> &'static [&'static str] {
        match self {
            Kind::Vms => &["id", "name", "state", "node", "ip", "health", "created", "node-lost", "service", "tags"],
            Kind::Nodes => &["name", "state", "schedule", "role", "vms", "memory", "promised", "cpus", "health"],
            Kind::Jobs => &["id", "state", "attempt", "node", "owner", "command", "created"],
            Kind::Events => &["seq", "time", "object", "event"],
        }
    }
}

/// One value for each kind.
#[derive(Debug, Default)]
pub struct PerKind<T> {
    pub vms: T,
    pub nodes: T,
    pub jobs: T,
    pub events: T,
}

impl<T> PerKind<T> {
    pub fn get(&self, kind: Kind) -> &T {
        match kind {
            Kind::Vms => &self.vms,
            Kind::Nodes => &self.nodes,
            Kind::Jobs => &self.jobs,
            Kind::Events => &self.events,
        }
    }

    pub fn get_mut(&mut self, kind: Kind) -> &mut T {
        match kind {
            Kind::Vms => &mut self.vms,
            Kind::Nodes => &mut self.nodes,
            Kind::Jobs => &mut self.jobs,
            Kind::Events => &mut self.events,
        }
    }
}

/// An object or an event. Its values are printable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    pub kind: Kind,
    pub id: u64,
    values: Vec<String>,
}

impl Row {
    pub fn from_list(kind: Kind, heading: &Heading, line: &str) -> Option<Row> {
        Row::new(kind, "id", heading.split(line))
    }

    pub fn from_status(kind: Kind, status: &str) -> Option<Row> {
        Row::new(kind, "id", |key| kv::value(status, key))
    }

    /// The id is the sequence number.
    pub fn from_event(line: &str) -> Option<Row> {
        let cells = Kind::Events.fields().iter().zip(line.splitn(Kind::Events.fields().len(), ' '));
        Row::new(Kind::Events, "seq", |key| cells.clone().find(|(field, _)| **field == key).map(|(_, cell)| cell))
    }

    fn new<'t>(kind: Kind, id_key: &str, value: impl Fn(&str) -> Option<&'t str>) -> Option<Row> {
        let values = kind.fields().iter().map(|field| value(field).map(printable).unwrap_or_default());
        Some(Row { kind, id: value(id_key)?.parse().ok()?, values: values.collect() })
    }

    /// Empty if the value is absent.
    pub fn get(&self, field: &str) -> &str {
        self.kind.fields().iter().zip(&self.values).find(|(name, _)| **name == field).map_or("", |(_, value)| value)
    }

    /// Whether it is a node that is up, or a VM that has a process.
    pub fn is_active(&self) -> bool {
        matches!(self.get("state"), "up" | "running" | "paused" | "stopping")
    }
}

/// The first line of a table. Columns are found by name, because other releases have other columns.
pub struct Heading(Vec<String>);

impl Heading {
    pub fn parse(line: &str) -> Heading {
        Heading(line.split_ascii_whitespace().map(str::to_owned).collect())
    }

    /// Splits a line, and returns the lookup of its cells. Only the last cell may contain spaces.
    pub fn split<'t>(&self, mut line: &'t str) -> impl Fn(&str) -> Option<&'t str> {
        let mut cells = Vec::with_capacity(self.0.len());
        for _ in 1..self.0.len() {
            let (cell, rest) = line.split_once(' ').unwrap_or((line, ""));
            cells.push(cell);
            line = rest.trim_ascii_start();
        }
        cells.push(line);
        move |column: &str| {
            cells.get(self.0.iter().position(|name| name == column)?).copied().filter(|cell| *cell != "-")
        }
    }
}
