//! A guest's DNS server. It asks other servers only about listed names, so no query can carry data elsewhere.

use super::dialer::in_time;
use super::guest::{Guest, NOT_LISTED};
use super::resolver::DATAGRAM_BYTES_MAX;
use crate::protocol::Question;
use crate::proxy::HANDSHAKE_TIMEOUT;
use crate::socket::Socket;
use blixard_text::host::{self, CLUSTER_DOMAIN};
use blixard_util::address::{STAND_IN_V4, STAND_IN_V6};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, OPCODE, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

/// A query that waits for another server must not hold up the rest.
const QUERIES_MAX: usize = 32;
/// From RFC 6335.
const SERVICE_BYTES_MAX: usize = 15;
const HEADER_BYTES: usize = 12;
/// A guest that loses its rules must not keep a stand-in address.
const TTL_SECONDS: u32 = 0;

type Found = Result<Vec<RData<'static>>, RCODE>;

/// It depends only on the name, so it stays valid after a fork, a migration or a restart.
pub(super) fn stand_in(name: &str, is_ipv4: bool) -> IpAddr {
    let hash = xxh3_64(name.as_bytes());
    if !is_ipv4 {
        return Ipv6Addr::from_bits(STAND_IN_V6.0.to_bits() | u128::from(hash)).into();
    }
    let (network, prefix) = STAND_IN_V4;
    Ipv4Addr::from_bits(network.to_bits() | u32::try_from(hash >> (32 + prefix)).unwrap_or_default()).into()
}

pub(super) async fn serve_udp(guest: Arc<Guest>, socket: Arc<UdpSocket>) {
    let mut answers = FuturesUnordered::new();
    loop {
        let mut query = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        tokio::select! {
            Some(()) = answers.next() => {}
            received = socket.recv_buf_from(&mut query), if answers.len() < QUERIES_MAX => {
                if let Ok((_, client)) = received {
                    answers.push(answer_datagram(&guest, &socket, query, client));
                }
            }
        }
    }
}

async fn answer_datagram(guest: &Guest, socket: &UdpSocket, query: Vec<u8>, client: SocketAddr) {
    if let Some(reply) = answer(guest, query, client.is_ipv4(), DATAGRAM_BYTES_MAX).await {
        let _lost = socket.send_to(&reply, client).await;
    }
}

/// Answers only for these VMs, whose traffic needs no gateway. The guest repeats other queries until a daemon is back.
pub(super) async fn serve_without_daemon(vm_addresses: &BTreeMap<String, IpAddr>, socket: &UdpSocket) {
    loop {
        let mut query = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        if let Ok((_, client)) = socket.recv_buf_from(&mut query).await
            && let Some(reply) = answer_from(vm_addresses, query)
        {
            let _lost = socket.send_to(&reply, client).await;
        }
    }
}

fn answer_from(vm_addresses: &BTreeMap<String, IpAddr>, mut bytes: Vec<u8>) -> Option<Vec<u8>> {
    let (query, asked) = parse(&mut bytes)?;
    let name = host::normalize(&asked)?;
    let address = vm_addresses.get(host::below(&name, CLUSTER_DOMAIN)?)?;
    let records = records_of(*address, query.questions.first()?.qtype);
    reply(query, Ok(records), DATAGRAM_BYTES_MAX)
}

pub(super) async fn serve_tcp(guest: &Guest, mut client: Socket, is_ipv4: bool) -> io::Result<()> {
    while let Ok(Ok(length)) = timeout(HANDSHAKE_TIMEOUT, client.read_u16()).await {
        let mut query = vec![0; length.into()];
        timeout(HANDSHAKE_TIMEOUT, client.read_exact(&mut query)).await??;
        let reply = answer(guest, query, is_ipv4, u16::MAX.into()).await.ok_or(io::ErrorKind::InvalidData)?;
        let length = u16::try_from(reply.len()).map_err(io::Error::other)?;
        client.write_all(&[&length.to_be_bytes()[..], &reply].concat()).await?;
    }
    client.shutdown().await
}

async fn answer(guest: &Guest, mut bytes: Vec<u8>, is_ipv4: bool, bytes_max: usize) -> Option<Vec<u8>> {
    let (query, asked) = parse(&mut bytes)?;
    let kind = query.questions.first()?.qtype;
    let found = look_up(guest, &asked, kind, is_ipv4).await?;
    reply(query, found, bytes_max)
}

/// The error is the code of the reply. None means no reply, so that the guest asks again.
async fn look_up(guest: &Guest, asked: &str, kind: QTYPE, is_ipv4: bool) -> Option<Found> {
    let name = host::normalize(asked).unwrap_or_default();
    if let Some(vm) = host::below(&name, CLUSTER_DOMAIN) {
        let address: Option<IpAddr> =
            guest.ask(Question::Address { guest: guest.id.clone(), vm: vm.to_owned() }).await.ok()?;
        return Some(address.map(|address| records_of(address, kind)).ok_or(RCODE::NameError));
    }
    let policy = guest.policy();
    let is_listed = policy.lists(&name);
    let is_service = kind == QTYPE::TYPE(TYPE::SRV) && host_of_service(&name).is_some_and(|host| policy.lists(host));
    if let QTYPE::TYPE(kind @ (TYPE::SRV | TYPE::TXT)) = kind
        && (is_listed || is_service)
    {
        // The targets of a service are names, which need rules of their own.
        let records = in_time(guest.resolver.records(&name, kind, &policy.resolvers)).await;
        return Some(records.map_err(|error| {
            guest.fail(&name, format!("cannot resolve it: {error}"));
            RCODE::ServerFailure
        }));
    }
    if is_listed {
        return Some(Ok(records_of(stand_in(&name, is_ipv4), kind)));
    }
    // One lookup asks for both families, and many programs look up the names of addresses.
    let ignored = [if is_ipv4 { TYPE::AAAA } else { TYPE::A }, TYPE::PTR].map(QTYPE::from);
    if let Some(host) = host_of_service(&name).filter(|host| !policy.lists(host)) {
        guest.deny(host, NOT_LISTED);
    } else if !asked.is_empty() && !ignored.contains(&kind) {
        guest.deny(asked.to_lowercase(), NOT_LISTED);
    }
    Some(Err(RCODE::NameError))
}

/// HOST in `_SERVICE._tcp.HOST`.
fn host_of_service(name: &str) -> Option<&str> {
    let (service, rest) = name.strip_prefix('_')?.split_once('.')?;
    rest.strip_prefix("_tcp.").filter(|_| service.len() <= SERVICE_BYTES_MAX)
}

fn records_of(address: IpAddr, kind: QTYPE) -> Vec<RData<'static>> {
    match (address, kind) {
        (IpAddr::V4(address), QTYPE::TYPE(TYPE::A)) => vec![RData::A(address.into())],
        (IpAddr::V6(address), QTYPE::TYPE(TYPE::AAAA)) => vec![RData::AAAA(address.into())],
        _ => Vec::new(),
    }
}

/// A query with one question, and the name in that.
fn parse(bytes: &mut [u8]) -> Option<(Packet<'_>, String)> {
    let [_, _, _, _, 0, 1, record_counts @ ..] = bytes.first_chunk_mut::<HEADER_BYTES>()? else { return None };
    // No record is needed, so none is parsed.
    record_counts.fill(0);
    let query = Packet::parse(bytes).ok()?;
    if query.has_flags(PacketFlag::RESPONSE) || query.opcode() != OPCODE::StandardQuery {
        return None;
    }
    let name = Vec::from_iter(query.questions.first()?.qname.as_bytes().map(String::from_utf8_lossy)).join(".");
    Some((query, name))
}

fn reply(mut query: Packet<'_>, found: Found, bytes_max: usize) -> Option<Vec<u8>> {
    let question = query.questions.pop()?;
    let mut reply = Packet::new_reply(query.id());
    reply.set_flags(PacketFlag::RECURSION_DESIRED | PacketFlag::RECURSION_AVAILABLE);
    match found {
        Ok(records) => {
            for data in records {
                reply.answers.push(ResourceRecord::new(question.qname.clone(), CLASS::IN, TTL_SECONDS, data));
            }
        }
        Err(code) => *reply.rcode_mut() = code,
    }
    reply.questions.push(question);
    let whole = reply.build_bytes_vec_compressed().ok()?;
    if whole.len() <= bytes_max {
        return Some(whole);
    }
    // The guest asks again over TCP.
    reply.answers.clear();
    reply.set_flags(PacketFlag::TRUNCATION);
    reply.build_bytes_vec_compressed().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::egress::policy::Policy;
    use crate::egress::verifier::client_config;
    use proptest::prelude::*;
    use simple_dns::Name;
    use simple_dns::rdata::SRV;
    use tokio::net::TcpListener;

    const QUERY: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x01a\x07example\0\0\x01\0\x01";

    #[test]
    fn a_name_has_an_address_of_one_family() {
        for (found, answers, code) in [
            (Ok(records_of(stand_in("a.example", true), TYPE::A.into())), 1, RCODE::NoError),
            (Ok(records_of(stand_in("a.example", false), TYPE::A.into())), 0, RCODE::NoError),
            (Err(RCODE::NameError), 0, RCODE::NameError),
        ] {
            let bytes = reply(parse(&mut QUERY.to_vec()).unwrap().0, found, DATAGRAM_BYTES_MAX).unwrap();
            let packet = Packet::parse(&bytes).unwrap();
            assert_eq!((packet.id(), packet.answers.len(), packet.rcode()), (0x1234, answers, code));
        }
    }

    /// Has more SRV records than fit in a datagram. Lists the names that it is asked about.
    async fn serve_upstream(udp: UdpSocket, tcp: TcpListener, names: &mut Vec<String>) {
        let mut respond = |mut bytes: Vec<u8>, bytes_max| {
            let (query, name) = parse(&mut bytes).unwrap();
            names.push(name);
            let target = Name::new_unchecked("shard.example");
            let records = (0..40).map(|port| RData::SRV(SRV { priority: 0, weight: 0, port, target: target.clone() }));
            reply(query, Ok(records.collect()), bytes_max).unwrap()
        };
        loop {
            let mut query = Vec::with_capacity(DATAGRAM_BYTES_MAX);
            let (_, client) = udp.recv_buf_from(&mut query).await.unwrap();
            udp.send_to(&respond(query, DATAGRAM_BYTES_MAX), client).await.unwrap();
            let (mut stream, _) = tcp.accept().await.unwrap();
            let mut query = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut query).await.unwrap();
            let whole = respond(query, usize::MAX);
            stream.write_u16(whole.len().try_into().unwrap()).await.unwrap();
            stream.write_all(&whole).await.unwrap();
        }
    }

    /// The reply's code, its number of records, and whether it is truncated.
    async fn ask(guest: &Guest, name: &str, kind: TYPE, bytes_max: usize) -> (RCODE, usize, bool) {
        let mut query = Packet::new_query(1);
        query.questions.push(simple_dns::Question::new(
            Name::new_unchecked(name),
            kind.into(),
            CLASS::IN.into(),
            false,
        ));
        let bytes = answer(guest, query.build_bytes_vec().unwrap(), true, bytes_max).await.unwrap();
        let reply = Packet::parse(&bytes).unwrap();
        (reply.rcode(), reply.answers.len(), reply.has_flags(PacketFlag::TRUNCATION))
    }

    #[tokio::test]
    async fn only_the_services_of_a_listed_name_are_looked_up_and_long_answers_use_tcp() {
        let (udp, tcp) = loop {
            let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
                break (udp, tcp);
            }
        };
        let hosts = vec!["db.example".parse().unwrap()];
        let policy = Policy { hosts, resolvers: vec![tcp.local_addr().unwrap()], ..Policy::default() };
        let tls = client_config(rustls::RootCertStore::empty()).unwrap();
        let guest = Guest::new("jobs/1".to_owned(), policy, Arc::default(), tls);
        let asking = async {
            for name in
                ["_a._tcp.leak.example", "leak._a._tcp.db.example", "_a._tcp.leak.db.example", "leak.db.example"]
            {
                for kind in [TYPE::SRV, TYPE::TXT] {
                    assert_eq!(ask(&guest, name, kind, usize::MAX).await, (RCODE::NameError, 0, false));
                }
            }
            let service = "_mongodb._tcp.db.example";
            assert_eq!(ask(&guest, service, TYPE::SRV, DATAGRAM_BYTES_MAX).await, (RCODE::NoError, 0, true));
            assert_eq!(ask(&guest, service, TYPE::SRV, usize::MAX).await, (RCODE::NoError, 40, false));
        };
        let mut names = Vec::new();
        tokio::select! {
            () = serve_upstream(udp, tcp, &mut names) => {}
            () = asking => {}
        }
        assert_eq!(names, ["_mongodb._tcp.db.example"; 4]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]
        #[test]
        fn fuzzed_queries_get_a_small_reply_or_none(
            edits in prop::collection::vec((0..QUERY.len(), prop_oneof![any::<u8>(), 0..30_u8, Just(0xc0)]), 0..5),
            length in 0..80_usize,
        ) {
            let mut bytes = QUERY.to_vec();
            edits.into_iter().for_each(|(at, byte)| bytes[at] = byte);
            bytes.resize(length, 0);
            if let Some((query, name)) = parse(&mut bytes) {
                let found = Ok(records_of(stand_in(&name, true), TYPE::A.into()));
                prop_assert!(reply(query, found, usize::MAX).unwrap_or_default().len() <= DATAGRAM_BYTES_MAX);
            }
        }
    }
}
