//! `list`, `show`, `delete` and the verbs of `ctl`, for every kind of object.

use crate::files::{self};
use crate::filter::Filter;
use crate::kind::Kind;
use crate::vms::group::Group;
use crate::vms::{describe, power};
use blixard_client::env_file;
use blixard_client::failure::{Failure, explained};
use blixard_client::json::{self, Object, settle};
use blixard_client::output::{confirm, print, print_error, warn};
use blixard_client::progress::with_spinner;
use blixard_client::text::{cat, quote_attribute};
use blixard_client::vm::{parse_vm, until_deleted, until_devices_are_set};
use blixard_ninep::client::Client;
use blixard_text::columns::Table;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;

/// The verbs that can fail after the write, so that their commands wait: the kind, the verbs, and the error's key.
const AWAITED_VERBS: [(&str, &[&str], &str); 4] = [
    ("vm", &["attach", "detach", "add-nic", "remove-nic", "eject", "insert"], "device_error"),
    ("vm", &["move"], "disk_job_error"),
    ("plan", &["run"], "error"),
    ("plan", &["verify"], "verify_error"),
];
/// The kinds that have `create`. Each has a `wait` file and the key `error`.
const CREATED_BY_NAME: [&str; 3] = ["volume", "storage", "plan"];

#[derive(Debug, Clone)]
pub struct ObjectCommand {
    kind: &'static Kind,
    action: Action,
}

#[derive(Debug, Clone)]
enum Action {
    List(List),
    Show(Show),
    Create(Create),
    Delete(Delete, DeleteVm, Group),
    Verb(String, Operands, SetVm, Group),
}

#[derive(Debug, Clone, Args)]
struct List {
    /// Conditions on the keys of --json, such as state=running or tag=prod
    #[arg(value_name = "KEY=VALUE")]
    conditions: Vec<String>,
    /// The same as tag=TAG
    #[arg(long)]
    tag: Vec<String>,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Args)]
struct Show {
    /// Its name or number
    #[arg(value_name = "NAME")]
    object: String,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Args)]
struct Create {
    /// Its name
    name: String,
    /// 'blixard cat volumes/new', 'storage/new' or 'backups/new' lists them
    #[arg(value_name = "ATTR=VALUE")]
    attrs: Vec<String>,
}

#[derive(Debug, Clone, Args)]
struct Delete {
    /// Names or numbers
    #[arg(value_name = "NAME")]
    objects: Vec<String>,
    /// Do not ask before a VM, a volume or a workspace is deleted
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, Clone, Default, Args)]
struct DeleteVm {
    /// Delete its attached volumes too; refused if one is protected
    #[arg(long)]
    volumes: bool,
    /// Kill it first if it runs, or with volumes give it 10 s to stop; a protected VM is left alone
    #[arg(short, long)]
    force: bool,
}

#[derive(Debug, Clone, Default, Args)]
struct SetVm {
    /// Replace env= with a file of NAME=VALUE lines; may be repeated
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
}

#[derive(Debug, Clone, Args)]
struct Operands {
    /// Names or numbers, and then attributes; the object's ctl file lists those
    #[arg(value_name = "NAME | ATTR=VALUE")]
    objects: Vec<String>,
}

/// Verbs such as `revert` destroy data without asking, so their VMs must be named.
fn takes_group(kind: &Kind, command: &str) -> bool {
    kind.is_vm() && matches!(command, "set" | "delete")
}

/// The subcommands of a kind.
pub(super) fn commands(kind: &'static Kind) -> Vec<Command> {
    let grouped = |command: Command| match takes_group(kind, command.get_name()) {
        true => Group::augment_args(command).mut_arg("objects", |arg| arg.required_unless_present_any(["all", "tag"])),
        false => command.mut_arg("objects", |arg| arg.required(true)),
    };
    let verb = |&(name, help): &(&'static str, &'static str)| {
        let command = match Some((name, help)) == kind.delete_verb() {
            true => Delete::augment_args(Command::new("delete").visible_alias("rm").alias("remove")),
            false => Operands::augment_args(Command::new(name)),
        };
        let command = match name {
            "delete" if kind.is_vm() => DeleteVm::augment_args(command),
            "set" if kind.is_vm() => SetVm::augment_args(command),
            _ => command,
        };
        let (first, rest) = help.split_at_checked(1).unwrap_or_default();
        grouped(command).about(first.to_uppercase() + rest)
    };
    let list =
        List::augment_args(Command::new("list")).visible_alias("ls").about(format!("List the {}", kind.plural()));
    let show = Show::augment_args(Command::new("show")).about("Print the status of one");
    let create = CREATED_BY_NAME
        .contains(&kind.singular())
        .then(|| Create::augment_args(Command::new("create")).about("Create one"));
    [list, show].into_iter().chain(create).chain(kind.verbs.iter().map(verb)).collect()
}

impl ObjectCommand {
    /// `name` is one of [`commands`].
    pub(super) fn from_matches(
        kind: &'static Kind,
        name: &str,
        matches: &ArgMatches,
    ) -> Result<ObjectCommand, clap::Error> {
        let group = || if takes_group(kind, name) { Group::from_arg_matches(matches) } else { Ok(Group::default()) };
        let action = match name {
            "list" => Action::List(List::from_arg_matches(matches)?),
            "show" => Action::Show(Show::from_arg_matches(matches)?),
            "create" => Action::Create(Create::from_arg_matches(matches)?),
            "delete" => {
                let of_vm = if kind.is_vm() { DeleteVm::from_arg_matches(matches)? } else { DeleteVm::default() };
                Action::Delete(Delete::from_arg_matches(matches)?, of_vm, group()?)
            }
            verb => {
                let of_vm =
                    if kind.is_vm() && verb == "set" { SetVm::from_arg_matches(matches)? } else { SetVm::default() };
                Action::Verb(verb.to_owned(), Operands::from_arg_matches(matches)?, of_vm, group()?)
            }
        };
        Ok(ObjectCommand { kind, action })
    }

    /// A kind without a subcommand is listed.
    pub(super) fn listing(kind: &'static Kind, json: bool) -> ObjectCommand {
        ObjectCommand { kind, action: Action::List(List { conditions: Vec::new(), tag: Vec::new(), json }) }
    }

    pub(super) async fn run(&self, client: &Client) -> Result<ExitCode, Failure> {
        match &self.action {
            Action::List(list) => self.list(client, list).await.map(|()| ExitCode::SUCCESS),
            Action::Show(Show { object, json }) => {
                let (directory, _) = self.find(client, object).await?;
                let file = if *json { "json" } else { "status" };
                cat(client, &[format!("{directory}/{file}")]).await.map(|()| ExitCode::SUCCESS)
            }
            Action::Create(create) => self.create(client, create).await.map(|()| ExitCode::SUCCESS),
            Action::Delete(delete, of_vm, group) => self.delete(client, delete, of_vm, group).await,
            Action::Verb(verb, Operands { objects: words }, of_vm, group) => {
                // A word without '=' among the attributes is an unquoted value, and must not name another object.
                let (names, attrs) = words.split_at(words.iter().take_while(|word| !word.contains('=')).count());
                let attrs = [&env_file::attributes(&of_vm.env_file)?, attrs].concat();
                if attrs.is_empty() && matches!(&**verb, "set" | "revert" | "remove-snapshot") {
                    return Err(Failure::InvalidArguments(
                        "give ATTR=VALUE after the name; the object's ctl file lists the attributes",
                    ));
                }
                self.write_each(client, &self.select(client, names, group).await?, verb, &attrs).await
            }
        }
    }

    async fn list(&self, client: &Client, List { conditions, tag, json }: &List) -> Result<(), Failure> {
        let conditions = Vec::from_iter(tag.iter().map(|tag| format!("tag={tag}")).chain(conditions.clone()));
        let directory = &self.kind.directory;
        let path = format!("{directory}/{}", if *json { "json" } else { "list" });
        if conditions.is_empty() && (*json || !self.kind.is_vm()) {
            return cat(client, &[path]).await;
        }
        let mut filter = Filter::parse(&conditions)?;
        let cells = |object: &Object| match (json, self.kind.is_vm()) {
            (true, _) => vec![object.0.to_string()],
            (false, true) => describe::row(object),
            (false, false) => vec![object.id(), object.label()],
        };
        let rows =
            json::filter_map(client, directory, |object| filter.matches(&object).then(|| cells(&object))).await?;
        filter.finish()?;
        if *json {
            return json::print_array(&rows.concat());
        }
        if self.kind.is_vm() {
            return print(rows.into_iter().fold(&mut Table::new(describe::COLUMNS), Table::row).print().as_bytes());
        }
        // The first column is the number or the name.
        let keys = BTreeSet::from_iter(rows.iter().flatten().map(String::as_bytes));
        let table = client.read_all(&path).await.map_err(blixard_client::failure::at(&path))?;
        let mut lines = table.split_inclusive(|byte| *byte == b'\n');
        let is_selected = |line: &&[u8]| line.split(|byte| *byte == b' ').next().is_some_and(|key| keys.contains(key));
        lines.next().into_iter().chain(lines.filter(is_selected)).try_for_each(print)
    }

    async fn create(&self, client: &Client, Create { name, attrs }: &Create) -> Result<(), Failure> {
        let words =
            Vec::from_iter([&format!("name={name}")].into_iter().chain(attrs).map(|word| quote_attribute(word)));
        let parent = &self.kind.directory;
        explained(client, files::write(client, &format!("{parent}/new"), Some(&words.join(" ")), false, None)).await?;
        await_outcome(client, &format!("{parent}/{name}"), "error").await
    }

    async fn delete(
        &self,
        client: &Client,
        delete: &Delete,
        of_vm: &DeleteVm,
        group: &Group,
    ) -> Result<ExitCode, Failure> {
        let objects = self.select(client, &delete.objects, group).await?;
        let loss = |(_, object): &(String, Object)| match self.kind.singular() {
            "vm" => Some(format!("  {}\n", describe::loss(object, of_vm.volumes))),
            "volume" => Some(format!("  {}, with all its data\n", object.label())),
            "workspace" => Some(format!("  {}, with every version of its state\n", object.label())),
            _ => None,
        };
        let losses: String = objects.iter().filter_map(loss).collect();
        match io::stdin().is_terminal() {
            _ if delete.yes || losses.is_empty() => {}
            true => confirm(&format!("This cannot be undone:\n{losses}Delete?"))?,
            false if group.is_given() => {
                return Err(Failure::InvalidArguments("without a terminal, --all and --tag need --yes"));
            }
            false => {}
        }
        if of_vm.force {
            power::kill_for_deletion(client, objects.iter().map(|(_, vm)| vm)).await;
        }
        let attrs = Vec::from_iter(of_vm.volumes.then(|| "volumes=yes".to_owned()));
        let exit_code =
            self.write_each(client, &objects, self.kind.delete_verb().unwrap_or_default().0, &attrs).await?;
        if self.kind.is_vm() {
            until_deleted(client, objects.iter().map(|(_, vm)| vm.id())).await;
        }
        Ok(exit_code)
    }

    /// All objects are found before any is changed.
    async fn select(&self, client: &Client, names: &[String], group: &Group) -> Result<Vec<(String, Object)>, Failure> {
        match (names, group.is_given()) {
            ([], false) => return Err(Failure::InvalidArguments("give a name before the attributes")),
            ([_, ..], true) => return Err(Failure::InvalidArguments("give either names, or --all or --tag")),
            _ => {}
        }
        let mut objects = Vec::new();
        for name in names.iter().chain(&group.select(client, |_| true).await?) {
            objects.push(self.find(client, name).await?);
        }
        Ok(objects)
    }

    /// An object and its directory. A VM's is its number, because its name could pass to another during a question.
    async fn find(&self, client: &Client, name: &str) -> Result<(String, Object), Failure> {
        let name = parse_vm(name).map_err(|refusal| Failure::Object(refusal.message))?;
        if self.kind.is_vm() {
            return Object::of_vm(client, &name).await.map(|vm| (format!("vms/{}", vm.id()), vm));
        }
        let directory = format!("{}/{name}", self.kind.directory);
        let missing =
            || Failure::Object(format!("{0} '{name}' was not found: see 'blixard {0} list'", self.kind.singular()));
        let object = Object::read_if_exists(client, &directory).await?.ok_or_else(missing)?;
        Ok((directory, object))
    }

    /// One object's refusal does not affect the others.
    async fn write_each(
        &self,
        client: &Client,
        objects: &[(String, Object)],
        verb: &str,
        attrs: &[String],
    ) -> Result<ExitCode, Failure> {
        // A key file may have CRLF line ends.
        let words = attrs.iter().map(|word| quote_attribute(&word.replace('\r', "")));
        let line = words.fold(verb.to_owned(), |line, word| line + " " + &word);
        let mut exit_code = ExitCode::SUCCESS;
        for (directory, object) in objects {
            let mut done =
                explained(client, files::write(client, &format!("{directory}/ctl"), Some(&line), false, None)).await;
            if done.is_ok() && self.kind.is_vm() && verb == "set" {
                done = describe::after_set(client, &object.id(), attrs.iter().any(|word| word.starts_with("ssh-key=")))
                    .await;
            }
            if done.is_ok() && self.kind.is_vm() && verb == "delete" {
                describe::remaining_volumes(client, object).await;
            }
            let vm = object.number(if self.kind.is_vm() { "id" } else { "vm" });
            if let (Ok(()), "set", Some(vm)) = (&done, verb, vm) {
                done = until_devices_are_set(client, &vm.to_string(), attrs, object.get("device_error")).await;
            }
            let awaited =
                AWAITED_VERBS.iter().find(|(kind, verbs, _)| *kind == self.kind.singular() && verbs.contains(&verb));
            if let (Ok(()), Some((.., key))) = (&done, awaited) {
                done = await_outcome(client, directory, key).await;
            }
            if let Err(failure) = done {
                print_error(failure);
                exit_code = ExitCode::FAILURE;
            }
        }
        Ok(exit_code)
    }
}

/// Waits until the object has settled, and fails if its `json` has this key.
async fn await_outcome(client: &Client, directory: &str, key: &str) -> Result<(), Failure> {
    with_spinner(&format!("waiting for {directory}"), settle(client, directory)).await?;
    let object = Object::read(client, directory).await?;
    if directory.starts_with("backups/") && key == "error" {
        object.words("warnings").into_iter().for_each(warn);
    }
    object.text(key).map_or(Ok(()), |error| Err(Failure::Object(error.to_owned())))
}
