//! The parts of the help that no single command declares.

use blixard_command::kind::{self, AttributeDoc};
use clap::{ArgMatches, Command};

/// With the next prompt, it fits a terminal of 80 by 24.
const SUMMARY: &str = "\
Blixard runs virtual machines, containers and jobs on a cluster.

  blixard image import debian-12              get a cloud image
  blixard launch debian-12 dev memory=2G      create a VM and start it
  blixard shell dev                           open root's shell in it
  blixard set dev cpus=2 disk=+5G             change it
  blixard image import docker://nginx         get a container image
  blixard launch nginx site publish=8080:80   run it as a service
  blixard run 'uname -a' --follow             run a job

VMs:      list show launch start stop restart update kill set edit rename delete
Guests:   shell exec ssh cp logs console forward cpu share
Copies:   snapshot rollback clone fork migrate backup dump changes
Jobs:     run jobs wait cancel
Objects:  image volume secret pool node user plan, each with 'list' and more
Cluster:  status risks top dashboard whoami login context cluster doctor serve
Files:    export diff apply up for spec files; ls cat write mount for the tree

'blixard COMMAND --help' explains a command, and 'blixard --help' lists all.
--at NODE or $BLIXARD selects the node to connect to.
";

/// What the kinds are that have no declared command.
const KINDS: [(&str, &str); 11] = [
    ("vm", "Virtual machines: the commands above, and further verbs such as attach"),
    ("volume", "Disks that outlive a VM, and can be attached to another"),
    ("storage", "Places for disks: the nodes' own directories, a shared directory or Ceph"),
    ("hostdev", "USB and PCI devices of the nodes that VMs can be given"),
    ("plan", "Backup plans: which VMs and volumes are saved, where and how often"),
    ("node", "The hosts of the cluster"),
    ("pool", "Networks for VMs, each with its range of addresses"),
    ("queue", "Queues of jobs, with their limits and weights"),
    ("hook", "Webhooks, which send events to a URL, a chat or a mailbox"),
    ("operation", "Work on disks that takes time, such as a backup or a move"),
    ("adapter", "The ways to run a job: as a sandboxed process or in a VM"),
];

/// The attributes of a VM by subject. The order of their table is that of `spec`, and only grows at its end.
const SUBJECTS: [(&str, &str); 12] = [
    ("Basics", "name image fork cpus memory disk ssh-key tags note users id"),
    ("Containers", "env secret file mount argv cmd entrypoint user workdir pid1"),
    ("Network", "publish pool ip mac allow egress nic nic-bandwidth"),
    ("HTTPS names and sleep", "http public host cors idle reserve"),
    ("Disks and snapshots", "volume storage iops bandwidth snapshot-every snapshot-keep"),
    ("Starting, stopping and deleting", "restart grace after protect expires expire-volumes"),
    ("Health checks", "check check-host check-every check-timeout check-grace check-rise check-fall on-unhealthy"),
    ("Placement", "node labels arch affinity anti-affinity place priority"),
    ("After the loss of its node", "ha max-loss restore-after"),
    ("Booting and installing", "os firmware secure-boot tpm cdrom ejected boot-order display"),
    ("Hardware", "hostdev cpu-model disk-bus nic-model hardware uuid"),
    ("Access to the cluster", "tree"),
];

/// Always fails, as clap does to print help: with status 0 if that was asked for, and else as for a missing command.
pub(super) fn summary(is_requested: bool) -> Result<ArgMatches, clap::Error> {
    let command = Command::new("blixard").override_help(SUMMARY).arg_required_else_help(true);
    command.try_get_matches_from(["blixard"].into_iter().chain(is_requested.then_some("-h")))
}

pub(super) fn of_kind(noun: &str) -> Option<&'static str> {
    KINDS.into_iter().find(|(known, _)| *known == noun).map(|(_, about)| about)
}

/// The lines for the attributes of the command at `path`, each after a newline.
pub(super) fn of_attributes(path: &[&str], docs: &[AttributeDoc]) -> String {
    if path == ["cluster", "set"] {
        // The verb's help explains them, some of them together.
        return kind::CLUSTER_SET.help.split("; ").map(|clause| format!("\n  {clause}")).collect();
    }
    let is_vm = matches!(path, ["launch" | "set" | "fork"] | ["vm", _]);
    // A short list needs no headings.
    if !is_vm || docs.len() <= SUBJECTS.len() {
        return docs.iter().map(lines).collect();
    }
    let mut text = String::new();
    let mut others = Vec::from_iter(docs);
    for (subject, names) in SUBJECTS {
        let members = names.split(' ').filter_map(|name| docs.iter().find(|doc| doc.name == name));
        text += &section(subject, members);
        others.retain(|doc| !names.split(' ').any(|name| name == doc.name));
    }
    text + &section("Other", others.into_iter())
}

fn section<'a>(subject: &str, docs: impl Iterator<Item = &'a AttributeDoc>) -> String {
    let text: String = docs.map(lines).collect();
    if text.is_empty() { text } else { format!("\n\n{subject}:{text}") }
}

fn lines(doc: &AttributeDoc) -> String {
    doc.usage().lines().map(|line| format!("\n {}", line.trim_start_matches('#').trim_end())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grammar;

    #[test]
    fn the_summary_fits_a_screen_and_names_real_commands() {
        assert!(SUMMARY.lines().count() < 24 && SUMMARY.lines().all(|line| line.len() <= 80));
        let root = grammar::command();
        for example in SUMMARY.lines().filter_map(|line| line.strip_prefix("  blixard ")) {
            assert!(root.find_subcommand(example.split(' ').next().unwrap()).is_some(), "{example}");
        }
        for (_, list) in SUMMARY.lines().filter_map(|line| line.split_once(":  ")) {
            let lists = list.split([',', ';']).filter(|part| !part.starts_with(" each"));
            for name in lists.flat_map(|part| part.split(" for ").next().unwrap().split_whitespace()) {
                assert!(root.find_subcommand(name).is_some(), "{name}");
            }
        }
    }

    #[test]
    fn every_command_says_what_it_is() {
        for command in grammar::command().get_subcommands() {
            assert!(command.get_about().is_some_and(|about| !about.to_string().is_empty()), "{}", command.get_name());
        }
    }

    #[test]
    fn every_attribute_of_a_vm_has_one_subject() {
        let mut grouped = Vec::from_iter(SUBJECTS.iter().flat_map(|(_, names)| names.split(' ')));
        let mut all = Vec::from_iter(kind::vms().unwrap().attributes.iter().map(|doc| doc.name.as_str()));
        grouped.sort_unstable();
        all.sort_unstable();
        assert_eq!(grouped, all);
    }
}
