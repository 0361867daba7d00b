//! `blixard list`, which has other columns than the file `vms/list`.

use crate::kind;
use crate::objects::read::List;
use crate::readable::Rounder;
use blixard_client::failure::Failure;
use blixard_client::json;
use blixard_ninep::client::Client;
use blixard_text::columns::Table;
use blixard_text::size;
use serde::Deserialize;

const COLUMNS: [&str; 10] = ["name", "state", "health", "address", "cpus", "memory", "disk", "node", "owner", "tags"];

/// The keys of a VM's `json` that the columns need. An anonymous user gets only some of them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Row {
    id: u64,
    name: Option<String>,
    state: Option<String>,
    service: Option<String>,
    health: Option<String>,
    node_lost: bool,
    ip: Option<String>,
    node: Option<String>,
    owner: Option<String>,
    spec: Spec,
    /// A running VM has the size with which it was started.
    machine: Option<Spec>,
}

#[derive(Default, Deserialize)]
struct Spec {
    cpus: Option<u64>,
    memory: Option<u64>,
    disk: Option<u64>,
    tags: Option<Vec<String>>,
}

impl Row {
    fn cells(self) -> [String; COLUMNS.len()] {
        let current = self.machine.as_ref().unwrap_or(&self.spec);
        let cells = [
            Some(self.name.unwrap_or_else(|| self.id.to_string())),
            if self.service.as_deref() == Some("restarting") { self.service } else { self.state },
            if self.node_lost { Some("node-lost".to_owned()) } else { self.health },
            self.ip,
            current.cpus.map(|cpus| cpus.to_string()),
            current.memory.map(size::print),
            self.spec.disk.map(size::print),
            self.node,
            self.owner,
            self.spec.tags.map(|tags| tags.join(",")),
        ];
        cells.map(Option::unwrap_or_default)
    }
}

pub(super) async fn run(client: &Client, list: &List) -> Result<(), Failure> {
    if list.json {
        return list.run(client, kind::vms()?).await;
    }
    let rows: Vec<Row> = if list.is_whole() {
        json::filter_map_typed(client, "vms", Some).await?
    } else {
        // A condition may name any key.
        let selected = list.select(client, kind::vms()?, |vm| Row::deserialize(&vm.0)).await?;
        Result::from_iter(selected).map_err(|error| Failure::Object(format!("vms/json is malformed: {error}")))?
    };
    let mut table = Table::new(&COLUMNS);
    for row in rows {
        table.row(row.cells());
    }
    Rounder::new("list").print(&table.print())
}
