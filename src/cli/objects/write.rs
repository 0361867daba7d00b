//! Creates and deletes objects, and writes verbs to them.

use super::forget;
use super::read::{Found, find, find_all};
use crate::files::{self, WaitTimeout};
use crate::kind::Kind;
use blixard_client::failure::{Failure, at, explained};
use blixard_client::json::{Object, settle};
use blixard_client::output::{confirm, print, print_error, warn};
use blixard_client::progress::with_spinner;
use blixard_client::text::quote_attribute;
use blixard_client::vm::until_devices_are_set;
use blixard_client::warnings;
use blixard_ninep::client::Client;
use blixard_ninep::linux::open;
use clap::Args;
use std::io::{self, IsTerminal};
use std::process::ExitCode;

#[derive(Debug, Clone, Args)]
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
    /// Do not ask before disks are given up
    #[arg(short, long)]
    yes: bool,
}

impl Create {
    pub(super) async fn run(&self, client: &Client, kind: &Kind) -> Result<(), Failure> {
        let mut words = self.attrs.clone();
        if let Some(name) = words.first_mut().filter(|word| !word.contains('=')) {
            let has = |key: &str| kind.attributes().iter().any(|doc| doc.name == key);
            name.insert_str(0, if has("cmd") && !has("name") { "cmd=" } else { "name=" });
        }
        // A job would wait for its input.
        if kind.attributes().iter().any(|doc| doc.name == "in") && !words.iter().any(|word| word.starts_with("in=")) {
            words.push("in=none".to_owned());
        }
        let line = Vec::from_iter(words.iter().map(|word| quote_attribute(word))).join(" ") + "\n";
        let path = format!("{}/new", kind.directory);
        let file = client.open(&path, open::READ_WRITE).await.map_err(at(&path))?;
        let reply = file.write_and_read(line.as_bytes()).await.map_err(at(&path))?;
        warnings::after_new(client, &kind.directory, &line, &reply).await;
        let number = String::from_utf8_lossy(&reply);
        let name = words.iter().find_map(|word| word.strip_prefix("name=")).unwrap_or(number.trim());
        await_outcome(client, kind, &format!("{}/{name}", kind.directory), "create").await?;
        if self.json {
            return print(format!("{}\n", find(client, kind, name).await?.object.0).as_bytes());
        }
        if kind.is_numbered { print(&reply) } else { Ok(()) }
    }
}

impl Delete {
    pub(super) async fn run(&self, client: &Client, kind: &Kind, verb: &str) -> Result<ExitCode, Failure> {
        let all = find_all(client, kind, &self.objects).await?;
        if let Some(loss) = kind.facts.loss.filter(|_| !self.yes) {
            confirm_deletion(all.iter().map(|found| format!("{}, with {loss}", found.object.label())))?;
        }
        Ok(for_each(&all, async |found| write_verb(client, found, verb, &[], None).await).await)
    }
}

impl Verb {
    pub(super) async fn run(&self, client: &Client, kind: &Kind, verb: &str) -> Result<ExitCode, Failure> {
        let (names, attrs) = split_operands(&self.objects);
        if names.is_empty() {
            return Err(NO_NAME);
        }
        if attrs.is_empty() && matches!(verb, "set" | "revert" | "remove-snapshot") {
            return Err(NO_ATTRIBUTE);
        }
        let all = find_all(client, kind, names).await?;
        if forget::gives_up_disks(kind, verb) {
            forget::announce(client, kind, names, self.yes).await?;
        }
        let act = async |found: &Found| {
            write_verb(client, found, verb, attrs, self.wait).await?;
            if let Some(vm) = found.object.number("vm").filter(|_| verb == "set") {
                until_devices_are_set(client, &vm.to_string(), attrs, "").await?;
            }
            await_outcome(client, kind, &found.directory, verb).await
        };
        Ok(for_each(&all, act).await)
    }
}

pub(crate) const NO_NAME: Failure = Failure::InvalidArguments("give a name before the attributes");
pub(crate) const NO_ATTRIBUTE: Failure =
    Failure::InvalidArguments("give ATTR=VALUE after the name; --help lists the attributes");

/// A word without '=' among the attributes is an unquoted value, and must not name another object.
pub(crate) fn split_operands(words: &[String]) -> (&[String], &[String]) {
    words.split_at(words.iter().take_while(|word| !word.contains('=')).count())
}

/// Asks only on a terminal.
pub(crate) fn confirm_deletion(losses: impl Iterator<Item = String>) -> Result<(), Failure> {
    let losses = String::from_iter(losses.map(|loss| format!("  {loss}\n")));
    if losses.is_empty() || !io::stdin().is_terminal() {
        return Ok(());
    }
    confirm(&format!("This cannot be undone:\n{losses}Delete?"))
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

pub(crate) async fn write_verb(
    client: &Client,
    found: &Found,
    verb: &str,
    attrs: &[String],
    wait: Option<WaitTimeout>,
) -> Result<(), Failure> {
    // A key file may have CRLF line ends.
    let words = attrs.iter().map(|word| quote_attribute(&word.replace('\r', "")));
    let line = words.fold(verb.to_owned(), |line, word| line + " " + &word);
    explained(client, files::write(client, &format!("{}/ctl", found.directory), Some(&line), false, wait)).await
}

/// If the verb can fail after its write, waits for that.
async fn await_outcome(client: &Client, kind: &Kind, directory: &str, verb: &str) -> Result<(), Failure> {
    let Some((_, key)) = kind.facts.outcomes.iter().find(|(awaited, _)| *awaited == verb) else { return Ok(()) };
    with_spinner(&format!("waiting for {directory}"), settle(client, directory)).await?;
    let object = Object::read(client, directory).await?;
    if *key == "error" {
        object.words("warnings").into_iter().for_each(warn);
    }
    object.text(key).map_or(Ok(()), |error| Err(Failure::Object(error.to_owned())))
}
