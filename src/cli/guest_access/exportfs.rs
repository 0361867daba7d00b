//! `blixard exportfs`. Each client gets its own 9P server in the guest, and only bytes pass here.

use super::dial::{connect, while_connected};
use crate::listen::{serve_private, socket_path};
use blixard_client::Cluster;
use blixard_client::internal::{Session, attribute};
use blixard_command::failure::Failure;
use clap::Args;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// A Tversion for the version "export", which is as long as the shortest real one. This command echoes it, so a guest
/// cannot make its files pass for a node's tree.
const PROBE: [u8; 19] = *b"\x13\0\0\0\x64\xff\xff\0\x20\0\0\x06\0export";
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Args)]
pub struct Exportfs {
    /// The directory, which is served with the rights of the guest's root
    #[arg(value_name = "VM:DIRECTORY", value_parser = parse_source)]
    source: (String, String),
    /// The socket to create, for 'mount -t blixard' or another 9P2000.L client; only you and root can connect to it
    #[arg(long, value_name = "unix!PATH", value_parser = socket_path)]
    listen: PathBuf,
}

fn parse_source(text: &str) -> Result<(String, String), &'static str> {
    let (vm, directory) = text.split_once(':').ok_or("expected VM:DIRECTORY, as in web:/srv")?;
    Ok((vm.to_owned(), if directory.is_empty() { "." } else { directory }.to_owned()))
}

impl Exportfs {
    pub(crate) async fn run(&self, client: &Cluster) -> Result<(), Failure> {
        let (vm, directory) = &self.source;
        let vm = &client.vm(vm).view().await?.id.to_string();
        let target = attribute("dir", directory);
        // A client could report only an errno.
        Session::dial(client, vm, &target).await?;
        while_connected(client, serve_private(&self.listen, |socket| serve(client, vm, &target, socket))).await
    }
}

async fn serve(client: &Cluster, vm: &str, target: &str, mut socket: UnixStream) -> Result<(), Failure> {
    let mut start = [0; PROBE.len()];
    socket.read_exact(&mut start).await.map_err(Failure::Input)?;
    if start == PROBE {
        return socket.write_all(&PROBE).await.map_err(Failure::Output);
    }
    let (input, output) = socket.split();
    connect(client, vm, target, AsyncReadExt::chain(start.as_slice(), input), output).await
}

/// Whether `blixard exportfs` listens on the socket.
pub(crate) fn is_export(path: &Path) -> io::Result<bool> {
    let mut socket = std::os::unix::net::UnixStream::connect(path)?;
    socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
    socket.write_all(&PROBE)?;
    // The size and the type.
    let mut reply = [0; 5];
    socket.read_exact(&mut reply).map(|()| PROBE.starts_with(&reply))
}
