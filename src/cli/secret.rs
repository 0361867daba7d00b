//! `blixard secret set`, and the client side of `blixard cluster key rotate|export`.

use blixard_client::Cluster;
use blixard_client::view::{KeyStatus, Plan, Secret, Vm};
use blixard_command::consent;
use blixard_command::failure::{Failure, at};
use blixard_command::output::{print, warn};
use blixard_command::text::quote_attribute;
use blixard_command::write;
use blixard_ninep::linux::open;
use blixard_text::{Code, name};
use clap::Subcommand;
use std::io::{self, IsTerminal, Read, Write};
use std::time::Duration;
use zeroize::Zeroizing;

/// The server's limit on a value.
const VALUE_BYTES_MAX: usize = 1 << 20;
/// How long `rotate` waits without any progress.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `export` waits for the id of the current key.
const EXPORT_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The subcommands of `blixard secret`.
#[derive(Debug, Clone, Subcommand)]
pub enum SecretCommand {
    /// Like set, but fail if the secret exists
    #[command(arg = crate::yes::flag())]
    Create {
        /// The secret's name
        name: String,
        /// Guests then get a placeholder, and only their requests to these hosts get the value. With
        /// query=NAME or path=/PREFIX, that place in a URL gets it too
        #[arg(value_name = "hosts=NAME,...")]
        attributes: Vec<String>,
    },
    /// Create a secret or replace its value, with the exact bytes of standard input: at most 1 MiB
    #[command(arg = crate::yes::flag())]
    Set {
        /// The secret's name; a job gets it with secret=VARIABLE:NAME
        name: String,
        /// Guests then get a placeholder, and only their requests to these hosts get the value. With
        /// query=NAME or path=/PREFIX, that place in a URL gets it too
        #[arg(value_name = "hosts=NAME,...")]
        attributes: Vec<String>,
        /// For admins: replace the value of another user's secret, which that user's jobs then receive
        #[arg(long)]
        any_owner: bool,
    },
}

pub(super) async fn run(client: &Cluster, command: &SecretCommand) -> Result<(), Failure> {
    match command {
        SecretCommand::Create { name, attributes } => match client.find::<Secret>(&directory(name)?).await? {
            Some(_) => Err(Failure::Secret(format!("secret '{name}' exists; 'blixard secret set' replaces its value"))),
            None => set(client, name, attributes, false).await,
        },
        SecretCommand::Set { name, attributes, any_owner } => set(client, name, attributes, *any_owner).await,
    }
}

fn directory(name: &str) -> Result<String, Failure> {
    name::check(name).map(|()| format!("secrets/{name}")).map_err(|refusal| Failure::Secret(refusal.message))
}

async fn set(client: &Cluster, name: &str, words: &[String], any_owner: bool) -> Result<(), Failure> {
    let path = format!("{}/value", directory(name)?);
    if !words.iter().all(|word| matches!(word.split_once('='), Some(("hosts" | "query" | "path", _)))) {
        // The word may be the value, so the message does not repeat it.
        return Err(Failure::Secret(format!(
            "only hosts=, query= or path= may follow the name; use: blixard secret set {name} < FILE"
        )));
    }
    let attributes = Vec::from_iter(words.iter().map(|word| quote_attribute(word))).join(" ");
    let value = read_value(name)?;
    let mut opened = client.ninep().open(&path, open::WRITE_ONLY).await;
    let is_new = opened.as_ref().is_err_and(|error| error.is_refused_with(Code::NotFound));
    if is_new {
        create(client, name, &attributes).await?;
        opened = client.ninep().open(&path, open::WRITE_ONLY).await;
    }
    let (file, mut offset) = (opened.map_err(at(&path))?, 0);
    if !any_owner {
        check_is_own(client, name).await?;
    }
    if !is_new {
        confirm_new_password(client, name).await?;
    }
    if !attributes.is_empty() {
        // This comes first, so that no guest can get the new value.
        write::submit(client, &directory(name)?, &format!("set {attributes}")).await?;
    }
    // Between two empty writes, the value is committed whole or not at all, and the outcome is reported.
    let empty: [&[u8]; 1] = [&[]];
    for chunk in empty.into_iter().chain(value.chunks(file.write_max().max(1))).chain(empty) {
        file.write(offset, chunk).await.map_err(at(&path))?;
        offset += chunk.len() as u64;
    }
    if !is_new {
        warn_of_old_value(client, name).await;
    }
    if is_line_with_newline(&value) && !has_hosts(client, name).await {
        warn(format!(
            "the value ends with a newline, which is part of the secret; if it should not be, run: printf %s \
             \"$VALUE\" | blixard secret set {name}"
        ));
    }
    Ok(())
}

/// Nobody can read the old value back, and the repository does not learn the new one.
async fn confirm_new_password(client: &Cluster, name: &str) -> Result<(), Failure> {
    // Only admins have plans.
    let plans: Vec<Plan> = client.list("backups").await.unwrap_or_default();
    let mut losses = Vec::new();
    for plan in plans.iter().filter(|plan| plan.password.as_deref() == Some(name) && plan.last_offsite.is_some()) {
        losses.push(format!(
            "the old value opens the off-site copy of plan '{}', and cannot be read back; the new value opens it only \
             after 'restic key add'",
            plan.name
        ));
    }
    consent::ask_or_warn(&losses, "Replace?")
}

/// A container reads its secrets at its boot.
async fn warn_of_old_value(client: &Cluster, name: &str) {
    let is_secret =
        |word: &str| word.strip_prefix("secret=").is_some_and(|list| list.split([':', ',']).any(|part| part == name));
    let has_old_value = |vm: &Vm| vm.next_start.as_deref().unwrap_or_default().split(' ').any(is_secret);
    let vms = client.filter_map("vms", |vm| has_old_value(&vm).then(|| vm.label())).await.unwrap_or_default();
    if !vms.is_empty() {
        warn(format!("these VMs keep the old value until they restart: {}", vms.join(" ")));
    }
}

/// The gateway trims such a secret's value.
async fn has_hosts(client: &Cluster, name: &str) -> bool {
    client.view::<Secret>(&format!("secrets/{name}")).await.is_ok_and(|secret| !secret.hosts.is_empty())
}

/// As from `echo` or the Enter key. A text of several lines, such as a key in PEM, ends with a newline on purpose.
fn is_line_with_newline(value: &[u8]) -> bool {
    value.strip_suffix(b"\n").is_some_and(|line| !line.contains(&b'\n'))
}

/// All users share one set of names, so an admin who picks a taken one would hand the value to its owner.
async fn check_is_own(client: &Cluster, name: &str) -> Result<(), Failure> {
    let owner = client.view::<Secret>(&format!("secrets/{name}")).await?.owner;
    if client.me().await?.user == owner {
        return Ok(());
    }
    Err(Failure::Secret(format!(
        "secret '{name}' belongs to user '{owner}', whose jobs could read the value, so nothing was saved; choose \
         another name, or add --any-owner"
    )))
}

async fn create(client: &Cluster, name: &str, attributes: &str) -> Result<(), Failure> {
    match write::create(client, "secrets", &format!("name={name} {attributes}")).await {
        Err(failure) if failure.is_refused_with(Code::Exists) => Ok(()),
        created => created.map(drop),
    }
}

fn read_value(name: &str) -> Result<Zeroizing<Vec<u8>>, Failure> {
    if io::stdin().is_terminal() {
        let _printed = writeln!(io::stderr(), "type the value, which will be visible, and end it with Ctrl-D");
    }
    let mut value = Zeroizing::new(Vec::with_capacity(VALUE_BYTES_MAX + 1));
    io::stdin().lock().take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut value).map_err(Failure::Input)?;
    match value.len() {
        0 => {
            Err(Failure::Secret(format!("the value is empty and was not saved; use: blixard secret set {name} < FILE")))
        }
        1..=VALUE_BYTES_MAX => Ok(value),
        _ => Err(Failure::Secret(format!(
            "the value of secret '{name}' exceeds the limit of 1 MiB and was not saved; encrypt a larger file \
             yourself, pass it as job input, and keep its key in the secret"
        ))),
    }
}

/// Fails if another node would export the current key and this one would not. The result is a warning otherwise, so
/// that the keys of a cluster that is down can still be saved.
pub async fn check_export(
    connect: impl Future<Output = Result<Cluster, Failure>>,
    has_key: impl Fn(&str) -> bool,
) -> Result<Option<String>, String> {
    let read = async {
        let client = connect.await.map_err(|failure| failure.to_string())?;
        client.read_fields::<KeyStatus>("secrets/status").await.map_err(|error| error.to_string())
    };
    let read = tokio::time::timeout(EXPORT_CHECK_TIMEOUT, read).await;
    let status = match read.unwrap_or_else(|_elapsed| Err("timed out".to_owned())) {
        Ok(status) => status,
        Err(reason) => return Ok(Some(format!("warning: cannot check that the export has the current key: {reason}"))),
    };
    let Some(key) = status.key.filter(|key| !has_key(key)) else { return Ok(None) };
    let holders = status.key_nodes.join(",");
    if holders.is_empty() {
        return Ok(Some(format!("warning: the export lacks the current cluster key {key}, which no node has")));
    }
    Err(format!(
        "this node lacks the current cluster key {key}, so nothing was exported; run this on a node that has it \
         ({holders}), or give --at if those belong to another cluster"
    ))
}

/// Requests a new cluster key, and waits until every secret has moved to it.
pub(super) async fn rotate_key(client: &Cluster) -> Result<(), Failure> {
    let events = client.ninep().open("secrets/events", open::READ_ONLY).await.map_err(at("secrets/events"))?;
    write::submit(client, "secrets", "rotate").await?;
    loop {
        let status: KeyStatus = client.read_fields("secrets/status").await?;
        if !status.is_rotating() {
            let key = status.key.unwrap_or_default();
            let advice = "new backups need it, so save it with 'blixard cluster key export'";
            return print(format!("the cluster key is now {key}; {advice}\n").as_bytes());
        }
        let event = tokio::time::timeout(ROTATION_TIMEOUT, events.read(0)).await;
        if event.unwrap_or_else(|_elapsed| Ok(bytes::Bytes::new())).map_err(at("secrets/events"))?.is_empty() {
            let rotation = &status.rotation;
            let warning = status.warnings.last().map(|warning| format!("; {warning}")).unwrap_or_default();
            return Err(Failure::Secret(format!(
                "the rotation is still {rotation}; it continues in the background: see \
                 'blixard cat secrets/status'{warning}"
            )));
        }
    }
}
