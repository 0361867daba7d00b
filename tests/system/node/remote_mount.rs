//! `blixard mount`: a node's tree mounted with FUSE through Blixard's own 9P client.

use super::bad_input::FuseClient;
use super::fixture::{Node, simulated};
use super::fuse::{assert_dies_from, blocked_cat_at};
use super::secure_node::SecureNode;
use crate::support::table::run;
use crate::support::wait::{Lazy, wait_for};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

/// A running `blixard mount` process.
pub struct RemoteMount {
    dir: tempfile::TempDir,
    identity: Option<PathBuf>,
    process: Option<Child>,
}

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

impl RemoteMount {
    pub fn of_node(node: &Node) -> RemoteMount {
        RemoteMount::at(&node.dial())
    }

    pub fn at(dial: &str) -> RemoteMount {
        RemoteMount::with_identity(dial, None)
    }

    fn with_identity(dial: &str, identity: Option<PathBuf>) -> RemoteMount {
        let dir = tempfile::Builder::new().prefix("r").tempdir().unwrap();
        let mut remote = RemoteMount { dir, identity, process: None };
        remote.start(dial);
        remote
    }

    fn start(&mut self, dial: &str) {
        let log_file = std::fs::File::options().create(true).append(true).open(self.log_path()).unwrap();
        let mut command = command(&["mount", dial, self.path().to_str().unwrap()]);
        if let Some(identity) = &self.identity {
            command.arg("--identity").arg(identity);
        }
        let mut child = command.stderr(log_file).spawn().unwrap();
        let mut printed = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut printed).unwrap();
        self.process = Some(child);
        assert_eq!(printed, format!("ready {}\n", self.path().display()), "{}", self.log_text());
    }

    fn log_path(&self) -> PathBuf {
        self.dir.path().join("trace")
    }

    pub fn log_text(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap()
    }

    /// The mount point.
    pub fn path(&self) -> PathBuf {
        self.dir.path().join("mnt")
    }

    fn join(&self, path: &str) -> PathBuf {
        self.path().join(path)
    }

    fn read(&self, path: &str) -> std::io::Result<String> {
        std::fs::read_to_string(self.join(path))
    }

    fn write(&self, path: &str, text: &str) -> std::io::Result<()> {
        let mut file = std::fs::File::options().write(true).open(self.join(path))?;
        file.write(text.as_bytes()).map(|n| assert_eq!(n, text.len(), "a short write to {path}"))
    }

    fn new_vm(&self, line: &str) -> std::io::Result<u64> {
        let mut file = std::fs::File::options().read(true).write(true).open(self.join("vms/new"))?;
        file.write_all(format!("{line}\n").as_bytes())?;
        let mut response = String::new();
        file.read_to_string(&mut response)?;
        Ok(response.trim().parse().unwrap_or_else(|_| panic!("new returned {response:?}")))
    }

    fn shell(&self, line: &str) -> Output {
        Command::new("bash").args(["-c", line]).current_dir(self.path()).stdin(Stdio::null()).output().unwrap()
    }

    /// Runs a shell command that must succeed, and returns its stdout.
    fn stdout_of(&self, line: &str) -> String {
        let output = self.shell(line);
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{line}: {out}{err}");
        out.trim().to_owned()
    }

    /// Sends a signal and waits for the exit.
    fn stop_with(&mut self, signal: Signal) -> std::process::ExitStatus {
        let mut child = self.process.take().unwrap();
        kill_process(Pid::from_child(&child), signal).unwrap();
        child.wait().unwrap()
    }

    /// Waits until the mount has reconnected.
    fn wait_for_reconnect(&self) {
        wait_for(Lazy(|| format!("the mount to reconnect; log:\n{}", self.log_text())), || {
            let Err(error) = self.read("version") else { return true };
            assert_eq!(error.raw_os_error(), Some(Errno::HOSTDOWN.raw_os_error()), "{error}");
            false
        });
    }
}

impl Drop for RemoteMount {
    fn drop(&mut self) {
        if let Some(mut child) = self.process.take() {
            let _ = kill_process(Pid::from_child(&child), Signal::TERM);
            let _ = child.wait();
        }
        let _ = rustix::mount::unmount(self.path(), rustix::mount::UnmountFlags::DETACH);
    }
}

fn errno<T: std::fmt::Debug>(result: std::io::Result<T>) -> Errno {
    Errno::from_raw_os_error(result.unwrap_err().raw_os_error().unwrap())
}

#[test]
fn common_tools_work_on_a_remote_mount() {
    let node = simulated();
    let remote = RemoteMount::of_node(&node);
    let sh = |line: &str| remote.stdout_of(line);
    for n in 0..3 {
        sh(&format!("echo name=vm-{n} image=tiny > vms/new"));
    }
    assert_eq!(sh("ls vms | grep -c vm-"), "3");
    assert!(sh("ls -lR . | wc -l").parse::<u32>().unwrap() > 40);
    assert_eq!(sh("find vms -name status | wc -l"), "3", "each object appears once, since links are not followed");
    assert_eq!(
        sh("timeout 60 grep -rl 'image tiny' . | sort | tr '\\n' ' '"),
        "./vms/1/status ./vms/2/status ./vms/3/status"
    );
    assert_eq!(sh("wc -c < vms/1/status"), sh("cat vms/1/status | wc -c"));
    assert_eq!(sh("tail -n 1 vms/list | cut -c 1"), "3");
    assert_eq!(sh("cp vms/1/spec vms/new && ls vms | grep -cE '^[0-9]+$'"), "4", "a copy is created");
    assert_eq!(sh("echo start | tee vms/1/ctl > /dev/null && cat vms/1/wait"), "running");
    assert_eq!(sh("echo kill | dd of=vms/1/ctl bs=64k 2>/dev/null && cat vms/1/wait"), "stopped");
    assert_eq!(sh("echo start >> vms/1/ctl && cat vms/1/wait"), "running");
    assert_eq!(sh("printf 'stop\\r\\n' > vms/1/ctl && cat vms/1/wait"), "stopped");
    assert_eq!(sh("exec 3<>vms/new; echo image=tiny >&3; read id <&3; echo $id"), "5");
    assert_eq!(
        sh("cat > vms/new <<E\nimage=tiny name=a\nimage=tiny name=b\nE\ncat vms/a/state vms/b/state"),
        "defined\ndefined"
    );
    assert_eq!(sh("readlink vms/a; cd vms/a && basename $(pwd -P)"), "6\n6");
    assert_eq!(sh("head -c 4 README"), "This");
    assert_eq!(sh("test -w vms/1/ctl && ! test -w vms/1/status && echo right"), "right");
    assert_eq!(sh("touch vms/1/ctl && truncate -s 0 vms/1/ctl && echo taken"), "taken");
    assert_eq!(sh("stat -f -c %l ."), "255");
    assert!(sh("cat sync").parse::<u64>().unwrap() > 5);
    assert!(sh("timeout 5 cat log | grep -c vms/new").parse::<u32>().unwrap() >= 6);
    assert_eq!(sh("rmdir vms/7 && ls vms | grep -c '^7$' || true"), "0");
    // A blocked read does not delay a write on the same descriptor.
    assert_ne!(sh("exec 3<>events; timeout 60 head -c 3 <&3 & sleep 0.2; echo from=1 >&3; wait"), "");
    for refused in [
        "mkdir vms/x",
        "rm vms/1/ctl",
        "mv vms/1 vms/9",
        "ln -s 1 vms/x",
        "touch vms/x",
        "touch vms/1/status",
        "chmod 777 vms/1/ctl",
        "echo x > vms/1/status",
        "rm -r vms/1/spec",
    ] {
        assert!(!remote.shell(refused).status.success(), "{refused}");
    }
    remote.shell("echo fly > vms/1/ctl");
    assert!(sh("tail -n 1 err").contains("expected one of: start, stop"), "the error message is passed through");
    assert!(sh("cat me").contains("dialect 9P2000.L"), "{}", sh("cat me"));
}

#[test]
fn local_and_remote_mounts_show_the_same_tree() {
    let node = simulated();
    node.new_vm("name=web image=tiny").unwrap();
    let remote = RemoteMount::of_node(&node);
    let list = "find . -printf '%P %y %i %m %s %n %l\\n' | sort";
    let local = || String::from_utf8(node.shell("bash", list).stdout).unwrap();
    // Skip files whose contents change between reads.
    let stable = |text: &str| {
        let volatile = ["backup ", "clock ", "me ", "err ", "nodes/"];
        text.lines().filter(|l| !volatile.iter().any(|m| l.starts_with(m))).map(str::to_owned).collect::<Vec<_>>()
    };
    // A lease renewal or a report between two listings changes the sizes of further files.
    let listings = || [stable(&remote.stdout_of(list)), stable(local().trim())];
    wait_for(Lazy(|| format!("equal listings: {:#?}", listings())), || {
        let [remote, local] = listings();
        remote == local && local.len() > 40
    });
}

#[test]
fn names_are_not_cached() {
    let node = simulated();
    let remote = RemoteMount::of_node(&node);
    let (one, two) = (node.new_vm("name=web image=tiny").unwrap(), node.new_vm("image=tiny").unwrap());
    for turn in 0..10 {
        let (from, to) = if turn % 2 == 0 { (one, two) } else { (two, one) };
        assert_eq!(std::fs::read_link(remote.join("vms/web")).unwrap().to_str(), Some(from.to_string().as_str()));
        assert!(remote.read("vms/web/status").unwrap().starts_with(&format!("id {from}\n")));
        node.write(&format!("vms/{from}/ctl"), &format!("set name=other-{turn}\n")).unwrap();
        assert_eq!(errno(std::fs::symlink_metadata(remote.join("vms/web"))), Errno::NOENT);
        remote.write(&format!("vms/{to}/ctl"), "set name=web\n").unwrap();
        assert_eq!(node.read("vms/web/status"), remote.read("vms/web/status").unwrap());
    }
    let lab = |network: &str| {
        remote.write("ipam/new", &format!("name=lab network={network}\n")).unwrap();
        assert!(remote.read("ipam/lab/status").unwrap().contains(network));
        let inode = std::os::unix::fs::MetadataExt::ino(&std::fs::metadata(remote.join("ipam/lab")).unwrap());
        std::fs::remove_dir(node.mount().join("ipam/lab")).unwrap();
        assert_eq!(errno(remote.read("ipam/lab/status")), Errno::NOENT);
        inode
    };
    assert_ne!(lab("10.60.0.0/24"), lab("10.61.0.0/24"), "a recreated pool has a new inode");
    // A file that is open when its VM is deleted.
    let status = std::fs::File::open(remote.join(&format!("vms/{one}/status"))).unwrap();
    remote.read(&format!("vms/{one}/status")).unwrap();
    node.delete(one);
    assert_eq!(errno(status.metadata()), Errno::NOENT);
    assert_eq!(errno(remote.read(&format!("vms/{one}/status"))), Errno::NOENT);
    assert_eq!(errno(remote.write(&format!("vms/{one}/ctl"), "start\n")), Errno::NOENT);
}

#[test]
fn blocked_readers_are_interruptible_and_do_not_block_others() {
    let node = simulated();
    let remote = RemoteMount::of_node(&node);
    let readers: Vec<Child> = (0..100).map(|_| blocked_cat_at(&remote.join("events"))).collect();
    assert!(remote.read("status").unwrap().contains("nodes 1 up of 1"), "other clients can read");
    assert_eq!(remote.new_vm("image=tiny").unwrap(), 1, "other clients can write");
    for (n, reader) in readers.into_iter().enumerate() {
        assert_dies_from(reader, if n % 2 == 0 { Signal::INT } else { Signal::KILL });
    }
    assert_eq!(remote.read("vms/1/state").unwrap(), "defined\n");
}

#[test]
fn a_hundred_readers_and_two_mounts_at_once() {
    let node = simulated();
    node.new_vm("name=web image=tiny").unwrap();
    let remotes = [RemoteMount::of_node(&node), RemoteMount::of_node(&node)];
    let expected = node.read("vms/1/status");
    std::thread::scope(|scope| {
        for n in 0..100 {
            let (remote, expected) = (&remotes[n % 2], &expected);
            scope.spawn(move || {
                for _ in 0..20 {
                    assert_eq!(&remote.read("vms/1/status").unwrap(), expected);
                    assert!(remote.read("vms/list").unwrap().contains("web"));
                }
            });
        }
    });
}

/// As on a local mount, a write with an oversized line is rejected as a whole, however the kernel splits it.
#[test]
fn remote_write_is_accepted_or_rejected_as_a_whole() {
    const WRITE_BYTES_MAX: usize = 64 * 1024;
    let node = simulated();
    let remote = RemoteMount::of_node(&node);
    let mut text = vec![b' '; 3 * WRITE_BYTES_MAX];
    let aligned = text.as_ptr().align_offset(4096);
    for offset in [0, 1, 4095] {
        for (length, fits) in [(WRITE_BYTES_MAX, true), (WRITE_BYTES_MAX + 4096, false), (2 * WRITE_BYTES_MAX, false)] {
            let lines = &mut text[aligned + offset..][..length];
            lines.fill(b'#');
            lines[..11].copy_from_slice(b"image=tiny ");
            lines[length - 1] = b'\n';
            let mut new = std::fs::File::options().write(true).open(remote.join("vms/new")).unwrap();
            let before = std::fs::read_dir(remote.join("vms")).unwrap().count();
            match new.write(lines) {
                Ok(written) => assert!(fits && written == length, "{length} at {offset}: {written}"),
                Err(error) => assert!(!fits, "{length} at {offset}: {error}"),
            }
            let created = std::fs::read_dir(remote.join("vms")).unwrap().count() - before;
            assert_eq!(created, usize::from(fits), "{length} at {offset}");
        }
    }
}

#[test]
fn the_mount_survives_its_server() {
    let mut node = simulated();
    let remote = RemoteMount::of_node(&node);
    remote.new_vm("name=web image=tiny").unwrap();
    let mut status = std::fs::File::open(remote.join("vms/1/status")).unwrap();
    let mut ctl = std::fs::File::options().write(true).open(remote.join("vms/1/ctl")).unwrap();
    let inside = remote.join("vms/1");
    let mut events = std::fs::File::open(remote.join("events")).unwrap();
    let blocked = blocked_cat_at(&remote.join("events"));
    node.kill();
    assert!(!blocked.wait_with_output().unwrap().status.success());
    for path in ["version", "vms/1/status", "nothing"] {
        assert_eq!(errno(remote.read(path)), Errno::HOSTDOWN, "{path}");
    }
    assert_eq!(errno(remote.write("vms/1/ctl", "start\n")), Errno::HOSTDOWN);
    assert_eq!(errno(ctl.write(b"start\n")), Errno::HOSTDOWN, "the write definitely had no effect");
    assert_eq!(errno(std::fs::read_dir(&inside)), Errno::HOSTDOWN);
    node.start();
    remote.wait_for_reconnect();
    let mut text = String::new();
    status.read_to_string(&mut text).unwrap();
    assert!(text.contains("name web"), "{text}");
    ctl.write_all(b"start\n").unwrap();
    assert_eq!(remote.read("vms/1/wait").unwrap(), "running\n");
    assert!(std::fs::read_dir(&inside).unwrap().count() > 8);
    assert_eq!(errno(events.read(&mut [0; 64])), Errno::IO, "an interrupted stream reports an error");
    // The error is reported once; the next read starts a new stream.
    std::thread::scope(|scope| {
        let reads = scope.spawn(|| {
            let mut text = [0; 4096];
            events.read(&mut text).map(|n| n > 0)
        });
        while !reads.is_finished() {
            node.new_vm("image=tiny").unwrap();
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(reads.join().unwrap().unwrap());
    });
}

/// Proxies one connection at a time to the server, waiting for it to come up. Once `drop_replies` is set, replies are
/// discarded until the next connection.
async fn proxy(listener: UnixListener, server: PathBuf, drop_replies: Arc<AtomicBool>) {
    while let Ok((client, _)) = listener.accept().await {
        drop_replies.store(false, Ordering::SeqCst);
        let server = loop {
            match UnixStream::connect(&server).await {
                Ok(server) => break server,
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        };
        let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
            (client.into_split(), server.into_split());
        let forward_replies = async {
            let mut part = [0; 4096];
            while let Ok(length @ 1..) = from_server.read(&mut part).await {
                if !drop_replies.load(Ordering::SeqCst) && to_client.write_all(&part[..length]).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            _ = tokio::io::copy(&mut from_client, &mut to_server) => {}
            () = forward_replies => {}
        }
    }
}

/// The server dies after applying a write but before replying. The VMs have no names, since a duplicate name would be
/// refused anyway.
#[tokio::test(flavor = "multi_thread")]
async fn writes_in_flight_take_effect_at_most_once() {
    const NEW: &str = "image=tiny memory=32M\n";
    let mut node = simulated();
    let (proxy_socket, drop_replies) = (node.dir().join("between"), Arc::new(AtomicBool::new(false)));
    tokio::spawn(proxy(UnixListener::bind(&proxy_socket).unwrap(), node.data().join("sock"), drop_replies.clone()));
    let remote = RemoteMount::at(&format!("unix!{}", proxy_socket.display()));
    let created = |node: &Node| node.read("vms/list").lines().count() - 1;
    let (mut acknowledged, mut unknown) = (0, 0);
    for _ in 0..3 {
        remote.write("vms/new", NEW).unwrap();
        acknowledged += 1;
        let mut new = std::fs::File::options().write(true).open(remote.join("vms/new")).unwrap();
        drop_replies.store(true, Ordering::SeqCst);
        // One write at a time: the kernel serializes writes to one file.
        let writer = std::thread::spawn(move || new.write(NEW.as_bytes()));
        wait_for("the write to be applied", || created(&node) > acknowledged + unknown);
        node.kill();
        node.start();
        match writer.join().unwrap() {
            Ok(_) => acknowledged += 1,
            Err(error) => {
                assert_eq!(error.raw_os_error(), Some(Errno::TIMEDOUT.raw_os_error()), "{error}");
                unknown += 1;
            }
        }
        remote.wait_for_reconnect();
        let created = created(&node);
        let possible = acknowledged..=acknowledged + unknown;
        assert!(possible.contains(&created), "{created} vms were created, expected {possible:?}");
    }
}

mod soak {
    use super::*;

    #[test]
    fn bad_input_over_a_remote_mount() {
        let node = simulated();
        let remote = RemoteMount::of_node(&node);
        run(&mut FuseClient(remote.path()));
    }
}

mod slow {
    use super::*;

    #[test]
    fn frozen_server_does_not_hang_the_mount() {
        let node = simulated();
        let remote = RemoteMount::of_node(&node);
        remote.new_vm("image=tiny").unwrap();
        let mut ctl = std::fs::File::options().write(true).open(remote.join("vms/1/ctl")).unwrap();
        let frozen = node.freeze();
        let (read, write) = std::thread::scope(|scope| {
            let write = scope.spawn(|| errno(ctl.write(b"set cpus=2\n")));
            (errno(remote.read("vms/1/status")), write.join().unwrap())
        });
        drop(frozen);
        assert_eq!((read, write), (Errno::HOSTDOWN, Errno::TIMEDOUT));
        remote.wait_for_reconnect();
        // The outcome was unknown. By now the server has applied the write, or never will.
        assert!(["1", "2"].contains(&node.value("vms/1/status", "cpus").unwrap().as_str()));
        remote.write("vms/1/ctl", "set cpus=3\n").unwrap();
        assert_eq!(node.value("vms/1/status", "cpus").as_deref(), Some("3"));
    }
}

#[test]
fn mount_exits_cleanly_and_takes_over_a_dead_mount() {
    let node = simulated();
    let mut remote = RemoteMount::of_node(&node);
    let mut inside = Command::new("sleep").arg("1000").current_dir(remote.join("vms")).spawn().unwrap();
    let reader = blocked_cat_at(&remote.join("events"));
    assert!(remote.stop_with(Signal::INT).success());
    assert_eq!(std::fs::read_dir(remote.path()).unwrap().count(), 0, "the mount point is empty");
    drop(reader.wait_with_output().unwrap());
    inside.kill().unwrap();
    inside.wait().unwrap();
    remote.start(&node.dial());
    assert!(!remote.stop_with(Signal::KILL).success());
    assert_eq!(errno(std::fs::read_dir(remote.path())), Errno::NOTCONN);
    remote.start(&node.dial());
    assert!(remote.read("status").unwrap().contains("nodes 1 up"));
    assert!(remote.stop_with(Signal::TERM).success());
}

#[test]
fn bad_mount_point_or_server_is_reported() {
    let node = simulated();
    let dir = tempfile::tempdir().unwrap();
    let printed = |arguments: &[&str]| {
        let output = command(arguments).output().unwrap();
        assert!(!output.status.success() && output.stdout.is_empty(), "{arguments:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let (dial, free) = (node.dial(), dir.path().join("m"));
    let free = free.to_str().unwrap();
    std::fs::write(dir.path().join("file"), "").unwrap();
    let text = printed(&["mount", &dial, dir.path().to_str().unwrap()]);
    assert!(text.contains("is not empty"), "{text}");
    let text = printed(&["mount", &dial, dir.path().join("file").to_str().unwrap()]);
    assert!(text.contains("not a directory"), "{text}");
    let text = printed(&["mount", &dial, node.mount().to_str().unwrap()]);
    assert!(text.contains("is busy"), "{text}");
    let text = printed(&["mount", "unix!/nowhere/sock", free]);
    assert!(text.contains("no server answers at unix!/nowhere/sock"), "{text}");
    let text = printed(&["mount", "/nowhere", free]);
    assert!(text.contains("expected a form such as tcp!"), "{text}");
    assert!(!Path::new(free).exists(), "a failed mount creates no directory");
}

/// Over TLS the certificate identifies the user. Once it is revoked, the mount loses access.
#[test]
fn tls_mount_acts_as_its_certificates_user() {
    let secure = SecureNode::start();
    secure.node.write("users/new", "name=vic role=viewer\n").unwrap();
    let (root, vic) = (secure.issue("root"), secure.issue("vic"));
    let (remote, viewer) =
        (RemoteMount::with_identity(&secure.tls(), Some(root)), RemoteMount::with_identity(&secure.tls(), Some(vic)));
    assert!(remote.read("me").unwrap().contains("user root\n"));
    assert!(viewer.read("me").unwrap().contains("user vic\n"));
    remote.write("vms/new", "name=web image=tiny\n").unwrap();
    assert!(viewer.read("vms/web/status").unwrap().contains("name web"));
    assert_eq!(errno(viewer.write("vms/1/ctl", "start\n")), Errno::ACCESS);
    assert_eq!(errno(viewer.write("vms/new", "image=tiny\n")), Errno::ACCESS);
    assert!(viewer.stdout_of("stat -c %a vms/1/ctl").contains("444"));
    remote.write("vms/1/ctl", "start\n").unwrap();
    assert_eq!(viewer.read("vms/1/wait").unwrap(), "running\n");
    let blocked = blocked_cat_at(&viewer.join("events"));
    std::fs::remove_dir(remote.join("users/vic")).unwrap();
    assert!(!blocked.wait_with_output().unwrap().status.success());
    wait_for("the session to close", || viewer.read("me").is_err());
    assert_eq!(errno(viewer.read("me")), Errno::HOSTDOWN, "{}", viewer.log_text());
    assert!(remote.read("status").is_ok());
}

/// Without a dial string, the server comes from `--at` or `BLIXARD`. Only the mounting user has access.
#[test]
fn mount_is_private_to_its_user() {
    let node = simulated();
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let mount = dir.path().join("m");
    let mut child = command(&["mount", mount.to_str().unwrap()]).env("BLIXARD", node.dial()).spawn().unwrap();
    let mut printed = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut printed).unwrap();
    let mine = std::fs::read_to_string(mount.join("status"));
    let theirs = Command::new("setpriv")
        .args(["--reuid=54321", "--regid=54321", "--clear-groups", "cat"])
        .arg(mount.join("status"))
        .output()
        .unwrap();
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert!(child.wait().unwrap().success());
    assert!(mine.unwrap().contains("nodes 1 up"));
    let text = String::from_utf8(theirs.stderr).unwrap();
    assert!(text.contains("Permission denied"), "{text}");
}
