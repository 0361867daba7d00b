//! The cluster key across nodes: joins, absences, rotation, damage, and restores with and without it.

use super::jobs::{JobCleanup, final_state};
use super::lab::{Lab, NAMES, Node, cluster_with_hypervisor};
use crate::support::wait::wait_for;

fn export(node: &Node) -> String {
    std::fs::read_to_string(node.data().join("ca/cluster.key")).unwrap_or_default()
}

fn set_secret(node: &Node, name: &str, value: &str) {
    node.new_object("secrets/new", &format!("name={name}")).unwrap();
    node.write(&format!("secrets/{name}/value"), value).unwrap();
    wait_for("the commit", || node.value(&format!("secrets/{name}/status"), "state").unwrap() == "ready");
}

/// The value that a job on this node receives, or the job's error.
fn received(node: &Node, name: &str) -> Result<String, String> {
    let line = format!("cmd='printf %s $T' secret=T:{name} in=none node={}", NAMES[node.index]);
    let id = node.new_object("jobs/new", &line).unwrap();
    match final_state(node, &id).as_str() {
        "succeeded" => Ok(node.read(&format!("jobs/{id}/out"))),
        _ => Err(node.value(&format!("jobs/{id}/status"), "error").unwrap()),
    }
}

#[test]
fn keys_reach_nodes_that_join_later_were_away_or_have_a_damaged_file() {
    let lab = Lab::new(3);
    let _cleanup = JobCleanup::new(&lab);
    let voters = cluster_with_hypervisor("qemu", &lab, 2);
    let [alpha, beta] = &voters[..] else { panic!() };
    beta.new_object("secrets/new", "name=token").unwrap();
    beta.write("secrets/token/value", "one").unwrap();
    let first = export(beta);
    assert!(!first.is_empty() && export(alpha) == first, "the key is on a second node when the write returns");

    let mut gamma = Node::new(&lab, 2);
    gamma.hypervisor = "qemu";
    gamma.join_as(alpha, "worker");
    wait_for("the key on the worker", || export(&gamma) == first);
    assert_eq!(received(&gamma, "token").unwrap(), "one");

    gamma.stop();
    let old_id = beta.value("secrets/status", "key").unwrap();
    let printed = beta.blixard(&["cluster", "key", "rotate"]);
    let new_id = beta.value("secrets/token/status", "key").unwrap();
    assert!(new_id != old_id && printed.contains(&new_id), "{printed}");
    gamma.start(&[]);
    wait_for("the new key on the worker", || export(&gamma).contains(&new_id));
    assert_eq!(received(&gamma, "token").unwrap(), "one");

    std::fs::write(alpha.data().join("ca/cluster.key"), "junk").unwrap();
    assert_eq!(received(alpha, "token").unwrap(), "one");
    assert_eq!(export(alpha), export(beta));
    assert_eq!(alpha.value("secrets/status", "key-nodes").unwrap(), "alpha,beta,gamma");
}

#[test]
fn a_restore_opens_secrets_only_with_the_key() {
    let lab = Lab::new(3);
    let _cleanup = JobCleanup::new(&lab);
    let [mut old, mut with_key, mut without_key] = [0, 1, 2].map(|index| Node::new(&lab, index));
    (with_key.hypervisor, without_key.hypervisor) = ("qemu", "qemu");
    old.bootstrap();
    set_secret(&old, "token", "one");
    let path = |name: &str| lab.dir().join(name).to_str().unwrap().to_owned();
    let (backup, key, damaged) = (path("backup"), path("key"), path("damaged"));
    std::fs::write(&backup, std::fs::read(old.path("backup")).unwrap()).unwrap();
    let outdated = path("outdated");
    old.blixard(&["cluster", "key", "export", "--out", &outdated]);
    // A later export also opens earlier backups.
    old.blixard(&["cluster", "key", "rotate"]);
    let exported = old.blixard(&["cluster", "key", "export"]);
    std::fs::write(&key, &exported).unwrap();
    old.stop();
    let checked = old.blixard(&["cluster", "restore", old.data().to_str().unwrap(), "--check"]);
    assert!(!checked.contains("warning"), "a data directory has its own key: {checked}");
    let checked = old.blixard(&["cluster", "restore", old.data().to_str().unwrap(), "--check", "--key", &outdated]);
    assert!(!checked.contains("warning"), "an export adds to the directory's keys: {checked}");

    std::fs::write(&damaged, &exported[..40]).unwrap();
    let refused =
        with_key.command(&["cluster", "restore", &backup, "--node", "beta", "--key", &damaged]).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("is damaged at line 1"), "{refused:?}");
    let printed = with_key.blixard(&["cluster", "restore", &backup, "--node", "beta", "--key", &key]);
    assert!(!printed.contains("warning"), "{printed}");
    with_key.start(&[]);
    assert_eq!(received(&with_key, "token").unwrap(), "one");

    let printed = without_key.blixard(&["cluster", "restore", &backup, "--node", "gamma"]);
    assert!(printed.contains("cannot be opened, and jobs that use them will fail: token"), "{printed}");
    without_key.start(&[]);
    assert_eq!(without_key.value("secrets/token/status", "state").unwrap(), "locked");
    let error = received(&without_key, "token").unwrap_err();
    assert!(error.contains("cannot open secret 'token': no node has the cluster key"), "{error}");
    set_secret(&without_key, "fresh", "two");
    std::fs::write(without_key.data().join("ca/cluster.key"), export(&without_key) + &exported).unwrap();
    assert_eq!(["token", "fresh"].map(|name| received(&without_key, name).unwrap()), ["one", "two"]);
}
