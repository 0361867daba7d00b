//! TCP port reservation, for servers that must be given their port before they start.

/// Reserves a port on 127.0.0.1 until this process exits.
///
/// The socket stays bound, so the kernel assigns the port to nobody else. It never listens, so a server that sets
/// SO_REUSEADDR can still bind the port by number (socket(7)).
pub fn reserve_port() -> u16 {
    let socket = Box::leak(Box::new(tokio::net::TcpSocket::new_v4().unwrap()));
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket.local_addr().unwrap().port()
}
