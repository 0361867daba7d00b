//! `blixard cp`: its arguments and direction. Both directions run a shell script in the guest, which needs only tools
//! that busybox and coreutils have in common.

use super::download::download;
use super::paths::{GuestPath, is_standard_stream};
use super::upload::upload;
use super::{catch_all_signals, exit_code_for};
use crate::failure::Failure;
use crate::progress;
use blixard_ninep::client::Client;
use clap::Args;
use std::path::PathBuf;
use std::process::ExitCode;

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
