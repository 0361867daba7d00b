//! A connection to a TCP server in the guest or to the tree's mount, which the host sees as a command.
//!
//! If it cannot be made, standard error says why. Otherwise that stream ends at once.

use super::offload::PipeEnd;
use crate::input::{Input, InputEnd};
use crate::output_buffer::GuestOutputBuffer;
use blixard_guest::session::TREE_SERVICE;
use rustix::net::{Shutdown, shutdown};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::net::unix::pipe;
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

/// Returns whether both directions have ended in order.
pub(super) async fn run(
    argv: Vec<String>,
    mut input: OwnedMutexGuard<Input>,
    [output, errors]: [Arc<GuestOutputBuffer>; 2],
) -> bool {
    let (to_server, from_server) = match connect(&argv).await {
        Ok((sender, receiver)) => (PipeEnd::new(sender, false), PipeEnd::new(receiver, false)),
        Err(error) => {
            errors.append(error.to_string().as_str().into());
            return false;
        }
    };
    input.pipe = Some(to_server);
    let mut input_end = input.end.subscribe();
    drop(input);
    errors.finish();
    // A server may answer and close without reading everything, so a failed write must not cut off its answer.
    let send = async {
        let is_complete = input_end.wait_for(Option::is_some).await.is_ok_and(|end| *end == Some(InputEnd::Complete));
        let _closed_already = shutdown(from_server.get()?, Shutdown::Write);
        Ok(is_complete)
    };
    matches!(tokio::try_join!(send, output.fill_from(&from_server, CancellationToken::new())), Ok((true, ())))
}

async fn connect(argv: &[String]) -> io::Result<(pipe::Sender, pipe::Receiver)> {
    let socket = match argv {
        [service, run] if service == TREE_SERVICE => crate::tree_mount::connect(run).await?,
        _ => {
            let addresses: Vec<SocketAddr> = argv.iter().filter_map(|address| address.parse().ok()).collect();
            let socket = TcpStream::connect(addresses.as_slice()).await?;
            socket.set_nodelay(true)?;
            OwnedFd::from(socket.into_std()?)
        }
    };
    Ok((pipe::Sender::from_owned_fd_unchecked(socket.try_clone()?)?, pipe::Receiver::from_owned_fd_unchecked(socket)?))
}
