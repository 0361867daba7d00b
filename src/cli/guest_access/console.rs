//! `blixard console`.

use super::terminal::RawMode;
use super::{Sink, catch_all_signals, code_of, exit_code_for, vm_directory};
use crate::cli::failure::{Failure, at};
use crate::ninep::client::{Client, ClientFile};
use crate::ninep::linux::open;
use crate::text::Code;
use clap::Args;
use std::io::{self, Write};
use std::process::ExitCode;
use tokio::io::AsyncReadExt;

/// Ctrl-].
const DETACH_KEY: u8 = 0x1d;
/// The size of one read of standard input, in bytes.
const INPUT_BYTES: usize = 4096;

/// The arguments of `blixard console`.
#[derive(Debug, Clone, Args)]
pub struct Console {
    /// The VM's name or number
    vm: String,
}

/// Connects the terminal to the serial console until the user detaches or the VM stops.
pub async fn console(client: &Client, Console { vm }: &Console) -> Result<ExitCode, Failure> {
    let path = format!("{}/console", vm_directory(client, vm).await?);
    let file = client.open(&path, open::READ_WRITE).await.map_err(at(&path))?;
    // The first use subscribes to the output, and fails if the VM is not running.
    file.write(0, b"").await.map_err(at(&path))?;

    let mut signals = catch_all_signals()?;
    let raw_mode = RawMode::enter()?;
    let is_terminal = raw_mode.is_some();
    if is_terminal {
        notify(&format!("connected to the console of {vm}; press Ctrl-] to detach, or Enter for a prompt"));
    }
    let ending = tokio::select! {
        stopped = print_output(&file, &path) => stopped.map(|()| format!("{vm} has stopped"))?,
        detached = send_keys(&file, &path, is_terminal) => detached.map(|()| format!("detached from {vm}"))?,
        signal = signals.next() => return Ok(exit_code_for(signal)),
    };
    if is_terminal {
        notify(&format!("{ending}; this terminal is back on the host"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints a line of its own in raw mode.
fn notify(message: &str) {
    // The console is usable without standard error.
    let _ = io::stderr().write_all(format!("\r\nblixard: {message}\r\n").as_bytes());
}

/// Returns when the VM has stopped.
async fn print_output(file: &ClientFile, path: &str) -> Result<(), Failure> {
    let mut stdout = Sink::new(io::stdout())?;
    loop {
        let data = file.read(0).await.map_err(at(path))?;
        if data.is_empty() {
            return Ok(());
        }
        stdout.write(&data).await?;
    }
}

/// Returns when the user detaches. After the end of piped input, the output is still followed.
async fn send_keys(file: &ClientFile, path: &str, is_terminal: bool) -> Result<(), Failure> {
    let (mut stdin, mut keys) = (tokio::io::stdin(), Vec::with_capacity(INPUT_BYTES));
    while stdin.read_buf(&mut keys).await.map_err(Failure::Input)? > 0 {
        let detach_at = keys.iter().position(|key| is_terminal && *key == DETACH_KEY);
        keys.truncate(detach_at.unwrap_or(keys.len()));
        let written = if keys.is_empty() { Ok(()) } else { file.write(0, &keys).await };
        match written.map_err(|error| (code_of(&error), error)) {
            _ if detach_at.is_some() => return Ok(()),
            // The VM has stopped, which the reader reports after the last output.
            Ok(()) | Err((Some(Code::Busy), _)) => {}
            Err((Some(Code::Again), _)) if is_terminal => {
                notify("the guest is not reading its console; input was lost")
            }
            Err((_, error)) => return Err(at(path)(error)),
        }
        keys.clear();
    }
    if is_terminal { Ok(()) } else { std::future::pending().await }
}
