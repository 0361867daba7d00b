//! The guest agent, `blixard-guest`: runs the host's commands as root in a guest. One thread serves all requests, and
//! the output buffers bound its memory use.
//!
//! No job outlives its connection to the host. Daemons started by an exec session do.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod account;
mod cloud_init;
mod command;
mod connection;
mod container;
mod disks;
mod file_system;
mod freeze;
mod fuse_driver;
mod input;
mod leader;
mod offload;
mod oom;
mod output_buffer;
mod port;
mod power;
mod random;
mod reader;
mod service;
mod session;
mod subprocess;
mod tree;
mod tree_mount;
mod usage;

use blixard_fs_ninep::serve_channel;
use blixard_guest::handshake;
use blixard_util::task::TaskKind;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use port::VirtioPort;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tree::GuestTree;

static PORT: TaskKind = TaskKind::new("guest-port");

/// How many times to scan for new channels. The scans span a few seconds.
const PORT_SCANS_MAX: u32 = 100;
const PORT_SCAN_INTERVAL: Duration = Duration::from_millis(50);

/// Serves the host until the guest shuts down.
pub fn run() -> ExitCode {
    if let Some(code) = leader::run_if_requested()
        .or_else(service::run_if_requested)
        .or_else(container::run_if_requested)
        .or_else(account::run_if_requested)
    {
        return code;
    }
    if std::env::args_os().nth(1).is_some_and(|argument| argument == blixard_guest::cloud_init::WAIT_ARGUMENT) {
        return cloud_init::run();
    }
    if container::image().is_some() {
        let _done_before = container::add_kernel_interfaces();
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let fatal_error = match runtime {
        Ok(runtime) => runtime.block_on(serve()),
        Err(error) => error,
    };
    // stderr is the console. If that write fails, there is nowhere else to report the error.
    let _ = writeln!(io::stderr(), "blixard-guest: {fatal_error}");
    ExitCode::FAILURE
}

/// Serves each channel in its own task. Returns the first fatal error.
async fn serve() -> io::Error {
    let (mut known, mut channels) = (BTreeSet::new(), FuturesUnordered::new());
    // The kernel names the ports one at a time after loading their driver, and sends no notification.
    for _ in 0..PORT_SCANS_MAX {
        let ports = match VirtioPort::open_new(&mut known) {
            Ok(ports) => ports,
            Err(error) => return error,
        };
        // Only one process can open a port, so an earlier agent is dead by now.
        if channels.is_empty() && !ports.is_empty() {
            freeze::thaw_leftovers();
            power::wake_on_console_input();
        }
        channels.extend(ports.into_iter().map(|port| PORT.spawn(serve_port(port))));
        tokio::select! {
            () = tokio::time::sleep(PORT_SCAN_INTERVAL) => {}
            Some(joined) = channels.next() => return joined.unwrap_or_else(io::Error::other),
        }
    }
    match channels.next().await {
        Some(joined) => joined.unwrap_or_else(io::Error::other),
        None => io::Error::other("no channel to the host was found"),
    }
}

/// Serves successive host connections on one port.
async fn serve_port(port: VirtioPort) -> io::Error {
    loop {
        let stream = match port.connected().await {
            Ok(stream) => stream,
            Err(error) => return error,
        };
        // If the host disconnects before the handshake, wait for the next connection.
        if let Ok(stream) = handshake::accept(stream).await {
            let tree = GuestTree::default();
            serve_channel(Arc::new(tree.clone()), stream).await;
            tree.shut_down().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_guest::client::GuestClient;
    use std::time::Duration;
    use tokio::io::{copy_bidirectional, duplex};
    use tokio::sync::Notify;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn a_hung_guest_is_detected() {
        let ((host, mut near), (mut far, guest)) = (duplex(1 << 16), duplex(1 << 16));
        let hang = Notify::new();
        let channel = async {
            tokio::select! {
                _ = copy_bidirectional(&mut near, &mut far) => {}
                () = hang.notified() => {}
            }
            std::future::pending::<()>().await
        };
        let server = async {
            let stream = handshake::accept(guest).await.unwrap();
            serve_channel(Arc::new(GuestTree::default()), stream).await;
        };
        let hour = Duration::from_secs(3_600);
        let client = async {
            let guest = GuestClient::connect(host, false).await.unwrap();
            timeout(hour, guest.wait_until_unresponsive()).await.unwrap_err();
            hang.notify_one();
            timeout(hour, guest.wait_until_unresponsive()).await.unwrap();
        };
        tokio::select! {
            () = client => {}
            () = channel => panic!("the channel closed"),
            () = server => panic!("the guest agent stopped"),
        }
    }
}
