//! Many 9P clients and misbehaving clients on one node: their memory cost and their effect on others.

use super::fixture::{Node, simulated};
use crate::support::skip;
use crate::support::wait::{TEST_TIMEOUT, wait_for};
use blixard::ninep::{Dialect, Header, List, NOFID, NONUNAME, NOTAG, Reply, Request, linux::open};
use bytes::BytesMut;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

const KIB: u64 = 1024;
/// The memory budget per connection.
const CONNECTION_BYTES_MAX: u64 = 64 * KIB;
/// The memory budget per fid.
const FID_BYTES_MAX: u64 = 4 * KIB;
/// Memory that the allocator may retain after everything is closed.
const SLACK_BYTES: u64 = 16 * 1024 * KIB;

const STATUS: &[&str] = &["vms", "1", "status"];
const EVENTS: &[&str] = &["vms", "1", "events"];

/// A raw 9P client. Fid 0 is the root.
struct Client(UnixStream);

impl Client {
    fn attach(node: &Node) -> Client {
        let stream = UnixStream::connect(node.data().join("sock")).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let mut client = Client(stream);
        client.rpc(NOTAG, &Request::Version { msize: 128 * 1024, version: "9P2000.L" });
        client.rpc(0, &Request::Attach { fid: 0, afid: NOFID, uname: "", aname: "", n_uname: NONUNAME });
        client
    }

    fn send(&mut self, tag: u16, request: &Request<'_>) {
        self.0.write_all(&encoded(tag, request)).unwrap();
    }

    /// The type, tag and body of the next reply.
    fn receive(&mut self) -> (u8, u16, Vec<u8>) {
        let mut header = [0; 7];
        self.0.read_exact(&mut header).unwrap();
        let header = Header::decode(&header).unwrap();
        let mut body = vec![0; header.size as usize - 7];
        self.0.read_exact(&mut body).unwrap();
        (header.kind, header.tag, body)
    }

    fn rpc(&mut self, tag: u16, request: &Request<'_>) -> Vec<u8> {
        self.send(tag, request);
        let (kind, reply_tag, body) = self.receive();
        assert_eq!(
            (kind, reply_tag),
            (request.kind() + 1, tag),
            "{request:?}: {:?}",
            Reply::decode(Dialect::L, kind, &body)
        );
        body
    }

    /// Pipelines a batch and asserts that every request succeeds.
    fn rpc_batch(&mut self, batch: &Batch) {
        self.0.write_all(&batch.bytes).unwrap();
        for _ in 0..batch.count {
            let (kind, _, body) = self.receive();
            assert_eq!(kind, batch.kind + 1, "{:?}", Reply::decode(Dialect::L, kind, &body));
        }
    }

    fn walk(&mut self, fid: u32, path: &[&str]) {
        let scratch = &mut BytesMut::new();
        self.rpc(1, &Request::Walk { fid: 0, newfid: fid, names: List::of(path, scratch).unwrap() });
    }

    fn open(&mut self, fid: u32, path: &[&str]) {
        self.walk(fid, path);
        self.rpc(1, &Request::Lopen { fid, flags: open::READ_ONLY });
    }

    /// A typical access: walk, open, read, clunk.
    fn read_status(&mut self) {
        self.open(99_999, STATUS);
        let text = self.rpc(1, &Request::Read { fid: 99_999, offset: 0, count: 4096 });
        assert!(text.len() > 100);
        self.rpc(1, &Request::Clunk { fid: 99_999 });
    }
}

/// Pipelined requests of one type. On a loaded host, a million round trips would take ten minutes.
#[derive(Default)]
struct Batch {
    bytes: BytesMut,
    kind: u8,
    count: u16,
}

impl Batch {
    fn add(&mut self, request: &Request<'_>) {
        request.encode(Dialect::L, self.count, &mut self.bytes).unwrap();
        (self.kind, self.count) = (request.kind(), self.count + 1);
    }
}

fn encoded(tag: u16, request: &Request<'_>) -> BytesMut {
    let mut bytes = BytesMut::new();
    request.encode(Dialect::L, tag, &mut bytes).unwrap();
    bytes
}

/// A node with one VM, and a client that has read its status.
fn node_with_vm() -> (Node, Client) {
    let node = simulated();
    node.new_vm("image=tiny memory=64M").unwrap();
    // The history database opens in the background, and its memory is not the clients'.
    assert!(node.shell("sh", "exec 3<>history/query; echo select 1 >&3; cat <&3").status.success());
    let mut client = Client::attach(&node);
    client.read_status();
    (node, client)
}

/// Raises this process's descriptor limit for `connections`. The node raises its own from the usual 1024.
fn raise_descriptor_limit(connections: u64) -> bool {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = Some(connections + 100);
    maximum.is_none_or(|m| m > connections + 100) && setrlimit(Resource::Nofile, Rlimit { current, maximum }).is_ok()
}

mod soak {
    use super::*;

    const CONNECTIONS: u64 = 1_000;
    const FIDS: u32 = 100;

    fn measure_round(node: &Node) -> (u64, u64) {
        let before = node.resident_bytes();
        let mut all: Vec<Client> = (0..CONNECTIONS).map(|_| Client::attach(node)).collect();
        let connected = node.resident_bytes();
        let (mut walks, mut opens) = (Batch::default(), Batch::default());
        for newfid in 1..=FIDS {
            walks.add(&Request::Walk { fid: 0, newfid, names: List::of(STATUS, &mut BytesMut::new()).unwrap() });
        }
        (1..=FIDS).step_by(2).for_each(|fid| opens.add(&Request::Lopen { fid, flags: open::READ_ONLY }));
        for client in &mut all {
            client.rpc_batch(&walks);
            client.rpc_batch(&opens);
        }
        for client in &mut all {
            client.read_status();
        }
        (connected.saturating_sub(before), node.resident_bytes().saturating_sub(connected))
    }

    #[test]
    fn a_thousand_connections_with_a_hundred_fids_each() {
        let (node, mut client) = node_with_vm();
        if skip::unless(raise_descriptor_limit(CONNECTIONS), "the descriptor limit is too low") {
            return;
        }
        let descriptors = node.descriptors();
        let (connections, fids) = measure_round(&node);
        let each = (connections / CONNECTIONS, fids / CONNECTIONS / u64::from(FIDS));
        eprintln!("{} bytes per connection, {} bytes per fid", each.0, each.1);
        assert!(each.0 < CONNECTION_BYTES_MAX && each.1 < FID_BYTES_MAX, "{each:?} bytes per connection and per fid");
        client.read_status();
        // The allocator returns few small allocations to the kernel and keeps several per-thread heaps, which later
        // rounds reuse. Total growth must stay below the cost of one round, so a leak of a sixth per round fails.
        const ROUNDS: u32 = 6;
        let resident_when_idle = || {
            wait_for("all connections to close", || node.descriptors() <= descriptors);
            node.resident_bytes()
        };
        let first = resident_when_idle();
        let later = (0..ROUNDS).fold(first, |_, _| {
            measure_round(&node);
            resident_when_idle()
        });
        assert!(
            later < first + connections + fids,
            "{later} bytes after {ROUNDS} more rounds, {first} after the first"
        );
        client.read_status();
    }
}

mod slow {
    use super::*;

    #[test]
    fn ten_thousand_fids_and_a_thousand_blocked_reads() {
        const FIDS: u32 = 10_000;
        const READS: u16 = 1_000;
        let (node, mut others) = node_with_vm();
        let resident = node.resident_bytes();
        let mut client = Client::attach(&node);
        (1..=FIDS)
            .for_each(|fid| if fid > u32::from(READS) { client.walk(fid, STATUS) } else { client.open(fid, EVENTS) });
        for tag in 1..=READS {
            let fid = tag.into();
            // Past events are returned at once. The next read blocks.
            client.rpc(tag, &Request::Read { fid, offset: 0, count: 4096 });
            client.send(tag, &Request::Read { fid, offset: 0, count: 4096 });
        }
        // The reply shows that the server has received the reads.
        client.rpc(READS + 1, &Request::Statfs { fid: 0 });
        others.read_status();
        let each = node.resident_bytes().saturating_sub(resident) / u64::from(FIDS);
        eprintln!("{each} bytes per fid");
        assert!(each < FID_BYTES_MAX, "{each} bytes per fid");

        // A third of the reads are flushed, a third lose their fid, and a third get an event.
        for tag in 1..=READS / 3 {
            client.rpc(READS + 1, &Request::Flush { oldtag: tag });
        }
        for tag in READS / 3 + 1..=READS / 3 * 2 {
            client.send(READS + 1, &Request::Clunk { fid: tag.into() });
            let mut replies = [client.receive(), client.receive()].map(|(kind, reply_tag, _)| (kind, reply_tag));
            replies.sort_unstable();
            assert_eq!(replies, [(7, tag), (121, READS + 1)]);
        }
        node.write("vms/1/ctl", "start\n").unwrap();
        let mut completed: Vec<u16> = (READS / 3 * 2..READS)
            .map(|_| client.receive())
            .map(|(kind, tag, body)| {
                assert_eq!((kind, String::from_utf8_lossy(&body).contains("starting")), (117, true));
                tag
            })
            .collect();
        completed.sort_unstable();
        assert_eq!(completed, (READS / 3 * 2 + 1..=READS).collect::<Vec<_>>());
        drop(client);
        wait_for("the memory to be released", || node.resident_bytes() < resident + SLACK_BYTES);
        others.read_status();
    }

    const README_READ: Request<'_> = Request::Read { fid: 1, offset: 0, count: 65_536 };

    /// A client that sends requests without reading replies, until the server stops reading.
    fn non_reading_client(node: &Node) -> Client {
        let mut client = Client::attach(node);
        client.open(1, &["README"]);
        client.0.set_write_timeout(Some(Duration::from_millis(300))).unwrap();
        let many = encoded(1, &README_READ).repeat(1_000);
        while client.0.write_all(&many).is_ok() {}
        client
    }

    #[test]
    fn stalled_and_trickling_clients_do_not_block_others() {
        let (node, mut client) = node_with_vm();
        let resident = node.resident_bytes();
        let (mut stalled, mut trickling) = (non_reading_client(&node), Client::attach(&node));

        // Another client is served wherever the trickling client's message breaks off.
        let statfs = Request::Statfs { fid: 0 };
        for byte in encoded(1, &statfs) {
            trickling.0.write_all(&[byte]).unwrap();
            (0..100).for_each(|_| client.read_status());
        }
        // The server applies backpressure instead of buffering replies. The allocator grows in steps of several MiB.
        let grown = node.resident_bytes().saturating_sub(resident);
        assert!(grown < 16 * 1024 * KIB, "memory grew by {grown} bytes");

        // Both slow clients get their replies.
        assert_eq!(trickling.receive().0, statfs.kind() + 1);
        assert_eq!(stalled.receive().0, README_READ.kind() + 1);
    }
}
