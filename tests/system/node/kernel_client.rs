//! The Linux kernel's 9P client. A Debian guest mounts the tree through QEMU's user network and runs the transcripts in
//! `tests/transcripts/linux/` at its console.

use super::fixture::{Node, init_cluster};
use crate::support::images::{images, peer};
use crate::support::port::reserve_port;
use crate::transcript::{Step, check_output, load_steps, to_script};
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};

/// A protocol version, as a mount(8) option, and the transcripts that apply to it.
struct Version {
    name: &'static str,
    transcripts: &'static [&'static str],
}

const VERSIONS: &[Version] = &[
    Version { name: "9p2000.L", transcripts: &["everyday.sh", "refusals.sh", "links.sh", "nonblocking.sh"] },
    Version { name: "9p2000.u", transcripts: &["everyday.sh", "refusals.sh", "links.sh"] },
    Version { name: "9p2000", transcripts: &["everyday.sh", "plain.sh"] },
];

/// The second kernel runs the long `everyday.sh` only once.
const VERSIONS_ON_6_12: &[Version] = &[
    Version { name: "9p2000.L", transcripts: &["everyday.sh", "refusals.sh", "links.sh", "nonblocking.sh"] },
    Version { name: "9p2000.u", transcripts: &["refusals.sh"] },
    Version { name: "9p2000", transcripts: &["plain.sh"] },
];

/// The transcript that applies to every version, after the version's own.
const COMMON: &str = "last_error.sh";

/// Shell functions for the transcripts.
///
/// `blocked PID` waits until a process is blocked in a 9P read. `announce` waits for the foreground `cat` to block,
/// then prompts the test to press ^C. `follow FILE` copies a stream to /tmp/live, and `await N PATTERN` waits until N
/// lines there match and prints how many do.
const HELPERS: &str = r#"
stty -echo -onlcr
waits() { grep -qs '^0 ' /proc/$1/syscall && grep -qs p9_client_rpc /proc/$1/wchan; }
blocked() { until waits $1; do grep -q '^State:.*zombie' /proc/$1/status && break; done; }
announce() { until reader=$(pidof cat); do :; done; blocked $reader; echo 'press ^C'; }
follow() { : > /tmp/live; cat $1 >> /tmp/live & reader=$!; }
await() {
    for _ in $(seq 600); do [ $(grep -c "$2" /tmp/live) -ge $1 ] && break; sleep 0.1; done
    grep -c "$2" /tmp/live
}
mounted() { mkdir -p /n/$1; mount -t 9p -o trans=tcp,port=$port,version=$1$2 10.0.2.2 /n/$1; cd /n/$1; }
"#;

/// A kernel command line that boots quickly under emulation and makes QEMU exit on reboot.
fn kernel_arguments() -> String {
    let cpu = std::fs::read_to_string("/proc/cpuinfo").unwrap();
    let mhz = cpu.lines().find_map(|l| l.strip_prefix("cpu MHz")?.split_once(": ")).unwrap().1;
    let khz = (mhz.parse::<f64>().unwrap() * 1e3) as u64;
    format!(
        "console=ttyS0 acpi=off tsc_early_khz={khz} lpj=4000000 tsc=reliable no_timer_check quiet loglevel=0 \
         mitigations=off random.trust_cpu=on cryptomgr.notests audit=0 apparmor=0 ipv6.disable=1 \
         rcupdate.rcu_expedited=1 8250.nr_uarts=1 panic=-1 reboot=t"
    )
}

/// How the guest runs the script.
#[derive(Debug, Clone, Copy)]
pub enum ScriptMode {
    /// As a user at the console.
    Console,
    /// As pid 1, which must shut the guest down.
    Init,
}

/// A guest that is booted to run a script.
pub struct ScriptVm {
    pub mode: ScriptMode,
    pub memory_mib: u32,
    /// A cpio archive of extra files.
    pub files: Vec<u8>,
}

/// The initrd with the script and `files` appended. cpio archives may be concatenated (Linux's
/// Documentation/driver-api/early-userspace).
fn initrd(image: &Path, dir: &Path, (name, script): (&str, &str), files: &[u8]) -> std::path::PathBuf {
    std::fs::write(dir.join(name), script).unwrap();
    let mut packer = Command::new("cpio")
        .args(["--create", "--format=newc", "--quiet"])
        .current_dir(dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    packer.stdin.take().unwrap().write_all(name.as_bytes()).unwrap();
    let packed = packer.wait_with_output().unwrap();
    assert!(packed.status.success());
    let mut bytes = std::fs::read(image.join("initrd")).unwrap();
    bytes.extend(packed.stdout);
    bytes.extend(files);
    let path = dir.join("initrd");
    std::fs::write(&path, bytes).unwrap();
    path
}

impl ScriptVm {
    /// Boots the guest and returns its console output. Sends ^C whenever the console shows `press ^C`.
    pub fn boot(&self, script: &str) -> String {
        self.boot_image(&peer("peer"), script)
    }

    pub fn boot_image(&self, image: &Path, script: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let name = match self.mode {
            ScriptMode::Console => "script",
            ScriptMode::Init => "first",
        };
        let mut qemu = Command::new("timeout")
            .args(["--kill-after=5", "900", "qemu-system-x86_64", "-M", "pc,vmport=off", "-accel", "tcg"])
            .args(["-m", &self.memory_mib.to_string()])
            .args(["-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio"])
            .args(["-netdev", "user,id=net", "-device", "virtio-net-pci,netdev=net,romfile="])
            .args(["-append", &kernel_arguments()])
            .arg("-kernel")
            .arg(image.join("kernel"))
            .arg("-initrd")
            .arg(initrd(image, dir.path(), (name, script), &self.files))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (mut keyboard, mut screen) = (qemu.stdin.take().unwrap(), qemu.stdout.take().unwrap());
        let (mut console, mut buffer, mut scanned) = (Vec::new(), [0; 4096], 0);
        while let Ok(count @ 1..) = screen.read(&mut buffer) {
            console.extend_from_slice(&buffer[..count]);
            while let Some(at) = console[scanned..].windows(10).position(|w| w == b"\npress ^C\n") {
                keyboard.write_all(b"\x03").unwrap();
                scanned += at + 9;
            }
        }
        let status = qemu.wait().unwrap();
        let console = String::from_utf8_lossy(&console).into_owned();
        assert!(status.success(), "QEMU exited with {status}:\n{console}");
        console
    }
}

/// A node that also listens on loopback TCP, and its port.
pub fn listening_node(hypervisor: &str, socket: &Path) -> (Node, u16) {
    let (port, images) = (reserve_port(), images());
    let (unix, tcp) = (format!("unix!{}", socket.display()), format!("tcp!127.0.0.1!{port}"));
    let images = images.to_str().unwrap();
    (Node::with_args(&["--hypervisor", hypervisor, "--images", images, "--listen", &unix, "--listen", &tcp]), port)
}

/// The node `alpha`, its TLS port, and the identity of its operator `ann`.
fn node_with_tls() -> (Node, u16, String) {
    let (port, images) = (reserve_port(), images());
    let node = Node::prepared(|dir| {
        init_cluster(&dir.join("data"), &["--node", "alpha"]);
        let (unix, tls) = (format!("unix!{}/data/sock", dir.display()), format!("tls!127.0.0.1!{port}"));
        let arguments = ["--name", "alpha", "--hypervisor", "simulated", "--images", images.to_str().unwrap()];
        arguments.into_iter().chain(["--listen", &unix, "--listen", &tls]).map(str::to_owned).collect()
    });
    let added = node.shell("sh", &format!("blixard user create ann role=operator --out - --data {:?}", node.data()));
    assert!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr));
    (node, port, String::from_utf8(added.stdout).unwrap())
}

/// A cpio archive with `blixard` and util-linux's `mount` in /usr/bin.
pub fn programs() -> Vec<u8> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/node/machine.sh");
    let packed = Command::new(script).arg(env!("CARGO_BIN_EXE_blixard")).output().unwrap();
    assert!(packed.status.success(), "{}", String::from_utf8_lossy(&packed.stderr));
    packed.stdout
}

/// Runs the transcripts in one boot of a `peer` image.
fn run_transcripts(image: &str, versions: &[Version]) {
    let sockets = tempfile::tempdir().unwrap();
    let (node, port) = listening_node("simulated", &sockets.path().join("simulated"));
    // Simulated VMs have no console, and simulated jobs no live output.
    let (live_node, live_port) = listening_node("qemu", &sockets.path().join("qemu"));
    let vm = live_node.new_vm("image=tiny memory=128M").unwrap();
    live_node.write(&format!("vms/{vm}/ctl"), "start").unwrap();

    let (mut steps, mut commands) = (Vec::<Step>::new(), HELPERS.to_owned());
    let mut add = |before: &str, files: &[&str], after: &str| {
        let added: Vec<Step> = files.iter().flat_map(|file| load_steps(&format!("linux/{file}"))).collect();
        commands += &format!("{before}\n{}{after}\n", to_script(&added));
        steps.extend(added);
    };
    for Version { name, transcripts } in versions {
        let (set_name, unmount) = (format!("name={}", name.to_lowercase()), format!("cd /; umount /n/{name}"));
        add(&format!("port={port}; mounted {name}; {set_name}"), &[transcripts, &[COMMON][..]].concat(), &unmount);
        add(&format!("port={live_port}; mounted {name} ,cache=none,aname=:linux"), &["live.sh"], &unmount);
    }
    // This transcript lists the mount points of all versions.
    add(&format!("port={port}; mkdir -p /n/9p2000 /n/9p2000.u"), &["mounts.sh"], "");
    let (_tls_node, tls_port, identity) = node_with_tls();
    add(&format!("port={tls_port}; echo '{identity}' > /ann.pem"), &["helper.sh"], "");
    add(&format!("port={live_port}"), &["exportfs.sh"], "");

    assert_eq!(live_node.read(&format!("vms/{vm}/ready")), "ready\n");
    let guest = ScriptVm { mode: ScriptMode::Console, memory_mib: 512, files: programs() };
    let console = guest.boot_image(&peer(image), &commands);
    let context = || format!("traces:\n{}\n{}\nconsole:\n{console}", node.log_text(), live_node.log_text());
    check_output(&steps, &console, &context);
}

mod guest {
    use super::*;

    mod slow {
        use super::*;

        #[test]
        fn kernel_client_passes_the_transcripts_in_its_default_version() {
            run_transcripts("peer", &VERSIONS[..1]);
        }
    }

    mod soak {
        use super::*;

        #[test]
        fn kernel_client_passes_the_transcripts_in_every_version() {
            run_transcripts("peer", VERSIONS);
        }

        #[test]
        fn kernel_client_of_linux_6_12_passes_them_too() {
            run_transcripts("peer-6.12", VERSIONS_ON_6_12);
        }
    }
}
