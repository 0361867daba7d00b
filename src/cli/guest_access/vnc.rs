//! `blixard console --vnc`: connects each local viewer to `vms/ID/vnc`.

use super::dial::{serve_tcp, while_connected};
use blixard_client::Cluster;
use blixard_command::failure::{Failure, at, explained};
use blixard_ninep::linux::open;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A viewer sends only small messages.
const INPUT_BYTES_MAX: usize = 4 << 10;

pub(super) async fn serve(client: &Cluster, path: &str, address: SocketAddr) -> Result<(), Failure> {
    // The server's greeting shows that the user may connect.
    client.ninep().open(path, open::READ_WRITE).await.map_err(at(path))?.read(0).await.map_err(at(path))?;
    while_connected(client, serve_tcp(address, |socket| explained(client, relay(client, path, socket)))).await
}

async fn relay(client: &Cluster, path: &str, mut socket: TcpStream) -> Result<(), Failure> {
    let file = client.ninep().open(path, open::READ_WRITE).await.map_err(at(path))?;
    socket.set_nodelay(true).map_err(Failure::Input)?;
    let (mut input, mut output) = socket.split();
    let send = async {
        let mut data = Vec::with_capacity(INPUT_BYTES_MAX);
        while let Ok(1..) = input.read_buf(&mut data).await {
            file.write(0, &data).await.map_err(at(path))?;
            data.clear();
        }
        Ok(())
    };
    let receive = async {
        while let data @ [_, ..] = &*file.read(0).await.map_err(at(path))? {
            // The last keys of a viewer that has gone may still be on their way.
            let _gone = output.write_all(data).await;
        }
        Ok(())
    };
    tokio::select! {
        ended = send => ended,
        ended = receive => ended,
    }
}
