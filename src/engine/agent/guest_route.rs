//! Connects to a guest over the host's network.

use blixard_engine_host::ServiceMode;
use blixard_engine_state::{State, Vm};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use tokio::net::{TcpSocket, TcpStream};

#[derive(Debug, thiserror::Error)]
pub(crate) enum RouteError {
    /// Only this one is the guest's fault.
    #[error("{0}")]
    NoAnswer(ErrorKind),
    #[error("cannot open a socket on {device}: {error}")]
    NoSocket { device: String, error: io::Error },
    #[error("cannot connect through {device}: {error}")]
    Device { device: String, error: io::Error },
}

/// The way from this host to a guest's ports: to its leased address, from a socket that is bound to its pool's
/// bridge, so that no route can lead elsewhere.
pub(crate) struct GuestRoute {
    device: String,
    address: IpAddr,
}

impl GuestRoute {
    /// Fails with the reason if the host cannot reach the guest.
    pub(crate) fn of(mode: &ServiceMode, on_loopback: bool, state: &State, vm: &Vm) -> Result<Self, &'static str> {
        let (pool, address) = state.ipam.pool(vm.spec.pool()).zip(vm.ip).ok_or("the VM has no address")?;
        let device = match mode {
            ServiceMode::Bridged(_) if pool.gateway().is_none() => {
                return Err("the host has no address in a pool without a gateway; use exec: or agent");
            }
            ServiceMode::Bridged(options) => {
                pool.settings().bridge().map_or_else(|| options.names.bridge(pool.id()), str::to_owned)
            }
            ServiceMode::UserMode => {
                return Err("the host cannot reach a guest with user-mode networking; use exec: or agent");
            }
            ServiceMode::Off if on_loopback => "lo".to_owned(),
            ServiceMode::Off => return Err("a simulated VM has no guest to connect to"),
        };
        Ok(GuestRoute { device, address })
    }

    pub(crate) async fn connect(&self, port: u16) -> Result<TcpStream, RouteError> {
        let no_socket = |error| RouteError::NoSocket { device: self.device.clone(), error };
        let socket = if self.address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
        let socket = socket.map_err(no_socket)?;
        socket.bind_device(Some(self.device.as_bytes())).map_err(no_socket)?;
        socket.connect(SocketAddr::new(self.address, port)).await.map_err(|error| match error.kind() {
            ErrorKind::ConnectionRefused
            | ErrorKind::ConnectionReset
            | ErrorKind::HostUnreachable
            | ErrorKind::TimedOut => RouteError::NoAnswer(error.kind()),
            _ => RouteError::Device { device: self.device.clone(), error },
        })
    }
}
