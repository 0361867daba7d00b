//! Real guests: a Debian kernel under QEMU, one process per VM.

use super::fixture::{Node, images};
use crate::support::wait::{Lazy, wait_for, wait_for_some};
use blixard::engine::host::GUEST_UID_BASE;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

mod access;
mod disk_images;
mod fence;
mod hardware;
mod health;
mod snapshots;

/// Waits until the console log contains `wanted`, and returns the log.
fn wait_for_console(node: &Node, id: u64, wanted: &str) -> String {
    let log = || node.read(&format!("vms/{id}/log"));
    let what = Lazy(|| format!("{wanted:?} on the console of vm {id}:\n{}", log()));
    wait_for_some(what, || Some(log()).filter(|log| log.contains(wanted)))
}

fn run_guests_concurrently(count: usize) {
    let node = Node::qemu();
    let ids: Vec<u64> =
        (0..count).map(|i| node.new_vm(&format!("name=g{i} image=tiny cpus=1 memory=128M")).unwrap()).collect();
    for id in &ids {
        node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    }
    for id in &ids {
        assert_eq!(node.wait(*id), "running");
        node.wait_line(&format!("vms/{id}/events"), "guest ready");
    }

    let processes = node.qemu_processes();
    assert_eq!(processes.iter().map(|(_, vm)| *vm).collect::<BTreeSet<_>>(), ids.iter().copied().collect());
    let status = |id: &u64, key: &str| node.value(&format!("vms/{id}/status"), key);
    assert_eq!(ids.iter().filter_map(|id| status(id, "ip")).collect::<BTreeSet<_>>().len(), count, "duplicate address");
    for id in &ids {
        let pid: u32 = status(id, "pid").unwrap().parse().unwrap();
        assert!(processes.contains(&(pid, *id)), "vm {id}: status reports pid {pid}, but the host has {processes:?}");
        // Each QEMU runs unprivileged under its own uid, so an escape reaches neither the host nor other guests.
        let own = GUEST_UID_BASE + u32::try_from(*id).unwrap();
        let uids = format!("Uid:\t{own}\t{own}\t{own}\t{own}\n");
        let process = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        for line in [uids.as_str(), "CapEff:\t0000000000000000\n", "NoNewPrivs:\t1\n", "Seccomp:\t2\n"] {
            assert!(process.contains(line), "vm {id} has no {line:?}:\n{process}");
        }
        // The agent's ready message and the console's ready line may come in either order.
        let log = wait_for_console(&node, *id, "blixard: ready");
        let ip = status(id, "ip").unwrap();
        assert!(log.contains(&ip), "vm {id}: its console does not show its own address {ip}:\n{log}");
    }

    for id in &ids {
        node.write(&format!("vms/{id}/ctl"), "stop\n").unwrap();
    }
    for id in &ids {
        assert_eq!(node.wait(*id), "stopped");
        node.delete(*id);
    }
    assert_eq!(node.qemu_processes(), []);
    let left: Vec<_> = std::fs::read_dir(node.data().join("vms")).unwrap().map(|e| e.unwrap().path()).collect();
    assert!(left.is_empty(), "files left: {left:?}");
    assert_eq!(node.read("ipam/default/leases").lines().filter(|l| l.contains("vm")).count(), 0, "leases are left");
    // The pool's bridge stays for the next VM until the node stops.
    let mut left = node.host_objects();
    left.retain(|path| !path.to_string_lossy().ends_with("-p1"));
    assert_eq!(left, Vec::<std::path::PathBuf>::new(), "a tap or a cgroup is left");
    let host = node
        .read(&format!("nodes/{}/status", node.read("nodes/list").lines().nth(1).unwrap().split(' ').next().unwrap()));
    assert!(!host.lines().any(|l| l.starts_with("leftover ")), "{host}");
}

#[test]
fn two_guests_run_concurrently_and_leave_nothing() {
    run_guests_concurrently(2);
}

/// `systemctl` is faked. node/systemd.rs uses the real one, but there a nested guest would take minutes to boot.
#[test]
fn host_shutdown_powers_guests_off() {
    let mut node = Node::qemu();
    let id = node.new_vm("image=tiny memory=128M restart=on-failure").unwrap();
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    node.wait_line(&format!("vms/{id}/events"), "guest ready generation 1");
    node.kill();

    let systemctl = node.dir().join("systemctl");
    std::fs::write(&systemctl, "#!/bin/sh\necho stopping; exit 1\n").unwrap();
    std::fs::set_permissions(&systemctl, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", node.dir().display(), std::env::var("PATH").unwrap());
    let mut daemon = node.command().env("PATH", path).spawn().unwrap();
    let mut stdout = String::new();
    BufReader::new(daemon.stdout.take().unwrap()).read_line(&mut stdout).unwrap();
    kill_process(Pid::from_child(&daemon), Signal::TERM).unwrap();
    assert!(daemon.wait().unwrap().success(), "{}", node.log_text());
    assert_eq!(node.qemu_processes(), []);
    let log_text = node.log_text();
    assert!(log_text.contains("exit=PoweredOff"), "{log_text}");

    // The desired state is still running, so the VM restarts.
    node.start();
    node.wait_line(&format!("vms/{id}/events"), "guest ready generation 2");
}

#[test]
fn stop_during_boot_powers_the_guest_off() {
    let node = Node::qemu();
    // The grace period exceeds the test timeout.
    let id = node.new_vm("image=tiny memory=128M grace=1h").unwrap();
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(node.wait(id), "running");
    node.write(&format!("vms/{id}/ctl"), "stop\n").unwrap();
    assert_eq!(node.wait(id), "stopped");
    node.delete(id);
}

#[test]
fn guest_clock_is_correct_after_a_pause() {
    let node = Node::qemu();
    let id = node.new_vm("image=tiny memory=128M").unwrap();
    let send = |verb: &str| node.write(&format!("vms/{id}/ctl"), &format!("{verb}\n")).unwrap();
    send("start");
    assert_eq!(node.read(&format!("vms/{id}/ready")), "ready\n");
    send("pause");
    assert_eq!(node.wait(id), "paused");
    std::thread::sleep(Duration::from_secs(5));
    let before = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    send("resume");
    assert_eq!(node.wait(id), "running");
    node.type_at_console(id, "echo at-$(date +%s)-$((40 + 2))", "-42");
    let log = node.read(&format!("vms/{id}/log"));
    let at = log
        .lines()
        .rev()
        .find_map(|line| line.split_once("at-")?.1.trim_end().strip_suffix("-42")?.parse::<u64>().ok());
    assert!(at.unwrap() + 1 >= before, "{at:?} and {before}");
    send("kill");
    assert_eq!(node.wait(id), "stopped");
    node.delete(id);
}

#[test]
fn kill_overrides_a_restart_and_a_panic_is_a_crash() {
    let node = Node::qemu();
    // The grace period exceeds the test timeout.
    let id = node.new_vm("image=tiny memory=128M grace=1h restart=never").unwrap();
    let send = |verb: &str| node.write(&format!("vms/{id}/ctl"), &format!("{verb}\n")).unwrap();
    send("start");
    assert_eq!(node.wait(id), "running");
    node.wait_line(&format!("vms/{id}/events"), "guest ready generation 1");
    // The guest now ignores power-off requests.
    node.type_at_console(id, "killall -STOP blixard-guest acpid; echo deaf-$((40 + 2))", "deaf-42");
    send("restart");
    send("kill");
    assert_eq!(node.wait(id), "stopped");
    send("start");
    assert_eq!(node.wait(id), "running");
    node.wait_line(&format!("vms/{id}/events"), "guest ready generation 3");
    node.type_at_console(id, "echo c > /proc/sysrq-trigger", "Kernel panic");
    node.wait_line(&format!("vms/{id}/events"), "failed");
    assert!(node.value(&format!("vms/{id}/status"), "error").unwrap().contains("the guest kernel panicked"));
    node.delete(id);
}

#[test]
fn missing_disk_is_not_replaced_by_an_empty_one() {
    let node = Node::qemu();
    let id = node.new_vm("image=tiny memory=128M disk=64M restart=never").unwrap();
    let send = |verb: &str| node.write(&format!("vms/{id}/ctl"), &format!("{verb}\n")).unwrap();
    send("start");
    assert_eq!(node.wait(id), "running");
    send("kill");
    assert_eq!(node.wait(id), "stopped");
    let (disk, elsewhere) = (node.data().join(format!("vms/{id}/disk.qcow2")), node.data().join("elsewhere"));
    std::fs::rename(&disk, &elsewhere).unwrap();
    send("start");
    assert_eq!(node.wait(id), "failed");
    let error = node.value(&format!("vms/{id}/status"), "error").unwrap();
    assert!(error.contains("is gone: is its file system mounted?"), "{error}");
    std::fs::rename(&elsewhere, &disk).unwrap();
    send("start");
    assert_eq!(node.wait(id), "running");
    send("kill");
    assert_eq!(node.wait(id), "stopped");
    node.delete(id);
}

#[test]
fn a_stopped_node_leaves_no_device_behind() {
    let mut node = Node::qemu();
    let id = node.new_vm("image=tiny memory=128M").unwrap();
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(node.wait(id), "running");
    assert!(node.host_objects().len() >= 2, "expected a tap, a bridge and a cgroup");
    node.write(&format!("vms/{id}/ctl"), "kill\n").unwrap();
    assert_eq!(node.wait(id), "stopped");
    node.delete(id);
    node.stop();
    assert_eq!(node.host_objects(), Vec::<std::path::PathBuf>::new(), "left behind");
}

#[test]
fn a_guest_outlives_the_daemon() {
    let mut node = Node::qemu();
    let id = node.new_vm("name=web image=tiny memory=128M").unwrap();
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(node.wait(id), "running");
    node.wait_line(&format!("vms/{id}/events"), "guest ready");
    let (processes, status) = (node.qemu_processes(), node.read("vms/web/status"));
    for end in [Node::kill, Node::stop] {
        end(&mut node);
        assert_eq!(node.qemu_processes(), processes, "the guest must not notice");
        node.start();
        assert_eq!(node.qemu_processes(), processes);
        assert_eq!(node.read("vms/web/status"), status, "the status is unchanged");
        assert_eq!(node.wait(id), "running");
    }
    node.write("vms/web/ctl", "stop\n").unwrap();
    assert_eq!(node.wait(id), "stopped");
    assert_eq!(node.qemu_processes(), []);
}

/// The copy has the VM's process records, but not the disk to which the guest writes.
#[test]
fn copied_data_dir_is_refused_and_the_guest_keeps_running() {
    let mut node = Node::qemu();
    let id = node.new_vm("image=tiny memory=128M").unwrap();
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(node.wait(id), "running");
    let processes = node.qemu_processes();
    node.kill();
    let copy = Node::unstarted(&["--hypervisor", "qemu", "--images", images().to_str().unwrap()]);
    assert!(Command::new("cp").arg("-a").args([node.data(), copy.data()]).status().unwrap().success());
    let mut refused = copy.spawn();
    let mut stdout = String::new();
    BufReader::new(refused.stdout.take().unwrap()).read_line(&mut stdout).unwrap();
    // A daemon that was not refused would keep running.
    refused.kill().unwrap();
    refused.wait().unwrap();
    let (log_text, reason) =
        (copy.log_text(), format!("vm {id} is still running with its disk in {}", node.data().display()));
    assert!(stdout.is_empty() && log_text.contains(&reason), "{stdout}{log_text}");
    assert_eq!((processes.len(), node.qemu_processes()), (1, processes));
}

/// A session of an unprivileged user. `$B` is the binary and `$IMAGES` the image directory. The user is Debian's
/// `daemon`, because fusermount3 needs a user with a name.
const UNPRIVILEGED_SCRIPT: &str = r#"
set -eu
"$B" cluster init lab --data "$HOME/data" > /dev/null
exec 3< <(exec "$B" serve --data "$HOME/data" --mount "$HOME/n" --images "$IMAGES" --listen "tcp!127.0.0.1!$PORT")
node=$!
trap 'kill $node; wait $node' EXIT
read -r ready <&3
cd "$HOME/n"
id=$("$B" --at "unix!$HOME/data/sock" new vms name=web image=tiny memory=128M)
echo start > vms/$id/ctl
cat vms/$id/wait
timeout 300 grep -m 1 -o 'guest ready' vms/$id/events
cat nodes/*/status
# The guest speaks 9P to its gateway, which is the host's loopback.
exec 4<>vms/$id/console
for requests in "$ME" "$NEW"; do
    echo "{ printf '$requests'; sleep 2; } | nc 10.42.0.1 $PORT | od -An -v -tx1 | tr -d ' \n'; echo =host-\$((40 + 2))" >&4
    timeout 300 sed -u '/=host-42/q' <&4
done
exec 4<&-
cat vms/list
echo stop > vms/$id/ctl
cat vms/$id/wait
echo delete > vms/$id/ctl
cd /
"#;

/// A 9P2000.L message as octal escapes for printf(1).
fn message(kind: u8, tag: u16, fields: &[&[u8]]) -> String {
    let body = fields.concat();
    let size = u32::try_from(7 + body.len()).unwrap();
    let bytes = [&size.to_le_bytes()[..], &[kind], &tag.to_le_bytes(), &body].concat();
    bytes.iter().map(|byte| format!("\\{byte:03o}")).collect()
}

fn string(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).unwrap().to_le_bytes()[..], text.as_bytes()].concat()
}

/// A pipelined version, attach, walk to `path`, open with `flags`, and read.
fn read_requests(path: &[&str], flags: u32) -> String {
    let number = |n: u32| n.to_le_bytes();
    let (root, fid, nofid) = (number(0), number(1), number(u32::MAX));
    let names: Vec<u8> = path.iter().flat_map(|name| string(name)).collect();
    let count = u16::try_from(path.len()).unwrap().to_le_bytes();
    [
        message(100, u16::MAX, &[&number(8192), &string("9P2000.L")]),
        message(104, 1, &[&root, &nofid, &string("root"), &string(""), &number(0)]),
        message(110, 2, &[&root, &fid, &count, &names]),
        message(12, 3, &[&fid, &number(flags)]),
        message(116, 4, &[&fid, &[0; 8], &number(4096)]),
    ]
    .concat()
}

/// Bytes as od(1) prints them.
fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Kills the VMs under a directory on drop. They outlive their node, so a failed test would leave them running.
struct KillVmsOnDrop(std::path::PathBuf);

impl Drop for KillVmsOnDrop {
    fn drop(&mut self) {
        let found = blixard::engine::host::process::processes_with_cwd_below(&self.0).unwrap_or_default();
        found.into_iter().for_each(|(pid, _)| super::fixture::kill_and_wait(pid));
    }
}

#[test]
fn unprivileged_node_works_and_its_guest_is_unauthenticated() {
    let home = tempfile::Builder::new().prefix("plain").tempdir().unwrap();
    let _cleanup = KillVmsOnDrop(home.path().to_owned());
    let at = |name: &str| home.path().join(name).display().to_string();
    // In a private mount namespace, make the binary, the images and /dev/fuse accessible to the user.
    let script = format!(
        "set -eu; chmod 755 {home}; touch {B} {fuse}; mkdir {images} {user}
         mount --bind {built} {B}; mount --bind {made} {images}
         rm {fuse}; mknod -m 666 {fuse} c 10 229; mount --bind {fuse} /dev/fuse
         chown 1:1 {user}
         exec setpriv --reuid 1 --regid 1 --clear-groups --inh-caps=-all \
             env HOME={user} B={B} IMAGES={images} bash -c \"$ORDINARY\"",
        home = home.path().display(),
        B = at("blixard"),
        fuse = at("fuse"),
        images = at("images"),
        user = at("user"),
        built = env!("CARGO_BIN_EXE_blixard"),
        made = images().display(),
    );
    let output = Command::new("unshare")
        .args(["--mount", "--propagation", "private", "bash", "-c", &script])
        .env("ORDINARY", UNPRIVILEGED_SCRIPT)
        .env("PORT", crate::support::port::reserve_port().to_string())
        .env("ME", read_requests(&["me"], 0))
        .env("NEW", read_requests(&["vms", "new"], 2))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{stdout}\n{stderr}");
    assert!(stdout.starts_with("running\nguest ready\n") && stdout.ends_with("stopped\n"), "{stdout}\n{stderr}");
    assert!(stdout.contains("missing not running as root: guests have no cgroups and no taps"), "{stdout}");
    assert!(stdout.contains("guest-uid 1\n") && stdout.contains("network user\n"), "{stdout}");
    // The guest claims to be root, and its QEMU runs under the uid of the node's admin.
    let replies: Vec<&str> = stdout.lines().filter(|line| line.contains("=host-42")).collect();
    let [me, new] = replies[..] else { panic!("expected two replies: {stdout}") };
    assert!(
        [me, new].iter().all(|reply| reply.contains(&hexadecimal(b"9P2000.L"))),
        "the guest reached its host: {stdout}"
    );
    assert!(me.contains(&hexadecimal(b"user none\nrole none\n")), "{stdout}");
    let denied = hexadecimal(&[11, 0, 0, 0, 7, 3, 0, 13, 0, 0, 0]);
    assert!(new.contains(&denied), "Tlopen for writing is EACCES: {stdout}");
}

mod soak {
    use super::*;

    #[test]
    fn eight_guests_run_concurrently_and_leave_nothing() {
        run_guests_concurrently(8);
    }

    #[test]
    fn disk_contents_survive_a_stop() {
        let node = Node::qemu();
        let id = node.new_vm("image=tiny memory=128M disk=64M").unwrap();
        let start = || {
            node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
            assert_eq!(node.wait(id), "running");
            let generation = node.value(&format!("vms/{id}/status"), "generation").unwrap();
            node.wait_line(&format!("vms/{id}/events"), &format!("guest ready generation {generation}"));
        };
        let stop = || {
            node.write(&format!("vms/{id}/ctl"), "stop\n").unwrap();
            assert_eq!(node.wait(id), "stopped");
        };
        start();
        node.type_at_console(id, "echo kept-over-a-stop >/dev/vda; sync; echo wrote-$((40 + 2))", "wrote-42");
        stop();
        start();
        node.type_at_console(id, "head -c 16 /dev/vda; echo; echo read-$((40 + 2))", "kept-over-a-stop");
        stop();
        node.delete(id);
    }

    #[test]
    fn rebooting_guest_is_silent_and_still_obeys_a_stop() {
        let node = Node::qemu();
        // The grace period exceeds the test timeout.
        let id = node.new_vm("image=tiny memory=128M grace=1h").unwrap();
        let (ctl, ready) = (format!("vms/{id}/ctl"), format!("vms/{id}/ready"));
        node.write(&ctl, "start\n").unwrap();
        assert_eq!(node.read(&ready), "ready\n");
        node.type_at_console(id, "echo b > /proc/sysrq-trigger", "trigger");
        node.wait_line(&format!("vms/{id}/events"), "guest reset generation 1");
        assert_eq!(node.value(&format!("vms/{id}/status"), "guest").unwrap(), "silent");
        node.write(&ctl, "stop\n").unwrap();
        assert_eq!((node.wait(id).as_str(), node.read(&ready).as_str()), ("stopped", "stopped\n"));
        node.delete(id);
    }

    #[test]
    fn console_output_is_logged_once_while_the_daemon_is_frozen() {
        let node = Node::qemu();
        let id = node.new_vm("image=tiny memory=128M").unwrap();
        node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
        node.wait_line(&format!("vms/{id}/events"), "guest ready");
        node.type_at_console(id, "echo on-$((40 + 2)); sleep 2; seq 5000; echo end-$((40 + 2))", "on-42");
        let (frozen, file) = (node.freeze(), node.data().join(format!("vms/{id}/1/console.out")));
        wait_for("the last console line", || std::fs::read_to_string(&file).unwrap().contains("end-42"));
        drop(frozen);
        let log = node.read(&format!("vms/{id}/log")).replace('\r', "");
        assert!(log.contains(&(1..=5000).map(|line| format!("{line}\n")).collect::<String>()), "{log}");
    }
}
