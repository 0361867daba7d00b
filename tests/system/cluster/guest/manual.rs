//! Runs the manual's tasks, whose commands the transcripts take from its pages. `tests/manual/` checks that none is
//! left out.

use super::shared_storage::{with_ingress, with_outside};
use super::transcripts::{local, run, shared};
use crate::cluster::lab::{Lab, Node, cluster_with_hypervisor};
use crate::cluster::opentofu::find_tofu;
use crate::support::skip;

fn simulated(lab: &Lab, hosts: usize) -> Vec<Node> {
    cluster_with_hypervisor("simulated", lab, hosts)
}

#[test]
fn vms() {
    run(local, 2, "manual-vms");
}

#[test]
fn images() {
    run(simulated, 3, "manual-images");
}

#[test]
fn guests() {
    run(local, 1, "manual-guests");
}

#[test]
fn sandboxes() {
    run(local, 1, "manual-sandboxes");
}

#[test]
fn containers() {
    run(local, 1, "services manual-containers");
}

#[test]
fn updates() {
    run(local, 1, "manual-updates");
}

#[test]
fn jobs() {
    run(local, 2, "manual-jobs");
}

#[test]
fn storage() {
    run(shared, 2, "manual-storage");
}

#[test]
fn ceph() {
    run(shared, 2, "manual-ceph");
}

#[test]
fn backups() {
    run(local, 2, "services manual-backups");
}

#[test]
fn dump() {
    run(local, 1, "services manual-dump");
}

#[test]
fn recovery() {
    run(local, 3, "manual-recovery");
}

#[test]
fn networks() {
    run(local, 1, "services manual-networks");
}

#[test]
fn egress() {
    run(with_outside, 1, "services manual-egress");
}

#[test]
fn names() {
    run(with_ingress, 1, "services manual-names");
}

#[test]
fn users() {
    run(simulated, 3, "manual-users");
}

#[test]
fn secrets() {
    run(with_outside, 1, "services manual-secrets");
}

#[test]
fn cluster() {
    run(simulated, 3, "manual-cluster");
}

#[test]
fn monitoring() {
    run(local, 1, "services manual-monitoring");
}

#[test]
fn interfaces() {
    run(simulated, 3, "manual-interfaces");
}

#[test]
fn commands() {
    run(local, 2, "services manual-commands");
}

#[test]
fn http() {
    run(local, 1, "manual-http");
}

#[test]
fn troubleshooting() {
    run(local, 3, "services manual-troubleshooting");
}

#[test]
fn opentofu() {
    if find_tofu().is_none() {
        return skip::report("tofu is not on PATH");
    }
    run(local, 1, "manual-opentofu");
}

mod soak {
    mod slowest {
        use super::super::*;

        #[test]
        fn cloud_init() {
            run(local, 1, "manual-cloud-init");
        }
    }
}
