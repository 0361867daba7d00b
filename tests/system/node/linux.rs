//! Linux's own 9P client: Debian's kernel in a machine of its own mounts the tree through QEMU's user network, and everyday use is
//! typed at its console. `tests/transcripts/linux/*.sh` say what, and what is to be seen.

use super::support::Node;
use super::transcripts::{Step, check_output, load_steps, to_script};
use crate::support::images::{images, peer};
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};

/// A version, as mount(8) is told it, and the transcripts that hold for it.
struct Version {
    name: &'static str,
    transcripts: &'static [&'static str],
}

const VERSIONS: &[Version] = &[
    Version { name: "9p2000.L", transcripts: &["everyday.sh", "refusals.sh", "links.sh", "nonblocking.sh"] },
    Version { name: "9p2000.u", transcripts: &["everyday.sh", "refusals.sh", "links.sh"] },
    Version { name: "9p2000", transcripts: &["everyday.sh", "plain.sh"] },
];

/// What the transcripts use beside Debian's programs.
///
/// `blocked PID` waits until a process has a read that is not answered; `announce` says so of the `cat` in front of the console, at
/// which the test presses ^C.
const HELPERS: &str = r"
stty -echo -onlcr
waits() { grep -qs '^0 ' /proc/$1/syscall && grep -qs p9_client_rpc /proc/$1/wchan; }
blocked() { until waits $1; do grep -q '^State:.*zombie' /proc/$1/status && break; done; }
announce() { until reader=$(pidof cat); do :; done; blocked $reader; echo 'press ^C'; }
mounted() { mkdir -p /n/$1; mount -t 9p -o trans=tcp,port=$port,version=$1$2 10.0.2.2 /n/$1; cd /n/$1; }
";

/// The machine's command line: what makes it boot fast under emulation, and ends QEMU when it reboots.
fn kernel_arguments() -> String {
    let cpu = std::fs::read_to_string("/proc/cpuinfo").unwrap();
    let mhz = cpu.lines().find_map(|l| l.strip_prefix("cpu MHz")?.split_once(": ")).unwrap().1;
    let khz = (mhz.parse::<f64>().unwrap() * 1e3) as u64;
    format!(
        "console=ttyS0 acpi=off tsc_early_khz={khz} lpj=4000000 tsc=reliable no_timer_check quiet loglevel=0 mitigations=off \
         random.trust_cpu=on cryptomgr.notests audit=0 apparmor=0 ipv6.disable=1 rcupdate.rcu_expedited=1 \
         8250.nr_uarts=1 panic=-1 reboot=t"
    )
}

/// Whose a script is.
#[derive(Debug, Clone, Copy)]
pub enum ScriptMode {
    /// Somebody's at the console.
    Console,
    /// That of process 1, which ends the machine.
    Init,
}

/// A machine that is booted for a script.
pub struct ScriptVm {
    /// How the script runs.
    pub mode: ScriptMode,
    /// Its memory.
    pub memory_mib: u32,
    /// An archive of files that it has beside its own.
    pub files: Vec<u8>,
}

/// The initrd with one more file in it, and these: archives may follow each other (Linux's Documentation/driver-api/early-userspace).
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
    /// Boots it; the answer is what its console showed. Where it shows `press ^C`, that is done.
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
        assert!(status.success(), "the machine ended with {status}:\n{console}");
        console
    }
}

/// A port that is free.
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
