//! `blixard console`.

use super::dial::parse_local;
use super::screen_modes::ScreenModes;
use super::terminal::RawMode;
use super::{Sink, catch_all_signals, code_of, exit_code_for};
use blixard_client::Cluster;
use blixard_client::view::VmState;
use blixard_command::failure::{Failure, at};
use blixard_command::progress::with_spinner;
use blixard_ninep::client::ClientFile;
use blixard_ninep::linux::open;
use blixard_text::Code;
use clap::Args;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::process::ExitCode;
use tokio::io::{AsyncReadExt, Stdin};

/// Ctrl-].
const DETACH_KEY: u8 = 0x1d;
/// The size of one read of standard input, in bytes.
const INPUT_BYTES: usize = 4096;

/// The arguments of `blixard console`.
#[derive(Debug, Clone, Args)]
pub struct Console {
    /// The VM's name or number
    vm: String,
    /// Serve its display to VNC viewers instead. Every user who can reach the address gets in; default: a free port of
    /// 127.0.0.1
    #[arg(long, value_name = "[ADDRESS:]PORT", num_args = 0..=1, require_equals = true, default_missing_value = "0")]
    #[arg(value_parser = parse_local)]
    vnc: Option<SocketAddr>,
}

/// Connects the terminal to the serial console until the user detaches or the VM stops.
pub async fn console(client: &Cluster, Console { vm, vnc }: &Console) -> Result<ExitCode, Failure> {
    let started = async { client.vm(vm).until(|status| status.state != VmState::Starting).await };
    let status = with_spinner(&format!("{vm}: starting"), started).await?;
    if let Some(address) = vnc {
        // Its name may pass to another VM.
        let path = format!("vms/{}/vnc", status.id);
        return super::vnc::serve(client, &path, *address).await.map(|()| ExitCode::SUCCESS);
    }
    let console = OpenConsole::open(client, &format!("vms/{vm}"), vm).await?;
    let (mut signals, mut stdin) = (catch_all_signals()?, tokio::io::stdin());
    tokio::select! {
        ended = console.attach(&mut stdin) => ended.map(|_how| ExitCode::SUCCESS),
        signal = signals.next() => Ok(exit_code_for(signal)),
    }
}

/// The console of a running VM.
pub struct OpenConsole {
    file: ClientFile,
    path: String,
    /// What messages call the VM.
    vm: String,
}

impl OpenConsole {
    pub(crate) async fn open(client: &Cluster, directory: &str, vm: &str) -> Result<OpenConsole, Failure> {
        let path = format!("{directory}/console");
        let file = client.ninep().open(&path, open::READ_WRITE).await.map_err(at(&path))?;
        // The first use subscribes to the output, and fails if the VM is not running.
        file.write(0, b"").await.map_err(at(&path))?;
        Ok(OpenConsole { file, path, vm: vm.to_owned() })
    }

    /// Relays between the terminal and the console, and returns how that ended. The caller must catch signals.
    pub(crate) async fn attach(&self, stdin: &mut Stdin) -> Result<String, Failure> {
        let OpenConsole { file, path, vm } = self;
        let raw_mode = RawMode::enter()?;
        let is_terminal = raw_mode.is_some();
        if is_terminal {
            notify(&format!("connected to the console of {vm}; press Ctrl-] to detach, or Enter for a prompt"));
        }
        let ending = tokio::select! {
            stopped = print_output(file, path) => stopped.map(|()| format!("{vm} has stopped"))?,
            detached = send_keys(stdin, file, path, is_terminal) => detached.map(|()| format!("detached from {vm}"))?,
        };
        if is_terminal {
            notify(&format!("{ending}; this terminal is back on the host"));
        }
        Ok(ending)
    }
}

/// Prints a line of its own in raw mode.
fn notify(message: &str) {
    // The console is usable without standard error.
    let _ = io::stderr().write_all(format!("\r\nblixard: {message}\r\n").as_bytes());
}

/// Returns when the VM has stopped. It restores the terminal's modes then, and when it is cancelled.
async fn print_output(file: &ClientFile, path: &str) -> Result<(), Failure> {
    let mut stdout = Sink::new(io::stdout())?;
    let mut modes = ScreenModes::default();
    loop {
        let data = file.read(0).await.map_err(at(path))?;
        if data.is_empty() {
            return Ok(());
        }
        modes.observe(&data);
        stdout.write(&data).await?;
    }
}

/// Returns when the user detaches. After the end of piped input, the output is still followed.
async fn send_keys(stdin: &mut Stdin, file: &ClientFile, path: &str, is_terminal: bool) -> Result<(), Failure> {
    let mut keys = Vec::with_capacity(INPUT_BYTES);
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
