//! A reader gets all the bytes of a file, whichever system call it uses.

use super::fixture::{Node, simulated};
use super::frontends::is_volatile;
use super::kernel_client::{ScriptMode, ScriptVm, listening_node, programs};
use super::remote_mount::RemoteMount;
use super::transcripts::run_with;
use crate::support::images::peer;
use std::path::Path;

/// The number of methods in `readers.c`. The last is read(2).
const METHODS: usize = 5;
/// These streams never end, so they are opened with O_NONBLOCK.
const ENDLESS: &[&str] = &["events", "console", "work", "awake", "vnc"];
/// Besides those of `is_volatile`, these files may differ at each open.
const SAMPLED: &[&str] = &["backup", "stats", "usage", "vm-usage", "health", "work", "history/status"];
/// Files whose length is known.
const LENGTHS: &[(&str, u64)] = &[("jobs/1/out", 228_894), ("jobs/1/wait", 10), ("vms/1/ready", 6)];

/// Creates an object of each kind.
const POPULATE: &str = r#"
blixard launch tiny web memory=128M
blixard run 'seq 40000 | tee result; echo warning >&2' --follow
blixard run 'echo $BLIXARD_ATTEMPT; test $BLIXARD_ATTEMPT = 2' retries=1 backoff=10ms --follow
blixard run 'echo $BLIXARD_INDEX | tee result' count=2 --follow
blixard new vms name=off image=tiny disk=2M
qemu-img create -f qcow2 ../disk 2M; cat ../disk > vms/off/disk; cat sync vms/off/wait
blixard snapshot create off one
blixard volume create data size=2M
blixard plan create nightly dir=$(realpath ..)/backups
echo word | blixard secret set word
blixard new users name=ann role=operator
blixard new hooks url=http://127.0.0.1:1/ allow-private=yes
blixard new tofu name=lab
blixard new hostdevs name=stick node=$(basename nodes/*/) usb=10c4:ea60
blixard hook pause 1
"#;

fn output_of(node: &Node, script: &str) -> Vec<u8> {
    let output = node.shell("bash", &format!("set -e\n{script}"));
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn text_of(node: &Node, script: &str) -> String {
    String::from_utf8(output_of(node, script)).unwrap()
}

fn ends_with_any(path: &str, names: &[&str]) -> bool {
    names.iter().any(|name| Path::new(path).ends_with(name))
}

/// Returns the paths for which a method has failed, with the lines of all methods.
fn differences(report: &str, files: usize) -> Vec<String> {
    let lines = Vec::from_iter(report.lines().filter_map(|line| line.strip_prefix("= ")));
    assert_eq!(lines.len(), files * METHODS, "{report}");
    let mut differences = Vec::new();
    for file in lines.chunks(METHODS) {
        let results = Vec::from_iter(file.iter().map(|line| Vec::from_iter(line.split_whitespace())));
        let [path, "read", errno, bytes, hash, _] = results[METHODS - 1][..] else { panic!("{file:?}") };
        if let Some((_, length)) = LENGTHS.iter().find(|(known, _)| *known == path) {
            assert_eq!(bytes, length.to_string(), "{file:?}");
        }
        let may_change = is_volatile(Path::new(path)) || ends_with_any(path, SAMPLED);
        let is_whole = results.iter().all(|result| result[2] == errno && result[5] == "0");
        let is_same = results.iter().all(|result| result[3..5] == [bytes, hash]);
        if !is_whole || !(is_same || may_change) {
            differences.push(file.join(", "));
        }
    }
    differences
}

#[test]
fn a_splice_is_right_after_another_use_of_its_file() {
    let node = simulated();
    run_with(&node, "bash", "splice.sh", &[]);
}

mod guest {
    use super::*;

    /// The mounts of the guest with Linux 6.12. The tree inside a VM is served by the code of `blixard mount`.
    const IN_GUEST: &str = r#"
export BLIXARD="tcp!10.0.2.2!$port"; mkdir /fuse /9p /export; mkfifo /ready
/usr/bin/blixard mount $BLIXARD /fuse > /ready & read _ < /ready
cd /fuse && /readers < /files; echo @next
mount -t 9p -o trans=tcp,port=$port,cache=none,aname=:linux 10.0.2.2 /9p
cd /9p && /readers < /files; echo @next
/usr/bin/blixard exec -n web -- sh -c 'mkdir -p /srv/jobs/1; seq 40000 > /srv/jobs/1/out'
mkfifo /exported; /usr/bin/blixard exportfs web:/srv --listen 'unix!/socket' > /exported & read _ < /exported
ln -s /usr/bin/blixard /mount.blixard; /mount.blixard 'unix!/socket' /export
cd /export && echo wait jobs/1/out | /readers; stty -echo
"#;

    /// Besides the files of a job: a rendered text, a stream, an archive, a blocking read, a log and a disk.
    const SAMPLE: &[&str] = &["status", "events", "backup", "vms/1/ready", "vms/1/log", "vms/2/disk"];

    #[test]
    fn each_kind_of_file_reads_the_same_with_read_splice_and_sendfile() {
        compare_methods(|path| path.starts_with("jobs/1/") || SAMPLE.contains(&path));
    }

    mod soak {
        mod slowest {
            #[test]
            fn every_file_reads_the_same_with_read_splice_and_sendfile() {
                super::super::compare_methods(|_| true);
            }
        }
    }

    /// Reads the chosen files with each method, through each kind of mount.
    fn compare_methods(is_chosen: fn(&str) -> bool) {
        let sockets = tempfile::tempdir().unwrap();
        let (node, port) = listening_node("qemu", &sockets.path().join("sock"));
        output_of(&node, &format!("export BLIXARD='tcp!127.0.0.1!{port}'{POPULATE}"));
        let (mut list, mut files) = (String::new(), 0);
        for path in text_of(&node, "find . -type f -printf '%P\\n'").lines().filter(|path| is_chosen(path)) {
            list += &format!("{} {path}\n", if ends_with_any(path, ENDLESS) { "nowait" } else { "wait" });
            files += 1;
        }
        assert!(LENGTHS.iter().all(|(path, _)| list.contains(path)), "{list}");
        std::fs::write(node.dir().join("files"), list).unwrap();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/readers.c");
        let pack = "printf 'readers\\nfiles' | cpio --create --format=newc --quiet";
        let archive = output_of(&node, &format!("cd ..; gcc -O -static -o readers '{source}'; {pack}"));

        let remote = RemoteMount::at(&format!("tcp!127.0.0.1!{port}"));
        let read_in = |mount: &Path| text_of(&node, &format!("cd ..; env -C {mount:?} $PWD/readers < files"));
        let [own, remote] = [node.mount(), remote.path()].map(|mount| read_in(&mount));
        let guest = ScriptVm { mode: ScriptMode::Console, memory_mib: 512, files: [programs(), archive].concat() };
        let console = guest.boot_image(&peer("peer-6.12"), &format!("port={port}{IN_GUEST}"));
        let [fuse, ninep, exported] = Vec::from_iter(console.split("@next"))[..] else { panic!("{console}") };
        let found = [
            ("the node's mount", differences(&own, files)),
            ("a remote mount", differences(&remote, files)),
            ("FUSE in Linux 6.12", differences(fuse, files)),
            ("9P in Linux 6.12", differences(ninep, files)),
            ("exportfs in Linux 6.12", differences(exported, 1)),
        ];
        assert!(found.iter().all(|(_, differences)| differences.is_empty()), "{found:#?}");
    }

    #[test]
    fn the_cats_of_gnu_busybox_and_uutils_get_every_byte() {
        // Debian's GNU cat is too old to splice. `./test all` installs a newer one if it can.
        let newer = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("coreutils/bin/cat");
        let gnu = if newer.exists() { newer.to_str().unwrap() } else { "cat" };
        let node = Node::qemu();
        let remote = RemoteMount::of_node(&node);
        for cat in [gnu, "busybox cat", "/usr/lib/cargo/bin/coreutils/cat"] {
            println!("{cat}");
            run_with(&node, "bash", "cats.sh", &[("CAT", cat), ("REMOTE", remote.path().to_str().unwrap())]);
        }
    }
}
