//! The FUSE mount as programs use it: blocked readers, signals, dead mounts and common tools.

use super::fixture::{Node, await_exit, simulated};
use crate::support::wait::{TEST_TIMEOUT, wait_for};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

fn blocked_cat(node: &Node, path: &str) -> Child {
    blocked_cat_at(&node.mount().join(path))
}

/// Starts `cat` on a blocking file, and returns once it is blocked in read(2).
pub fn blocked_cat_at(path: &Path) -> Child {
    blocked_reader(&mut Command::new("cat"), path)
}

fn blocked_reader(command: &mut Command, path: &Path) -> Child {
    let child = command.arg(path).stdout(Stdio::piped()).spawn().unwrap();
    // There is no event for "blocked in a read", so poll the process's wait channel.
    wait_for(format_args!("cat of {path:?} to block"), || {
        let proc_file =
            |name: &str| std::fs::read_to_string(format!("/proc/{}/{name}", child.id())).unwrap_or_default();
        let is_file = |fd: std::fs::DirEntry| fd.path().read_link().is_ok_and(|to| to.file_name() == path.file_name());
        // The wait channel is the same during open(2), so also check that the file is open.
        let is_open = std::fs::read_dir(format!("/proc/{}/fd", child.id())).unwrap().flatten().any(is_file);
        let (reads, at) = (proc_file("syscall").starts_with("0 "), proc_file("wchan"));
        is_open && reads && (at.contains("fuse") || at.contains("request_wait"))
    });
    child
}

pub fn assert_dies_from(mut child: Child, signal: Signal) {
    use std::os::unix::process::ExitStatusExt;
    let pid = Pid::from_child(&child);
    let handle = pidfd_open(pid, PidfdFlags::empty()).unwrap();
    kill_process(pid, signal).unwrap();
    await_exit(&handle);
    let status = child.try_wait().unwrap().unwrap_or_else(|| panic!("still running after {signal:?}"));
    assert_eq!(status.signal(), Some(signal.as_raw()));
}

/// Large lists are not rendered for a stat, which reports size 0. Reading to EOF still works.
#[test]
fn large_lists_can_be_read_to_eof() {
    let node = simulated();
    node.write("vms/new", &"image=tiny\n".repeat(5_001)).unwrap();
    assert_eq!(std::fs::metadata(node.mount().join("vms/json")).unwrap().len(), 0);
    assert_eq!(node.read("vms/list").lines().count(), 5_002);
    assert_eq!(node.read("vms/json").lines().count(), 5_001);
    // The text is generated lazily from one snapshot. Rewinding takes a new snapshot.
    let (mut file, mut text) = (std::fs::File::open(node.mount().join("vms/json")).unwrap(), vec![0; 100]);
    let count = |text: &[u8]| serde_json::from_slice::<Vec<serde_json::Value>>(text).unwrap().len();
    file.read_exact(&mut text).unwrap();
    node.new_vm("image=tiny").unwrap();
    file.read_to_end(&mut text).unwrap();
    assert_eq!(count(&text), 5_001);
    std::io::Seek::rewind(&mut file).unwrap();
    assert_eq!(count(std::io::read_to_string(file).unwrap().as_bytes()), 5_002);
}

#[test]
fn blocked_readers_are_interruptible_and_do_not_block_others() {
    let node = simulated();
    let readers: Vec<Child> = (0..100).map(|_| blocked_cat(&node, "events")).collect();
    assert!(node.read("status").contains("nodes 1 up of 1"), "other clients can read");
    assert_eq!(node.new_vm("image=tiny").unwrap(), 1, "other clients can write");
    for (n, reader) in readers.into_iter().enumerate() {
        assert_dies_from(reader, if n % 2 == 0 { Signal::INT } else { Signal::KILL });
    }
    assert_eq!(node.read("vms/1/state"), "defined\n");
}

#[test]
fn an_interrupted_wait_can_be_read_again() {
    let node = simulated();
    let id = node.new_vm("image=tiny").unwrap();
    assert_eq!(node.wait(id), "defined");
    let mut cat = blocked_cat(&node, "vms/events");
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    let mut seen = [0; 64];
    let n = cat.stdout.as_mut().unwrap().read(&mut seen).unwrap();
    assert!(String::from_utf8_lossy(&seen[..n]).contains("vms/1 "), "{:?}", String::from_utf8_lossy(&seen[..n]));
    assert_dies_from(cat, Signal::INT);
    assert_eq!(node.wait(id), "running");
}

#[test]
fn sigchld_and_sigwinch_do_not_end_a_read_and_later_signals_do() {
    let node = simulated();
    // Like Node, it handles the signals and does not repeat its read.
    let script = "
import ctypes, os, signal, sys
for number in signal.SIGCHLD, signal.SIGWINCH, signal.SIGUSR1:
    signal.signal(number, lambda *_: None)
libc = ctypes.CDLL(None, use_errno=True)
print(libc.read(os.open(sys.argv[1], os.O_RDONLY), ctypes.create_string_buffer(1), 1), ctypes.get_errno())
";
    let send = |reader: &Child, signal| kill_process(Pid::from_child(reader), signal).unwrap();
    let output = |reader: Child| String::from_utf8(reader.wait_with_output().unwrap().stdout).unwrap();
    let [patient, interrupted, terminated, killed] = [(); 4].map(|()| {
        let reader = blocked_reader(Command::new("python3").args(["-c", script]), &node.mount().join("vms/events"));
        send(&reader, Signal::CHILD);
        send(&reader, Signal::WINCH);
        reader
    });
    send(&interrupted, Signal::USR1);
    assert_eq!(output(interrupted), "-1 4\n");
    assert_dies_from(terminated, Signal::TERM);
    assert_dies_from(killed, Signal::KILL);
    node.new_vm("image=tiny").unwrap();
    assert_eq!(output(patient), "1 0\n");
}

/// A client that gets EINTR retries, as Python does, which would run the command twice.
#[test]
fn signals_do_not_duplicate_commands() {
    let node = simulated();
    let script = "
import os, signal, sys
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.0003, 0.0003)
for n in range(300):
    file = os.open(sys.argv[1], os.O_WRONLY)
    os.write(file, b'image=tiny\\n')
    os.close(file)
signal.setitimer(signal.ITIMER_REAL, 0)
";
    let status = Command::new("python3").args(["-c", script]).arg(node.mount().join("vms/new")).status().unwrap();
    assert!(status.success());
    assert_eq!(node.value("status", "vms").as_deref(), Some("300"));
}

#[test]
fn the_mount_of_a_killed_server_is_taken_over() {
    let mut node = simulated();
    node.new_vm("name=web image=tiny").unwrap();
    node.kill();
    let dead = std::fs::read_dir(node.mount()).unwrap_err();
    assert_eq!(dead.raw_os_error(), Some(rustix::io::Errno::NOTCONN.raw_os_error()), "no hang: {dead}");
    node.start();
    assert_eq!(std::fs::read_link(node.mount().join("vms/web")).unwrap().to_str(), Some("1"));
}

#[test]
fn clean_shutdown_unmounts_a_busy_mount() {
    let mut node = simulated();
    let mut inside = Command::new("sleep").arg("1000").current_dir(node.mount().join("vms")).spawn().unwrap();
    let reader = blocked_cat(&node, "events");
    node.stop();
    assert_eq!(std::fs::read_dir(node.mount()).unwrap().count(), 0, "the mount point is empty");
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(node.mount()).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o555, "the mount point is read-only");
    inside.kill().unwrap();
    inside.wait().unwrap();
    drop(reader.wait_with_output().unwrap());
    // Root can write to the read-only mount point. A stray file there must not prevent a start.
    let stray = node.mount().join("ctl");
    std::fs::write(&stray, "snapshot\n").unwrap();
    node.start();
    assert!(node.read("status").contains("nodes 1 up"));
    node.stop();
    std::fs::remove_file(stray).unwrap();
}

#[test]
fn busy_or_unsuitable_mount_point_is_refused() {
    let node = simulated();
    let (dir, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    super::fixture::init_cluster(data.path(), &[]);
    let serve = |mount: &std::path::Path| {
        let output = Command::new(env!("CARGO_BIN_EXE_blixard"))
            .args(["serve", "--hypervisor", "simulated", "--data", data.path().to_str().unwrap()])
            .args(["--mount", mount.to_str().unwrap(), "--images", super::fixture::images().to_str().unwrap()])
            .stdin(Stdio::null())
            .output()
            .unwrap();
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    let message = serve(&node.mount());
    assert!(message.contains("another blixard tree is mounted there"), "{message}");
    std::fs::write(dir.path().join("file"), "").unwrap();
    let message = serve(dir.path());
    assert!(message.contains("is not empty"), "{message}");
    let message = serve(&dir.path().join("file"));
    assert!(message.contains("not a directory"), "{message}");
    let twice = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .args(["serve", "--hypervisor", "simulated", "--data", node.data().to_str().unwrap()])
        .args(["--mount", dir.path().join("m").to_str().unwrap()])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let message = String::from_utf8(twice.stderr).unwrap();
    assert!(!twice.status.success() && message.contains("using it"), "{message}");
}

#[test]
fn common_tools_work() {
    let node = simulated();
    for n in 0..3 {
        node.new_vm(&format!("name=vm-{n} image=tiny")).unwrap();
    }
    let run = |line: &str| {
        let output = node.shell("bash", line);
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{line}: {out}{err}");
        out.trim().to_owned()
    };
    assert_eq!(run("ls vms | grep -c vm-"), "3");
    assert!(run("ls -lR . | wc -l").parse::<u32>().unwrap() > 40);
    assert_eq!(run("find vms -name status | wc -l"), "3", "each object appears once, since links are not followed");
    assert_eq!(
        run("timeout 60 grep -rl 'image tiny' . | sort | tr '\\n' ' '"),
        "./vms/1/status ./vms/2/status ./vms/3/status"
    );
    assert_eq!(run("wc -c < vms/1/status"), run("cat vms/1/status | wc -c"));
    assert_eq!(run("tail -n 1 vms/list | cut -c 1"), "3");
    assert_eq!(run("cp vms/1/spec vms/new && ls vms | grep -cE '^[0-9]+$'"), "4", "a copy is created");
    assert_eq!(run("echo start | tee vms/1/ctl > /dev/null && cat vms/1/wait"), "running");
    assert_eq!(run("echo kill | dd of=vms/1/ctl bs=64k 2>/dev/null && cat vms/1/wait"), "stopped");
    assert_eq!(run("echo start >> vms/1/ctl && cat vms/1/wait"), "running");
    assert_eq!(run("printf stop > vms/1/ctl && cat vms/1/wait"), "stopped");
    assert_eq!(run("exec 3<>vms/new; echo image=tiny >&3; read id <&3; echo $id"), "5");
    assert_eq!(
        run("cat > vms/new <<E\nimage=tiny name=a\nimage=tiny name=b\nE\ncat vms/a/state vms/b/state"),
        "defined\ndefined"
    );
    assert_eq!(run("head -c 4 README"), "This");
    assert_eq!(run("test -w vms/1/ctl && ! test -w vms/1/status && echo right"), "right");
    assert_eq!(run("touch vms/1/ctl && echo touched"), "touched");
    assert!(run("cat sync").parse::<u64>().unwrap() > 5);
    assert!(run("timeout 5 cat log | grep -c vms/new").parse::<u32>().unwrap() >= 6);
    for refused in [
        "mkdir vms/x",
        "rm vms/1/ctl",
        "mv vms/1 vms/9",
        "ln -s 1 vms/x",
        "touch vms/x",
        "chmod 777 vms/1/ctl",
        "echo x > vms/1/status",
    ] {
        assert!(!node.shell("bash", refused).status.success(), "{refused}");
    }
}

/// Runs a shell command. Returns whether it succeeded, and its combined output.
fn run_shell(node: &Node, line: &str) -> (bool, String) {
    let output = node.shell("bash", line);
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&text).trim().to_owned())
}

/// Covers the ways in which editors save: in place, through a new file, and with a backup copy.
#[test]
fn editor_save_is_refused_with_advice_and_changes_nothing() {
    let node = simulated();
    let id = node.new_vm("name=web image=tiny memory=64M").unwrap();
    let spec = node.read(&format!("vms/{id}/spec"));
    let names = || -> BTreeSet<_> {
        let entries = std::fs::read_dir(node.mount().join(format!("vms/{id}"))).unwrap();
        entries.map(|entry| entry.unwrap().file_name()).collect()
    };
    let (before, file) = (names(), format!("vms/{id}/spec"));
    for (line, expected) in [
        (format!("echo image=other > {file}"), "'spec' is read-only"),
        (format!("sed -i s/64M/128M/ {file}"), "write to the existing files"),
        (format!("cp {file} {file}~"), "write to the existing files"),
        (format!("mv {file} {file}.old"), "no permission to rename"),
        (format!("ln {file} {file}.bak"), "no permission for a link"),
        (format!("touch vms/{id}/spec.new"), "write to the existing files"),
        (format!("chmod 600 {file}"), "owners, modes and times"),
    ] {
        let (succeeded, message) = run_shell(&node, &line);
        assert!(!succeeded && !message.is_empty(), "{line}: {message}");
        let errors = node.read("err");
        assert!(errors.lines().last().is_some_and(|last| last.contains(expected)), "{line}: {errors}");
        assert_eq!((node.read(&file), names()), (spec.clone(), before.clone()), "{line}");
    }
}

#[test]
fn deleted_vm_is_gone_for_every_program() {
    let node = simulated();
    let id = node.new_vm("name=web image=tiny").unwrap();
    let (mount, dir) = (node.mount(), format!("vms/{id}"));
    let run = |line: &str| {
        let line = line.replace("VM", &dir);
        let message = run_shell(&node, &line);
        (line, message)
    };
    let inside = std::fs::File::open(mount.join(&dir)).unwrap();
    let status = std::fs::File::open(mount.join(&dir).join("status")).unwrap();
    // Fill the kernel's dentry cache, which must not keep a deleted VM visible.
    for line in ["ls -l VM vms/web/", "cat VM/status VM/spec", "find VM", "[ -e VM/ctl ]", "cd VM"] {
        let (line, (succeeded, message)) = run(line);
        assert!(succeeded, "{line}: {message}");
    }
    node.delete(id);
    let enoent = "No such file or directory";
    for line in [
        "ls VM",
        "ls -d VM",
        "stat VM",
        "stat VM/status",
        "cd VM",
        "cat VM/status",
        "cat VM/json",
        "head -c 1 VM/events",
        "cat vms/web/status",
        "readlink -v vms/web",
        "echo start > VM/ctl",
        "echo start >> VM/ctl",
        "truncate -s 0 VM/ctl",
        "rmdir VM",
        "rm VM/status",
        "find VM",
        "mkdir VM/x",
        "mv VM VMx",
    ] {
        let (line, (succeeded, message)) = run(line);
        assert!(!succeeded && message.contains(enoent), "{line}: {message}");
    }
    for line in [
        "[ -e VM ]",
        "[ -d VM ]",
        "[ -r VM/status ]",
        "[ -x VM ]",
        "[ -w VM/ctl ]",
        "ls vms | grep -x 1",
        "find vms -name status | grep .",
    ] {
        let (line, (succeeded, message)) = run(line);
        assert!(!succeeded, "{line}: {message}");
    }
    let (line, (succeeded, message)) = run("mkdir VM");
    assert!(!succeeded && message.contains("not permitted"), "not \"exists\": {line}: {message}");
    for file in [&inside, &status] {
        assert_eq!(
            file.metadata().unwrap_err().kind(),
            std::io::ErrorKind::NotFound,
            "fstat of an open file fails too"
        );
    }
    for path in [&dir, "vms/web", &format!("{dir}/status"), &format!("{dir}/wait")] {
        let error = std::fs::File::open(mount.join(path)).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{path}: {error}");
    }
}

#[test]
fn reassigned_name_resolves_to_the_new_object_at_once() {
    let node = simulated();
    let (one, two) = (node.new_vm("name=web image=tiny").unwrap(), node.new_vm("image=tiny").unwrap());
    let web = || {
        let link = std::fs::read_link(node.mount().join("vms/web")).unwrap();
        (link.to_str().unwrap().parse::<u64>().unwrap(), node.value("vms/web/status", "id").unwrap())
    };
    for turn in 0..20 {
        let (from, to) = if turn % 2 == 0 { (one, two) } else { (two, one) };
        assert_eq!(web(), (from, from.to_string()));
        node.write(&format!("vms/{from}/ctl"), &format!("set name=other-{turn}\n")).unwrap();
        assert_eq!(
            std::fs::symlink_metadata(node.mount().join("vms/web")).unwrap_err().kind(),
            std::io::ErrorKind::NotFound
        );
        node.write(&format!("vms/{to}/ctl"), "set name=web\n").unwrap();
    }
    let lab = |network: &str| {
        node.write("ipam/new", &format!("name=lab network={network}\n")).unwrap();
        let inode = std::os::unix::fs::MetadataExt::ino(&std::fs::metadata(node.mount().join("ipam/lab")).unwrap());
        assert_eq!(node.value("ipam/lab/status", "network").as_deref(), Some(network));
        std::fs::remove_dir(node.mount().join("ipam/lab")).unwrap();
        assert!(!node.mount().join("ipam/lab/status").exists());
        inode
    };
    assert_ne!(lab("10.60.0.0/24"), lab("10.61.0.0/24"), "a recreated pool has a new inode");
}

#[test]
fn modes_follow_the_callers_current_role() {
    let node = simulated();
    let id = node.new_vm("image=tiny").unwrap();
    // Run as a host user whose role changes while the kernel has the path cached.
    let run_as_user = |line: &str| {
        let line = line.replace("CTL", &format!("vms/{id}/ctl"));
        run_shell(&node, &format!("setpriv --reuid 54321 --regid 54321 --clear-groups bash -c '{line}'"))
    };
    let test = |expected: bool| {
        assert!(run_shell(&node, &format!("test -w vms/{id}/ctl")).0, "root always has access");
        for line in ["test -w CTL", "echo start > CTL", "echo start >> CTL"] {
            let (succeeded, message) = run_as_user(line);
            assert_eq!(succeeded, expected, "{line}: {message}");
            assert!(expected || message.is_empty() || message.contains("Permission denied"), "{line}: {message}");
        }
        assert_eq!(run_as_user("stat -c %a CTL").1, if expected { "666" } else { "444" });
    };
    test(false);
    node.write("users/new", "name=ann role=admin uid=54321\n").unwrap();
    test(true);
    node.write("users/ann/ctl", "set role=viewer\n").unwrap();
    test(false);
}

/// Neither the close of a file that was only read nor a lookup of an immutable name needs a FUSE request.
/// Both must work while the server is frozen.
#[test]
fn close_and_cached_lookup_need_no_request() {
    use rustix::fs::{Mode, OFlags};
    let node = simulated();
    let id = node.new_vm("image=tiny").unwrap();
    let ctl = node.mount().join(format!("vms/{id}/ctl"));
    let open = || std::fs::File::open(&ctl).unwrap();
    let (first, second) = (open(), open());
    // The kernel sends one flush, and learns from the reply not to send more.
    drop(first);
    let (sender, done) = std::sync::mpsc::channel();
    node.signal(Signal::STOP);
    let ctl_path = ctl.clone();
    std::thread::spawn(move || {
        drop(second);
        sender.send(rustix::fs::open(ctl_path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).is_ok())
    });
    let outcome = done.recv_timeout(TEST_TIMEOUT);
    node.signal(Signal::CONT);
    assert_eq!(outcome, Ok(true));
}

/// The kernel splits a long write into requests at page boundaries.
#[test]
fn write_is_accepted_or_rejected_as_a_whole() {
    const WRITE_BYTES_MAX: usize = 64 * 1024;
    let node = simulated();
    let mut text = vec![b' '; 3 * WRITE_BYTES_MAX];
    let aligned = text.as_ptr().align_offset(4096);
    for offset in [0, 1, 2048, 4095] {
        for (length, fits) in [
            (WRITE_BYTES_MAX - 1, true),
            (WRITE_BYTES_MAX, true),
            (WRITE_BYTES_MAX + 1, false),
            (WRITE_BYTES_MAX + 4096, false),
            (2 * WRITE_BYTES_MAX, false),
        ] {
            let lines = &mut text[aligned + offset..][..length];
            lines.fill(b'#');
            lines[..11].copy_from_slice(b"image=tiny ");
            lines[length - 1] = b'\n';
            let mut new = std::fs::File::options().write(true).open(node.mount().join("vms/new")).unwrap();
            let before = std::fs::read_dir(node.mount().join("vms")).unwrap().count();
            match new.write(lines) {
                Ok(written) => assert!(fits && written == length, "{length} at {offset}: {written}"),
                Err(error) => assert!(!fits, "{length} at {offset}: {error}"),
            }
            let created = std::fs::read_dir(node.mount().join("vms")).unwrap().count() - before;
            assert_eq!(created, usize::from(fits), "{length} at {offset}");
        }
    }
}
