//! Pipelines raw requests, and checks the replies of the server or the relay against flush(5) and clunk(5). The real
//! client cannot do this: it flushes a read before the clunk, and discards the replies to flushed requests.

use crate::cluster::{Cluster, Setup};
use crate::tree::{Outcome, ledger};
use crate::{random, trace};
use blixard_ninep::frame::FrameReader;
use blixard_ninep::linux::open::READ_WRITE;
use blixard_ninep::{Data, Dialect, List, MSIZE_MIN, NOFID, NONUNAME, NOTAG, Reply, Request, VERSION_L, print};
use blixard_text::Code;
use bytes::BytesMut;
use std::collections::BTreeMap;
use std::future::poll_fn;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;

const ROOT: u32 = 0;
const ECHO: u32 = 1;
const BLOCKED: u32 = 2;

pub async fn run(setup: Setup) {
    let (cluster, stream) = Cluster::start(setup).await;
    let mut session = Session { stream, input: FrameReader::default(), pending: BTreeMap::new(), faults: false };
    session.send(Request::Version { msize: MSIZE_MIN, version: VERSION_L }).await;
    session.receive_all().await;
    session.send(Request::Attach { fid: ROOT, afid: NOFID, uname: "", aname: "", n_uname: NONUNAME }).await;
    session.receive_all().await;
    cluster.start_faults();
    session.faults = setup.faults;
    for _ in 0..4 {
        session.round().await;
    }
    cluster.settle().await;
    session.faults = false;
    session.round().await;
    // The end of the connection must cancel this read.
    session.open(BLOCKED, "blocked").await;
    session.send(Request::Read { fid: BLOCKED, offset: 0, count: 8 }).await;
    cluster.finish(session).await;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pending {
    Read { id: u64 },
    Write { id: u64 },
    Flush { oldtag: u16 },
    Other { kind: u8 },
}

struct Session {
    stream: UnixStream,
    input: FrameReader,
    /// By tag. Each round numbers its requests from 0.
    pending: BTreeMap<u16, Pending>,
    faults: bool,
}

impl Session {
    async fn round(&mut self) {
        self.open(ECHO, "echo").await;
        self.open(BLOCKED, "blocked").await;
        for _ in 0..random::below(12) {
            let id = ledger().new_id();
            match random::below(5) {
                0 => self.send(Request::Read { fid: ECHO, offset: id, count: 8 }).await,
                1 => self.send(Request::Read { fid: BLOCKED, offset: id, count: 8 }).await,
                2 => self.send(Request::Write { fid: ECHO, offset: id, data: Data(&id.to_le_bytes()) }).await,
                _ => self.flush_recent().await,
            }
        }
        for fid in [ECHO, BLOCKED] {
            self.send(Request::Clunk { fid }).await;
            self.flush_recent().await;
        }
        self.receive_all().await;
    }

    async fn open(&mut self, fid: u32, name: &str) {
        let mut scratch = BytesMut::new();
        self.send(Request::Walk { fid: ROOT, newfid: fid, names: List::of(&[name], &mut scratch).unwrap() }).await;
        self.send(Request::Lopen { fid, flags: READ_WRITE }).await;
    }

    async fn flush_recent(&mut self) {
        self.send(Request::Flush { oldtag: (self.pending.len() - 1 - random::below(3)) as u16 }).await;
    }

    async fn send(&mut self, request: Request<'_>) {
        let tag = if matches!(request, Request::Version { .. }) { NOTAG } else { self.pending.len() as u16 };
        let pending = match request {
            Request::Read { offset, .. } => Pending::Read { id: offset },
            Request::Write { offset, .. } => Pending::Write { id: offset },
            Request::Flush { oldtag } => Pending::Flush { oldtag },
            _ => Pending::Other { kind: request.kind() },
        };
        self.pending.insert(tag, pending);
        trace(print::request(Dialect::L, tag, &request));
        let mut message = BytesMut::new();
        request.encode(Dialect::L, tag, &mut message).unwrap();
        self.stream.write_all(&message).await.unwrap();
        random::pause().await;
    }

    async fn receive_all(&mut self) {
        while !self.pending.is_empty() {
            let Some((header, body)) = self.input.message(MSIZE_MIN).unwrap() else {
                let count = poll_fn(|context| self.input.poll_fill(&mut self.stream, context)).await.unwrap();
                assert_ne!(count, 0, "the connection was closed");
                continue;
            };
            let body = body.to_vec();
            self.input.consume(header);
            self.check_reply(header.tag, Reply::decode(Dialect::L, header.kind, &body).unwrap());
        }
    }

    fn check_reply(&mut self, tag: u16, reply: Reply<'_>) {
        trace(print::reply(Dialect::L, tag, &reply));
        let request = self.pending.remove(&tag).expect("a request was answered twice, or after its Rflush");
        let is_error = |code: Code| reply == Reply::Lerror { ecode: code.errno().unsigned_abs() };
        match (request, reply) {
            (Pending::Flush { oldtag }, Reply::Flush {}) => self.check_flush(tag, oldtag),
            (Pending::Read { id }, Reply::Read { data }) => assert_eq!(data.0, id.to_le_bytes()),
            (Pending::Read { id }, _) if is_error(Code::Interrupted) => {
                assert!(!ledger().served_reads.contains(&id), "a clunk lost the data of read {id}");
                trace("clunk interrupted a read");
            }
            (Pending::Write { id }, Reply::Write { count: 8 }) => ledger().outcomes.push((id, Outcome::Acknowledged)),
            (Pending::Write { id }, Reply::Lerror { .. }) if self.faults => {
                let outcome = if is_error(Code::TimedOut) { Outcome::Unknown } else { Outcome::Refused };
                ledger().outcomes.push((id, outcome));
            }
            (Pending::Read { .. } | Pending::Other { .. }, Reply::Lerror { .. }) if self.faults => {}
            (Pending::Other { kind }, _) if reply.kind() == kind + 1 => {}
            _ => panic!("{request:?} was answered with {reply:?}"),
        }
    }

    fn check_flush(&mut self, tag: u16, oldtag: u16) {
        let overtook = self.pending.range(..tag).any(|(_, earlier)| *earlier == Pending::Flush { oldtag });
        assert!(!overtook, "the flushes of tag {oldtag} were answered out of order");
        match self.pending.remove(&oldtag) {
            None => trace("flush came after the reply"),
            Some(Pending::Read { id }) => {
                assert!(!ledger().served_reads.contains(&id), "a flush lost the data of read {id}");
                trace("flush cancelled a read");
            }
            Some(request) => panic!("an Rflush overtook the reply to {request:?}"),
        }
    }
}
