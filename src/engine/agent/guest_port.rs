//! Connects to a server in a guest: over the network, which is faster, or else through the guest's agent.

use crate::Agent;
use crate::health::probe::GuestRoute;
use blixard_engine::local::GuestAccess;
use blixard_engine_hypervisor::Channel;
use blixard_engine_state::Vm;
use blixard_guest::session::{SessionSpec, dial_argv};
use bytes::Bytes;
use futures::future::select_ok;
use futures::{FutureExt, sink, stream};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::io::{CopyToBytes, SinkWriter, StreamReader};

/// After this long, a firewall in the guest may be dropping the packets.
const NETWORK_HEAD_START: Duration = Duration::from_secs(2);

pub enum GuestConnection {
    /// Another process can take it over.
    Direct(TcpStream),
    Dialed(Channel),
}

impl Agent {
    /// The VM must run on this node. The caller sets the deadline, and flushes what it writes.
    pub async fn connect(&self, vm: &Vm, port: u16) -> io::Result<GuestConnection> {
        let mut direct = self.connect_directly(vm, port).boxed();
        let dialed = self.dial(vm, port).boxed();
        match timeout(NETWORK_HEAD_START, &mut direct).await {
            Ok(Ok(connection)) => Ok(connection),
            Ok(Err(_)) => dialed.await,
            Err(_slow) => Ok(select_ok([direct, dialed]).await?.0),
        }
    }

    async fn connect_directly(&self, vm: &Vm, port: u16) -> io::Result<GuestConnection> {
        let route =
            GuestRoute::of(&self.0.host.services, false, &self.0.engine.state(), vm).map_err(io::Error::other)?;
        let stream = route.connect(port).await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
        stream.set_nodelay(true)?;
        Ok(GuestConnection::Direct(stream))
    }

    async fn dial(&self, vm: &Vm, port: u16) -> io::Result<GuestConnection> {
        if !vm.power.run.guest_ready {
            return Err(io::ErrorKind::NotConnected.into());
        }
        let spec = SessionSpec { argv: dial_argv(port, vm.ip), is_service: true, ..SessionSpec::default() };
        let guest = self.guest(vm.id).await.map_err(io::Error::other)?;
        let (command, lease) = guest.start_session(&spec).await.map_err(io::Error::other)?;
        // It closes this stream once it has connected.
        if !command.read_stderr(0).await.map_err(io::Error::other)?.is_empty() {
            return Err(io::ErrorKind::ConnectionRefused.into());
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
        Ok(GuestConnection::Dialed(Box::new(Box::pin(channel))))
    }
}
