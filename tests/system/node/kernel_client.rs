//! The Linux kernel's 9P client. A Debian guest mounts the tree through QEMU's user network and runs the transcripts in
//! `tests/transcripts/linux/` at its console.

use super::fixture::Node;
use super::transcripts::{Step, check_output, load_steps, to_script};
use crate::support::images::{images, peer};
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

/// Shell functions for the transcripts.
///
/// `blocked PID` waits until a process is blocked in a 9P read. `announce` waits for the foreground `cat` to block,
/// then prompts the test to press ^C.
const HELPERS: &str = r"
stty -echo -onlcr
waits() { grep -qs '^0 ' /proc/$1/syscall && grep -qs p9_client_rpc /proc/$1/wchan; }
blocked() { until waits $1; do grep -q '^State:.*zombie' /proc/$1/status && break; done; }
announce() { until reader=$(pidof cat); do :; done; blocked $reader; echo 'press ^C'; }
mounted() { mkdir -p /n/$1; mount -t 9p -o trans=tcp,port=$port,version=$1$2 10.0.2.2 /n/$1; cd /n/$1; }
";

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
fn initrd(dir: &Path, (name, script): (&str, &str), files: &[u8]) -> std::path::PathBuf {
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
    let mut bytes = std::fs::read(peer().join("initrd")).unwrap();
    bytes.extend(packed.stdout);
    bytes.extend(files);
    let path = dir.join("initrd");
    std::fs::write(&path, bytes).unwrap();
    path
}

impl ScriptVm {
    /// Boots the guest and returns its console output. Sends ^C whenever the console shows `press ^C`.
    pub fn boot(&self, script: &str) -> String {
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
            .arg(peer().join("kernel"))
            .arg("-initrd")
            .arg(initrd(dir.path(), (name, script), &self.files))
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

fn free_port() -> u16 {
    std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap().local_addr().unwrap().port()
}

mod guest {
    use super::*;

    mod slow {
        use super::*;

        #[test]
        fn kernel_client_passes_the_transcripts_in_every_version() {
            let (port, images, socket) = (free_port(), images(), tempfile::tempdir().unwrap());
            let listen = format!("unix!{}/sock", socket.path().display());
            let node = Node::with_args(&[
                "--hypervisor",
                "simulated",
                "--images",
                images.to_str().unwrap(),
                "--listen",
                &listen,
                "--listen",
                &format!("tcp!127.0.0.1!{port}"),
            ]);
            let mut steps: Vec<Step> = Vec::new();
            let mut commands = format!("{HELPERS}port={port}\n");
            for version in VERSIONS {
                let (name, vm_name) = (version.name, version.name.to_lowercase());
                let version_steps: Vec<Step> =
                    version.transcripts.iter().flat_map(|file| load_steps(&format!("linux/{file}"))).collect();
                commands +=
                    &format!("mounted {name}; name={vm_name}\n{}cd /; umount /n/{name}\n", to_script(&version_steps));
                steps.extend(version_steps);
            }
            let mounts = load_steps("linux/mounts.sh");
            commands += &to_script(&mounts);
            steps.extend(mounts);
            let console = ScriptVm { mode: ScriptMode::Console, memory_mib: 256, files: Vec::new() }.boot(&commands);
            check_output(&steps, &console, &|| format!("trace:\n{}\nconsole:\n{console}", node.log_text()));
        }
    }
}
