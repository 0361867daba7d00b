//! The whole command line: the declared commands, one for each kind of object, and the groups of `--help`.

use crate::args::{Command as Parsed, CommandLine};
use crate::client::{ClientCommand, ConnectArgs};
use crate::help;
use crate::objects::{self, ObjectCommand};
use crate::users::{self, UsersCommand};
use crate::vms::VmCommand;
use blixard_command::kind::{self, KINDS, Kind};
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory, FromArgMatches};

/// Each has its title, its commands, and a kind after which they work too.
const GROUPS: [(&str, &str, Option<&str>); 10] = [
    (
        "VMs",
        "list show launch start stop restart update rollback kill pause suspend resume set unset edit rename delete",
        Some("vm"),
    ),
    ("Guests", "shell exec cpu share ssh ssh-config cp console logs forward dial exportfs", Some("vm")),
    ("Disks and moves", "snapshot clone fork migrate keep backup dump changes", Some("vm")),
    ("Spec files", "export diff apply up inventory", None),
    ("Jobs", "run jobs wait cancel", None),
    (
        "Other objects; each has list, show, create and its verbs",
        "vm volume storage hostdev plan node image pool users queue hook secret tofu operation adapter",
        None,
    ),
    ("Watching", "status risks top dashboard usage sql", None),
    ("The file tree", "ls cat write new rm mount proxy", None),
    ("Running a cluster", "serve cluster doctor check-config ca token", None),
    ("This program", "whoami login context completions manpages", None),
];

/// A command of a kind has the second name too.
const ALIASES: [(&str, &str); 4] = [("list", "ls"), ("show", "info"), ("show", "inspect"), ("delete", "rm")];

pub(super) fn command() -> Command {
    let root = KINDS.iter().fold(CommandLine::command(), add_kind);
    let line =
        |name| format!("  {name:<14}{}\n", root.find_subcommand(name).and_then(Command::get_about).unwrap_or_default());
    let groups =
        GROUPS.map(|(title, names, _)| format!("{title}:\n{}\n", String::from_iter(names.split(' ').map(line))));
    root.before_help(groups.concat().trim_end().to_owned())
        .help_template("{about}\n\n{usage-heading} {usage}\n\n{before-help}Options:\n{options}")
}

fn add_kind(mut root: Command, kind: &'static Kind) -> Command {
    let names = kind::names(kind);
    let name = names.iter().map(String::as_str).find(|name| root.find_subcommand(name).is_some()).unwrap_or(&kind.noun);
    if root.find_subcommand(name).is_none() {
        root = root.subcommand(Command::new(&kind.noun).about(help::of_kind(name).unwrap_or_default()));
    }
    let shared = Vec::from_iter(shared_with(kind).into_iter().filter_map(|name| root.find_subcommand(name)).cloned());
    root.mut_subcommand(name, |mut command| {
        for subcommand in shared.into_iter().chain(objects::commands(kind)) {
            if command.find_subcommand(subcommand.get_name()).is_none() {
                let aliases = ALIASES.iter().filter(|(name, _)| *name == subcommand.get_name());
                let aliases = Vec::from_iter(
                    aliases
                        .map(|(_, alias)| *alias)
                        .filter(|alias| !subcommand.get_all_aliases().any(|own| own == *alias)),
                );
                command = command.subcommand(subcommand.visible_aliases(aliases));
            }
        }
        if command.get_arguments().next().is_none() {
            command =
                command.arg(Arg::new("json").long("json").action(ArgAction::SetTrue).help("List them as a JSON array"));
        }
        let aliases = names.iter().filter(|other| *other != name);
        command.aliases(aliases).subcommand_required(false).arg_required_else_help(false)
    })
}

/// The top-level commands that also work after the kind.
fn shared_with(kind: &Kind) -> Vec<&'static str> {
    let groups = GROUPS.iter().filter(|group| group.2 == Some(&kind.noun));
    let mut names = Vec::from_iter(groups.flat_map(|group| group.1.split(' ')));
    if names.contains(&"backup") {
        // It takes VMs as well as jobs.
        names.push("wait");
    }
    names
}

pub(super) fn interpret(matches: &ArgMatches) -> Result<CommandLine, clap::Error> {
    let object = |command| Parsed::Client(ClientCommand::Object(command));
    let (first, below) = matches.subcommand().unwrap_or(("", matches));
    let is_declared =
        |path: &[&str]| path.iter().try_fold(&CommandLine::command(), |at, name| at.find_subcommand(name)).is_some();
    let command = match (kind::named(first), below.subcommand()) {
        (Some(kind), None) if shared_with(kind).contains(&"list") => {
            Parsed::Client(ClientCommand::Vm(VmCommand::List(objects::read::List::all(below.get_flag("json")))))
        }
        (Some(kind), None) if first != "jobs" => object(ObjectCommand::listing(kind, below.get_flag("json"))),
        (Some(kind), Some((second, _))) if shared_with(kind).contains(&second) => {
            match Parsed::from_arg_matches(below)? {
                Parsed::Client(ClientCommand::Logs(logs)) => Parsed::Client(ClientCommand::VmLogs(logs)),
                Parsed::Client(ClientCommand::Wait(wait)) => Parsed::Client(ClientCommand::Wait(wait.for_vms())),
                command => command,
            }
        }
        (Some(kind), Some(("create", arguments))) if kind.directory == "users" && users::wants_identity(arguments) => {
            Parsed::Users(UsersCommand::Add(users::AddArgs::of_create(arguments)))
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
        let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|(_, names, _)| names.split(' ')));
        let mut all = Vec::from_iter(root.get_subcommands().filter(|one| !one.is_hide_set()).map(Command::get_name));
        grouped.sort_unstable();
        all.sort_unstable();
        assert_eq!(grouped, all);
    }

    #[test]
    fn every_name_of_a_kind_takes_every_name_of_a_command() {
        let mut root = command();
        for kind in KINDS.iter() {
            let deletions = ["rm a", "delete a"].into_iter().filter(|_| objects::delete_verb(kind).is_some());
            for words in ["", "--json", "ls", "list --json", "show a", "info a --json"].into_iter().chain(deletions) {
                for name in kind::names(kind) {
                    let line = format!("blixard {name} {words}");
                    let parsed =
                        root.try_get_matches_from_mut(line.split_whitespace()).and_then(|matches| interpret(&matches));
                    assert!(parsed.is_ok(), "{line}: {parsed:?}");
                }
            }
        }
    }
}
