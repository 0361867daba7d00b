//! `blixard top`: a live view of the cluster in the terminal.
//!
//! - `model`: what is known about the cluster, what the user looks at, and the effect of each key; no I/O
//! - `feed`: keeps the model current, over 9P
//! - `render`: draws the model
//! - `screen`: takes over the terminal, and restores it
//! - `interact`: the loop that reads keys, draws and sends requests

mod feed;
mod interact;
mod model;
mod render;
mod screen;

use super::client::ConnectArgs;
use super::guest_access::{catch_all_signals, exit_code_for};
use blixard_command::failure::Failure;
use std::process::ExitCode;

/// Runs until the user quits or a signal arrives. Only the first connection has to succeed.
pub(super) async fn run(at: &ConnectArgs) -> Result<ExitCode, Failure> {
    screen::check_terminal()?;
    let (nodes, options) = at.resolve(None).map_err(Failure::Context)?;
    let client = nodes.connect(&options).await.map_err(|error| Failure::Connect { error })?;
    let mut signals = catch_all_signals()?;
    let feed = feed::Feed::new();
    tokio::select! {
        biased;
        signal = signals.next() => Ok(exit_code_for(signal)),
        done = interact::run(&feed) => done.map(|()| ExitCode::SUCCESS),
        never = feed.run(client, &nodes, &options) => match never {},
    }
}
