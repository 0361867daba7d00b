//! Finds the real addresses and other DNS records of one guest's names.

use parking_lot::Mutex;
use rustix::rand::{GetRandomFlags, getrandom};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

pub(super) const DNS_PORT: u16 = 53;
/// The limit of DNS over UDP without extensions.
pub(super) const DATAGRAM_BYTES_MAX: usize = 512;
/// Long enough for a burst of connections, and shorter than any usual TTL, which getaddrinfo(3) does not reveal.
const CACHE_TIME: Duration = Duration::from_secs(5);
const CACHED_NAMES_MAX: usize = 256;
/// Each may occupy a thread.
const LOOKUPS_MAX: usize = 4;
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Each server gets a second chance, because a datagram may be lost.
const ROUNDS: usize = 2;

pub(super) struct Resolver {
    cache: Mutex<HashMap<String, (Instant, Vec<IpAddr>)>>,
    lookups: Arc<Semaphore>,
}

impl Resolver {
    pub(super) fn new() -> Resolver {
        Resolver { cache: Mutex::default(), lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)) }
    }

    /// Without servers, it uses the host's resolver. The caller sets the deadline.
    pub(super) async fn resolve(&self, name: &str, servers: &[SocketAddr]) -> io::Result<Vec<IpAddr>> {
        let turn = self.lookups.clone().acquire_owned().await;
        if let Some((_, addresses)) = self.cache.lock().get(name).filter(|(at, _)| at.elapsed() < CACHE_TIME) {
            return Ok(addresses.clone());
        }
        let addresses: Vec<IpAddr> = if servers.is_empty() {
            let name = name.to_owned();
            let lookup = tokio::task::spawn_blocking(move || {
                // The thread outlasts a connection that gives up.
                let _turn = turn;
                (name, 0).to_socket_addrs()
            });
            lookup.await??.map(|address| address.ip()).collect()
        } else {
            ask_for_addresses(name, servers).await?
        };
        let mut cache = self.cache.lock();
        if cache.len() >= CACHED_NAMES_MAX {
            cache.clear();
        }
        cache.insert(name.to_owned(), (Instant::now(), addresses.clone()));
        Ok(addresses)
    }

    /// Without servers, it asks those of the host. The caller sets the deadline.
    pub(super) async fn records(
        &self,
        name: &str,
        kind: TYPE,
        servers: &[SocketAddr],
    ) -> io::Result<Vec<RData<'static>>> {
        let _turn = self.lookups.acquire().await;
        let mut servers = servers.to_vec();
        if servers.is_empty() {
            servers = name_servers(&tokio::fs::read_to_string("/etc/resolv.conf").await?);
        }
        let mut failure = io::Error::other("the node has no DNS server");
        for server in servers.repeat(ROUNDS) {
            match ask(name, kind, server).await {
                Ok(records) => return Ok(records),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

/// One family is enough, because some servers never answer for the other.
async fn ask_for_addresses(name: &str, servers: &[SocketAddr]) -> io::Result<Vec<IpAddr>> {
    for server in servers.repeat(ROUNDS) {
        let (short, long) = tokio::join!(ask(name, TYPE::A, server), ask(name, TYPE::AAAA, server));
        let mut addresses = Vec::new();
        for data in short.into_iter().chain(long).flatten() {
            match data {
                RData::A(data) => addresses.push(Ipv4Addr::from_bits(data.address).into()),
                RData::AAAA(data) => addresses.push(Ipv6Addr::from_bits(data.address).into()),
                _ => {}
            }
        }
        if !addresses.is_empty() {
            return Ok(addresses);
        }
    }
    Err(io::Error::other("the node's upstream DNS servers gave no address"))
}

/// The servers in the text of resolv.conf(5).
fn name_servers(text: &str) -> Vec<SocketAddr> {
    let mut servers = Vec::new();
    for line in text.lines() {
        if let ["nameserver", address, ..] = *Vec::from_iter(line.split_whitespace())
            && let Ok(address) = address.parse()
        {
            servers.push(SocketAddr::new(address, DNS_PORT));
        }
    }
    servers
}

/// The records of this kind, also behind an alias. A name that does not exist has none.
async fn ask(name: &str, kind: TYPE, server: SocketAddr) -> io::Result<Vec<RData<'static>>> {
    let mut id = [0; 2];
    getrandom(&mut id, GetRandomFlags::empty())?;
    let mut query = Packet::new_query(u16::from_ne_bytes(id));
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(Name::new_unchecked(name), kind.into(), CLASS::IN.into(), false));
    let sent = query.build_bytes_vec().map_err(io::Error::other)?;
    let mut bytes = timeout(QUERY_TIMEOUT, exchange_over_udp(&sent, server)).await??;
    // A truncated reply may end within a record, so only its header is read.
    if header_buffer::has_flags(&bytes, PacketFlag::TRUNCATION).unwrap_or(false) {
        bytes = timeout(QUERY_TIMEOUT, exchange_over_tcp(&sent, server)).await??;
    }
    let reply =
        Packet::parse(&bytes).ok().filter(|reply| reply.id() == query.id()).ok_or(io::ErrorKind::InvalidData)?;
    if !matches!(reply.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("the node's DNS server answered {:?}", reply.rcode())));
    }
    let records = reply.answers.into_iter().filter(|record| record.rdata.type_code() == kind);
    Ok(records.map(|record| record.rdata.into_owned()).collect())
}

async fn exchange_over_udp(query: &[u8], server: SocketAddr) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut reply = Vec::with_capacity(DATAGRAM_BYTES_MAX);
    socket.recv_buf(&mut reply).await?;
    Ok(reply)
}

async fn exchange_over_tcp(query: &[u8], server: SocketAddr) -> io::Result<Vec<u8>> {
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&length.to_be_bytes()[..], query].concat()).await?;
    let mut reply = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut reply).await?;
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_servers_are_read_from_resolv_conf() {
        let text = "# nameserver 192.0.2.1\nsearch example\nnameserver\t192.0.2.2 # near\nnameserver 2001:db8::1\n";
        assert_eq!(name_servers(text), ["192.0.2.2:53", "[2001:db8::1]:53"].map(|text| text.parse().unwrap()));
    }
}
