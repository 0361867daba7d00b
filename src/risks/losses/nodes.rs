//! What a change of the cluster's nodes takes away. Only admins write to nodes, and they see every object.

use super::plans::has_backups;
use crate::warning::{Warning, some_of, the};
use crate::write::Write;
use blixard_engine_state::{Command, Node, NodeRole, NodeVerb, Vm, VmVerb};

pub(super) fn forgotten_disks(write: &Write<'_>) -> Vec<Warning> {
    let Some((node, NodeVerb::Forget)) = node_verb(write) else { return Vec::new() };
    let mut names = Vec::new();
    for vm in write.before.vms.iter() {
        if vm.has_local_disk() && vm.disk_node() == Some(node.id) && !vm.volume.is_missing() {
            names.push(vm.label());
        }
    }
    for volume in write.before.volumes.on_node(node.id) {
        if volume.is_local() && volume.node == Some(node.id) {
            names.push(format!("volume {}", volume.name));
        }
    }
    if names.is_empty() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("this gives up the disks and snapshots on node {}: those of {}", node.name, some_of(names)),
        "'blixard node recover' does not work for a forgotten node, but 'blixard backup restore' does",
    )]
}

pub(super) fn directory_of_plan(write: &Write<'_>) -> Vec<Warning> {
    let Some((node, NodeVerb::Leave | NodeVerb::Remove | NodeVerb::Forget)) = node_verb(write) else {
        return Vec::new();
    };
    let mut warnings = Vec::new();
    for plan in write.before.plans.iter().filter(|plan| plan.spec.node == node.name && has_backups(plan)) {
        warnings.push(Warning::new(
            format!(
                "the backups of plan {} are in {} on node {}, and leave with it",
                plan.name, plan.spec.dir, node.name
            ),
            format!("copy that directory to another node, and run 'blixard plan set {} node=NAME'", plan.name),
        ));
    }
    warnings
}

/// A drain moves no results.
pub(super) fn kept_results(write: &Write<'_>) -> Vec<Warning> {
    let Some((node, NodeVerb::Leave | NodeVerb::Remove | NodeVerb::Forget)) = node_verb(write) else {
        return Vec::new();
    };
    let mut jobs = write.before.jobs.with_results_on(node.id);
    // `leave` waits for these, and then takes their results along.
    jobs.extend(write.before.jobs.on_node(node.id).map(|job| job.array_parent().unwrap_or(job.id)));
    let Some(newest) = jobs.last() else { return Vec::new() };
    let remedy = if node.is_live() {
        format!("save them first, as with 'blixard job results {newest} DIR'")
    } else {
        format!("run them again, as with 'blixard job retry {newest} lost=yes'")
    };
    let jobs = the("job", jobs.iter().rev().map(ToString::to_string).collect());
    vec![Warning::new(format!("node {} has output and files of {jobs}, which leave with it", node.name), remedy)]
}

/// Unlike a node that leaves, such a host is out of the admin's hands, or was never wiped.
pub(super) fn key_on_forgotten_node(write: &Write<'_>) -> Vec<Warning> {
    let Some((node, NodeVerb::Forget)) = node_verb(write) else { return Vec::new() };
    let secrets = &write.before.secrets;
    let has_key = secrets.keys.current().is_some_and(|key| secrets.keys.is_held_by(key, node.id));
    if !has_key || secrets.iter().next().is_none() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("the disk of node {} still has the cluster key, which decrypts the secrets", node.name),
        "unless that disk is wiped, run 'blixard cluster key rotate'",
    )]
}

pub(super) fn second_voter(write: &Write<'_>) -> Vec<Warning> {
    let Command::InviteNew { role: NodeRole::Voter, .. } = write.command else { return Vec::new() };
    if write.before.nodes.voters().count() != 1 {
        return Vec::new();
    }
    vec![Warning::new(
        "with a second voter, the death of either host stops all writes",
        "add a third voter soon, or invite this host as a learner",
    )]
}

pub(super) fn moved_ports(write: &Write<'_>) -> Vec<Warning> {
    let mut ports = Vec::new();
    if let Some((vm, VmVerb::Migrate { .. })) = write.vm_verb() {
        ports.extend(published(vm));
    }
    if let Some((node, NodeVerb::Drain | NodeVerb::Leave)) = node_verb(write) {
        // A VM that is pinned to the node stays there.
        for vm in write.before.vms.on_node(node.id).filter(|vm| vm.spec.constraints.node.as_ref() != Some(&node.name)) {
            ports.extend(published(vm));
        }
    }
    if ports.is_empty() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("this moves {} to the address of another host", the("published port", ports)),
        "point the clients there",
    )]
}

fn published(vm: &Vm) -> Vec<String> {
    vm.spec.publish.iter().map(|forward| format!("{forward} of {}", vm.label())).collect()
}

/// The node as it was.
fn node_verb<'a>(write: &Write<'a>) -> Option<(&'a Node, NodeVerb)> {
    let Command::Node { node, verb, .. } = write.command else { return None };
    Some((write.before.nodes.get(*node)?, *verb))
}
