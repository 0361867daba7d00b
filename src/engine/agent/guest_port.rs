//! Connects to a server in a guest: over the network, which is faster, or else through the guest's agent.

use crate::Agent;
use crate::guest_route::GuestRoute;
use blixard_engine::local::GuestAccess;
use blixard_engine_hypervisor::{Channel, HypervisorError};
use blixard_engine_state::Vm;
use blixard_guest::client::{ClientError, GuestClient};
use blixard_guest::session::{SessionSpec, dial_argv};
use bytes::Bytes;
use futures::future::{Either, select};
use futures::{FutureExt, sink, stream};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::io::{CopyToBytes, SinkWriter, StreamReader};

/// After this long, a firewall in the guest may be dropping the packets.
pub(crate) const NETWORK_HEAD_START: Duration = Duration::from_secs(2);

pub enum GuestConnection {
    /// Another process can take it over.
    Direct(TcpStream),
    Dialed(Channel),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("nothing in the guest listens on the port")]
    Refused,
    #[error(transparent)]
    Agent(#[from] ClientError),
    #[error(transparent)]
    NoAgent(HypervisorError),
}

impl Agent {
    /// The VM must run on this node. The caller sets the deadline, and flushes what it writes.
    pub async fn connect(&self, vm: &Vm, port: u16) -> io::Result<GuestConnection> {
        let connected = connect_either_way(self.connect_directly(vm, port), self.dial(vm, port), NETWORK_HEAD_START);
        connected.await.map_err(|(_direct, dialed)| dialed)
    }

    async fn connect_directly(&self, vm: &Vm, port: u16) -> io::Result<GuestConnection> {
        let route =
            GuestRoute::of(&self.0.host.services, false, &self.0.engine.state(), vm).map_err(io::Error::other)?;
        let stream = route.connect(port).await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
        stream.set_nodelay(true)?;
        Ok(GuestConnection::Direct(stream))
    }

    async fn dial(&self, vm: &Vm, port: u16) -> io::Result<GuestConnection> {
        if !vm.power.is_guest_ready() {
            return Err(io::ErrorKind::NotConnected.into());
        }
        let guest = self.guest(vm.id).await.map_err(io::Error::other)?;
        let channel = dial(&guest, vm, port).await.map_err(io::Error::other)?;
        Ok(GuestConnection::Dialed(channel))
    }
}

/// Tries `direct` first, and `dialed` once that has failed or has had its head start. Fails with both their errors.
pub(crate) async fn connect_either_way<T: Send, E: Send, F: Send>(
    direct: impl Future<Output = Result<T, E>> + Send,
    dialed: impl Future<Output = Result<T, F>> + Send,
    head_start: Duration,
) -> Result<T, (E, F)> {
    let mut direct = direct.boxed();
    let first = match timeout(head_start, &mut direct).await {
        Ok(outcome) => Either::Left((outcome, dialed.boxed())),
        Err(_slow) => select(direct, dialed.boxed()).await,
    };
    match first {
        Either::Left((Ok(connection), _)) | Either::Right((Ok(connection), _)) => Ok(connection),
        Either::Left((Err(direct), dialed)) => dialed.await.map_err(|dialed| (direct, dialed)),
        Either::Right((Err(dialed), direct)) => direct.await.map_err(|direct| (direct, dialed)),
    }
}

/// Connects from inside the guest, to its loopback or else to its own address.
pub(crate) async fn dial(guest: &GuestClient, vm: &Vm, port: u16) -> Result<Channel, DialError> {
    let spec = SessionSpec { argv: dial_argv(port, vm.ip), is_service: true, ..SessionSpec::default() };
    let (command, lease) = guest.start_session(&spec).await?;
    // It closes this stream once it has connected.
    if !command.read_stderr(0).await?.is_empty() {
        return Err(DialError::Refused);
    }
    let command = Arc::new(command);
    let output = stream::try_unfold((command.clone(), lease, 0), |(command, lease, offset)| async move {
        let data = command.read_stdout(offset).await.map_err(io::Error::other)?;
        let next = (command, lease, offset + data.len() as u64);
        io::Result::Ok((!data.is_empty()).then_some((data, next)))
    });
    let input = sink::unfold((command, 0), |(command, offset), data: Bytes| async move {
        command.write_stdin(offset, &data).await.map_err(io::Error::other)?;
        io::Result::Ok((command, offset + data.len() as u64))
    });
    let channel = tokio::io::join(StreamReader::new(output), SinkWriter::new(CopyToBytes::new(input)));
    Ok(Box::new(Box::pin(channel)))
}
