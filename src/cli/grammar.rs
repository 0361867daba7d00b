//! The whole command line: the declared commands, one for each kind of object, and the groups of `--help`.

use crate::args::{Command as Parsed, CommandLine};
use crate::client::{ClientCommand, ConnectArgs};
use crate::kind::{KINDS, Kind};
use crate::objects::{self, ObjectCommand};
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory, FromArgMatches};

/// The commands of the first three groups also work after `vm`.
const GROUPS: [(&str, &str); 10] = [
    ("VMs", "list show launch start stop restart kill pause suspend resume set rename delete"),
    ("Guests", "shell exec ssh cp console logs forward dial exportfs"),
    ("Disks and moves", "snapshot clone fork migrate backup restore-vm"),
    ("Spec files", "export diff apply inventory"),
    ("Jobs", "run jobs cancel"),
    (
        "Other objects; each has list, show and its verbs",
        "vm volume storage plan node image pool users queue hook secret tofu operation adapter",
    ),
    ("Watching", "status top dashboard usage sql"),
    ("The file tree", "ls cat write new rm mount proxy"),
    ("Running a cluster", "serve cluster doctor check-config restore backup-dir ca token"),
    ("This program", "context completions manpages"),
];

/// The commands of the kind `vm` that need no `vm` before them.
const SHORTCUTS: [(&str, &str); 4] = [
    ("list", "List the VMs"),
    ("show", "Print a VM's status"),
    ("set", "Change attributes of VMs, such as memory=2G, disk=+5G, tags=prod or users=ann"),
    ("delete", "Delete stopped VMs with their disks and snapshots; asks first on a terminal"),
];

/// The commands that have a page in the manual. Those after a kind differ only in their names.
pub(super) fn documented() -> Command {
    let mut root = CommandLine::command();
    let of_vms = Kind::named("vm").map(objects::commands).unwrap_or_default();
    for (name, about) in SHORTCUTS {
        let command = of_vms.iter().filter(|command| command.get_name() == name);
        root = root.subcommands(command.map(|command| command.clone().about(about).alias(None)));
    }
    root
}

pub(super) fn command() -> Command {
    let root = KINDS.iter().fold(documented(), add_kind);
    let line =
        |name| format!("  {name:<14}{}\n", root.find_subcommand(name).and_then(Command::get_about).unwrap_or_default());
    let groups = GROUPS.map(|(title, names)| format!("{title}:\n{}\n", String::from_iter(names.split(' ').map(line))));
    root.before_help(groups.concat().trim_end().to_owned())
        .help_template("{about}\n\n{usage-heading} {usage}\n\n{before-help}Options:\n{options}")
}

fn add_kind(mut root: Command, kind: &'static Kind) -> Command {
    let name =
        kind.names().into_iter().find(|name| root.find_subcommand(name).is_some()).unwrap_or_else(|| kind.singular());
    if root.find_subcommand(name).is_none() {
        root = root.subcommand(Command::new(name).about(format!("List and manage {}", kind.plural())));
    }
    let shared =
        GROUPS.iter().take(3).flat_map(|(_, names)| names.split(' ')).filter(|name| kind.is_vm() && !is_shortcut(name));
    let shared = Vec::from_iter(shared.filter_map(|name| root.find_subcommand(name)).cloned());
    root.mut_subcommand(name, |mut command| {
        for subcommand in shared.into_iter().chain(objects::commands(kind)) {
            if command.find_subcommand(subcommand.get_name()).is_none() {
                command = command.subcommand(subcommand);
            }
        }
        if command.get_arguments().next().is_none() {
            command =
                command.arg(Arg::new("json").long("json").action(ArgAction::SetTrue).help("List them as a JSON array"));
        }
        let aliases = kind.names().into_iter().filter(|other| *other != name);
        command.aliases(aliases).subcommand_required(false).arg_required_else_help(false)
    })
}

fn is_shortcut(name: &str) -> bool {
    SHORTCUTS.iter().any(|(shortcut, _)| *shortcut == name)
}

pub(super) fn interpret(matches: &ArgMatches) -> Result<CommandLine, clap::Error> {
    let object = |command| Parsed::Client(ClientCommand::Object(command));
    let (first, below) = matches.subcommand().unwrap_or(("", matches));
    let kind = Kind::named(if is_shortcut(first) { "vm" } else { first });
    let is_declared =
        |path: &[&str]| path.iter().try_fold(&CommandLine::command(), |at, name| at.find_subcommand(name)).is_some();
    let command = match (kind, below.subcommand()) {
        (Some(kind), None) if is_shortcut(first) => object(ObjectCommand::from_matches(kind, first, below)?),
        (Some(kind), None) if first != "jobs" => object(ObjectCommand::listing(kind, below.get_flag("json"))),
        (Some(kind), Some((second, _))) if kind.is_vm() && is_declared(&[second]) => {
            match Parsed::from_arg_matches(below)? {
                Parsed::Client(ClientCommand::Logs(logs)) => Parsed::Client(ClientCommand::VmLogs(logs)),
                command => command,
            }
        }
        (Some(kind), Some((second, arguments))) if !is_declared(&[first, second]) => {
            object(ObjectCommand::from_matches(kind, second, arguments)?)
        }
        _ => Parsed::from_arg_matches(matches)?,
    };
    Ok(CommandLine { at: ConnectArgs::from_arg_matches(matches)?, command })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let root = command();
        let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| names.split(' ')));
        let mut all = Vec::from_iter(root.get_subcommands().map(Command::get_name));
        grouped.sort_unstable();
        all.sort_unstable();
        assert_eq!(grouped, all);
    }

    #[test]
    fn every_name_of_a_kind_takes_every_name_of_a_command() {
        let mut root = command();
        for kind in KINDS.iter() {
            let deletions = ["rm a", "delete a"].into_iter().filter(|_| kind.delete_verb().is_some());
            for words in ["", "--json", "ls", "list --json", "show a"].into_iter().chain(deletions) {
                for name in kind.names() {
                    let line = format!("blixard {name} {words}");
                    let parsed =
                        root.try_get_matches_from_mut(line.split_whitespace()).and_then(|matches| interpret(&matches));
                    assert!(parsed.is_ok(), "{line}: {parsed:?}");
                }
            }
        }
    }
}
