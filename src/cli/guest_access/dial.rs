//! `blixard dial` and `blixard forward`.

use super::{Sink, find_host};
use crate::listen;
use blixard_client::Cluster;
use blixard_client::internal::Session;
use blixard_command::failure::Failure;
use blixard_command::output::log_to_stderr;
use clap::Args;
use futures::TryFutureExt;
use futures::future::try_join_all;
use rustix::net::sockopt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::os::fd::AsFd;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Args)]
pub struct DialArgs {
    /// The VM's name or number, with or without .blixard
    vm: String,
    /// A port on the guest's loopback or on its own address
    port: NonZeroU16,
}

#[derive(Debug, Clone, Args)]
pub struct Forward {
    /// The VM's name or number
    vm: String,
    /// Such as 8080:80. Every user who can reach the address gets through; default: 127.0.0.1. Port 0 picks a free one
    #[arg(required = true, value_name = "[[ADDRESS:]PORT:]GUESTPORT", value_parser = parse_ports)]
    ports: Vec<(SocketAddr, NonZeroU16)>,
}

/// A port alone is one of the loopback address.
pub(super) fn parse_local(text: &str) -> Result<SocketAddr, &'static str> {
    let address = text.parse().or_else(|_| text.parse().map(|port: u16| (Ipv4Addr::LOCALHOST, port).into()));
    address.map_err(|_| "expected a port, or an address and a port")
}

fn parse_ports(text: &str) -> Result<(SocketAddr, NonZeroU16), &'static str> {
    let (local, guest) = text.rsplit_once(':').unwrap_or((text, text));
    parse_local(local)
        .ok()
        .zip(guest.parse().ok())
        .ok_or("expected ports up to 65535, as in 80, 8080:80 or [::1]:8080:80")
}

impl DialArgs {
    pub(crate) async fn run(&self, client: &Cluster) -> Result<(), Failure> {
        let vm = find_host(client, &self.vm).await?.id.to_string();
        let session = Session::dial(client, &vm, &format!("port={}", self.port)).await?;
        let receive = async {
            Sink::new(io::stdout())?.copy_from(&session.out).await?;
            // This closes the output, which is how its reader learns of a half-close.
            let null = std::fs::File::create("/dev/null").map_err(Failure::Output)?;
            rustix::stdio::dup2_stdout(null).map_err(|errno| Failure::Output(errno.into()))
        };
        transfer(&session, tokio::io::stdin(), receive).await
    }
}

impl Forward {
    pub(crate) async fn run(&self, client: &Cluster) -> Result<(), Failure> {
        // Its name may pass to another VM.
        let vm = find_host(client, &self.vm).await?.id.to_string();
        let path = format!("vms/{vm}/dial");
        client
            .ninep()
            .open(&path, blixard_ninep::linux::open::READ_WRITE)
            .await
            .map_err(blixard_command::failure::at(&path))?;
        let serve = async |&(address, port): &(SocketAddr, NonZeroU16)| {
            serve_tcp(address, |socket| Self::serve(client, &vm, socket, port)).await
        };
        while_connected(client, try_join_all(self.ports.iter().map(serve))).await
    }

    async fn serve(client: &Cluster, vm: &str, mut socket: TcpStream, port: NonZeroU16) -> Result<(), Failure> {
        socket.set_nodelay(true).map_err(Failure::Input)?;
        let gone = until_gone(&socket).map_err(Failure::Input)?;
        let (input, output) = socket.split();
        let target = format!("port={port}");
        let served = tokio::select! {
            served = connect(client, vm, &target, input, output) => served,
            () = gone => Ok(()),
        };
        // A reset, so that the client does not take a cut stream for a whole one.
        served.inspect_err(|_| sockopt::set_socket_linger(&socket, Some(Duration::ZERO)).unwrap_or(()))
    }
}

/// A client that has closed its socket looks like one that waits for an answer, until it refuses a keepalive probe.
fn until_gone(socket: &TcpStream) -> io::Result<impl Future<Output = ()> + use<>> {
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    let watched = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    Ok(async move {
        let _reset = watched.ready(Interest::ERROR).await;
        // Its last data may still be on the way to the guest.
        tokio::time::sleep(KEEPALIVE_INTERVAL).await;
    })
}

pub(super) async fn serve_tcp<F: Future<Output = Result<(), Failure>>>(
    address: SocketAddr,
    serve: impl Fn(TcpStream) -> F,
) -> Result<(), String> {
    let failed = |error| format!("cannot listen on {address}: {error}");
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let place = listener.local_addr().map_err(failed)?;
    if !place.ip().to_canonical().is_loopback() {
        let danger = format!("anybody who can connect to {place} reaches the guest without a login");
        blixard_command::output::warn(format!("{danger}; 127.0.0.1 keeps that to this host"));
    }
    listen::serve(&place, async || listener.accept().await, |(socket, _)| serve(socket)).await
}

/// Runs a server that is useless without its node.
pub(super) async fn while_connected<T>(
    client: &Cluster,
    server: impl Future<Output = Result<T, String>>,
) -> Result<(), Failure> {
    log_to_stderr();
    tokio::select! {
        served = server => served.map(drop).map_err(Failure::GuestAccess),
        () = client.ninep().closed() => Err(Failure::GuestAccess("lost the connection to the node; run this again".to_owned())),
    }
}

/// Connects a local client to a target of `dial`.
pub(super) async fn connect(
    client: &Cluster,
    vm: &str,
    target: &str,
    input: impl AsyncRead + Unpin,
    output: impl AsyncWrite + Unpin,
) -> Result<(), Failure> {
    relay(&Session::dial(client, vm, target).await?, input, output).await
}

pub(super) async fn relay(
    session: &Session,
    input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> Result<(), Failure> {
    let gone = |error| Failure::GuestAccess(format!("cannot write to the local client: {error}"));
    let receive = async {
        loop {
            match &*session.out.read().await? {
                [] => return output.shutdown().await.map_err(gone),
                data => output.write_all(data).await.map_err(gone)?,
            }
        }
    };
    transfer(session, input, receive).await
}

async fn transfer(
    session: &Session,
    input: impl AsyncRead + Unpin,
    receive: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    match session.run(session.send_and_end(input).err_into(), receive).await? {
        ((), 0) => Ok(()),
        _ => Err(Failure::GuestAccess("the connection was reset in the guest".to_owned())),
    }
}
