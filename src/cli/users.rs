//! `blixard user create --out`: creates a user together with an identity.

use blixard_client::Cluster;
use blixard_command::failure::{Failure, at};
use blixard_command::output::{print, print_error};
use blixard_command::text::quote_attribute;
use blixard_command::write;
use blixard_ninep::client::{ClientError, Follow};
use blixard_ninep::linux::open;
use blixard_text::{Code, name};
use clap::{Arg, ArgMatches, Subcommand, value_parser};
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const NEW: &str = "users/new";

/// The grammar adds the subcommands that every kind has.
#[derive(Debug, Subcommand)]
pub(super) enum UsersCommand {
    /// `create` with `--out`.
    #[command(skip)]
    Add(AddArgs),
}

/// The arguments of `blixard user create --out`.
#[derive(Debug)]
pub struct AddArgs {
    pub name: String,
    role: String,
    /// The identity file, or `-` for standard output.
    out: PathBuf,
    /// The identity's validity.
    pub days: Option<u64>,
    /// The data directory that has the CA.
    pub data: Option<String>,
    attrs: Vec<String>,
}

/// The flags that `create` has only for a user.
pub(super) fn identity_flags() -> [Arg; 3] {
    let flag = |name, value| Arg::new(name).long(name).value_name(value);
    [
        flag("out", "FILE").value_parser(value_parser!(PathBuf)).conflicts_with("json").help(
            "Write an identity for other hosts to this new file, or with '-' to standard output; run it on a voter",
        ),
        flag("days", "DAYS")
            .value_parser(value_parser!(u64).range(1..=3650))
            .requires("out")
            .help("The identity's validity in days; default: 365"),
        flag("data", "DIR")
            .requires("out")
            .help("The node's data directory, which has the CA; default: as configured, else /var/lib/blixard"),
    ]
}

pub(super) fn wants_identity(create: &ArgMatches) -> bool {
    create.contains_id("out")
}

/// A user without a uid cannot use the cluster yet.
pub(super) fn advise_on_credentials(name: &str) {
    print_error(format_args!(
        "{name} has no credential yet; on a voter, 'blixard ca issue {name}' writes the identity {name}.pem, and \
         'blixard token issue {name}' prints a token for HTTP and the dashboard"
    ));
}

impl AddArgs {
    pub(super) fn of_create(create: &ArgMatches) -> AddArgs {
        let mut attrs = Vec::from_iter(create.get_many::<String>("attrs").into_iter().flatten().cloned());
        if let Some(name) = attrs.first_mut().filter(|word| !word.contains('=')) {
            name.insert_str(0, "name=");
        }
        let mut take = |key: &str| {
            let position = attrs.iter().position(|word| word.starts_with(key))?;
            Some(attrs.remove(position).split_off(key.len()))
        };
        AddArgs {
            name: take("name=").unwrap_or_default(),
            role: take("role=").unwrap_or_else(|| "viewer".to_owned()),
            out: create.get_one("out").cloned().unwrap_or_default(),
            days: create.get_one("days").copied(),
            data: create.get_one("data").cloned(),
            attrs,
        }
    }
}

fn path_of(user: &str) -> Result<String, Failure> {
    name::check(user).map_err(|refusal| Failure::User(refusal.message))?;
    Ok(format!("users/{user}"))
}

/// The identity comes first, because it grants nothing without the user and can be undone by deleting its file.
/// `issue` returns it in PEM, given the fingerprint of the cluster's CA.
pub async fn add(
    client: &Cluster,
    args: &AddArgs,
    issue: impl FnOnce(&AddArgs, Option<&str>) -> Result<String, String>,
) -> Result<(), Failure> {
    let AddArgs { name, role, out, attrs, .. } = args;
    if client.ninep().stat(&path_of(name)?, Follow::Last).await.is_ok() {
        return Err(Failure::User(format!("user '{name}' exists; 'blixard ca issue {name}' issues another identity")));
    }
    let out = Some(out).filter(|out| *out != Path::new("-"));
    if let Some(out) = out.as_ref().filter(|out| out.symlink_metadata().is_ok()) {
        return Err(Failure::User(format!("{} exists; name another file with --out", out.display())));
    }
    let new = client.ninep().open(NEW, open::READ_WRITE).await.map_err(at(NEW))?;
    let mut words = vec![format!("name={name}"), format!("role={role}")];
    words.extend(attrs.iter().map(|word| quote_attribute(word)));
    let line = words.join(" ") + "\n";
    let prepared = write::Write::creation("users", &line).prepare(client).await?;
    let node = client.own_node().await?.local.unwrap_or_default();
    let not_created = |reason| Failure::User(format!("{reason}; user '{name}' was not created"));
    let identity = issue(args, node.ca_sha256.as_deref()).map_err(not_created)?;
    if let Some(out) = &out {
        write_private(out, &identity).map_err(|error| not_created(format!("{}: {error}", out.display())))?;
    }
    let written = new.write(0, line.as_bytes()).await;
    if written.is_ok() {
        prepared.report();
    }
    match (written, &out) {
        (Ok(()), Some(out)) => {
            print(format!("created user '{name}'; wrote the identity {}\n", out.display()).as_bytes())
        }
        (Ok(()), None) => print(identity.as_bytes()),
        (Err(error), _) if is_refusal(&error) => {
            let _best_effort = out.as_ref().map(std::fs::remove_file);
            Err(at(NEW)(error))
        }
        (Err(error), Some(out)) => Err(Failure::User(format!(
            "{NEW}: {error}; if 'blixard users list' shows '{name}', the identity {} works; if not, delete it and \
             retry",
            out.display()
        ))),
        (Err(error), None) => Err(Failure::User(format!(
            "{NEW}: {error}; if 'blixard users list' shows '{name}', run 'blixard ca issue {name}'; if not, retry"
        ))),
    }
}

/// Whether the write certainly had no effect.
fn is_refusal(error: &ClientError) -> bool {
    match error {
        ClientError::Refused { errno } => *errno != Code::TimedOut.errno(),
        other => matches!(other, ClientError::Closed(_) | ClientError::TooLong(_)),
    }
}

/// Creates a file of mode 0600, completely or not at all.
fn write_private(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).inspect_err(|_| {
        let _best_effort = std::fs::remove_file(path);
    })
}
