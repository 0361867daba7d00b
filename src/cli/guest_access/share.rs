//! `blixard share`, and the part of `blixard cpu` that serves a directory.

use super::session::Session;
use super::{catch_all_signals, dial};
use blixard_client::failure::Failure;
use blixard_client::output::print_ready;
use blixard_ninep::client::Client;
use blixard_share::protocol::MountSpec;
use blixard_share::server::{Options, Pattern, Server};
use clap::Args;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Component, Path, PathBuf};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the guest may take for its last writes.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(20);
const REASON_CHARS_MAX: usize = 500;

#[derive(Debug, Clone, Args)]
pub struct Share {
    /// A directory of this machine
    dir: PathBuf,
    /// Where the guest mounts it
    #[arg(value_name = "VM:DIRECTORY", value_parser = parse_destination)]
    destination: (String, String),
    /// The user of the guest to whom the files appear to belong; default: root
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    #[command(flatten)]
    options: ShareOptions,
}

#[derive(Debug, Clone, Args)]
pub(super) struct ShareOptions {
    /// Refuse all changes by the guest
    #[arg(long)]
    read_only: bool,
    /// Hide files from the guest, such as .env, '*.key' or config/secrets; may be repeated
    #[arg(long, value_name = "PATTERN")]
    hide: Vec<String>,
    /// Keep a subdirectory such as target or node_modules in the guest; may be repeated
    #[arg(long, value_name = "PATH")]
    local: Vec<PathBuf>,
    /// Share the directory even if it is your home directory, or contains it
    #[arg(long)]
    allow_home: bool,
}

fn parse_destination(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once(':') {
        Some((vm, path)) if path.starts_with('/') => Ok((vm.to_owned(), path.to_owned())),
        _ => Err("expected VM:/DIRECTORY, as in web:/var/www"),
    }
}

impl Share {
    pub(crate) async fn run(&self, client: &Client, identities: Vec<PathBuf>) -> Result<(), Failure> {
        let (vm, path) = &self.destination;
        let mount =
            MountSpec { path: path.into(), user: self.user.clone().unwrap_or_default(), ..MountSpec::default() };
        let server = self.options.server(&self.dir, mount, identities)?;
        let until_signal = async |_: &str| {
            let mut signals = catch_all_signals()?;
            print_ready(&format_args!("{vm}:{path}"));
            signals.recv().await;
            Ok(())
        };
        while_mounted(client, vm, server, until_signal).await
    }
}

impl ShareOptions {
    pub(super) fn server(
        &self,
        given: &Path,
        mut mount: MountSpec,
        identities: Vec<PathBuf>,
    ) -> Result<Server, Failure> {
        let refused = |reason: &dyn std::fmt::Display| {
            Failure::GuestAccess(format!("cannot share {}: {reason}", given.display()))
        };
        let dir = given.canonicalize().map_err(|error| refused(&error))?;
        let home = std::env::home_dir().and_then(|home| home.canonicalize().ok()).unwrap_or_else(|| "/".into());
        if home.starts_with(&dir) && !self.allow_home {
            return Err(refused(&"the guest would get your whole home directory; use a subdirectory, or --allow-home"));
        }
        mount.is_read_only = self.read_only;
        for path in &self.local {
            let inside = subdirectory(&dir, path);
            let reason = format!("--local {} must be below it, in a directory that exists", path.display());
            mount.local.push(inside.ok_or_else(|| refused(&reason))?);
        }
        let mut hidden = Vec::new();
        for text in &self.hide {
            let invalid = |error| refused(&format_args!("invalid --hide '{text}': {error}"));
            hidden.push(text.parse().map_err(invalid)?);
            // The shell may have made an absolute path of it, or the name may contain `[`.
            if let Some(inside) = subdirectory(&dir, text.as_ref()) {
                hidden.push(Pattern::literal(&inside).map_err(invalid)?);
            }
        }
        let files = getrlimit(Resource::Nofile);
        let _fewer_files = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
        Server::new(&dir, Options { mount, hidden, private: identities, watches_max: None })
            .map_err(|error| refused(&error))
    }
}

/// The path from `dir`, if it is below that and its parent exists.
fn subdirectory(dir: &Path, path: &Path) -> Option<PathBuf> {
    let path = dir.join(path);
    let Some(Component::Normal(name)) = path.components().next_back() else { return None };
    Some(path.parent()?.canonicalize().ok()?.strip_prefix(dir).ok()?.join(name))
}

/// Serves the directory while `work` runs, which gets the number of the share's session.
pub(super) async fn while_mounted<T>(
    client: &Client,
    vm: &str,
    server: Server,
    work: impl AsyncFnOnce(&str) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let session = Session::dial(client, vm, "share=1").await?;
    let (stop, keep_serving) = io::pipe().map_err(Failure::Runtime)?;
    let (report, mounted) = oneshot::channel();
    let mut serving =
        pin!(serve(&session, move |stream| server.run(stream, stop, |outcome| drop(report.send(outcome)))));
    let mounted_work = async {
        let outcome = timeout(MOUNT_TIMEOUT, mounted).await.ok().and_then(Result::ok);
        if let Err(reason) = outcome.unwrap_or_else(|| Err("it did not answer".to_owned())) {
            let reason = String::from_iter(blixard_text::one_line(&reason).chars().take(REASON_CHARS_MAX));
            return Err(Failure::GuestAccess(format!("the guest cannot mount the directory: {reason}")));
        }
        work(&session.number).await
    };
    let result = tokio::select! {
        biased;
        result = mounted_work => result?,
        ended = &mut serving => return ended.and(Err(Failure::GuestAccess("the guest has ended the share".to_owned()))),
    };
    drop(keep_serving);
    let unconfirmed =
        |_| Failure::GuestAccess("the guest did not end the share; its open files may lack data".to_owned());
    timeout(UNMOUNT_TIMEOUT, serving).await.map_err(unconfirmed)??;
    Ok(result)
}

/// Connects a server, which gets a thread, to the session.
async fn serve(
    session: &Session,
    server: impl FnOnce(UnixStream) -> io::Result<()> + Send + 'static,
) -> Result<(), Failure> {
    let (near, far) = UnixStream::pair().map_err(Failure::Runtime)?;
    near.set_nonblocking(true).map_err(Failure::Runtime)?;
    let (input, output) = tokio::net::UnixStream::from_std(near).map_err(Failure::Runtime)?.into_split();
    let served = async {
        let ended = tokio::task::spawn_blocking(move || server(far)).await.map_err(io::Error::other);
        ended.flatten().map_err(|reason| Failure::GuestAccess(format!("the share has failed: {reason}")))
    };
    tokio::try_join!(served, dial::relay(session, input, output)).map(drop)
}
