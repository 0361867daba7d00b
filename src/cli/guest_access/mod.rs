//! The commands that reach into a guest.

mod console;
mod copy;
#[cfg(target_os = "linux")]
mod cpu;
mod dial;
mod download;
mod exec;
mod exportfs;
mod into_guest;
mod inventory;
pub(crate) mod paths;
mod screen_modes;
#[cfg(target_os = "linux")]
pub(crate) mod share;
mod ssh;
mod ssh_line;
mod terminal;
mod upload;
mod vnc;

pub(super) use console::{Console, OpenConsole, console};
pub(super) use copy::{Cp, copy};
pub(super) use dial::{DialArgs, Forward};
pub(super) use exec::{Exec, exec};
pub(super) use exportfs::Exportfs;
pub(super) use inventory::Inventory;
pub(super) use ssh::{Ssh, SshConfig};
#[cfg(target_os = "linux")]
pub(super) use {cpu::Cpu, exportfs::is_export, share::Share, share::holder};

use blixard_client::internal::SessionFile;
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use blixard_ninep::client::ClientError;
use blixard_text::Code;
use blixard_util::signals::ShutdownSignals;
use std::io;
use std::os::fd::AsFd;
use std::process::ExitCode;
use tokio::io::AsyncWriteExt;
use tokio::signal::unix::SignalKind;

/// The end of the host names of VMs.
const DOMAIN: &str = ".blixard";

/// The signals, other than SIGINT, that would end this process before it has cleaned up.
const FATAL_SIGNALS: [SignalKind; 6] = [
    SignalKind::terminate(),
    SignalKind::hangup(),
    SignalKind::quit(),
    SignalKind::alarm(),
    SignalKind::user_defined1(),
    SignalKind::user_defined2(),
];

/// Catches SIGINT and [`FATAL_SIGNALS`] from now on.
pub(super) fn catch_all_signals() -> Result<ShutdownSignals, Failure> {
    ShutdownSignals::listen_to(FATAL_SIGNALS.into_iter().chain([SignalKind::interrupt()])).map_err(Failure::Runtime)
}

/// The exit status that a shell reports for a process that a signal ended.
pub(super) fn exit_code_for(signal: SignalKind) -> ExitCode {
    ExitCode::from(u8::try_from(128 + signal.as_raw_value()).unwrap_or(u8::MAX))
}

/// The VM with this host name, name or number.
async fn find_host(client: &Cluster, host: &str) -> Result<view::Vm, Failure> {
    if let Some(name) = host.strip_suffix(DOMAIN).filter(|name| !name.is_empty())
        && let Some(vm) = client.vm(name).find().await?
    {
        return Ok(vm);
    }
    Ok(client.vm(host).view().await?)
}

/// The errno with which the server refused a request.
fn code_of(error: &ClientError) -> Option<Code> {
    match error {
        ClientError::Refused { errno } | ClientError::Explained { errno, .. } => Code::from_errno(*errno),
        _ => None,
    }
}

/// An unbuffered output file. Writes run on another thread, so a slow reader does not delay signals.
pub(crate) struct Sink(tokio::fs::File);

impl Sink {
    pub(crate) fn new(stream: impl AsFd) -> Result<Sink, Failure> {
        let descriptor = stream.as_fd().try_clone_to_owned().map_err(Failure::Output)?;
        Ok(Sink(std::fs::File::from(descriptor).into()))
    }

    pub(crate) async fn copy_from(mut self, source: &SessionFile) -> Result<(), Failure> {
        loop {
            let data = source.read().await?;
            if data.is_empty() {
                return Ok(());
            }
            self.write(&data).await?;
        }
    }

    pub(crate) async fn write(&mut self, data: &[u8]) -> Result<(), Failure> {
        let written = async {
            self.0.write_all(data).await?;
            self.0.flush().await
        };
        written.await.map_err(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::PipeClosed,
            _ => Failure::Output(error),
        })
    }
}
