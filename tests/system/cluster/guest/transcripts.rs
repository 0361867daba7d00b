//! Runs the transcripts in `tests/transcripts/devices/` on two nodes.

use super::shared_storage;
use crate::cluster::lab::{Lab, Node, cluster_with_hypervisor};
use crate::cluster::processes::Leftovers;
use crate::node::transcripts::{check_output, load_steps, to_script};
use crate::support::python::python;
use std::path::Path;

fn run(lab: &Lab, nodes: &[Node], name: &str) {
    let steps = load_steps(&format!("devices/{name}.sh"));
    let programs = Path::new(env!("CARGO_BIN_EXE_blixard")).parent().unwrap();
    let script = format!("exec 2>&1\n{}", to_script(&steps));
    let output = nodes[0]
        .command_of(Path::new("bash"), &["-c", &script])
        .current_dir(nodes[0].path(""))
        .env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()))
        .env("BASH_ENV", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/transcripts/devices/functions.bash"))
        .env("SCRATCH", lab.dir())
        .env("PYTHON", python())
        .output()
        .unwrap();
    check_output(&steps, &String::from_utf8_lossy(&output.stdout), &|| name.to_owned());
}

/// Beta's daemon is killed between two transcripts.
fn run_all(cluster: fn(&Lab) -> Vec<Node>, names: &[&str]) {
    let lab = Lab::new(2);
    let mut nodes = cluster(&lab);
    let _leftovers = Leftovers::of(&nodes);
    run(&lab, &nodes, names[0]);
    for name in &names[1..] {
        nodes[1].kill();
        nodes[1].start(&[]);
        run(&lab, &nodes, name);
    }
}

fn local(lab: &Lab) -> Vec<Node> {
    cluster_with_hypervisor("qemu", lab, 2)
}

#[test]
fn three_disks_keep_their_bytes_and_serials() {
    run_all(local, &["disks-before-crash", "disks-after-crash"]);
}

#[test]
fn volumes_are_filled_moved_and_guarded() {
    run_all(local, &["volumes"]);
}

#[test]
fn a_guest_routes_between_pools_and_egress_is_limited() {
    run_all(local, &["networks"]);
}

#[test]
fn the_display_and_the_cdrom_work_through_another_node() {
    run_all(local, &["display"]);
}

mod soak {
    use super::*;

    fn shared(lab: &Lab) -> Vec<Node> {
        shared_storage::cluster(lab, 2).0
    }

    #[test]
    fn three_shared_disks_keep_their_bytes_and_serials() {
        run_all(shared, &["disks-before-crash", "disks-after-crash"]);
    }

    #[test]
    fn the_tpm_follows_a_local_disk() {
        run_all(local, &["tpm"]);
    }

    #[test]
    fn the_tpm_follows_a_shared_disk() {
        run_all(shared, &["tpm"]);
    }

    #[test]
    fn secure_boot_starts_only_a_signed_kernel() {
        run_all(local, &["secure-boot"]);
    }

    #[test]
    fn debians_installer_reaches_its_first_question() {
        run_all(local, &["installer"]);
    }
}
