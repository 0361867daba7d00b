//! The 9P load generator for both servers. Messages are encoded in advance, and all connections run on one thread,
//! which leaves the other CPUs to the servers.

use blixard::ninep::{Dialect, NOFID, NOTAG, NumericId, Reply, Request};
use bytes::BytesMut;
use rustix::event::epoll;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// The maximum message size in bytes, which is diod's limit.
pub const MSIZE: u32 = 64 * 1024;

/// A sequence of requests, each sent after the response to the previous one, with the expected response types.
pub struct Operation {
    messages: Vec<Vec<u8>>,
    response_kinds: Vec<u8>,
}

impl Operation {
    pub fn new(tag: u16, requests: &[Request<'_>]) -> Operation {
        let messages = requests.iter().map(|r| encoded(tag, r)).collect();
        // The type of an R-message is that of its T-message plus one, except for errors.
        let response_kinds = requests.iter().map(|r| r.kind() + 1).collect();
        Operation { messages, response_kinds }
    }
}

fn encoded(tag: u16, request: &Request<'_>) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    request.encode(Dialect::L, tag, &mut bytes).unwrap();
    bytes.to_vec()
}

/// A received message: its type and body.
pub struct Response {
    kind: u8,
    body: Vec<u8>,
}

impl Response {
    pub fn reply(&self) -> Reply<'_> {
        Reply::decode(Dialect::L, self.kind, &self.body).unwrap()
    }
}

struct Slot {
    operation: Operation,
    step: usize,
    started: Instant,
}

/// An attached connection, with the root as fid 0.
pub struct Connection {
    stream: TcpStream,
    input: Vec<u8>,
    filled: usize,
    output: Vec<u8>,
    slots: Vec<Slot>,
}

impl Connection {
    pub fn attach(port: u16, aname: &str) -> Connection {
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_nodelay(true).unwrap();
        let (input, output) = (vec![0; 2 * MSIZE as usize], Vec::new());
        let mut connection = Connection { stream, input, filled: 0, output, slots: Vec::new() };
        connection.call_with_tag(NOTAG, &Request::Version { msize: MSIZE, version: "9P2000.L" });
        let n_uname = NumericId(0);
        connection.call(&Request::Attach { fid: 0, afid: NOFID, uname: "root", aname, n_uname });
        connection
    }

    /// Sends a request and waits for its response, which must not be an error.
    pub fn call(&mut self, request: &Request<'_>) -> Response {
        self.call_with_tag(1, request)
    }

    fn call_with_tag(&mut self, tag: u16, request: &Request<'_>) -> Response {
        self.stream.write_all(&encoded(tag, request)).unwrap();
        let mut header = [0; 7];
        self.stream.read_exact(&mut header).unwrap();
        let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
        let mut body = vec![0; length - 7];
        self.stream.read_exact(&mut body).unwrap();
        let response = Response { kind: header[4], body };
        assert_eq!(response.kind, request.kind() + 1, "{request:?}: {:?}", response.reply());
        response
    }

    /// Sets the operations that this connection runs concurrently.
    pub fn load(&mut self, operations: Vec<Operation>) {
        let started = Instant::now();
        self.slots = operations.into_iter().map(|operation| Slot { operation, step: 0, started }).collect();
    }

    /// Starts all operations.
    fn start(&mut self) {
        for slot in &mut self.slots {
            (slot.step, slot.started) = (0, Instant::now());
            self.output.extend_from_slice(&slot.operation.messages[0]);
        }
        self.send();
    }

    fn send(&mut self) {
        // Little data is ever in flight, so this does not block.
        self.stream.write_all(&self.output).unwrap();
        self.output.clear();
    }

    /// Processes the received responses and sends the next requests. Returns how many operations finished after `end`
    /// and were not restarted.
    fn advance(&mut self, end: Instant, latencies: &mut Vec<Duration>) -> usize {
        let count = match self.stream.read(&mut self.input[self.filled..]) {
            Ok(0) => panic!("the server closed the connection"),
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return 0,
            Err(error) => panic!("{error}"),
        };
        self.filled += count;
        let (mut at, mut ended, now) = (0, 0, Instant::now());
        while let Some(header) = self.input[at..self.filled].first_chunk::<7>() {
            let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
            if self.filled - at < length {
                break;
            }
            at += length;
            let (kind, tag) = (header[4], u16::from_le_bytes([header[5], header[6]]));
            let slot = &mut self.slots[usize::from(tag)];
            assert_eq!(kind, slot.operation.response_kinds[slot.step], "unexpected response type");
            slot.step += 1;
            if slot.step == slot.operation.messages.len() {
                latencies.push(now - slot.started);
                if now >= end {
                    ended += 1;
                    continue;
                }
                (slot.step, slot.started) = (0, now);
            }
            self.output.extend_from_slice(&slot.operation.messages[slot.step]);
        }
        self.input.copy_within(at..self.filled, 0);
        self.filled -= at;
        if !self.output.is_empty() {
            self.send();
        }
        ended
    }
}

/// All connections to one server.
pub struct Load {
    connections: Vec<Connection>,
    /// An epoll instance for the connections, or `None` if there is only one, which is read directly.
    ready: Option<std::os::fd::OwnedFd>,
}

impl Load {
    pub fn new(connections: Vec<Connection>) -> Load {
        let ready = (connections.len() > 1).then(|| {
            let ready = epoll::create(epoll::CreateFlags::empty()).unwrap();
            for (n, connection) in connections.iter().enumerate() {
                let data = epoll::EventData::new_u64(n as u64);
                epoll::add(&ready, &connection.stream, data, epoll::EventFlags::IN).unwrap();
            }
            ready
        });
        Load { connections, ready }
    }

    /// Repeats all operations for `time`. Returns the latency of each, and the total elapsed time.
    pub fn run(&mut self, time: Duration) -> (Vec<Duration>, Duration) {
        let started = Instant::now();
        let (end, mut latencies) = (started + time, Vec::with_capacity(1 << 16));
        let mut left: usize = self.connections.iter().map(|c| c.slots.len()).sum();
        for connection in &mut self.connections {
            connection.start();
        }
        let mut events = Vec::with_capacity(self.connections.len());
        while left > 0 {
            let Some(ready) = &self.ready else {
                left -= self.connections[0].advance(end, &mut latencies);
                continue;
            };
            events.clear();
            epoll::wait(ready, rustix::buffer::spare_capacity(&mut events), None).unwrap();
            for event in &events {
                left -= self.connections[event.data.u64() as usize].advance(end, &mut latencies);
            }
        }
        (latencies, started.elapsed())
    }
}
