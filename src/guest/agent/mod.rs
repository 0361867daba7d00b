//! `blixard-guest`: runs the host's commands in a guest, as root of it. One thread; its memory is bounded by what it keeps of outputs.
//!
//! No job outlives its conversation. Daemons that an exec session started do.

mod cloud_init;
mod command;
mod leader;
mod output_buffer;
mod port;
mod power;
mod session;
mod tree;

use super::handshake;
use crate::fs::ninep::serve_alone;
use port::Port;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tree::GuestTree;

/// So often it is looked for channels, over some seconds.
const LOOKS_MAX: u32 = 100;
/// The pause between two looks.
const LOOKS_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// Serves the host until the guest ends.
pub fn run() -> ExitCode {
    if let Some(code) = leader::run_if_requested() {
        return code;
    }
    if std::env::args_os().nth(1).is_some_and(|argument| argument == super::cloud_init::WAIT_ARGUMENT) {
        return cloud_init::run();
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let failed = match runtime {
        Ok(runtime) => runtime.block_on(serve()),
        Err(error) => error,
    };
    // On the console; if that can't be written, there is nobody to tell.
    let _ = writeln!(io::stderr(), "blixard-guest: {failed}");
    ExitCode::FAILURE
}

/// Each channel by itself. Returns what made it impossible to go on.
async fn serve() -> io::Error {
    let (mut known, mut channels) = (BTreeSet::new(), JoinSet::new());
    // The kernel gives them their names one by one, after it has loaded their driver, and tells nobody.
    for _ in 0..LOOKS_MAX {
        let ports = match Port::others(&mut known) {
            Ok(ports) => ports,
            Err(error) => return error,
        };
        ports.into_iter().for_each(|port| drop(channels.spawn(converse(port))));
        tokio::select! {
            () = tokio::time::sleep(LOOKS_AGAIN_AFTER) => {}
            Some(ended) = channels.join_next() => return ended.unwrap_or_else(io::Error::other),
        }
    }
    match channels.join_next().await {
        Some(ended) => ended.unwrap_or_else(io::Error::other),
        None => io::Error::other("there is no channel to the host"),
    }
}

/// One conversation after the other.
async fn converse(port: Port) -> io::Error {
    loop {
        let stream = match port.connected().await {
            Ok(stream) => stream,
            Err(error) => return error,
        };
        // A host that goes before it has greeted is followed by the next.
        if let Ok(stream) = handshake::be_greeted(stream).await {
            let tree = GuestTree::default();
            serve_alone(Arc::new(tree.clone()), stream).await;
            tree.end();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guest::client::Guest;
    use std::time::Duration;
    use tokio::io::{copy_bidirectional, duplex};
    use tokio::sync::Notify;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn one_that_hangs_is_noticed() {
        let ((host, mut near), (mut far, guest)) = (duplex(1 << 16), duplex(1 << 16));
        let hangs = Notify::new();
        let channel = async {
            tokio::select! {
                _ = copy_bidirectional(&mut near, &mut far) => {}
                () = hangs.notified() => {}
            }
            std::future::pending::<()>().await
        };
        let serves = async {
            let stream = handshake::be_greeted(guest).await.unwrap();
            serve_alone(Arc::new(GuestTree::default()), stream).await;
        };
        let hour = Duration::from_secs(3_600);
        let asks = async {
            let guest = Guest::meet(host, false).await.unwrap();
            timeout(hour, guest.fell_silent()).await.unwrap_err();
            hangs.notify_one();
            timeout(hour, guest.fell_silent()).await.unwrap();
        };
        tokio::select! {
            () = asks => {}
            () = channel => panic!("the channel has ended"),
            () = serves => panic!("the guest has ended"),
        }
    }
}
