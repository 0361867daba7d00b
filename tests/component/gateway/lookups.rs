//! A guest's lookups of other VMs while the daemon is away.

use super::fixture::{Cluster, Gateway};
use blixard::gateway::egress::policy::Policy;
use blixard::gateway::protocol::Order;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use tokio::net::{TcpListener, UdpSocket};

const DATABASE: [u8; 4] = [10, 42, 7, 7];

/// Asks for the IPv4 address of `NAME.blixard`.
async fn ask(guest: &UdpSocket, gateway: SocketAddr, id: u8, name: &str) {
    let header = [0, id, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, name.len().try_into().unwrap()];
    let query = [&header, name.as_bytes(), b"\x07blixard\0\0\x01\0\x01"].concat();
    guest.send_to(&query, gateway).await.unwrap();
}

#[tokio::test]
async fn the_vms_in_its_rules_resolve_until_the_next_daemon_takes_the_port() {
    let cluster = Cluster::new();
    let (gateway, daemon) = Gateway::start(&cluster).await;
    let (tcp, udp) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let (tcp_port, udp_port) = (tcp.local_addr().unwrap(), udp.local_addr().unwrap());
    let policy = Policy { vm_addresses: [("db".to_owned(), DATABASE.into())].into(), ..Policy::default() };
    let order = Order::Serve { guest: "vms/1".to_owned(), policy: Box::new(policy) };
    daemon.link.call::<()>(&order, &[tcp.as_fd(), udp.as_fd()]).await.unwrap();
    drop((tcp, udp));
    daemon.end().await;
    // The gateway closes this port when it has noticed.
    while TcpListener::bind(tcp_port).await.is_err() {
        tokio::task::yield_now().await;
    }

    let (guest, mut reply) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), Vec::with_capacity(512));
    ask(&guest, udp_port, 1, "other").await;
    ask(&guest, udp_port, 2, "DB").await;
    guest.recv_buf(&mut reply).await.unwrap();
    assert!(reply.starts_with(&[0, 2]) && reply.ends_with(&DATABASE), "{reply:?}");

    let _next = gateway.adopt(&cluster).await;
    UdpSocket::bind(udp_port).await.unwrap();
}
