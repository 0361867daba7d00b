//! A shell in the tree of a cluster's first node, with the functions of `tests/transcripts/cluster/functions.bash`.

use crate::cluster::lab::{Lab, NAMES, Node, wait_for};
use crate::cluster::processes::{Leftovers, qemu_processes};
use crate::support::failpoint::Failpoint;
use crate::support::leftovers::cgroups;
use crate::support::python::python;
use std::io::{BufRead, BufReader, Lines, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};

pub(super) struct Shell<'a> {
    lab: &'a Lab,
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
    failpoint: Option<Failpoint>,
    nodes: Vec<Node>,
    /// It is dropped after the nodes.
    _leftovers: Leftovers,
}

impl<'a> Shell<'a> {
    /// The script has the test's lines on descriptor 9.
    pub(super) fn start(lab: &'a Lab, nodes: Vec<Node>, script: &str) -> Shell<'a> {
        let programs = Path::new(env!("CARGO_BIN_EXE_blixard")).parent().unwrap();
        let mut process = nodes[0]
            .command_of(Path::new("bash"), &["-c", &format!("exec 2>&1 9<&0 </dev/null\n{script}")])
            .current_dir(nodes[0].path(""))
            .env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()))
            .env("BASH_ENV", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/transcripts/cluster/functions.bash"))
            .env("REPOSITORY", env!("CARGO_MANIFEST_DIR"))
            .env("SCRATCH", lab.dir())
            // Only the tests that use the VNC client need it to be installed.
            .envs(script.contains(" vnc ").then(|| ("PYTHON", python())))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        Shell { lab, process, output, failpoint: None, _leftovers: Leftovers::of(&nodes), nodes }
    }

    pub(super) fn send(&mut self, line: &str) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    /// Returns the output before this line, or all of it. Serves the calls of `lab` meanwhile.
    pub(super) fn read_until(&mut self, end: Option<&str>) -> String {
        let mut text = String::new();
        while let Some(line) = self.output.next().map(Result::unwrap).filter(|line| Some(line.as_str()) != end) {
            println!("{line}");
            match line.strip_prefix("@lab ") {
                Some(request) => {
                    let reply = inject(self.lab, &mut self.nodes, &mut self.failpoint, request);
                    self.send(&reply);
                }
                None => text += &format!("{line}\n"),
            }
        }
        text
    }

    pub(super) fn finish(mut self) {
        self.process.wait().unwrap();
        for node in self.nodes.drain(..) {
            let data = node.data().to_owned();
            drop(node);
            remove_parent_cgroups(&data);
        }
    }
}

/// A killed daemon cannot remove the parents of its jobs' cgroups. A leaked job or process keeps them busy.
fn remove_parent_cgroups(data: &Path) {
    wait_for("the removal of the jobs' cgroups", || {
        let mut parents = cgroups(data);
        parents.retain(|group| group.extension().is_some_and(|extension| extension == "jobs"));
        parents.iter().all(|parent| {
            let _ = std::fs::remove_dir(parent.join("shims"));
            std::fs::remove_dir(parent).is_ok()
        })
    });
}

/// Serves a call of the shell function `lab`, which gets the result in `$REPLY`.
fn inject(lab: &Lab, nodes: &mut [Node], failpoint: &mut Option<Failpoint>, request: &str) -> String {
    let index = |name| NAMES.iter().position(|known| *known == name).unwrap();
    match Vec::from_iter(request.split(' '))[..] {
        ["kill", node] => nodes[index(node)].kill(),
        ["stop", node] => nodes[index(node)].stop(),
        ["start", node, ref arguments @ ..] => nodes[index(node)].start(arguments),
        ["hold", node, name] => *failpoint = Some(Failpoint::set(nodes[index(node)].data(), name)),
        ["await"] => wait_for("the failpoint", || failpoint.as_mut().unwrap().is_reached()),
        ["release"] => *failpoint = None,
        ["partition", node] => lab.partition(&[index(node)]),
        ["qemu", node] => {
            let running = qemu_processes(nodes[index(node)].data().to_str().unwrap());
            return String::from_iter(running.iter().map(|qemu| format!("{} ", qemu.pid)));
        }
        ["heal"] => lab.heal(),
        _ => panic!("unknown request: {request}"),
    }
    String::new()
}
