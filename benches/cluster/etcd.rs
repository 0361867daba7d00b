//! The etcd contender: three members from Debian's package on the same hosts, and clients that use its native protocol
//! (gRPC over persistent HTTP/2 connections).

use crate::lab::{Lab, wait_for};
use crate::load::{CLIENTS_PER_CONNECTION, Client, Contender, Task, in_namespace};
use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use http::{HeaderMap, Request};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use tokio::net::TcpStream;

pub const VALUE_BYTES: usize = 200;
/// The client port and the peer port.
const PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// The HTTP/2 flow-control window, larger than any response.
const WINDOW_BYTES: u32 = 1 << 20;

pub struct Etcd {
    namespaces: Vec<String>,
    dirs: Vec<PathBuf>,
    processes: Vec<Option<Child>>,
    /// The members use TLS between them, as Blixard's nodes do.
    tls: bool,
}

impl Etcd {
    /// Starts three members. Returns `None` if etcd is not installed.
    pub fn start(lab: &Lab, tls: bool) -> Option<Etcd> {
        let installed = Command::new("etcd").arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
        installed.ok()?;
        let namespaces: Vec<String> = (0..3).map(|at| lab.namespace(at)).collect();
        let dirs = (0..3).map(|at| lab.dir().join(format!("etcd-{at}"))).collect();
        let mut etcd = Etcd { namespaces, dirs, processes: (0..3).map(|_| None).collect(), tls };
        (0..3).for_each(|at| etcd.spawn(at));
        (0..3).for_each(|at| etcd.await_ready(at));
        Some(etcd)
    }

    /// A member's peer URL.
    fn url(&self, at: usize) -> String {
        format!("http{}://10.98.0.{}:{PEER_PORT}", if self.tls { "s" } else { "" }, at + 1)
    }

    fn spawn(&mut self, at: usize) {
        let members: Vec<String> = (0..3).map(|n| format!("e{n}={}", self.url(n))).collect();
        let (own, peer) = (format!("http://127.0.0.1:{PORT}"), self.url(at));
        let child = Command::new("nsenter")
            .arg(format!("--net=/run/netns/{}", self.namespaces[at]))
            .args(["etcd", "--name", &format!("e{at}"), "--data-dir", self.dirs[at].to_str().unwrap()])
            .args(["--listen-client-urls", &own, "--advertise-client-urls", &own])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &members.join(","), "--initial-cluster-state", "new"])
            .args(self.tls.then_some("--peer-auto-tls"))
            .args(["--logger", "zap", "--log-level", "error"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        self.processes[at] = Some(child);
    }

    fn await_ready(&self, at: usize) {
        wait_for("that etcd is ready", || self.status(at).is_some_and(|(_, leader)| leader != 0));
    }

    /// A member's id, and the id of the leader that it knows.
    fn status(&self, at: usize) -> Option<(u64, u64)> {
        in_namespace(&self.namespaces[at], || async {
            let response = GrpcConnection::connect().await.ok()?.call("Maintenance/Status", Bytes::new()).await.ok()?;
            let header = fields(&response).find_map(|(number, value)| (number == 1).then_some(value))?;
            let Value::Bytes(header) = header else { return None };
            let number = |fields: &[u8], wanted| {
                self::fields(fields).find_map(|(number, value)| match value {
                    Value::Number(value) if number == wanted => Some(value),
                    _ => None,
                })
            };
            Some((number(header, 2)?, number(&response, 4).unwrap_or(0)))
        })
    }

    pub fn pid(&self, at: usize) -> u32 {
        self.processes[at].as_ref().unwrap().id()
    }

    pub fn data_dir(&self, at: usize) -> &std::path::Path {
        &self.dirs[at]
    }

    /// Stops a member with this signal.
    pub fn kill(&mut self, at: usize, signal: rustix::process::Signal) {
        let mut child = self.processes[at].take().unwrap();
        rustix::process::kill_process(rustix::process::Pid::from_child(&child), signal).unwrap();
        child.wait().unwrap();
    }

    pub fn restart(&mut self, at: usize) {
        self.spawn(at);
        self.await_ready(at);
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for child in self.processes.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Contender for Etcd {
    type Client = EtcdClient;

    fn name(&self) -> &'static str {
        "etcd"
    }

    fn leader(&self) -> usize {
        let mut found = None;
        wait_for("a leader of etcd", || {
            let running = (0..3).filter(|at| self.processes[*at].is_some());
            found = running.into_iter().find(|at| self.status(*at).is_some_and(|(own, leader)| own == leader));
            found.is_some()
        });
        found.unwrap()
    }

    fn pids(&self) -> Vec<u32> {
        (0..3).map(|at| self.pid(at)).collect()
    }

    async fn connect(&self, _at: usize, task: Task, clients: usize) -> Result<Vec<EtcdClient>, String> {
        let mut connected = Vec::with_capacity(clients);
        while connected.len() < clients {
            let channel = GrpcConnection::connect().await?;
            for _ in 0..CLIENTS_PER_CONNECTION.min(clients - connected.len()) {
                let mut client = EtcdClient::new(channel.clone(), connected.len(), Task::Write);
                // Write first, so that there is a value to read.
                client.operate().await?;
                connected.push(EtcdClient { task, ..client });
            }
        }
        Ok(connected)
    }
}

/// A persistent gRPC connection.
#[derive(Clone)]
pub struct GrpcConnection(SendRequest<Bytes>);

impl GrpcConnection {
    pub async fn connect() -> Result<GrpcConnection, String> {
        let text = |error: h2::Error| error.to_string();
        let stream = TcpStream::connect(("127.0.0.1", PORT)).await.map_err(|error| error.to_string())?;
        stream.set_nodelay(true).map_err(|error| error.to_string())?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (channel, connection) = builder.handshake(stream).await.map_err(text)?;
        tokio::task::spawn_local(connection);
        Ok(GrpcConnection(channel))
    }

    /// Makes a unary call.
    pub async fn call(&self, method: &str, message: Bytes) -> Result<Bytes, String> {
        let text = |error: h2::Error| error.to_string();
        let request = Request::post(format!("http://127.0.0.1:{PORT}/etcdserverpb.{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .map_err(|error| error.to_string())?;
        let mut channel = self.0.clone().ready().await.map_err(text)?;
        let (response, mut body) = channel.send_request(request, false).map_err(text)?;
        let mut framed = BytesMut::with_capacity(5 + message.len());
        framed.put_u8(0);
        framed.put_u32(message.len() as u32);
        framed.put(message);
        body.send_data(framed.freeze(), true).map_err(text)?;
        let response = response.await.map_err(text)?;
        check(response.headers())?;
        let mut body = response.into_body();
        let mut framed = BytesMut::new();
        while let Some(part) = body.data().await {
            let part = part.map_err(text)?;
            body.flow_control().release_capacity(part.len()).map_err(text)?;
            framed.extend_from_slice(&part);
        }
        if let Some(trailers) = body.trailers().await.map_err(text)? {
            check(&trailers)?;
        }
        if framed.len() < 5 {
            return Err("the response has no message".to_owned());
        }
        Ok(framed.split_off(5).freeze())
    }
}

/// The condition of a transaction.
pub enum Guard<'g> {
    Absent { key: &'g [u8] },
    Equals { key: &'g [u8], value: &'g [u8] },
}

/// What a transaction does if its condition holds.
pub enum Change<'c> {
    Put { key: &'c [u8], value: &'c [u8] },
    Delete { key: &'c [u8] },
}

impl GrpcConnection {
    /// Runs a transaction. A condition that does not hold is an error.
    pub async fn transact(&self, guard: Guard<'_>, change: Change<'_>) -> Result<(), String> {
        const TARGET_IS_VALUE: [u8; 2] = [2 << 3, 3];
        let mut compare = BytesMut::new();
        match guard {
            // The default comparison is "the version is 0".
            Guard::Absent { key } => put_bytes(3, key, &mut compare),
            Guard::Equals { key, value } => {
                compare.put_slice(&TARGET_IS_VALUE);
                put_bytes(3, key, &mut compare);
                put_bytes(7, value, &mut compare);
            }
        }
        let (mut request, mut operation, mut transaction) = (BytesMut::new(), BytesMut::new(), BytesMut::new());
        match change {
            Change::Put { key, value } => {
                put_bytes(1, key, &mut request);
                put_bytes(2, value, &mut request);
                put_bytes(2, &request, &mut operation);
            }
            Change::Delete { key } => {
                put_bytes(1, key, &mut request);
                put_bytes(3, &request, &mut operation);
            }
        }
        put_bytes(1, &compare, &mut transaction);
        put_bytes(2, &operation, &mut transaction);
        let response = self.call("KV/Txn", transaction.freeze()).await?;
        let has_succeeded = fields(&response).any(|field| matches!(field, (2, Value::Number(1))));
        if has_succeeded { Ok(()) } else { Err("the condition does not hold".to_owned()) }
    }
}

fn check(headers: &HeaderMap) -> Result<(), String> {
    match headers.get("grpc-status").map(|status| status.as_bytes()) {
        None | Some(b"0") => Ok(()),
        Some(_) => Err(format!("{:?}", headers.get("grpc-message"))),
    }
}

fn put_varint(mut number: u64, into: &mut BytesMut) {
    while number >= 0x80 {
        into.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    into.put_u8(number as u8);
}

/// Encodes a length-delimited protobuf field.
fn put_bytes(field: u64, bytes: &[u8], into: &mut BytesMut) {
    put_varint(field << 3 | 2, into);
    put_varint(bytes.len() as u64, into);
    into.put_slice(bytes);
}

/// A protobuf field value. The responses used here have only these two wire types.
enum Value<'m> {
    Number(u64),
    Bytes(&'m [u8]),
}

fn take_varint(from: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = from.split_first()?;
        *from = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

fn fields(mut message: &[u8]) -> impl Iterator<Item = (u64, Value<'_>)> {
    std::iter::from_fn(move || {
        let key = take_varint(&mut message)?;
        let value = match key & 7 {
            0 => Value::Number(take_varint(&mut message)?),
            2 => {
                let length = take_varint(&mut message)? as usize;
                let (value, rest) = message.split_at_checked(length)?;
                message = rest;
                Value::Bytes(value)
            }
            _ => return None,
        };
        Some((key >> 3, value))
    })
}

/// A client with its own key.
pub struct EtcdClient {
    connection: GrpcConnection,
    task: Task,
    put: Bytes,
    range: Bytes,
}

impl EtcdClient {
    pub fn new(channel: GrpcConnection, number: usize, task: Task) -> EtcdClient {
        let key = format!("client{number:03}");
        let (mut put, mut range) = (BytesMut::new(), BytesMut::new());
        put_bytes(1, key.as_bytes(), &mut put);
        put_bytes(2, &[b'v'; VALUE_BYTES], &mut put);
        put_bytes(1, key.as_bytes(), &mut range);
        EtcdClient { connection: channel, task, put: put.freeze(), range: range.freeze() }
    }
}

impl Client for EtcdClient {
    async fn operate(&mut self) -> Result<(), String> {
        match self.task {
            Task::Write => self.connection.call("KV/Put", self.put.clone()).await.map(drop),
            Task::WriteWithRefusals => Err("etcd has no such task".to_owned()),
            // A range is linearizable unless `serializable` is set.
            Task::Read => {
                let response = self.connection.call("KV/Range", self.range.clone()).await?;
                if response.len() > VALUE_BYTES { Ok(()) } else { Err("the value is missing".to_owned()) }
            }
        }
    }
}
