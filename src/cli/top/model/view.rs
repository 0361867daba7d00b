//! What the user is looking at.

use super::cluster::Cluster;
use super::list::List;
use super::row::{Field, Kind, PerKind, Row};
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct View {
    pub tab: Kind,
    pub lists: PerKind<List>,
    /// An open file, which replaces the list.
    pub page: Option<Page>,
    pub scroll: Scroll,
    pub mode: Mode,
    /// Shown until the next key.
    pub message: Option<Message>,
    /// The terminal's width in the last frame.
    pub width: u16,
    /// The rows that the list or the page had room for in the last frame.
    pub height: usize,
}

#[derive(Debug, Default)]
pub enum Mode {
    #[default]
    Browse,
    Filter,
    Help,
    /// A verb for a VM. The VM is fixed when the question is asked, however the list changes afterwards.
    Confirm(&'static str, Target),
}

#[derive(Debug)]
pub enum Message {
    Note(String),
    Error(String),
}

/// An object that the user has picked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub kind: Kind,
    pub id: u64,
    pub directory: String,
    pub label: String,
}

impl Target {
    pub fn of(row: &Row) -> Target {
        let (id, name) = (row.id, row.text(Field::Name));
        let (entry, label) = match row.kind {
            Kind::Nodes => (name.to_string(), format!("node {name}")),
            Kind::Jobs => (id.to_string(), format!("job {id}")),
            _ if name.is_empty() => (id.to_string(), format!("VM {id}")),
            _ => (id.to_string(), format!("VM {id} ({name})")),
        };
        Target { kind: row.kind, id, directory: format!("{}/{entry}", row.kind.path()), label }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    pub target: Target,
    pub file: &'static str,
}

impl Page {
    pub fn path(&self) -> String {
        format!("{}/{}", self.target.directory, self.file)
    }

    /// Whether the file grows at its end.
    pub fn is_output(&self) -> bool {
        matches!(self.file, "log" | "out" | "err")
    }
}

/// The position in a page.
#[derive(Debug, Default)]
pub struct Scroll {
    /// The first line on the screen; `None` follows the end.
    pub top: Option<usize>,
    /// The value of `top` that shows the end.
    pub top_max: usize,
}

impl Scroll {
    pub fn first_line(&self) -> usize {
        self.top.map_or(self.top_max, |top| top.min(self.top_max))
    }

    pub fn move_by(&mut self, lines: isize) {
        self.top = Some(self.first_line().saturating_add_signed(lines)).filter(|top| *top < self.top_max);
    }
}

/// The part of the view that decides which files are read.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Focus {
    pub shows_jobs: bool,
    pub page: Option<Page>,
    /// The VMs on the screen.
    pub vms: BTreeSet<u64>,
}

impl View {
    pub fn list(&mut self) -> &mut List {
        self.lists.get_mut(self.tab)
    }

    pub fn arrange(&mut self, cluster: &Cluster) {
        self.lists.get_mut(self.tab).arrange(cluster, self.tab, self.height);
    }

    /// The object of the page, or else of the selected row, which the cursor follows from now on.
    pub fn pick(&mut self, cluster: &Cluster) -> Option<Target> {
        if let Some(page) = &self.page {
            return Some(page.target.clone());
        }
        let row = cluster.row(self.tab, self.list().selected()?)?;
        self.list().is_pinned = true;
        match row.text(Field::Object).strip_prefix("jobs/").and_then(|id| id.parse::<u64>().ok()) {
            // The jobs may not have been read yet.
            Some(id) => Row::from_status(Kind::Jobs, &format!("id {id}")).as_ref().map(Target::of),
            None if row.kind == Kind::Events => cluster.subject(row).map(Target::of),
            None => Some(Target::of(row)),
        }
    }

    pub fn open(&mut self, target: Target, file: &'static str) {
        let page = Page { target, file };
        self.scroll = Scroll { top: (!page.is_output()).then_some(0), top_max: 0 };
        self.page = Some(page);
    }

    /// The kind of the page's object, or else of the list.
    pub fn kind(&self) -> Kind {
        self.page.as_ref().map_or(self.tab, |page| page.target.kind)
    }

    pub fn focus(&self) -> Focus {
        let vms = match (self.kind(), &self.page) {
            (Kind::Vms, Some(page)) => BTreeSet::from([page.target.id]),
            (Kind::Vms, None) => self.lists.vms.window(self.height).collect(),
            _ => BTreeSet::new(),
        };
        Focus { shows_jobs: self.kind() == Kind::Jobs, page: self.page.clone(), vms }
    }
}
