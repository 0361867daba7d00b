//! Creates and deletes objects, and writes verbs to them.

use super::forget;
use super::read::{find_all, read_one};
use crate::files::{WaitFile, WaitTimeout};
use blixard_client::internal::line;
use blixard_client::{Cluster, view};
use blixard_command::consent::Question;
use blixard_command::failure::Failure;
use blixard_command::kind::Kind;
use blixard_command::output::{print, print_error};
use blixard_command::progress::with_spinner;
use blixard_command::write::{self, Write};
use blixard_command::{warnings, wording};
use clap::Args;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;
use tokio::time::timeout;

pub(crate) const SET_TIMEOUT: Duration = Duration::from_secs(30);
/// The verbs whose work may take hours, or wait for a node's return. Only `--wait` waits for them.
const BACKGROUND_VERBS: [&str; 3] = ["drain", "leave", "search"];

#[derive(Debug, Clone, Args)]
#[command(arg = crate::yes::flag())]
pub(super) struct Create {
    /// Its name, and then attributes
    #[arg(required = true, value_name = "NAME | ATTR=VALUE")]
    attrs: Vec<String>,
    /// Print the new object as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Args)]
pub(super) struct Delete {
    /// Names or numbers
    #[arg(required = true, value_name = "NAME")]
    objects: Vec<String>,
    /// Do not ask before data is deleted
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, Clone, Args)]
pub(super) struct Verb {
    /// Names or numbers, and then attributes
    #[arg(required = true, value_name = "NAME | ATTR=VALUE")]
    objects: Vec<String>,
    /// Wait until the object has settled, with an optional timeout, and print its state
    #[arg(long, value_name = "DURATION", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    wait: Option<WaitTimeout>,
    /// Do not ask before something is lost
    #[arg(short, long)]
    yes: bool,
}

impl Create {
    pub(super) async fn run(&self, client: &Cluster, kind: &Kind) -> Result<(), Failure> {
        let mut words = crate::local_files::in_words(client, &self.attrs).await?;
        if let Some(name) = words.first_mut().filter(|word| !word.contains('=')) {
            let has = |key: &str| kind.attributes.iter().any(|doc| doc.name == key);
            name.insert_str(0, if has("cmd") && !has("name") { "cmd=" } else { "name=" });
        }
        for word in words.iter_mut().filter(|word| kind.directory == "ipam" && word.starts_with("subnet=")) {
            word.replace_range(.."subnet".len(), "network");
        }
        // A job would wait for its input.
        if kind.attributes.iter().any(|doc| doc.name == "in") && !words.iter().any(|word| word.starts_with("in=")) {
            words.push("in=none".to_owned());
        }
        let number = write::create(client, &kind.directory, &line("", &words)).await?;
        let name = words.iter().find_map(|word| word.strip_prefix("name=")).unwrap_or(&number);
        await_creation(client, kind, name).await?;
        if self.json {
            return print(format!("{}\n", read_one::<Value>(client, kind, name).await?).as_bytes());
        }
        if kind.directory == "users" && !words.iter().any(|word| word.starts_with("uid=")) {
            crate::users::advise_on_credentials(name);
        }
        if kind.is_numbered { print(format!("{number}\n").as_bytes()) } else { Ok(()) }
    }
}

impl Delete {
    pub(super) async fn run(&self, client: &Cluster, kind: &Kind, verb: &str) -> Result<ExitCode, Failure> {
        let all = find_all(client, kind, &self.objects).await.map_err(nothing_was("deleted", self.objects.len()))?;
        let question = match &kind.loss {
            Some(loss) if !self.yes => {
                deletion_question(all.iter().map(|found| format!("{}, with {loss}", found.label)))
            }
            _ => None,
        };
        write::confirm_all(client, all.iter().map(|found| Write::verb(&found.directory, verb)), question).await?;
        Ok(for_each(&all, async |found| write::submit(client, &found.directory, verb).await).await)
    }
}

impl Verb {
    pub(super) async fn run(&self, client: &Cluster, kind: &Kind, verb: &str) -> Result<ExitCode, Failure> {
        let words = with_named_operand(kind, verb, &self.objects);
        let (names, attrs) = split_operands(&words);
        if names.is_empty() {
            return Err(NO_NAME);
        }
        // Any `set` makes its writer the plan's owner.
        let takes_plan_over = verb == "set" && kind.directory == "backups";
        if attrs.is_empty() && matches!(verb, "set" | "revert" | "remove-snapshot") && !takes_plan_over {
            return Err(NO_ATTRIBUTE);
        }
        let all = match find_all(client, kind, names).await {
            // As in `volume set data 20G`.
            Err(Failure::Object(missing)) if names.len() > 1 && attrs.is_empty() => {
                return Err(Failure::Object(missing + &attribute_advice(kind, verb)));
            }
            found => found?,
        };
        let question = if forget::gives_up_disks(kind, verb) {
            forget::announce(client, kind, names, self.yes).await?
        } else {
            None
        };
        let line = verb_line(verb, attrs);
        write::confirm_all(client, all.iter().map(|found| Write::verb(&found.directory, &line)), question).await?;
        Ok(for_each(&all, async |found| self.send(client, kind, &found.directory, verb, &line).await).await)
    }

    async fn send(
        &self,
        client: &Cluster,
        kind: &Kind,
        directory: &str,
        verb: &str,
        line: &str,
    ) -> Result<(), Failure> {
        let wait_file = WaitFile::open_if_requested(client, directory, self.wait).await?;
        let print_state = async || match &wait_file {
            Some(file) => file.print_state(&[]).await,
            None => Ok(()),
        };
        // Without a `wait` file, a kind has no work that outlasts the commit.
        if BACKGROUND_VERBS.contains(&verb) || !kind.has_wait {
            write::submit(client, directory, line).await?;
            if wait_file.is_none() && directory.starts_with("nodes/") {
                warn_of_remaining_vms(client, directory).await;
            }
            let settled = print_state().await;
            if matches!(settled, Err(Failure::DrainUnfinished(_))) {
                name_what_stays(client, directory).await;
            }
            return settled;
        }
        let mut call = write::call(client, directory, line).await?;
        if let Err(failure) = print_state().await {
            warnings::print_available(&mut call).await;
            return Err(failure);
        }
        let limit = if verb == "set" { SET_TIMEOUT } else { Duration::MAX };
        let object = wording::subject(&format!("{directory}/ctl"));
        let outcome = with_spinner(&format!("waiting for {object}"), timeout(limit, warnings::wait(&mut call))).await;
        let timed_out = format!("timed out: the change is recorded, but {object} does not have it yet; see its status");
        Ok(outcome.map_err(|_| Failure::Object(timed_out))??)
    }
}

async fn name_what_stays(client: &Cluster, directory: &str) {
    let Ok(status) = client.read(&format!("{directory}/status")).await else { return };
    for line in String::from_utf8_lossy(status.as_ref()).lines().filter(|line| line.starts_with("stays ")) {
        blixard_command::output::print_error(line);
    }
}

/// The command returns before a drain has ended, and `drain && reboot` would stop those VMs.
async fn warn_of_remaining_vms(client: &Cluster, directory: &str) {
    let view::Node { name, vms, schedule, .. } = client.view(directory).await.unwrap_or_default();
    if vms > 0 && schedule != view::Schedule::Drained {
        warnings::warn_once(format!("node {name} still has {vms} of its VMs, so keep it on; --wait waits for them"));
    }
}

/// These verbs of a VM need the attribute, so a second operand cannot be another VM: `vm attach web data`.
fn with_named_operand(kind: &Kind, verb: &str, words: &[String]) -> Vec<String> {
    let key = match (kind.directory.as_str(), verb) {
        ("vms", "attach" | "detach") => "volume=",
        ("vms", "insert") => "image=",
        ("vms", "await-share" | "forget-share") => "path=",
        ("vms", "move") => "storage=",
        ("vms", "remove-nic" | "remove-snapshot" | "revert") => "name=",
        _ => return words.to_vec(),
    };
    match split_operands(words) {
        ([vm, operand], attrs) if !attrs.iter().any(|word| word.starts_with(key)) => {
            [&[vm.clone(), format!("{key}{operand}")], attrs].concat()
        }
        _ => words.to_vec(),
    }
}

/// For a failure to find one of several objects.
pub(crate) fn nothing_was(done: &'static str, count: usize) -> impl FnOnce(Failure) -> Failure {
    move |failure| match failure {
        Failure::Object(missing) if count > 1 => Failure::Object(format!("{missing}; nothing was {done}")),
        other => other,
    }
}

/// Empty unless the verb has an attribute of its own.
fn attribute_advice(kind: &Kind, verb: &str) -> String {
    let mut attributes = kind.verbs.iter().filter(|known| known.name == verb).flat_map(|known| &known.attributes);
    let first = attributes.find(|name| !matches!(name.as_str(), "version" | "id"));
    first.map(|name| format!("; write an attribute as {name}=VALUE")).unwrap_or_default()
}

pub(crate) const NO_NAME: Failure = Failure::InvalidArguments("give a name before the attributes");
pub(crate) const NO_ATTRIBUTE: Failure =
    Failure::InvalidArguments("give ATTR=VALUE after the name; --help lists the attributes");

/// A word without '=' among the attributes is an unquoted value, and must not name another object.
pub(crate) fn split_operands(words: &[String]) -> (&[String], &[String]) {
    words.split_at(words.iter().take_while(|word| !word.contains('=')).count())
}

/// None without a terminal.
pub(crate) fn deletion_question(losses: impl Iterator<Item = String>) -> Option<Question> {
    let losses = String::from_iter(losses.map(|loss| format!("  {loss}\n")));
    if losses.is_empty() || !io::stdin().is_terminal() {
        return None;
    }
    Some(Question { facts: format!("This cannot be undone:\n{losses}"), prompt: "Delete?".to_owned() })
}

/// One object's failure does not affect the others.
pub(crate) async fn for_each<T>(all: &[T], act: impl AsyncFn(&T) -> Result<(), Failure>) -> ExitCode {
    let mut exit_code = ExitCode::SUCCESS;
    for one in all {
        if let Err(failure) = act(one).await {
            print_error(failure);
            exit_code = ExitCode::FAILURE;
        }
    }
    exit_code
}

pub(crate) fn verb_line(verb: &str, attrs: &[String]) -> String {
    // A key file may have CRLF line ends.
    line(verb, &Vec::from_iter(attrs.iter().map(|word| word.replace('\r', ""))))
}

/// Nodes set these kinds up after the write. The object is new, so its error is that of this creation.
async fn await_creation(client: &Cluster, kind: &Kind, name: &str) -> Result<(), Failure> {
    let directory = &format!("{}/{name}", kind.directory);
    let error = match &*kind.directory {
        "volumes" => settled::<view::Volume>(client, directory).await?.error,
        "storage" => settled::<view::Storage>(client, directory).await?.error,
        "backups" => {
            let plan: view::Plan = settled(client, directory).await?;
            plan.warnings.iter().for_each(warnings::warn_of_status);
            plan.error
        }
        "hostdevs" => {
            client.view::<view::Hostdev>(directory).await?.warnings.iter().for_each(warnings::warn_of_status);
            None
        }
        _ => None,
    };
    error.map_or(Ok(()), |error| Err(Failure::Object(error)))
}

async fn settled<T: DeserializeOwned>(client: &Cluster, directory: &str) -> Result<T, Failure> {
    with_spinner(&format!("waiting for {directory}"), client.settle(directory)).await?;
    Ok(client.view(directory).await?)
}
