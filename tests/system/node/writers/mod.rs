//! A write carries all its bytes or fails, whichever program and frontend it uses.
//!
//! Every writable file has a row in [`table::CASES`], and gets small and large contents from each tool.

mod contents;
mod table;
mod writer;

use super::fixture::{Node, images};
use super::kernel_client::{ScriptMode, ScriptVm};
use super::remote_mount::RemoteMount;
use crate::support::port::reserve_port;
use contents::{Contents, Size};
use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::Path;
use table::{CASES, Case, Reply};
use writer::{Outcome, Writer};

/// More than any file takes as one request.
const OVERSIZED_BYTES: usize = 300_000;

/// Creates an object of each kind. The last line prints the number of an exec session.
const POPULATE: &str = r#"
exec 3>&1 > /dev/null
blixard launch tiny web memory=128M
qemu-img create -f qcow2 ../empty 8M; blixard image import cloud ../empty
blixard new vms name=off image=cloud disk=8M firmware=uefi tpm=yes
cat ../empty > vms/off/disk; cat vms/off/wait
blixard new vms name=saved image=tiny disk=8M; cat ../empty > vms/saved/disk; cat vms/saved/wait
blixard snapshot create saved one
blixard volume create data size=8M
blixard plan create nightly dir=$(realpath ..)/backups
printf word | blixard secret set word; printf key | blixard secret set key; printf x | blixard secret set other
blixard new storage name=ceph pool=vms monitors=$MOCK secret=key
blixard new users name=ann role=operator
blixard new hooks url=http://$MOCK/ allow-private=yes; blixard hook pause 1
blixard new tofu name=lab
blixard new hostdevs name=stick node=alpha usb=10c4:ea60
blixard new jobs cmd=true at=24h
cat vms/web/ready; blixard new vms/web/exec 'cmd=sleep 9999' linger=1h >&3
"#;

/// The object that stands for each directory with a placeholder. The first match applies.
const OBJECTS: &[(&str, &str)] = &[
    ("/vms/ID/exec/N/", "vms/web/exec/{session}/"),
    ("/vms/ID/snapshots/NAME/", "vms/saved/snapshots/one/"),
    ("/vms/ID/", "vms/web/"),
    ("/nodes/NAME/", "nodes/alpha/"),
    ("/ipam/NAME/", "ipam/default/"),
    ("/images/NAME/", "images/cloud/"),
    ("/users/NAME/", "users/ann/"),
    ("/jobs/ID/", "jobs/1/"),
    ("/jobs/queues/NAME/", "jobs/queues/default/"),
    ("/adapters/NAME/", "adapters/process/"),
    ("/secrets/NAME/", "secrets/other/"),
    ("/hooks/ID/", "hooks/1/"),
    ("/tofu/NAME/", "tofu/lab/"),
    ("/operations/ID/", "operations/1/"),
    ("/volumes/NAME/", "volumes/data/"),
    ("/storage/NAME/", "storage/ceph/"),
    ("/backups/NAME/", "backups/nightly/"),
    ("/hostdevs/NAME/", "hostdevs/stick/"),
    ("/", ""),
];

/// A node with an object of each kind.
struct Scene {
    node: Node,
    port: u16,
    session: String,
    /// Stands for a hook's receiver and for Ceph. It never answers.
    mock: TcpListener,
    /// Numbers the writes, so that each has contents of its own.
    writes: u64,
    failures: Vec<String>,
}

impl Scene {
    fn new() -> Scene {
        let (port, images) = (reserve_port(), images());
        let node = Node::prepared(|dir| {
            super::fixture::init_cluster(&dir.join("data"), &["--node", "alpha"]);
            let (unix, tcp) = (format!("unix!{}/data/sock", dir.display()), format!("tcp!127.0.0.1!{port}"));
            let arguments = ["--name", "alpha", "--hypervisor", "qemu", "--images", images.to_str().unwrap()];
            let listeners = ["--listen", &unix, "--listen", &tcp, "--http", "127.0.0.1:0"];
            arguments.into_iter().chain(listeners).map(str::to_owned).collect()
        });
        let mock = TcpListener::bind("127.0.0.1:0").unwrap();
        let session = output_of(&node, &format!("MOCK={}{POPULATE}", mock.local_addr().unwrap()));
        Scene { node, port, session, mock, writes: 0, failures: Vec::new() }
    }

    /// Fills in the placeholders of a path or a line of the table.
    fn expand(&self, text: &str) -> String {
        text.replace("{n}", &self.writes.to_string())
            .replace("{net}", &format!("10.{}.{}.0/24", 100 + self.writes / 256, self.writes % 256))
            .replace("{usb}", &format!("10c4:{:04x}", self.writes))
            .replace("{session}", &self.session)
            .replace("{mock}", &self.mock.local_addr().unwrap().to_string())
            .replace("{dir}", self.node.dir().to_str().unwrap())
    }

    fn path_of(&self, file: &str) -> String {
        let (directory, object) = OBJECTS.iter().find(|(directory, _)| file.starts_with(directory)).unwrap();
        self.expand(&file.replacen(directory, object, 1))
    }

    fn last_error(&self) -> String {
        self.node.read("errors").lines().last().unwrap_or_default().to_owned()
    }

    /// Writes the chosen files with each of the writer's tools.
    fn write_all(&mut self, writer: &mut Writer, is_chosen: fn(&str, Case) -> bool) {
        for (file, case) in cases() {
            if !is_chosen(&file, case) {
                continue;
            }
            for &tool in writer.tools() {
                for &size in sizes(case, tool) {
                    self.writes += 1;
                    if let Err(problem) = self.write(writer, tool, &file, case, size) {
                        self.failures.push(format!("{}, {tool}, {size:?}, {file}: {problem}", writer.name));
                    }
                }
            }
        }
    }

    fn write(&self, writer: &mut Writer, tool: &str, file: &str, case: Case, size: Size) -> Result<(), String> {
        let (line, expected) = match case {
            Case::Data(kind) => {
                let contents = Contents::prepare(&self.node, kind, size, self.writes);
                let outcome = self.run(writer, tool, &contents.path, &contents.bytes, size);
                return contents.check(&self.node, outcome);
            }
            _ if size == Size::Large => ("x".repeat(OVERSIZED_BYTES), Reply::Refused("")),
            Case::Request(line, reply) => (self.expand(line), reply),
            Case::Dialogue(line) if writer.reads_replies() => (self.expand(line), Reply::Accepted),
            Case::Dialogue(line) => (self.expand(line), Reply::Refused("open ")),
        };
        let path = self.path_of(file);
        match (self.run(writer, tool, &path, format!("{line}\n").as_bytes(), size), expected) {
            (Outcome::Written, Reply::Accepted) => Ok(()),
            (Outcome::Written, Reply::ShownIn(shown_in)) => {
                let text = std::fs::read_to_string(self.node.mount().join(&path).with_file_name(shown_in)).unwrap();
                let word = self.expand("w{n}");
                if text.contains(&word) { Ok(()) } else { Err(format!("{shown_in} lacks {word}")) }
            }
            (Outcome::Refused(message), Reply::Refused(part)) if !message.is_empty() && message.contains(part) => {
                Ok(())
            }
            (outcome, _) => Err(format!("expected {expected:?}, got {outcome:?}")),
        }
    }

    fn run(&self, writer: &mut Writer, tool: &str, path: &str, bytes: &[u8], size: Size) -> Outcome {
        let before = self.last_error();
        if writer.copy(tool, bytes, size == Size::Sparse, path) {
            return Outcome::Written;
        }
        if writer.reads_replies() {
            return Outcome::Refused(std::fs::read_to_string(self.node.dir().join("reply")).unwrap());
        }
        let after = self.last_error();
        Outcome::Refused(if after == before { String::new() } else { after })
    }

    fn finish(self) {
        assert!(self.failures.is_empty(), "{} writes failed:\n{}", self.failures.len(), self.failures.join("\n"));
    }
}

fn output_of(node: &Node, script: &str) -> String {
    let output = node.shell("bash", &format!("set -e\n{script}"));
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn sizes(case: Case, tool: &str) -> &'static [Size] {
    // Only cp makes holes.
    match case {
        Case::Data(kind) if kind.may_be_sparse() && tool == "cp" => &[Size::Small, Size::Large, Size::Sparse],
        _ => &[Size::Small, Size::Large],
    }
}

fn writable_files() -> BTreeSet<String> {
    let writable = blixard::fs::reference::files().into_iter().filter(|file| file.writers.is_some());
    writable.map(|file| format!("{}/{}", file.directory, file.name)).collect()
}

/// The table, and for each `call` the case of the `ctl` beside it.
fn cases() -> Vec<(String, Case)> {
    let (writable, mut cases) = (writable_files(), Vec::new());
    for &(file, case) in CASES {
        cases.push((file.to_owned(), case));
        let call = Path::new(file).with_file_name("call").to_str().unwrap().to_owned();
        if file.ends_with("/ctl") && writable.contains(&call) {
            cases.push((call, case));
        }
    }
    cases
}

#[test]
fn every_writable_file_has_a_case() {
    let (writable, listed) = (writable_files(), BTreeSet::from_iter(cases().into_iter().map(|(file, _)| file)));
    let differing = Vec::from_iter(writable.symmetric_difference(&listed));
    assert!(differing.is_empty(), "add or remove these in tests/system/node/writers/table.rs: {differing:?}");
}

mod guest {
    use super::*;

    /// Besides the files that take data: verbs, a call, a clone file, a cursor and a file with replies.
    const SAMPLE: &[&str] = &["/vms/ID/ctl", "/vms/ID/call", "/vms/new", "/events", "/upload"];

    #[test]
    fn every_file_takes_small_and_large_writes_on_both_mounts_and_over_http() {
        let mut scene = Scene::new();
        let remote = RemoteMount::of_node(&scene.node);
        let log = scene.node.log_text();
        let url = log.rsplit_once("serving HTTP at ").unwrap().1.split_whitespace().next().unwrap();
        let token = output_of(&scene.node, "blixard token issue root");
        for mut writer in [
            Writer::on_mount("the node's mount", &scene.node.mount(), scene.node.dir()),
            Writer::on_mount("a remote mount", &remote.path(), scene.node.dir()),
            Writer::over_http(url, &token, scene.node.dir()),
        ] {
            scene.write_all(&mut writer, |_, _| true);
        }
        scene.finish();
    }

    mod slow {
        use super::*;

        #[test]
        fn each_kind_of_file_takes_small_and_large_writes_over_9p() {
            write_over_9p(|file, case| matches!(case, Case::Data(_)) || SAMPLE.contains(&file));
        }
    }

    mod soak {
        #[test]
        fn every_file_takes_small_and_large_writes_over_9p() {
            super::write_over_9p(|_, _| true);
        }
    }

    /// The host may lack Linux's 9P client, so the tools run in a guest.
    fn write_over_9p(is_chosen: fn(&str, Case) -> bool) {
        let mut scene = Scene::new();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let script = Writer::guest_script(scene.port, listener.local_addr().unwrap().port());
        // The image has GNU's other tools, and only BusyBox's tee.
        let pack = "cd ..; mkdir gnu; cp $(command -v tee) gnu; echo gnu/tee | cpio -o -H newc --quiet > tee.cpio";
        output_of(&scene.node, pack);
        let files = std::fs::read(scene.node.dir().join("tee.cpio")).unwrap();
        let guest = ScriptVm { mode: ScriptMode::Console, memory_mib: 512, files };
        std::thread::scope(|scope| {
            // The guest shuts down when the writer's connection closes.
            scope.spawn(|| println!("{}", guest.boot(&script)));
            scene.write_all(&mut Writer::in_guest(&listener), is_chosen);
        });
        scene.finish();
    }
}
