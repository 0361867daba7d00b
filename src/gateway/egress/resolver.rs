//! Finds the real addresses of one guest's names.

use parking_lot::Mutex;
use rustix::rand::{GetRandomFlags, getrandom};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, TYPE};
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Long enough for a burst of connections, and shorter than any usual TTL, which getaddrinfo(3) does not reveal.
const CACHE_TIME: Duration = Duration::from_secs(5);
const CACHED_NAMES_MAX: usize = 256;
/// Each may occupy a thread.
const LOOKUPS_MAX: usize = 4;
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit of DNS over UDP without extensions.
const REPLY_BYTES_MAX: usize = 512;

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
            ask_in_turn(name, servers).await?
        };
        let mut cache = self.cache.lock();
        if cache.len() >= CACHED_NAMES_MAX {
            cache.clear();
        }
        cache.insert(name.to_owned(), (Instant::now(), addresses.clone()));
        Ok(addresses)
    }
}

/// Each server gets a second chance, because a datagram may be lost.
async fn ask_in_turn(name: &str, servers: &[SocketAddr]) -> io::Result<Vec<IpAddr>> {
    for server in servers.repeat(2) {
        let (short, long) = tokio::join!(ask(name, TYPE::A, server), ask(name, TYPE::AAAA, server));
        let addresses = [short.unwrap_or_default(), long.unwrap_or_default()].concat();
        if !addresses.is_empty() {
            return Ok(addresses);
        }
    }
    Err(io::Error::other("the node's upstream DNS servers gave no address"))
}

async fn ask(name: &str, kind: TYPE, server: SocketAddr) -> io::Result<Vec<IpAddr>> {
    let mut id = [0; 2];
    getrandom(&mut id, GetRandomFlags::empty())?;
    let mut query = Packet::new_query(u16::from_ne_bytes(id));
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(Name::new_unchecked(name), kind.into(), CLASS::IN.into(), false));
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
    socket.connect(server).await?;
    socket.send(&query.build_bytes_vec().map_err(io::Error::other)?).await?;
    let mut bytes = Vec::with_capacity(REPLY_BYTES_MAX);
    timeout(QUERY_TIMEOUT, socket.recv_buf(&mut bytes)).await??;
    let reply =
        Packet::parse(&bytes).ok().filter(|reply| reply.id() == query.id()).ok_or(io::ErrorKind::InvalidData)?;
    let addresses = reply.answers.iter().filter_map(|record| match &record.rdata {
        RData::A(data) => Some(Ipv4Addr::from_bits(data.address).into()),
        RData::AAAA(data) => Some(Ipv6Addr::from_bits(data.address).into()),
        _ => None,
    });
    Ok(addresses.collect())
}
