//! `blixard inventory`: the VMs as an Ansible inventory.

use super::DOMAIN;
use super::ssh::options;
use crate::objects::read::select;
use crate::shell;
use crate::vms::group::is_usable;
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use blixard_command::kind;
use blixard_command::output::print;
use clap::Args;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Ansible's own groups, and the names under which a playbook runs tasks on this host.
const RESERVED: [&str; 4] = ["all", "ungrouped", "localhost", "127.0.0.1"];

#[derive(Debug, Clone, Args)]
pub struct Inventory {
    /// Conditions as for 'blixard list', such as state=running. Without owner= or --all, only your own VMs are listed
    #[arg(value_name = "KEY=VALUE")]
    conditions: Vec<String>,
    /// Include other users' VMs that you may enter. Their owners choose their tags, and so their groups
    #[arg(long)]
    all: bool,
    /// Print the whole inventory, which is the default; Ansible passes this
    #[arg(long = "list", conflicts_with = "host")]
    _list: bool,
    /// Print only the variables of this host
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
}

impl Inventory {
    pub(crate) async fn run(&self, client: &Cluster, program: &[String]) -> Result<(), Failure> {
        let me = client.me().await?;
        let mut conditions = self.conditions.clone();
        if !self.all && !conditions.iter().any(|condition| condition.starts_with("owner=")) {
            conditions.push(format!("owner={}", me.user));
        }
        let host = |json: &Value| {
            let vm = view::Vm::deserialize(json).ok().filter(|vm| is_usable(vm, &me))?;
            let groups = Vec::from_iter(vm.spec.tags().into_iter().map(group_name));
            Some((vm.label(), groups, variables(program, &vm)))
        };
        let vms = select(client, kind::vms()?, &conditions, host).await?;
        let mut taken = BTreeSet::from_iter(vms.iter().map(|(name, ..)| name.clone()));
        let mut groups =
            BTreeMap::from_iter(vms.iter().flat_map(|(_, groups, _)| groups).map(|name| (name.clone(), Vec::new())));
        let mut hosts = Map::new();
        for (mut name, own_groups, variables) in vms {
            // Ansible would take the group's name for this host alone.
            if RESERVED.contains(&&*name) || groups.contains_key(&name) {
                while !taken.insert(name.clone()) {
                    name += DOMAIN;
                }
            }
            for group in own_groups.into_iter().chain(["all".to_owned()]) {
                groups.entry(group).or_default().push(name.clone());
            }
            hosts.insert(name, variables);
        }
        let inventory = match &self.host {
            Some(name) => hosts.remove(name).ok_or_else(|| Failure::no_vm(name))?,
            None => {
                let groups = groups.into_iter().map(|(name, hosts)| (name, json!({ "hosts": hosts })));
                groups.chain([("_meta".to_owned(), json!({ "hostvars": hosts }))]).collect()
            }
        };
        print(format!("{inventory:#}\n").as_bytes())
    }
}

/// Ansible evaluates templates in variables, so they have no free text, such as the VM's note.
fn variables(program: &[String], vm: &view::Vm) -> Value {
    json!({
        // Ansible shares a connection among the hosts with one address.
        "ansible_host": format!("vm-{}.blixard", vm.mac.replace(':', "")),
        "ansible_ssh_common_args": shell::line(&options(program, vm)) + " -oStrictHostKeyChecking=accept-new",
        "blixard_id": vm.id,
        "blixard_state": vm.state,
        "blixard_ip": vm.ip,
        "blixard_node": vm.node,
        "blixard_owner": vm.owner,
    })
}

/// Ansible wants an identifier that is none of its own.
fn group_name(tag: &str) -> String {
    let is_free = tag.starts_with(|c: char| c.is_ascii_alphabetic()) && !RESERVED.contains(&tag);
    format!("{}{}", if is_free { "" } else { "tag_" }, tag.replace(['.', '-', ':'], "_"))
}
