//! `list`, `show`, `create`, `delete` and the verbs of `ctl`, for every kind of object.

mod forget;
mod hostdevs;
pub(crate) mod layout;
pub(crate) mod read;
mod recover;
pub(crate) mod write;

use crate::jobs::Results;
use crate::users;
use blixard_client::Cluster;
use blixard_command::failure::Failure;
use blixard_command::kind::Kind;
use blixard_command::kind::VerbDoc;
use blixard_command::text::cat;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use hostdevs::Inventory;
use read::{List, Show};
use recover::Recover;
use std::process::ExitCode;
use write::{Create, Delete, Verb};

#[derive(Debug, Clone)]
pub struct ObjectCommand {
    kind: &'static Kind,
    action: Action,
}

#[derive(Debug, Clone)]
enum Action {
    List(List),
    Show(Show),
    Inventory(Inventory),
    Members(Members),
    Results(Results),
    Create(Create),
    Delete(Delete),
    Recover(Recover),
    Verb(String, Verb),
}

#[derive(Debug, Clone, Args)]
struct Members {
    /// The array's number
    job: u64,
}

/// The verb that `delete` writes. A node calls it `remove`.
pub(super) fn delete_verb(kind: &Kind) -> Option<&'static str> {
    ["delete", "remove"].into_iter().find(|name| has_verb(kind, name))
}

fn has_verb(kind: &Kind, name: &str) -> bool {
    kind.verbs.iter().any(|verb| verb.name == name)
}

/// The subcommands of a kind.
pub(super) fn commands(kind: &'static Kind) -> Vec<Command> {
    let list = List::augment_args(Command::new("list")).about(format!("List the {}s", kind.noun));
    let show = Show::augment_args(Command::new("show")).about("Print the status of one");
    let create = kind.has_new.then(|| Create::augment_args(Command::new("create")).about("Create one"));
    let create =
        create.map(|create| if kind.directory == "users" { create.args(users::identity_flags()) } else { create });
    let mut commands = Vec::from_iter([list, show].into_iter().chain(create));
    if kind.directory == "nodes" {
        commands.push(Inventory::augment_args(Command::new("hostdevs")).about("List a node's USB and PCI devices"));
    }
    if kind.directory == "jobs" {
        commands.push(Members::augment_args(Command::new("members")).about("List an array's members and their states"));
        commands.push(Results::augment_args(Command::new("results")).about(
            "Wait for a job, and save the files that it has created or changed, with its output as blixard.out and \
             blixard.err",
        ));
    }
    commands.extend(kind.verbs.iter().map(|verb| verb_command(kind, verb)));
    commands
}

fn verb_command(kind: &Kind, verb: &VerbDoc) -> Command {
    let command = if delete_verb(kind) == Some(&verb.name) {
        let command = Delete::augment_args(Command::new("delete"));
        // A hostdev's `remove` is another verb.
        if verb.name == "delete" && has_verb(kind, "remove") { command } else { command.alias("remove") }
    } else if verb.name == "recover" {
        Recover::augment_args(Command::new("recover"))
    } else {
        Verb::augment_args(Command::new(&verb.name)).mut_arg("wait", |arg| arg.hide(!kind.has_wait))
    };
    let (first, rest) = verb.help.split_at_checked(1).unwrap_or_default();
    command.about(first.to_uppercase() + rest)
}

impl ObjectCommand {
    /// `name` is one of [`commands`].
    pub(super) fn from_matches(
        kind: &'static Kind,
        name: &str,
        matches: &ArgMatches,
    ) -> Result<ObjectCommand, clap::Error> {
        let action = match name {
            "list" => Action::List(List::from_arg_matches(matches)?),
            "show" => Action::Show(Show::from_arg_matches(matches)?),
            "hostdevs" => Action::Inventory(Inventory::from_arg_matches(matches)?),
            "members" => Action::Members(Members::from_arg_matches(matches)?),
            "results" => Action::Results(Results::from_arg_matches(matches)?),
            "create" => Action::Create(Create::from_arg_matches(matches)?),
            "delete" => Action::Delete(Delete::from_arg_matches(matches)?),
            "recover" => Action::Recover(Recover::from_arg_matches(matches)?),
            verb => Action::Verb(verb.to_owned(), Verb::from_arg_matches(matches)?),
        };
        Ok(ObjectCommand { kind, action })
    }

    /// A kind without a subcommand is listed.
    pub(super) fn listing(kind: &'static Kind, json: bool) -> ObjectCommand {
        ObjectCommand { kind, action: Action::List(List::all(json)) }
    }

    pub(super) fn is_query(&self) -> bool {
        matches!(self.action, Action::List(_) | Action::Show(_) | Action::Members(_))
    }

    pub(super) async fn run(&self, client: &Cluster) -> Result<ExitCode, Failure> {
        let kind = self.kind;
        match &self.action {
            Action::List(list) => list.run(client, kind).await?,
            Action::Show(show) => show.run(client, kind).await?,
            Action::Inventory(inventory) => inventory.run(client, kind).await?,
            Action::Members(members) => cat(client, &[format!("jobs/{}/members", members.job)]).await?,
            Action::Results(results) => return results.run(client).await,
            Action::Create(create) => create.run(client, kind).await?,
            Action::Delete(delete) => return delete.run(client, kind, delete_verb(kind).unwrap_or_default()).await,
            Action::Recover(recover) => return recover.run(client, kind).await,
            Action::Verb(name, verb) => return verb.run(client, kind, name).await,
        }
        Ok(ExitCode::SUCCESS)
    }
}
