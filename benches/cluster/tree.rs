//! The Blixard contender: three nodes, and clients that read and write the tree over 9P on loopback.

use crate::lab::{self, Lab, Node};
use crate::load::{CLIENTS_PER_CONNECTION, Client, Contender, Task, WRITES_PER_REFUSAL};
use blixard::engine::state::{
    Command, Conditions, ConstraintChanges, Entry, EntryId, NodeId, Principal, SpecChanges, VmId, VmVerb,
};
use blixard::ninep::message::HEADER_BYTES;
use blixard::ninep::{Data, Dialect, Header, List, NOFID, NOTAG, NumericId, Reply, Request, linux};
use blixard::util::clock::HybridTime;
use bytes::{Bytes, BytesMut};
use rustix::process::Signal;
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Notify, oneshot};

/// Each node listens on this port of its own loopback.
const PORT: u16 = 5641;
pub const HTTP_ADDRESS: &str = "127.0.0.1:5680";
const MSIZE: u32 = 64 * 1024;
/// The tags, and as many fids, reserved for each client.
const TAGS_PER_CLIENT: u16 = 8;
/// Each writer changes its own VM. The VMs never run.
pub const VMS: usize = 256;

pub struct BlixardCluster {
    pub nodes: Vec<Node>,
}

impl BlixardCluster {
    /// Starts three voters of this binary, with extra flags, and creates the VMs.
    pub fn start(lab: &Lab, program: &str, flags: &[&str]) -> BlixardCluster {
        let mut nodes: Vec<Node> = (0..3).map(|at| Node::new(lab, at)).collect();
        for node in &mut nodes {
            let socket = format!("unix!{}/sock", node.data().display());
            node.flags = ["--listen", &socket, "--listen", &format!("tcp!127.0.0.1!{PORT}")].map(str::to_owned).into();
            node.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
            node.program = program.into();
        }
        nodes[0].bootstrap_with(program.as_ref());
        for at in 1..3 {
            let (before, rest) = nodes.split_at_mut(at);
            rest[0].join(&before[0]);
        }
        lab::await_voters(&nodes, 3);
        let lines = "image=tiny memory=128M\n".repeat(VMS);
        let created = nodes[0].new_object("vms/new", lines.trim_end()).unwrap();
        assert_eq!(created.lines().count(), VMS);
        lab::await_convergence(&nodes);
        BlixardCluster { nodes }
    }

    /// Restarts a node that was stopped with this signal.
    pub fn restart(&mut self, at: usize, signal: Signal) {
        match signal {
            Signal::KILL => self.nodes[at].kill(),
            _ => self.nodes[at].stop(),
        }
        self.nodes[at].start(&[]);
        lab::await_voters(&self.nodes, 3);
        lab::await_convergence(&self.nodes);
    }
}

/// The two commands that a writer alternates between. Each changes one VM and makes an entry of about 200 bytes. Like
/// an etcd value, the data is stored with its object and is not indexed.
fn changes(vm: usize) -> [Bytes; 2] {
    ["a", "b"].map(|letter| Bytes::from(format!("set labels={} cpus=2\n", labels(letter, vm).join(","))))
}

/// A command that passes the parser and is committed. Every node then refuses it, because `tiny` is a kernel image.
fn refused_change(vm: usize) -> Bytes {
    Bytes::from(format!("set labels={} firmware=uefi\n", labels("c", vm).join(",")))
}

/// Three labels of maximum length.
fn labels(letter: &str, vm: usize) -> Vec<String> {
    ["n", "o", "p"].map(|first| format!("{first}{}{vm:03}", letter.repeat(59))).into()
}

/// The approximate size of the entry that a write creates.
pub fn entry_bytes() -> usize {
    let constraints = ConstraintChanges { labels: Some(labels("a", 100).into()), ..ConstraintChanges::default() };
    let change = Command::Vm {
        vm: VmId(100),
        verb: VmVerb::Set { name: None, changes: SpecChanges { cpus: Some(2), constraints, ..SpecChanges::default() } },
        conditions: Conditions::default(),
    };
    let id = EntryId { node: NodeId(1), boot: 1, n: 100_000 };
    let now = blixard::util::clock::system_millis().unwrap_or_default();
    let at = HybridTime::from_millis(now);
    Entry { id, at, by: Principal::User("root".to_owned()), commands: vec![change] }.encode().len()
}

impl Contender for BlixardCluster {
    type Client = TreeClient;

    fn name(&self) -> &'static str {
        "blixard"
    }

    fn leader(&self) -> usize {
        lab::leader(&self.nodes)
    }

    fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(Node::pid).collect()
    }

    async fn connect(&self, _at: usize, task: Task, clients: usize) -> Result<Vec<TreeClient>, String> {
        let mut created = Vec::with_capacity(clients);
        while created.len() < clients {
            let link = NinepConnection::attach().await?;
            for n in 0..CLIENTS_PER_CONNECTION.min(clients - created.len()) {
                let (base, vm) = (n as u16 * TAGS_PER_CLIENT + 1, created.len() + 1);
                created.push(TreeClient::open(link.clone(), base, vm, task).await?);
            }
        }
        Ok(created)
    }
}

/// A response: its message type and body.
type RawResponse = (u8, Vec<u8>);

/// An attached 9P connection, with the root as fid 0. Concurrent requests are batched into one write.
pub struct NinepConnection {
    output: RefCell<BytesMut>,
    more: Notify,
    waiting: RefCell<HashMap<u16, oneshot::Sender<RawResponse>>>,
}

impl NinepConnection {
    pub async fn attach() -> Result<Rc<NinepConnection>, String> {
        let stream = TcpStream::connect(("127.0.0.1", PORT)).await.map_err(|error| error.to_string())?;
        stream.set_nodelay(true).map_err(|error| error.to_string())?;
        let (reading, writing) = stream.into_split();
        let link = Rc::new(NinepConnection {
            output: RefCell::default(),
            more: Notify::new(),
            waiting: RefCell::new(HashMap::new()),
        });
        tokio::task::spawn_local(link.clone().send(writing));
        tokio::task::spawn_local(link.clone().receive(reading));
        link.call(NOTAG, &Request::Version { msize: MSIZE, version: "9P2000.L" }).await?;
        let attach = Request::Attach { fid: 0, afid: NOFID, uname: "root", aname: "", n_uname: NumericId(0) };
        link.call(1, &attach).await?;
        Ok(link)
    }

    async fn send(self: Rc<NinepConnection>, mut stream: OwnedWriteHalf) {
        loop {
            let output = self.output.take();
            if output.is_empty() {
                self.more.notified().await;
            } else if stream.write_all(&output).await.is_err() {
                return;
            }
        }
    }

    async fn receive(self: Rc<NinepConnection>, mut stream: OwnedReadHalf) {
        let mut input = BytesMut::with_capacity(2 * MSIZE as usize);
        while stream.read_buf(&mut input).await.is_ok_and(|count| count > 0) {
            while let Some(header) = input.get(..HEADER_BYTES).map(|bytes| Header::decode(bytes).unwrap()) {
                if input.len() < header.size as usize {
                    break;
                }
                let message = input.split_to(header.size as usize);
                if let Some(waiter) = self.waiting.borrow_mut().remove(&header.tag) {
                    let _gone = waiter.send((header.kind, message[HEADER_BYTES..].to_vec()));
                }
            }
        }
        // Fail all pending requests.
        self.waiting.borrow_mut().clear();
    }

    /// Sends a request without waiting. Responses may arrive in any order.
    fn post(&self, tag: u16, request: &Request<'_>) -> oneshot::Receiver<RawResponse> {
        let (sender, receiver) = oneshot::channel();
        self.waiting.borrow_mut().insert(tag, sender);
        request.encode(Dialect::L, tag, &mut self.output.borrow_mut()).unwrap();
        self.more.notify_one();
        receiver
    }

    /// Sends a request and waits for a successful response.
    pub async fn call(&self, tag: u16, request: &Request<'_>) -> Result<(), String> {
        expect_success(request.kind(), self.post(tag, request)).await
    }

    /// Walks from the root to a file and opens it.
    pub async fn open(&self, tag: u16, fid: u32, path: &[&str], flags: u32) -> Result<(), String> {
        let mut scratch = BytesMut::new();
        let names = List::of(path, &mut scratch).map_err(|error| error.to_string())?;
        self.call(tag, &Request::Walk { fid: 0, newfid: fid, names }).await?;
        self.call(tag, &Request::Lopen { fid, flags }).await
    }
}

async fn expect_success(sent: u8, response: oneshot::Receiver<RawResponse>) -> Result<(), String> {
    let (kind, body) = response.await.map_err(|_| "the connection was closed".to_owned())?;
    // The type of an R-message is that of its T-message plus one, except for errors.
    if kind == sent + 1 {
        return Ok(());
    }
    Err(format!("{:?}", Reply::decode(Dialect::L, kind, &body)))
}

pub struct TreeClient {
    link: Rc<NinepConnection>,
    base: u16,
    task: Task,
    texts: [Bytes; 2],
    turn: usize,
    refused_text: Bytes,
    /// Counts its writes. It starts at the VM's number, so that the writers' refusals do not coincide.
    writes: usize,
}

impl TreeClient {
    async fn open(link: Rc<NinepConnection>, base: u16, vm: usize, task: Task) -> Result<TreeClient, String> {
        let id = vm.to_string();
        let (file, flags) = match task {
            Task::Write | Task::WriteWithRefusals => ("ctl", linux::open::WRITE_ONLY),
            Task::Read => ("status", linux::open::READ_ONLY),
        };
        link.open(base, base.into(), &["vms", &id, file], flags).await?;
        Ok(TreeClient { link, base, task, texts: changes(vm), turn: 0, refused_text: refused_change(vm), writes: vm })
    }

    async fn write(&mut self) -> Result<(), String> {
        self.turn = 1 - self.turn;
        let data = Data(&self.texts[self.turn]);
        self.link.call(self.base, &Request::Write { fid: self.base.into(), offset: 0, data }).await
    }

    async fn write_with_refusals(&mut self) -> Result<(), String> {
        self.writes += 1;
        if !self.writes.is_multiple_of(WRITES_PER_REFUSAL) {
            return self.write().await;
        }
        let request = Request::Write { fid: self.base.into(), offset: 0, data: Data(&self.refused_text) };
        let response = self.link.post(self.base, &request);
        let (kind, _body) = response.await.map_err(|_| "the connection was closed".to_owned())?;
        if kind == request.kind() + 1 { Err("an invalid write was accepted".to_owned()) } else { Ok(()) }
    }

    /// Reads the barrier and then the file, as `blixard cat --sync` does: the walk, open and read of `sync` are
    /// pipelined, and its clunk is sent with the read of the file.
    async fn read(&mut self) -> Result<(), String> {
        let (link, base) = (&self.link, self.base);
        let (fid, sync, count) = (u32::from(base), u32::from(base + 1), MSIZE / 2);
        let mut scratch = BytesMut::new();
        let names = List::of(&["sync"], &mut scratch).map_err(|error| error.to_string())?;
        let walk = Request::Walk { fid: 0, newfid: sync, names };
        let open = Request::Lopen { fid: sync, flags: linux::open::READ_ONLY };
        let barrier = Request::Read { fid: sync, offset: 0, count };
        let sent = [walk, open, barrier].map(|request| (request.kind(), request));
        let responses: Vec<_> =
            sent.iter().zip(base + 1..).map(|((kind, request), tag)| (*kind, link.post(tag, request))).collect();
        for (kind, response) in responses {
            expect_success(kind, response).await?;
        }
        let clunk = link.post(base + 1, &Request::Clunk { fid: sync });
        link.call(base, &Request::Read { fid, offset: 0, count }).await?;
        expect_success(Request::Clunk { fid: sync }.kind(), clunk).await
    }
}

impl Client for TreeClient {
    async fn operate(&mut self) -> Result<(), String> {
        match self.task {
            Task::Write => self.write().await,
            Task::WriteWithRefusals => self.write_with_refusals().await,
            Task::Read => self.read().await,
        }
    }
}
