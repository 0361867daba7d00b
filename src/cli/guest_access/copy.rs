//! `blixard cp`: its arguments and direction.
//!
//! A plain copy runs a shell script in the guest, which needs only tools that busybox and coreutils have in common.
//! With `-a`, and between guests, the agent packs and unpacks.

use super::download::{download, download_version};
use super::into_guest;
use super::paths::{Extent, GuestPath, VersionPath, copy_name, is_standard_stream};
use super::upload::upload;
use super::{catch_all_signals, exit_code_for};
use crate::dump::{BackupDirectory, DumpClient};
use blixard_client::Cluster;
use blixard_command::failure::{Failure, explained};
use blixard_command::output::print_error;
use blixard_command::progress;
use clap::Args;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const NEEDS_DIRECTORY: &str = "with several sources, the target must be a directory";

/// The arguments of `blixard cp`.
#[derive(Debug, Clone, Args)]
pub struct Cp {
    /// Copy a directory with its contents
    #[arg(short, long)]
    recursive: bool,
    /// Like -r, and keep times, modes, hard links and holes, and for root the owners; a copy between VMs always does
    #[arg(short, long)]
    archive: bool,
    #[command(flatten)]
    directory: BackupDirectory,
    /// Local files, VM:PATH, VM/SNAPSHOT:/PATH, VM@TIME:/PATH, VM@latest:/PATH, or '-' for standard input
    #[arg(required = true)]
    source: Vec<PathBuf>,
    /// A local file or directory, VM:PATH, or '-' for standard output, which gets a directory as a tar archive
    target: PathBuf,
}

/// Copies between this host, guests, snapshots and backups.
pub async fn copy(client: &Cluster, args: &Cp) -> Result<ExitCode, Failure> {
    // Dropping the transfer removes its temporary files.
    let mut signals = catch_all_signals()?;
    tokio::select! {
        done = copy_all(client, args) => done,
        signal = signals.next() => Ok(exit_code_for(signal)),
    }
}

/// As with cp(1), a source that cannot be copied does not stop the others.
async fn copy_all(client: &Cluster, args: &Cp) -> Result<ExitCode, Failure> {
    let Cp { recursive, archive, directory, source: sources, target } = args;
    let extent = match (archive, recursive) {
        (true, _) => Extent::Exact,
        (false, true) => Extent::Recursive,
        (false, false) => Extent::File,
    };
    // The running VM's file must not pass for that of a backup.
    let is_backup = |source: &PathBuf| VersionPath::parse(source).is_some_and(|saved| saved.version.contains('@'));
    if directory.is_given() && !sources.iter().all(is_backup) {
        return Err(Failure::InvalidArguments("--from copies from backups; write each source as VM@latest:/PATH"));
    }
    let dump = DumpClient::new(client, directory);
    let has_several = sources.len() > 1;
    let mut names = BTreeSet::new();
    let mut code = ExitCode::SUCCESS;
    for source in sources {
        let name = match VersionPath::parse(source) {
            Some(saved) => copy_name(&saved.path).to_owned(),
            None => {
                GuestPath::parse(source.as_os_str())?.map_or_else(|| copy_name(source).to_owned(), |path| path.name())
            }
        };
        let copied = match name == "." || names.insert(name) {
            true => copy_one(client, &dump, source, target, extent, has_several).await,
            false => Err(Failure::GuestAccess(format!("{source:?} is skipped: an earlier source has the same name"))),
        };
        match copied {
            Err(failure @ (Failure::GuestAccess(_) | Failure::LocalFile { .. })) => {
                print_error(failure);
                code = ExitCode::FAILURE;
            }
            copied => copied?,
        }
    }
    Ok(code)
}

async fn copy_one(
    client: &Cluster,
    dump: &DumpClient,
    source: &Path,
    target: &Path,
    extent: Extent,
    needs_directory: bool,
) -> Result<(), Failure> {
    let recursive = extent != Extent::File;
    let mut guest_target = GuestPath::parse(target.as_os_str())?;
    if needs_directory && guest_target.is_none() && !target.is_dir() {
        return Err(Failure::InvalidArguments(NEEDS_DIRECTORY));
    }
    if needs_directory {
        guest_target = guest_target.map(GuestPath::into_directory);
    }
    let transfer = async {
        if let Some(saved) = VersionPath::parse(source) {
            return match &guest_target {
                Some(guest) => explained_copy(client, into_guest::from_version(dump, &saved, guest, recursive)).await,
                None => explained_copy(client, download_version(dump, &saved, target, extent)).await,
            };
        }
        match (GuestPath::parse(source.as_os_str())?, &guest_target) {
            (None, Some(guest)) => upload(client, source, guest, extent).await,
            (Some(source), None) => download(client, &source, target, extent).await,
            (Some(source), Some(guest)) => {
                explained_copy(client, into_guest::from_guest(dump, &source, guest, recursive)).await
            }
            (None, None) => Err(Failure::InvalidArguments(
                "either the sources or the target must be VM:PATH, or the sources VM/SNAPSHOT:/PATH; write a local \
                 name that has a colon as ./NAME",
            )),
        }
    };
    match is_standard_stream(source) || is_standard_stream(target) {
        true => transfer.await,
        false => progress::with_spinner(&format!("copying {}", source.display()), transfer).await,
    }
}

/// A source that the node refuses does not stop the others.
async fn explained_copy(client: &Cluster, copy: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    explained(client, copy).await.map_err(|failure| match failure {
        Failure::At { .. } => Failure::GuestAccess(failure.to_string()),
        other => other,
    })
}
