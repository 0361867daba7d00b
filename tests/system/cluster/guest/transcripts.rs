//! Runs the transcripts in `tests/transcripts/cluster/` on real nodes.

use super::shared_storage;
use crate::cluster::lab::{Lab, NAMES, Node, cluster_with_hypervisor, wait_for};
use crate::cluster::processes::Leftovers;
use crate::node::transcripts::{check_output, load_steps, to_script};
use crate::support::failpoint::Failpoint;
use crate::support::python::python;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Stdio;

fn run(cluster: fn(&Lab, usize) -> Vec<Node>, hosts: usize, name: &str) {
    let lab = Lab::new(hosts);
    let _leftovers;
    let mut nodes = cluster(&lab, hosts);
    _leftovers = Leftovers::of(&nodes);
    let steps = load_steps(&format!("cluster/{name}.sh"));
    let programs = Path::new(env!("CARGO_BIN_EXE_blixard")).parent().unwrap();
    let script = format!("exec 2>&1 9<&0 </dev/null\n{}", to_script(&steps));
    let mut shell = nodes[0]
        .command_of(Path::new("bash"), &["-c", &script])
        .current_dir(nodes[0].path(""))
        .env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()))
        .env("BASH_ENV", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/transcripts/cluster/functions.bash"))
        .env("SCRATCH", lab.dir())
        .env("PYTHON", python())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut output = String::new();
    let mut failpoint = None;
    for line in BufReader::new(shell.stdout.take().unwrap()).lines().map(Result::unwrap) {
        println!("{line}");
        match line.strip_prefix("@lab ") {
            Some(request) => {
                inject(&lab, &mut nodes, &mut failpoint, request);
                writeln!(shell.stdin.as_mut().unwrap()).unwrap();
            }
            None => output += &format!("{line}\n"),
        }
    }
    shell.wait().unwrap();
    check_output(&steps, &output, &|| name.to_owned());
}

/// Serves a call of the shell function `lab`.
fn inject(lab: &Lab, nodes: &mut [Node], failpoint: &mut Option<Failpoint>, request: &str) {
    let index = |name| NAMES.iter().position(|known| *known == name).unwrap();
    match Vec::from_iter(request.split(' '))[..] {
        ["kill", node] => nodes[index(node)].kill(),
        ["start", node, ref arguments @ ..] => nodes[index(node)].start(arguments),
        ["hold", node, name] => *failpoint = Some(Failpoint::set(nodes[index(node)].data(), name)),
        ["await"] => wait_for("the failpoint", || failpoint.as_mut().unwrap().is_reached()),
        ["release"] => *failpoint = None,
        ["partition", node] => lab.partition(&[index(node)]),
        ["heal"] => lab.heal(),
        _ => panic!("unknown request: {request}"),
    }
}

fn local(lab: &Lab, hosts: usize) -> Vec<Node> {
    cluster_with_hypervisor("qemu", lab, hosts)
}

fn shared(lab: &Lab, hosts: usize) -> Vec<Node> {
    shared_storage::cluster(lab, hosts).0
}

#[test]
fn three_disks_keep_their_bytes_and_serials() {
    run(local, 2, "disks");
}

#[test]
fn volumes_are_filled_moved_and_guarded() {
    run(local, 2, "volumes");
}

#[test]
fn volumes_keep_their_history_in_a_restored_cluster() {
    run(local, 1, "volumes-restored");
}

#[test]
fn a_guest_routes_between_pools_and_egress_is_limited() {
    run(local, 2, "networks");
}

#[test]
fn the_display_and_the_cdrom_work_through_another_node() {
    run(local, 2, "display");
}

mod soak {
    use super::*;

    #[test]
    fn three_shared_disks_keep_their_bytes_and_serials() {
        run(shared, 2, "disks");
    }

    #[test]
    fn a_failover_does_not_wait_for_the_merge_of_a_volume() {
        run(shared, 3, "volumes-failover");
    }

    #[test]
    fn volumes_survive_a_full_disk_and_keep_their_limits() {
        run(local, 2, "volumes-limits");
    }

    #[test]
    fn other_systems_use_plugged_and_emulated_devices() {
        run(shared, 1, "imported");
    }

    #[test]
    fn the_tpm_follows_a_local_disk() {
        run(local, 2, "tpm");
    }

    #[test]
    fn the_tpm_follows_a_shared_disk() {
        run(shared, 2, "tpm");
    }

    #[test]
    fn secure_boot_starts_only_a_signed_kernel() {
        run(local, 2, "secure-boot");
    }

    #[test]
    fn debians_installer_reaches_its_first_question() {
        run(local, 2, "installer");
    }
}
