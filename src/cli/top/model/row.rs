//! The kinds of rows, and how they are parsed from `list` and `status` files.

use blixard_api::lines::{self, Heading};
use blixard_api::view::{JobRow, NodeRow, NodeState, VmRow, VmState};
use std::borrow::Cow;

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

/// An object or an event.
#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    pub kind: Kind,
    pub id: u64,
    pub item: Item,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Item {
    Vm(VmRow),
    Node(NodeRow),
    Job(JobRow),
    Event { time: String, object: String, text: String },
}

/// A value that a column can show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    Id,
    Name,
    State,
    Health,
    Node,
    Address,
    Tags,
    Role,
    Schedule,
    Vms,
    Cpus,
    Owner,
    Command,
    /// When an object was created, or an event happened.
    Time,
    Object,
    Event,
}

impl Row {
    pub fn from_list(kind: Kind, heading: &Heading, line: &str) -> Option<Row> {
        Row::of_object(match kind {
            Kind::Vms => Item::Vm(heading.row(line).ok()?),
            Kind::Nodes => Item::Node(heading.row(line).ok()?),
            Kind::Jobs => Item::Job(heading.row(line).ok()?),
            Kind::Events => return None,
        })
    }

    pub fn from_status(kind: Kind, status: &str) -> Option<Row> {
        Row::of_object(match kind {
            Kind::Vms => Item::Vm(lines::parse(status).ok()?),
            Kind::Nodes => Item::Node(lines::parse(status).ok()?),
            Kind::Jobs => Item::Job(lines::parse(status).ok()?),
            Kind::Events => return None,
        })
    }

    fn of_object(item: Item) -> Option<Row> {
        let (kind, id) = match &item {
            Item::Vm(vm) => (Kind::Vms, vm.id),
            Item::Node(node) => (Kind::Nodes, node.id),
            Item::Job(job) => (Kind::Jobs, job.id),
            Item::Event { .. } => return None,
        };
        Some(Row { kind, id, item })
    }

    pub fn vm(&self) -> Option<&VmRow> {
        if let Item::Vm(vm) = &self.item { Some(vm) } else { None }
    }

    pub fn node(&self) -> Option<&NodeRow> {
        if let Item::Node(node) = &self.item { Some(node) } else { None }
    }

    pub fn job(&self) -> Option<&JobRow> {
        if let Item::Job(job) = &self.item { Some(job) } else { None }
    }

    /// Empty if the value is absent.
    pub fn text(&self, field: Field) -> Cow<'_, str> {
        match (&self.item, field) {
            (_, Field::Id) => self.id.to_string().into(),
            (Item::Vm(vm), Field::Name) => vm.name.as_deref().unwrap_or_default().into(),
            (Item::Vm(vm), Field::State) => vm.state.as_str().into(),
            (Item::Vm(vm), Field::Health) => vm.health.as_ref().map_or("", |health| health.as_str()).into(),
            (Item::Vm(vm), Field::Node) => vm.node.as_deref().unwrap_or_default().into(),
            (Item::Vm(vm), Field::Address) => vm.ip.map(|ip| ip.to_string()).unwrap_or_default().into(),
            (Item::Vm(vm), Field::Tags) => vm.tags.join(",").into(),
            (Item::Vm(vm), Field::Time) => vm.created.as_str().into(),
            (Item::Node(node), Field::Name) => node.name.as_str().into(),
            (Item::Node(node), Field::State) => node.state.as_str().into(),
            (Item::Node(node), Field::Health) => node.health.as_str().into(),
            (Item::Node(node), Field::Role) => node.role.as_str().into(),
            (Item::Node(node), Field::Schedule) => node.schedule.as_str().into(),
            (Item::Node(node), Field::Vms) => node.vms.to_string().into(),
            (Item::Node(node), Field::Cpus) => node.cpus.to_string().into(),
            (Item::Job(job), Field::State) => job.state.as_str().into(),
            (Item::Job(job), Field::Owner) => job.owner.as_str().into(),
            (Item::Job(job), Field::Command) => job.command.as_str().into(),
            (Item::Job(job), Field::Node) => job.node.as_deref().unwrap_or_default().into(),
            (Item::Job(job), Field::Time) => job.created.as_str().into(),
            (Item::Event { time, .. }, Field::Time) => time.into(),
            (Item::Event { object, .. }, Field::Object) => object.into(),
            (Item::Event { text, .. }, Field::Event) => text.into(),
            _ => "".into(),
        }
    }

    /// Whether it is a node that is up, or a VM that has a process.
    pub fn is_active(&self) -> bool {
        match &self.item {
            Item::Vm(vm) => matches!(vm.state, VmState::Running | VmState::Paused | VmState::Stopping),
            Item::Node(node) => node.state == NodeState::Up,
            Item::Job(_) | Item::Event { .. } => false,
        }
    }
}
