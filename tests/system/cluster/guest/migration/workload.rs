//! A guest program that rewrites and checks its memory and disk (`workload.c`), and the TCP client that drives it.

use crate::cluster::lab::{Lab, Node};
use crate::cluster::network::Namespace;
use crate::support::wait::wait_for_some;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, TcpStream};
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/cluster/guest/migration/workload.c");
const PORT: u16 = 7000;
/// The number of disk blocks that are rewritten in turn.
const BLOCKS: u64 = 256;
const WRITE_PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
enum Operation {
    Format,
    Write,
    Check,
}

/// Writes to the disk of the VM `web` continuously. It never reconnects.
pub struct Workload {
    stream: TcpStream,
    checks: Sender<Sender<()>>,
    /// Returns the number of the first write that was not acknowledged.
    client: Option<JoinHandle<u64>>,
}

impl Workload {
    /// Formats the disk and starts writing, from the host of `node`.
    pub fn start(lab: &Lab, node: &Node) -> Workload {
        let mut gcc = Command::new("gcc");
        gcc.args(["-O2", "-static", "-s", &format!("-DPORT={PORT}"), &format!("-DBLOCKS={BLOCKS}"), SOURCE, "-o"]);
        assert!(gcc.arg(lab.dir().join("workload")).status().unwrap().success());
        Workload::connect(lab, node, Operation::Format, BLOCKS)
    }

    /// Checks that a guest that has booted again has every acknowledged write, and continues.
    pub fn restart(&mut self, lab: &Lab, node: &Node) {
        let _ = self.stream.shutdown(Shutdown::Both);
        *self = Workload::connect(lab, node, Operation::Check, self.client.take().unwrap().join().unwrap());
    }

    /// Checks all memory pages and every acknowledged write.
    #[track_caller]
    pub fn check(&self) {
        let (done, checked) = channel();
        assert!(self.checks.send(done).is_ok() && checked.recv().is_ok(), "the workload has failed");
    }

    fn connect(lab: &Lab, node: &Node, first: Operation, next_write: u64) -> Workload {
        assert_eq!(node.read("vms/web/ready"), "ready\n");
        node.blixard(&["cp", lab.dir().join("workload").to_str().unwrap(), "web:/tmp/workload"]);
        node.blixard(&["exec", "web", "/tmp/workload"]);
        let address = format!("{}:{PORT}", node.read("vms/web/ip").trim());
        let stream = wait_for_some("the workload's port", || Namespace::of(lab, node.index).connect(&address).ok());
        request(&stream, first, next_write).unwrap();
        let ((checks, requested), connection) = (channel(), stream.try_clone().unwrap());
        let client = std::thread::spawn(move || {
            let mut next_write = next_write;
            if let Err(error) = drive(&connection, &requested, &mut next_write) {
                eprintln!("the workload's connection ended at write {next_write}: {error}");
            }
            next_write
        });
        Workload { stream, checks, client: Some(client) }
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

fn drive(stream: &TcpStream, checks: &Receiver<Sender<()>>, next_write: &mut u64) -> io::Result<()> {
    loop {
        request(stream, Operation::Write, *next_write)?;
        *next_write += 1;
        match checks.recv_timeout(WRITE_PAUSE) {
            Ok(done) => request(stream, Operation::Check, *next_write).map(|()| done.send(()).unwrap())?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
    }
}

/// Fails if the connection is lost, and panics if the guest has found damage.
fn request(mut stream: &TcpStream, operation: Operation, next_write: u64) -> io::Result<()> {
    stream.write_all([operation as u64, next_write].map(u64::to_le_bytes).as_flattened())?;
    let reply = BufReader::new(stream).lines().next().ok_or(io::ErrorKind::UnexpectedEof)??;
    assert_eq!(reply, "ok", "at write {next_write}");
    Ok(())
}

/// The counter values that the guest has printed in this console output. They rise for as long as it runs.
pub fn ticks(console: &str) -> Vec<u64> {
    console.lines().filter_map(|line| line.trim().strip_prefix('<')?.strip_suffix('>')?.parse().ok()).collect()
}
