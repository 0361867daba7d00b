//! How a command sends a verb or creates an object. A person is asked first if the node's preview names a loss, and
//! everybody gets the node's warnings. Only the node knows which writes have either.

use crate::consent::{self, Question};
use crate::failure::Failure;
use crate::{kind, warnings};
use blixard_client::internal::{Reading, asks_for_call_reply};
use blixard_client::{Call, Cluster, Preview, Vm};
use blixard_text::attrs;
use futures::{StreamExt, stream};

/// The previews that are in flight at a time. Each takes an open file.
const PREVIEWS_MAX: usize = 32;

/// A write that has yet to be sent.
pub struct Write {
    /// An object's directory, or for a creation that of its kind.
    directory: String,
    lines: String,
    is_creation: bool,
}

impl Write {
    pub fn verb(directory: &str, lines: &str) -> Write {
        Write { directory: directory.trim_matches('/').to_owned(), lines: lines.to_owned(), is_creation: false }
    }

    pub fn to_vm(vm: &Vm, lines: &str) -> Write {
        Write::verb(&format!("vms/{}", vm.name()), lines)
    }

    pub fn creation(kind: &str, lines: &str) -> Write {
        Write { is_creation: true, ..Write::verb(kind, lines) }
    }

    /// None for a file that takes neither verbs nor new objects.
    pub fn to_file(path: &str, data: &[u8]) -> Option<Write> {
        let (directory, file) = path.rsplit_once('/').unwrap_or(("", path));
        let is_kind = kind::KINDS.iter().any(|kind| kind.directory == directory.trim_matches('/'));
        match file {
            "ctl" | "call" => Some(Write::verb(directory, &blixard_text::decode(data).ok()?)),
            "new" if is_kind => Some(Write::creation(directory, &blixard_text::decode(data).ok()?)),
            _ => None,
        }
    }

    /// Empty after any failure, which the write itself then reports.
    async fn preview(&self, client: &Cluster) -> Preview {
        let path = format!("{}/{}", self.directory, if self.is_creation { "new" } else { "call" });
        client.preview_write(&path, &self.lines).await.unwrap_or_default()
    }

    /// Such as `Revert?`.
    fn question(&self) -> Question {
        let verb = if self.is_creation { "create" } else { self.lines.split_whitespace().next().unwrap_or_default() };
        let is_word = verb.chars().all(|letter| letter.is_ascii_lowercase() || letter == '-');
        let prompt = match verb.split_at_checked(1) {
            Some((first, rest)) if is_word => format!("{}{}?", first.to_uppercase(), rest.replace('-', " ")),
            _ => "Go on?".to_owned(),
        };
        Question { facts: String::new(), prompt }
    }

    /// Leaves the question for a later write of the command if this one has no loss.
    async fn confirm(&self, client: &Cluster) -> Result<(), Failure> {
        if consent::is_needed() {
            self.confirm_losses(&self.preview(client).await.losses)?;
        }
        Ok(())
    }

    fn confirm_losses(&self, losses: &[String]) -> Result<(), Failure> {
        if losses.is_empty() || !consent::is_needed() {
            return Ok(());
        }
        consent::ask(self.question(), losses)
    }

    /// For a write to `ctl`, or to `new` without `reply=call`. Their replies have no warnings, so a preview gets them.
    pub async fn prepare(self, client: &Cluster) -> Result<Prepared, Failure> {
        let preview = self.preview(client).await;
        self.confirm_losses(&preview.losses)?;
        Ok(Prepared { preview })
    }
}

/// A write that the caller may now send by itself.
#[must_use]
pub struct Prepared {
    preview: Preview,
}

impl Prepared {
    /// Prints the warnings of a write that has succeeded.
    pub fn report(self) {
        self.preview.losses.iter().chain(&self.preview.warnings).for_each(warnings::warn_once);
    }
}

/// Asks once for all writes of a command. Its own question is asked of scripts too, and includes the losses.
pub async fn confirm_all(
    client: &Cluster,
    writes: impl IntoIterator<Item = Write>,
    own_question: Option<Question>,
) -> Result<(), Failure> {
    if own_question.is_none() && !consent::is_needed() {
        return Ok(());
    }
    let writes = Vec::from_iter(writes);
    let previews = stream::iter(&writes).map(|write| write.preview(client)).buffered(PREVIEWS_MAX);
    let mut losses = consent::take_added_losses();
    losses.extend(previews.map(|preview| preview.losses).concat().await);
    match (own_question, writes.first()) {
        (Some(question), _) => consent::ask(question, &losses)?,
        (None, Some(first)) => first.confirm_losses(&losses)?,
        (None, None) => {}
    }
    consent::give();
    Ok(())
}

/// Sends verbs to an object. [`warnings::wait`] awaits the outcome.
pub async fn call(client: &Cluster, directory: &str, lines: &str) -> Result<Call, Failure> {
    send(client, directory, lines, Reading::UntilOutcome).await
}

/// Sends verbs to an object, prints their warnings, and does not wait for their work.
pub async fn submit(client: &Cluster, directory: &str, lines: &str) -> Result<(), Failure> {
    warnings::print(&send(client, directory, lines, Reading::UntilCommit).await?);
    Ok(())
}

async fn send(client: &Cluster, directory: &str, lines: &str, reading: Reading) -> Result<Call, Failure> {
    Write::verb(directory, lines).confirm(client).await?;
    Ok(client.call_with(directory, lines, reading).await?)
}

/// Like [`call`], for a VM that the user has named.
pub async fn call_vm(client: &Cluster, vm: &Vm, lines: &str) -> Result<Call, Failure> {
    Write::to_vm(vm, lines).confirm(client).await?;
    Ok(vm.call(lines).await?)
}

/// Like [`submit`], for a VM that the user has named.
pub async fn submit_to_vm(client: &Cluster, vm: &Vm, lines: &str) -> Result<(), Failure> {
    Write::to_vm(vm, lines).confirm(client).await?;
    warnings::print(&vm.call_with(lines, Reading::UntilCommit).await?);
    Ok(())
}

/// Creates objects, and prints their warnings. Returns one line for each: its number, or its name if its kind is not
/// numbered.
pub async fn create(client: &Cluster, kind: &str, lines: &str) -> Result<String, Failure> {
    let write = Write::creation(kind, lines);
    // With `reply=call`, the cluster would delete a fork that fails.
    if has_fork(lines) || asks_for_call_reply(lines.as_bytes()) {
        let prepared = write.prepare(client).await?;
        let numbers = client.create(kind, lines).await?;
        prepared.report();
        return Ok(numbers);
    }
    write.confirm(client).await?;
    let mut call = client.create_as_call(kind, lines).await?;
    warnings::print(&call);
    let created = call.created().await?;
    if created.is_empty() {
        // The connection has failed, or the object is gone already.
        call.wait().await?;
    }
    Ok(created.join("\n"))
}

fn has_fork(lines: &str) -> bool {
    // The node reports a malformed line.
    let lines = attrs::parse_lines(lines.as_bytes()).unwrap_or_default();
    lines.iter().flat_map(|line| &line.attrs).any(|attr| attr.key == "fork")
}
