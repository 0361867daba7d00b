//! `blixard cp`: its arguments and direction. Both directions run a shell script in the guest, which needs only tools
//! that busybox and coreutils have in common.

use super::download::download;
use super::upload::upload;
use super::{catch_all_signals, exit_code_for};
use crate::cli::{Failure, progress};
use crate::ninep::client::Client;
use clap::Args;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The mode bits that a copy keeps: not setuid, setgid or sticky.
pub(super) const PERMISSION_BITS: u32 = 0o777;
/// The mode bits that a guest may choose on the host: it cannot make a file writable for other users.
pub(super) const DOWNLOAD_BITS: u32 = 0o755;

/// The arguments of `blixard cp`.
#[derive(Debug, Clone, Args)]
pub struct Cp {
    /// Copy a directory with its contents
    #[arg(short, long)]
    recursive: bool,
    /// A local file, VM:PATH, or '-' for standard input
    source: PathBuf,
    /// A local file or directory, VM:PATH, or '-' for standard output
    target: PathBuf,
}

/// A path in a guest.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct GuestPath {
    pub(super) vm: String,
    /// Starts with `/` or `./`, so that no tool takes it for an option.
    pub(super) path: String,
}

impl GuestPath {
    /// None for a local path. As with scp, a colon counts only before the first slash.
    fn parse(argument: &OsStr) -> Result<Option<GuestPath>, Failure> {
        let first_component = argument.as_bytes().split(|byte| *byte == b'/').next().unwrap_or_default();
        if !first_component.contains(&b':') {
            return Ok(None);
        }
        let (vm, path) = argument.to_str().and_then(|text| text.split_once(':')).ok_or_else(|| not_utf8(argument))?;
        let path = if path.starts_with('/') { path.to_owned() } else { format!("./{}", path.trim_start_matches("~/")) };
        Ok(Some(GuestPath { vm: vm.to_owned(), path }))
    }
}

pub(super) fn not_utf8(name: &OsStr) -> Failure {
    Failure::GuestAccess(format!("invalid name {name:?}: paths in a guest must be UTF-8"))
}

/// The failure of an operation on a local file.
pub(super) fn local(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::LocalFile { path: path.to_owned(), error }
}

/// True for `-` and its synonyms.
pub(super) fn is_standard_stream(path: &Path) -> bool {
    ["-", "/dev/stdin", "/dev/stdout"].iter().any(|name| path.as_os_str() == *name)
}

/// Copies between this host and a guest.
pub async fn copy(client: &Client, args: &Cp) -> Result<ExitCode, Failure> {
    let Cp { recursive, source, target } = args;
    let transfer = async {
        match (GuestPath::parse(source.as_os_str())?, GuestPath::parse(target.as_os_str())?) {
            (None, Some(target)) => upload(client, source, &target, *recursive).await,
            (Some(source), None) => download(client, &source, target, *recursive).await,
            _ => Err(Failure::InvalidArguments(
                "exactly one of the two paths must be VM:PATH; write a local name that has a colon as ./NAME",
            )),
        }
    };
    let transfer = async {
        match is_standard_stream(source) || is_standard_stream(target) {
            true => transfer.await,
            false => progress::with_spinner(&format!("copying {}", source.display()), transfer).await,
        }
    };
    // Dropping the transfer removes its temporary files.
    let mut signals = catch_all_signals()?;
    tokio::select! {
        done = transfer => done.map(|()| ExitCode::SUCCESS),
        signal = signals.next() => Ok(exit_code_for(signal)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_colon_before_the_first_slash_names_a_vm() {
        let parse = |text: &str| GuestPath::parse(text.as_ref()).unwrap().map(|guest| (guest.vm, guest.path));
        for (text, path) in [("web:/a:b", "/a:b"), ("web:-rf", "./-rf"), ("web:", "./"), ("web:~/x", "./x")] {
            assert_eq!(parse(text), Some(("web".to_owned(), path.to_owned())));
        }
        for text in ["file", "-", "./web:x", "/tmp/a:b"] {
            assert_eq!(parse(text), None);
        }
    }
}
