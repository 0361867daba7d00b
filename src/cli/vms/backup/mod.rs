//! `blixard backup` and `blixard restore-vm`: a VM in a directory of content-addressed chunks.
//!
//! The directory is a stored format, which docs/snapshots.md specifies.

mod manifest;
pub(super) mod operation;
mod qcow2;
pub(super) mod restore;
mod restore_spec;
pub(super) mod save;
mod store;
mod upload;
mod verify;
mod vm_json;

use crate::failure::{Failure, at, explain, read_error_log};
use blixard_ninep::client::Client;
use blixard_ninep::linux::open;
use blixard_text::Code;
use blixard_util::signals::ShutdownSignals;
use std::io::{self, Write};

const INTERRUPTED: &str = "interrupted";

/// Runs `work` and adds the server's message to its failure, before a cleanup causes further messages.
async fn explained<T>(client: &Client, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let errors_before = read_error_log(client).await;
    match work.await {
        Err(Failure::At { path, error }) => Err(at(&path)(explain(client, error, errors_before).await)),
        other => other,
    }
}

/// Like [`explained`], but a signal ends the work.
async fn interruptible<T>(
    client: &Client,
    signals: &mut ShutdownSignals,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        done = explained(client, work) => done,
        () = signals.recv() => Err(Failure::Vm(INTERRUPTED.to_owned())),
    }
}

async fn read(client: &Client, path: &str) -> Result<Vec<u8>, Failure> {
    client.read_all(path).await.map_err(at(path))
}

/// A text file, or `None` if it does not exist.
async fn read_if_exists(client: &Client, path: &str) -> Result<Option<String>, Failure> {
    match client.read_all(path).await {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.is_refused_with(Code::NotFound) => Ok(None),
        Err(error) => Err(at(path)(error)),
    }
}

/// Blocks on the `wait` file of an object's directory, and returns the state.
pub(crate) async fn settle(client: &Client, directory: &str) -> Result<String, Failure> {
    let path = format!("{directory}/wait");
    let file = client.open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    Ok(String::from_utf8_lossy(&file.read(0).await.map_err(at(&path))?).trim().to_owned())
}

fn note(text: &str) {
    // There is nowhere else to report it.
    let _ = io::stderr().write_all(format!("blixard: {text}\n").as_bytes());
}
