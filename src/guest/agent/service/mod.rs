//! The services of the agent. Each runs in a process of its own, as the command of an exec session.
//!
//! A service that cannot start says why on standard error. One that has started closes it, unless it is a copy.

mod archive;
mod directory;
mod exportfs;
pub(crate) mod kept_shares;
pub(crate) mod leftovers;
mod share;
mod share_daemon;
mod share_mount;
mod systemd_order;

use blixard_guest::service::FORGET_SHARE_ARGUMENT;
use blixard_guest::session::{EXPORTFS_SERVICE, PACK_SERVICE, SHARE_SERVICE, UNPACK_SERVICE};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::fd::OwnedFd;
use std::process::ExitCode;
use tokio::net::unix::pipe;

pub(super) fn run_if_requested() -> Option<ExitCode> {
    let args = Vec::from_iter(std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned()));
    let served = match args.as_slice() {
        [name, path] if name == EXPORTFS_SERVICE => block_on(export(path)),
        [name, namespace @ ..] if name == SHARE_SERVICE => started()
            .and_then(|(input, output)| share::run(input.into(), output.into(), namespace.first().map(String::as_str))),
        [name, path, options @ ..] if name == PACK_SERVICE => archive::pack(path, !options.is_empty()),
        [service, path, name, keep] if service == UNPACK_SERVICE => archive::install(path, name, keep),
        [flag, key] if flag == share_daemon::FLAG => share_daemon::run(key),
        [verb, point] if verb == FORGET_SHARE_ARGUMENT => kept_shares::forget(point.as_ref()),
        [verb, name] if verb == systemd_order::AWAIT_ARGUMENT => block_on(systemd_order::await_share(name)),
        // boothook.sh has these two.
        [verb] if verb == "hold-services" => systemd_order::hold_services(),
        [verb] if verb == "end-commands" => leftovers::terminate_all(),
        _ => return None,
    };
    // The exit status reports the failure even if this write fails.
    let served = served.inspect_err(|error| drop(io::stderr().write_all(error.to_string().as_bytes())));
    Some(if served.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn block_on(service: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(service)
}

/// Reports the start, and takes the only descriptors of the other two streams.
fn started() -> io::Result<(OwnedFd, OwnedFd)> {
    let input = io::stdin().as_fd().try_clone_to_owned()?;
    let output = io::stdout().as_fd().try_clone_to_owned()?;
    let null = File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)?;
    rustix::stdio::dup2_stdout(&null)?;
    rustix::stdio::dup2_stderr(&null)?;
    Ok((input, output))
}

async fn export(path: &str) -> io::Result<()> {
    let server = exportfs::start(path).await?;
    let (input, output) = started()?;
    exportfs::relay(pipe::Receiver::from_owned_fd(input)?, pipe::Sender::from_owned_fd(output)?, server).await
}
