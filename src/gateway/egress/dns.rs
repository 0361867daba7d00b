//! A guest's DNS server. It passes no query on, so none can carry data out.

use super::guest::{Guest, NOT_LISTED};
use crate::protocol::Question;
use crate::proxy::HANDSHAKE_TIMEOUT;
use crate::socket::Socket;
use blixard_text::host::{self, CLUSTER_DOMAIN};
use blixard_util::address::{STAND_IN_V4, STAND_IN_V6};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, OPCODE, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

pub(super) const PORT: u16 = 53;
const QUERY_BYTES_MAX: usize = 512;
const HEADER_BYTES: usize = 12;
/// A guest that loses its rules must not keep a stand-in address.
const TTL_SECONDS: u32 = 0;

/// It depends only on the name, so it stays valid after a fork, a migration or a restart.
pub(super) fn stand_in(name: &str, is_ipv4: bool) -> IpAddr {
    let hash = xxh3_64(name.as_bytes());
    if !is_ipv4 {
        return Ipv6Addr::from_bits(STAND_IN_V6.0.to_bits() | u128::from(hash)).into();
    }
    let (network, prefix) = STAND_IN_V4;
    Ipv4Addr::from_bits(network.to_bits() | u32::try_from(hash >> (32 + prefix)).unwrap_or_default()).into()
}

pub(super) async fn serve_udp(guest: Arc<Guest>, socket: UdpSocket) {
    loop {
        let mut query = Vec::with_capacity(QUERY_BYTES_MAX);
        if let Ok((_, client)) = socket.recv_buf_from(&mut query).await
            && let Some(reply) = answer(&guest, query, client.is_ipv4()).await
        {
            let _lost = socket.send_to(&reply, client).await;
        }
    }
}

pub(super) async fn serve_tcp(guest: &Guest, mut client: Socket, is_ipv4: bool) -> io::Result<()> {
    while let Ok(Ok(length)) = timeout(HANDSHAKE_TIMEOUT, client.read_u16()).await {
        let mut query = vec![0; length.into()];
        timeout(HANDSHAKE_TIMEOUT, client.read_exact(&mut query)).await??;
        let reply = answer(guest, query, is_ipv4).await.ok_or(io::ErrorKind::InvalidData)?;
        let length = u16::try_from(reply.len()).map_err(io::Error::other)?;
        client.write_all(&[&length.to_be_bytes()[..], &reply].concat()).await?;
    }
    client.shutdown().await
}

async fn answer(guest: &Guest, mut bytes: Vec<u8>, is_ipv4: bool) -> Option<Vec<u8>> {
    let (query, asked) = parse(&mut bytes)?;
    let name = host::normalize(&asked).unwrap_or_default();
    if let Some(vm) = host::below(&name, CLUSTER_DOMAIN) {
        return reply(query, guest.ask(Question::Address { guest: guest.id.clone(), vm: vm.to_owned() }).await.ok()?);
    }
    if guest.policy().hosts.iter().any(|host| host.matches_name(&name)) {
        return reply(query, Some(stand_in(&name, is_ipv4)));
    }
    // One lookup asks for both families, and many programs look up the names of addresses.
    let ignored = [if is_ipv4 { TYPE::AAAA } else { TYPE::A }, TYPE::PTR].map(QTYPE::from);
    if !asked.is_empty() && !ignored.contains(&query.questions.first()?.qtype) {
        guest.deny(asked.to_lowercase(), NOT_LISTED);
    }
    reply(query, None)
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

fn reply(mut query: Packet<'_>, address: Option<IpAddr>) -> Option<Vec<u8>> {
    let question = query.questions.pop()?;
    let mut reply = Packet::new_reply(query.id());
    reply.set_flags(PacketFlag::RECURSION_DESIRED | PacketFlag::RECURSION_AVAILABLE);
    let data = match (address, question.qtype) {
        (Some(IpAddr::V4(address)), QTYPE::TYPE(TYPE::A)) => Some(RData::A(address.into())),
        (Some(IpAddr::V6(address)), QTYPE::TYPE(TYPE::AAAA)) => Some(RData::AAAA(address.into())),
        _ => None,
    };
    if address.is_none() {
        *reply.rcode_mut() = RCODE::NameError;
    }
    reply.answers.extend(data.map(|data| ResourceRecord::new(question.qname.clone(), CLASS::IN, TTL_SECONDS, data)));
    reply.questions.push(question);
    reply.build_bytes_vec_compressed().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const QUERY: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x01a\x07example\0\0\x01\0\x01";

    #[test]
    fn a_name_has_an_address_of_one_family() {
        for (address, answers, code) in [
            (Some(stand_in("a.example", true)), 1, RCODE::NoError),
            (Some(stand_in("a.example", false)), 0, RCODE::NoError),
            (None, 0, RCODE::NameError),
        ] {
            let bytes = reply(parse(&mut QUERY.to_vec()).unwrap().0, address).unwrap();
            let packet = Packet::parse(&bytes).unwrap();
            assert_eq!((packet.id(), packet.answers.len(), packet.rcode()), (0x1234, answers, code));
        }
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
                prop_assert!(reply(query, Some(stand_in(&name, true))).unwrap_or_default().len() <= QUERY_BYTES_MAX);
            }
        }
    }
}
