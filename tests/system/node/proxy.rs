//! `blixard proxy`, lists of nodes, `blixard context`, `blixard users`, and the checks of `mount.blixard`. Its mounts
//! are tested in a guest, by `kernel_client`.

use super::fixture::{Node, init_cluster, simulated};
use super::fuse::{assert_dies_from, blocked_cat_at};
use super::remote_mount::RemoteMount;
use super::secure_node::{SecureNode, ca_stdout};
use crate::support::wait::{TEST_TIMEOUT, wait_for};
use blixard::ninep::{Data, Dialect, Header, List, NOFID, NOTAG, NumericId, Reply, Request};
use bytes::BytesMut;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const READ: u8 = 0;
const WRITE: u8 = 1;
const READ_WRITE: u8 = 2;

/// The program, with `dir` as its working and home directory.
pub(super) fn blixard(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    command.args(line.split(' ')).current_dir(dir).env("HOME", dir).env("BLIXARD_DATA", dir.join("data"));
    command.env_remove("XDG_CONFIG_HOME").env_remove("BLIXARD").env_remove("BLIXARD_IDENTITY").stdin(Stdio::null());
    command
}

/// Asserts the exit status and a part of the output.
#[track_caller]
pub(super) fn expect(command: &mut Command, status: i32, part: &str) {
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(status) && text.contains(part), "{command:?}: {}: {text}", output.status);
}

/// A node with the operator ann, whose identity is `ann.pem` in the node's directory.
pub(super) fn node_with_ann() -> SecureNode {
    let secure = SecureNode::start();
    let add = format!("--at {} user create ann role=operator --out ann.pem", secure.unix());
    expect(&mut blixard(secure.node.dir(), &add), 0, "wrote the identity ann.pem");
    secure
}

struct Proxy {
    process: Child,
    socket: PathBuf,
}

impl Proxy {
    fn start(dir: &Path, name: &str, arguments: &str) -> Proxy {
        let socket = dir.join(name);
        let line = format!("proxy {arguments} --listen unix!{}", socket.display());
        let mut proxy = Proxy { process: blixard(dir, &line).stdout(Stdio::piped()).spawn().unwrap(), socket };
        let mut printed = String::new();
        BufReader::new(proxy.process.stdout.take().unwrap()).read_line(&mut printed).unwrap();
        assert_eq!(printed, format!("ready {}\n", proxy.dial()));
        proxy
    }

    fn dial(&self) -> String {
        format!("unix!{}", self.socket.display())
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(super) fn read_message(stream: &mut UnixStream) -> io::Result<(Header, Vec<u8>)> {
    let mut message = vec![0; 7];
    stream.read_exact(&mut message)?;
    let header = Header::decode(&message).unwrap();
    message.resize(header.size as usize, 0);
    stream.read_exact(&mut message[7..])?;
    Ok((header, message))
}

/// A client of plain 9P2000, like plan9port's. Its root is fid 0.
struct PlainClient(UnixStream);

impl PlainClient {
    fn attach(proxy: &Proxy) -> PlainClient {
        let mut client = PlainClient(UnixStream::connect(&proxy.socket).unwrap());
        client.0.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        client.send(NOTAG, Request::Version { msize: 8192, version: "9P2000" });
        client.receive(NOTAG).unwrap();
        let attach = Request::Attach { fid: 0, afid: NOFID, uname: "glenda", aname: "", n_uname: NumericId::NONE };
        client.call(attach).unwrap();
        client
    }

    fn send(&mut self, tag: u16, request: Request<'_>) {
        let mut bytes = BytesMut::new();
        request.encode(Dialect::Plain, tag, &mut bytes).unwrap();
        self.0.write_all(&bytes).unwrap();
    }

    /// The data of an Rread, nothing for other replies, or the message of an Rerror.
    fn receive(&mut self, tag: u16) -> Result<String, String> {
        let (header, message) = read_message(&mut self.0).unwrap();
        assert_eq!(header.tag, tag);
        match Reply::decode(Dialect::Plain, header.kind, &message[7..]).unwrap() {
            Reply::Error { ename, .. } => Err(ename.to_owned()),
            Reply::Read { data } => Ok(String::from_utf8(data.0.to_vec()).unwrap()),
            _ => Ok(String::new()),
        }
    }

    fn call(&mut self, request: Request<'_>) -> Result<String, String> {
        self.send(1, request);
        self.receive(1)
    }

    fn walk(&mut self, fid: u32, newfid: u32, path: &str) -> Result<String, String> {
        let names: Vec<&str> = path.split('/').collect();
        self.call(Request::Walk { fid, newfid, names: List::of(&names, &mut BytesMut::new()).unwrap() })
    }

    fn open(&mut self, from: u32, fid: u32, path: &str, mode: u8) {
        self.walk(from, fid, path).unwrap();
        self.call(Request::Open { fid, mode }).unwrap();
    }

    fn write(&mut self, fid: u32, text: &str) -> Result<String, String> {
        self.call(Request::Write { fid, offset: 0, data: Data(text.as_bytes()) })
    }

    fn cat(&mut self, from: u32, path: &str) -> String {
        self.open(from, 99, path, READ);
        let text = self.call(Request::Read { fid: 99, offset: 0, count: 4096 }).unwrap();
        self.call(Request::Clunk { fid: 99 }).unwrap();
        text
    }
}

#[track_caller]
fn assert_fails(result: Result<String, String>, part: &str) {
    assert!(result.as_ref().is_err_and(|message| message.contains(part)), "{result:?}");
}

#[test]
fn plain_9p2000_creates_and_starts_a_vm_as_ann() {
    let secure = node_with_ann();
    let dir = secure.node.dir();
    let mut proxy = Proxy::start(dir, "proxy", &format!("{} --identity ann.pem", secure.tls()));
    assert_eq!(proxy.socket.metadata().unwrap().mode() & 0o777, 0o600);
    let mut client = PlainClient::attach(&proxy);
    assert!(client.cat(0, "me").starts_with("user ann\n"));
    client.open(0, 1, "vms/new", READ_WRITE);
    client.write(1, "name=web image=tiny\n").unwrap();
    client.open(0, 2, "vms/web/ctl", READ_WRITE);
    client.write(2, "start\n").unwrap();
    assert_eq!(client.cat(0, "vms/web/wait"), "running\n");
    assert_eq!(secure.node.value("vms/web/status", "owner").unwrap(), "ann");

    // A blocked read delays nothing, and can be flushed.
    client.open(0, 3, "vms/events", READ);
    client.send(7, Request::Read { fid: 3, offset: 0, count: 100 });
    client.call(Request::Flush { oldtag: 7 }).unwrap();

    let second = format!("proxy {} --listen {}", secure.unix(), proxy.dial());
    expect(&mut blixard(dir, &second), 1, "it is in use");
    let more: Vec<_> = (1..400).map(|_| PlainClient::attach(&proxy)).collect();
    assert_eq!(UnixStream::connect(&proxy.socket).unwrap().read(&mut [0]).unwrap(), 0, "one client too many");
    drop(more);

    expect(&mut blixard(dir, &format!("--at {} ca revoke ann", secure.unix())), 0, "");
    let stat = Request::Stat { fid: 0 };
    wait_for("the revocation", || client.call(stat).is_err_and(|message| message.contains("no node accepts")));
    proxy.signal(Signal::TERM);
    assert!(proxy.process.wait().unwrap().success() && !proxy.socket.exists());
}

/// A way to the node that breaks when the node answers a write.
fn cut_at_first_write(node: &Node) -> String {
    const RWRITE: u8 = 119;
    let (path, target) = (node.dir().join("cut"), node.data().join("sock"));
    let listener = UnixListener::bind(&path).unwrap();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut server = UnixStream::connect(&target).unwrap();
            let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            std::thread::spawn(move || io::copy(&mut from, &mut to));
            std::thread::spawn(move || {
                while let Some((_, message)) = read_message(&mut server).ok().filter(|(head, _)| head.kind != RWRITE) {
                    let _ = client.write_all(&message);
                }
                client.shutdown(Shutdown::Both)
            });
        }
    });
    format!("unix!{}", path.display())
}

#[test]
fn a_session_moves_on_and_repeats_no_write() {
    let node = simulated();
    let [kept, deleted] = ["kept", "deleted"].map(|name| node.new_vm(&format!("name={name} image=tiny")).unwrap());
    let proxy = Proxy::start(node.dir(), "proxy", &format!("{},{}", cut_at_first_write(&node), node.dial()));
    let mut client = PlainClient::attach(&proxy);
    client.walk(0, 1, "jobs/../vms/kept").unwrap();
    client.walk(0, 2, "vms/deleted").unwrap();
    // More fids than one batch restores.
    (1000..1600).for_each(|fid| drop(client.walk(1, fid, "..").unwrap()));
    client.open(0, 3, "vms/new", READ_WRITE);
    node.delete(deleted);
    node.new_vm("name=deleted image=tiny").unwrap();

    assert_fails(client.write(3, "image=tiny\n"), "timed out");
    assert_fails(client.write(3, "image=tiny\n"), "open the file again");
    assert!(client.cat(1, "status").contains("name kept\n"));
    assert!((1000..1600).all(|fid| client.cat(fid, &format!("{kept}/state")) == "defined\n"));
    assert_fails(client.walk(2, 4, "ctl"), "stale");
    assert_eq!(node.read("vms/list").lines().count(), 1 + 3, "{}", node.read("vms/list"));
    for fid in [2, 3] {
        client.call(Request::Clunk { fid }).unwrap();
        client.open(0, fid, "vms/new", READ_WRITE);
        client.write(fid, "image=tiny\n").unwrap();
    }
}

#[test]
fn a_session_outlives_the_restart_of_its_only_node() {
    let mut node = simulated();
    // The socket of a killed proxy is replaced.
    drop(Proxy::start(node.dir(), "proxy", &node.dial()));
    let proxy = Proxy::start(node.dir(), "proxy", &node.dial());
    let mut client = PlainClient::attach(&proxy);
    client.open(0, 1, "vms/events", READ);
    client.send(7, Request::Read { fid: 1, offset: 0, count: 100 });
    client.walk(0, 2, "vms").unwrap();
    node.kill();
    assert_fails(client.receive(7), "the node was lost");
    assert_fails(client.walk(2, 3, "new"), "no node accepts");
    client.call(Request::Clunk { fid: 1 }).unwrap();
    node.start();
    wait_for("the proxy to connect again", || client.walk(2, 3, "new").is_ok());
}

#[test]
fn the_clunk_of_a_written_fid_reports_the_loss_of_the_node() {
    let node = simulated();
    node.write("secrets/new", "name=token").unwrap();
    let first = Proxy::start(node.dir(), "first", &node.dial());
    let proxy = Proxy::start(node.dir(), "proxy", &format!("{},{}", first.dial(), node.dial()));
    let mut client = PlainClient::attach(&proxy);
    client.open(0, 1, "secrets/token/value", WRITE);
    client.write(1, "uncommitted").unwrap();
    for fid in [2, 3] {
        client.open(0, fid, "vms/new", READ_WRITE);
    }
    client.write(2, "image=tiny\n").unwrap();
    first.signal(Signal::STOP);
    client.send(7, Request::Clunk { fid: 2 });
    drop(first);
    assert_fails(client.receive(7), "the node was lost");
    assert_fails(client.call(Request::Clunk { fid: 1 }), "the node was lost");
    client.call(Request::Clunk { fid: 3 }).unwrap();
    // A failed clunk frees the fid too.
    client.open(0, 1, "me", READ);
}

#[test]
fn commands_and_the_fuse_mount_move_on() {
    let node = simulated();
    let first = Proxy::start(node.dir(), "first", &node.dial());
    let nodes = format!("{},{}", first.dial(), node.dial());
    let remote = RemoteMount::at(&nodes);
    let cat = || blixard(node.dir(), &format!("--at {nodes} cat me"));
    first.signal(Signal::STOP);
    expect(&mut cat(), 0, "user root");
    drop(first);
    expect(&mut cat(), 0, "user root");
    assert!(std::fs::read_to_string(remote.path().join("me")).unwrap().contains("user root"));
}

#[test]
fn contexts_select_the_nodes_and_the_identity() {
    let secure = node_with_ann();
    let run = |line: &str| blixard(secure.node.dir(), line);
    let add = format!("context add lab {}!1,{} --identity ann.pem", secure.host, secure.host);
    expect(&mut run(&add), 0, "blixard context use lab");
    expect(&mut run(&add), 1, "exists");
    expect(&mut run("context add other alpha --identity none.pem"), 1, "cannot read the identity");
    expect(&mut run("context use other"), 1, "was not found");
    expect(&mut run("context use lab"), 0, &secure.tls());
    expect(&mut run("context list"), 0, "yes");
    expect(run("cat me").current_dir("/"), 0, "user ann");
    expect(run("cat me").env("BLIXARD", secure.unix()), 0, "user root");
    expect(run("cat me").env("BLIXARD_IDENTITY", secure.issue("root")), 0, "user root");
    // Named nodes get the context's identity too, unless they are outside the context and a default identity exists.
    let proxy = Proxy::start(secure.node.dir(), "proxy", &secure.host);
    assert!(PlainClient::attach(&proxy).cat(0, "me").starts_with("user ann\n"));
    std::fs::rename(secure.node.dir().join("root.pem"), secure.node.dir().join(".config/blixard/identity.pem"))
        .unwrap();
    let named = format!("--at {} cat me", secure.host);
    expect(&mut run(&named), 0, "user ann");
    expect(&mut run(&format!("context add far {}!1 --identity ann.pem", secure.host)), 0, "saved");
    expect(&mut run("context use far"), 0, "");
    expect(&mut run(&named), 0, "user root");
    expect(&mut run("context use lab"), 0, "");
    expect(&mut run("context rm lab"), 0, "unix!/run/blixard/sock");
    std::fs::write(secure.node.dir().join(".config/blixard/contexts.json"), "{").unwrap();
    expect(&mut run("context add lab alpha"), 1, "correct or delete it");
    expect(&mut run(&format!("--at {} cat me", secure.unix())), 0, "user root");
}

#[test]
fn user_create_does_both_steps_or_neither() {
    let secure = node_with_ann();
    let dir = secure.node.dir();
    let run = |line: &str| blixard(dir, &format!("--at {} user {line}", secure.unix()));
    expect(&mut run("create ann --out second.pem"), 1, "blixard ca issue ann");
    expect(&mut run("create bob --out ann.pem"), 1, "ann.pem exists");
    expect(&mut run("create bob --out missing/bob.pem"), 1, "was not created");
    expect(run("create bob --out bob.pem --data").arg(dir.join("empty")), 1, "CA key not found");
    init_cluster(&dir.join("other"), &[]);
    expect(run("create bob --out bob.pem --data").arg(dir.join("other")), 1, "belongs to another cluster");
    expect(&mut run("create bob --out bob.pem within=vms/9"), 1, "was not found");
    assert!(!dir.join("bob.pem").exists() && !secure.node.read("users/list").contains("bob"));
    expect(&mut run("list"), 0, "operator");
    expect(&mut run("rm ../vms"), 1, "invalid name");

    expect(&mut run("rm ann"), 0, "");
    expect(&mut run("create ann --out new.pem"), 0, "created user 'ann'");
    let me = |identity: &str| blixard(dir, &format!("--at {} --identity {identity} cat me", secure.host));
    expect(&mut me("new.pem"), 0, "user ann\nrole viewer");
    expect(&mut me("ann.pem"), 1, "ask an admin for a new one");
}

#[test]
fn the_proxy_and_the_mount_helper_explain_bad_input() {
    let secure = node_with_ann();
    let (dir, host) = (secure.node.dir(), &secure.host);
    let helper = |line: &str| {
        let mut command = blixard(dir, line);
        command.arg0("/sbin/mount.blixard");
        command
    };
    expect(&mut helper(&format!("{host} dir -sfnv -o rw,_netdev,odd,identity=ann.pem")), 0, "for uid 0");
    expect(&mut helper(&format!("{host} dir -f -o odd")), 1, "invalid option 'odd'");
    expect(&mut helper(host), 1, "Usage");
    expect(&mut blixard(dir, &format!("proxy {host} --listen tcp!{host}!1")), 2, "only on unix!PATH");
    expect(&mut blixard(dir, &format!("proxy {} --listen unix!ann.pem", secure.unix())), 1, "not a socket");

    init_cluster(&dir.join("other"), &[]);
    ca_stdout(&dir.join("other"), &["issue", "ann", "--out", dir.join("foreign.pem").to_str().unwrap()]);
    ca_stdout(&secure.node.data(), &["revoke", "ann"]);
    for (nodes, identity, advice) in [
        (host.clone(), "missing.pem", "blixard ca issue"),
        (host.clone(), "foreign.pem", "use an identity that this cluster issued"),
        (host.clone(), "ann.pem", "ask an admin for a new one"),
        (format!("{host}!1,{host}!2"), "ann.pem", "that the node is running"),
    ] {
        expect(&mut blixard(dir, &format!("proxy {nodes} --identity {identity} --listen unix!proxy")), 1, advice);
        assert!(!dir.join("proxy").exists());
        expect(&mut helper(&format!("{nodes} dir -f -o identity={identity}")), 32, advice);
    }
}

mod slow {
    use super::*;

    /// Takes the watchdog's 25 seconds.
    #[test]
    fn a_mount_leaves_a_silent_node_and_asks_again() {
        let node = simulated();
        let first = Proxy::start(node.dir(), "first", &node.dial());
        let [remote, healthy] =
            [format!("{},{}", first.dial(), node.dial()), node.dial()].map(|at| RemoteMount::at(&at));
        node.write("jobs/new", "cmd=true at=1h").unwrap();
        let waiting = blocked_cat_at(&remote.path().join("jobs/1/wait"));
        let mut patient = blocked_cat_at(&healthy.path().join("vms/events"));
        let mut backup = std::fs::File::open(remote.path().join("backup")).unwrap();
        backup.read_exact(&mut [0; 100]).unwrap();
        first.signal(Signal::STOP);

        let stuck = Command::new("cat").arg(remote.path().join("version")).spawn().unwrap();
        wait_for("the lookup to block", || {
            let channel = std::fs::read_to_string(format!("/proc/{}/wchan", stuck.id())).unwrap();
            channel.contains("fuse") || channel.contains("request_wait")
        });
        assert_dies_from(stuck, Signal::KILL);
        assert!(!remote.log_text().contains("lost the connection"), "the killed reader has waited for the node");

        assert!(std::fs::read_to_string(remote.path().join("me")).unwrap().contains("user root"));
        node.write("jobs/1/ctl", "cancel").unwrap();
        assert_eq!(waiting.wait_with_output().unwrap().stdout, b"cancelled\n");
        for _ in 0..2 {
            backup.read(&mut [0; 100]).expect_err("a cut stream does not start again");
        }
        node.new_vm("image=tiny").unwrap();
        patient.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        assert_dies_from(patient, Signal::INT);
    }

    /// Takes the watchdog's 25 seconds.
    #[test]
    fn a_silent_node_is_given_up_and_a_blocked_read_is_not() {
        let node = simulated();
        let first = Proxy::start(node.dir(), "first", &node.dial());
        let proxy = Proxy::start(node.dir(), "proxy", &format!("{},{}", first.dial(), node.dial()));
        let healthy = Proxy::start(node.dir(), "healthy", &node.dial());
        let [mut patient, mut client] = [&healthy, &proxy].map(|proxy| {
            let mut client = PlainClient::attach(proxy);
            client.open(0, 1, "vms/events", READ);
            client.send(7, Request::Read { fid: 1, offset: 0, count: 4096 });
            client
        });
        first.signal(Signal::STOP);
        assert_fails(client.receive(7), "the node was lost");
        client.open(0, 2, "vms/new", READ_WRITE);
        client.write(2, "image=tiny\n").unwrap();
        assert!(!patient.receive(7).unwrap().is_empty());
    }
}

#[test]
fn a_disconnected_writer_commits_nothing() {
    let node = simulated();
    node.write("images/new", "name=cut").unwrap();
    let proxy = Proxy::start(node.dir(), "proxy", &node.dial());
    let mut client = PlainClient::attach(&proxy);
    client.open(0, 1, "images/cut/data", WRITE);
    client.write(1, &"x".repeat(4096)).unwrap();
    drop(client);
    assert!(node.read("images/cut/wait").starts_with("failed"));
    let status = node.read("images/cut/status");
    assert!(status.contains("interrupted"), "{status}");
}

#[test]
fn a_disconnected_writer_ends_no_input_and_leaves_the_old_routes() {
    let node = simulated();
    node.write("jobs/new", "cmd=cat in=open at=1000d").unwrap();
    node.write("jobs/routes", "# old\n").unwrap();
    let proxy = Proxy::start(node.dir(), "proxy", &node.dial());
    let mut client = PlainClient::attach(&proxy);
    for (fid, path) in [(1, "jobs/1/in"), (2, "jobs/routes")] {
        client.open(0, fid, path, WRITE);
        client.write(fid, &format!("# {}\n", "x".repeat(61)).repeat(64)).unwrap();
    }
    assert_ne!(node.read("jobs/routes"), "# old\n");
    drop(client);
    wait_for("the rollback", || node.read("jobs/routes") == "# old\n");
    assert!(!node.shell("sh", "echo from the start > jobs/1/in").status.success());
    assert!(node.shell("sh", "head -c 4096 /dev/zero >> jobs/1/in").status.success());
    wait_for("the end of the input", || node.value("jobs/1/status", "input").as_deref() == Some("8K"));
}

#[test]
fn a_recursive_removal_over_9p_deletes_nothing() {
    let node = simulated();
    node.write("tofu/new", "name=prod").unwrap();
    let remove = |name: &str, paths: &[&str]| {
        let proxy = Proxy::start(node.dir(), name, &node.dial());
        let mut client = PlainClient::attach(&proxy);
        let mut remove = |path| client.walk(0, 1, path).and_then(|_| client.call(Request::Remove { fid: 1 }));
        paths.iter().for_each(|path| assert!(remove(*path).is_err(), "{path}"));
        remove("tofu/prod")
    };
    for (name, before) in [("a", &["tofu/prod/ctl", "tofu/prod/state"][..]), ("b", &["tofu/new", "tofu/list"])] {
        assert!(remove(name, before).unwrap_err().contains("not empty"), "{before:?}");
    }
    remove("deliberate", &["tofu"]).unwrap();
}
