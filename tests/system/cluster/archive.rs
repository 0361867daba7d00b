//! The history database in a cluster: it is the same on every member, reaches new ones, is repaired from a peer, and
//! survives a backup and a restore.

use super::jobs::{JobCleanup, final_state};
use super::lab::{Lab, NAMES, Node, await_voters, cluster, cluster_with_hypervisor};
use crate::support::wait::{Lazy, wait_for};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const STATE: &str = r#"{"version":4,"terraform_version":"1.9.0","serial":1,"lineage":"a","resources":[]}"#;
const JOB_ROWS: &str = "select * from jobs order by id";
const INSTALLED: &str = "installed a copy of the history database";

fn database(node: &Node) -> PathBuf {
    node.data().join("history/current/external_state_machine/db/external.sqlite")
}

fn query(node: &Node, sql: &str) -> Result<String, String> {
    node.try_read("sync")?;
    node.new_object("history/query", sql).map_err(|error| error.to_string())
}

fn await_rows(node: &Node, sql: &str, rows: &str) {
    let what = Lazy(|| format!("these rows on {}:\n{rows}\nfound: {:?}", NAMES[node.index], query(node, sql)));
    wait_for(what, || query(node, sql).is_ok_and(|found| found == rows));
}

fn submit_jobs(node: &Node, count: usize) -> Vec<String> {
    (0..count).map(|n| node.new_object("jobs/new", &format!("cmd='exit {}' in=none", n % 2)).unwrap()).collect()
}

/// Three voters. The cluster is restored from a backup, so its log does not start at the first entry: a new member
/// needs a snapshot, and a lost database cannot be rebuilt.
fn cluster_with_partial_log(lab: &Lab) -> Vec<Node> {
    let mut nodes = cluster_with_hypervisor("qemu", lab, 1);
    let (first, old) = (&mut nodes[0], lab.dir().join("old"));
    first.stop();
    std::fs::rename(first.data(), &old).unwrap();
    first.blixard(&["cluster", "restore", old.to_str().unwrap(), "--node", NAMES[0], "--advertise", &first.address()]);
    first.start(&[]);
    for index in 1..3 {
        let mut node = Node::new(lab, index);
        node.hypervisor = "qemu";
        node.join(&nodes[0]);
        nodes.push(node);
    }
    await_voters(&nodes, 3);
    nodes
}

/// Flips one bit of the only OpenTofu state in a stopped node's database file.
fn flip_state_bit(node: &Node) {
    let connection = rusqlite::Connection::open(database(node)).unwrap();
    let part: Vec<u8> = connection.query_row("SELECT data FROM private_parts", [], |row| row.get(0)).unwrap();
    connection.close().unwrap();
    let mut bytes = std::fs::read(database(node)).unwrap();
    let start = bytes.windows(part.len()).position(|window| window == part).unwrap();
    bytes[start + part.len() / 2] ^= 4;
    std::fs::write(database(node), bytes).unwrap();
}

fn staged_files(node: &Node) -> usize {
    std::fs::read_dir(node.data().join("history/staging")).unwrap().count()
}

#[test]
fn members_have_the_same_rows_after_kills_a_late_join_and_lost_files() {
    let lab = Lab::new(4);
    let _cleanup = JobCleanup::new(&lab);
    let mut nodes = cluster_with_partial_log(&lab);
    let mut jobs = Vec::new();
    for victim in 0..3 {
        jobs.extend(submit_jobs(&nodes[(victim + 1) % 3], 4));
        nodes[victim].kill();
        jobs.extend(submit_jobs(&nodes[(victim + 2) % 3], 4));
        nodes[victim].start(&[]);
    }
    jobs.iter().for_each(|job| drop(final_state(&nodes[0], job)));
    let rows = query(&nodes[0], JOB_ROWS).unwrap();
    assert_eq!(rows.lines().count(), 1 + jobs.len(), "{rows}");

    nodes.iter().for_each(|node| node.write("ctl", "snapshot\n").unwrap());
    let mut late = Node::new(&lab, 3);
    late.join(&nodes[0]);
    assert!(late.log_text().contains(INSTALLED), "the database arrives before the node starts");
    nodes.push(late);
    await_voters(&nodes, 4);
    let events = "select * from events where object like 'jobs/%'";
    for sql in [JOB_ROWS, "select * from attempts order by job, attempt", events] {
        let rows = query(&nodes[0], sql).unwrap();
        nodes.iter().for_each(|node| assert_eq!(query(node, sql).unwrap(), rows, "{}", NAMES[node.index]));
    }

    nodes[1].kill();
    std::fs::remove_dir_all(nodes[1].data().join("history")).unwrap();
    nodes[1].start(&[]);
    await_rows(&nodes[1], JOB_ROWS, &rows);

    nodes[2].stop();
    std::fs::write(database(&nodes[2]), [0x5a; 8192]).unwrap();
    nodes[2].start(&[]);
    await_rows(&nodes[2], JOB_ROWS, &rows);
    assert!(nodes[2].data().join("history/damaged").exists(), "the damaged file is kept");
    wait_for("the removal of the copies", || nodes.iter().all(|node| staged_files(node) == 0));
}

#[test]
fn a_flipped_bit_in_a_state_is_reported_and_repaired() {
    let lab = Lab::new(2);
    let mut nodes = cluster(&lab, 2);
    nodes[0].write("tofu/new", "name=prod\n").unwrap();
    std::fs::write(nodes[0].path("tofu/prod/state"), STATE).unwrap();
    nodes[1].read("sync");
    assert_eq!(nodes[1].read("tofu/prod/state"), STATE);
    nodes[1].stop();
    flip_state_bit(&nodes[1]);
    nodes[1].start(&[]);

    assert_eq!(nodes[1].read("tofu/prod/state"), STATE, "the other member supplies it");
    await_rows(&nodes[0], "select distinct object from events where event = 'damaged'", "object\ntofu/prod");
    wait_for("the repair", || nodes[1].log_text().contains(INSTALLED));

    // This database cannot be repaired, so the state can only come from the peer.
    block_database(&mut nodes[0]);
    assert_eq!(nodes[0].read("tofu/prod/state"), STATE);
}

#[test]
fn the_documented_recovery_replaces_a_damaged_state_and_never_empties_it() {
    let lab = Lab::new(1);
    let mut nodes = cluster(&lab, 1);
    let node = &mut nodes[0];
    node.write("tofu/new", "name=prod\n").unwrap();
    std::fs::write(node.path("tofu/prod/state"), STATE).unwrap();
    node.write("tofu/prod/ctl", "set require-lock=yes\n").unwrap();
    node.stop();
    flip_state_bit(node);
    node.start(&[]);

    let section = include_str!("../../../docs/interfaces/opentofu.md").split_once("## Recovering a state").unwrap().1;
    let recipe = section.split("```").nth(1).unwrap().strip_prefix("sh").unwrap();
    let recover = |copy: &str| {
        std::fs::write(lab.dir().join("terraform.tfstate"), copy).unwrap();
        let mut shell = Command::new("bash");
        shell.args(["-c", &format!(r#"blixard() {{ "$0" "$@"; }}{recipe}"#), env!("CARGO_BIN_EXE_blixard")]);
        shell.env("BLIXARD", format!("unix!{}/sock", node.data().display())).current_dir(lab.dir()).output().unwrap()
    };
    assert!(!recover(&STATE[..40]).status.success());
    assert!(node.try_read("tofu/prod/state").unwrap_err().contains("Input/output error"));
    node.write("tofu/prod/ctl", "unlock force=yes\n").unwrap();
    let output = recover(STATE);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(node.read("tofu/prod/state").trim_end(), STATE);
}

/// Restarts a node with a file in place of its database's directory. Removing the file ends the fault.
fn block_database(node: &mut Node) -> PathBuf {
    let dir = node.data().join("history");
    node.stop();
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::write(&dir, "").unwrap();
    node.start(&[]);
    dir
}

#[test]
fn votes_move_only_to_members_that_have_the_database() {
    let lab = Lab::new(2);
    let mut nodes = cluster(&lab, 1);
    let mut learner = Node::new(&lab, 1);
    learner.join_as(&nodes[0], "learner");
    nodes.push(learner);
    for (ctl, verb, change, voters) in [("beta", "promote\n", "Promote", 2), ("alpha", "demote\n", "Demote", 1)] {
        let obstacle = block_database(&mut nodes[1]);
        nodes[0].write(&format!("nodes/{ctl}/ctl"), verb).unwrap();
        let is_wait = |line: &str| line.contains("waits until the history database") && line.contains(change);
        wait_for("the change to be held back", || nodes.iter().any(|node| node.log_text().lines().any(is_wait)));
        assert!(nodes.iter().all(|node| node.value("status", "raft-voters") != Some(voters.to_string())));
        std::fs::remove_file(obstacle).unwrap();
        await_voters(&nodes, voters);
    }
}

/// Restores a new data directory from `source` and starts the node.
fn restore(node: &mut Node, source: &Path, key: &str, stdin: Stdio) {
    let mut command = node.command(&["cluster", "restore", source.to_str().unwrap(), "--node", "omega", "--key", key]);
    let output = command.stdin(stdin).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    node.start(&[]);
}

#[test]
fn backups_and_data_directories_restore_rows_evicted_jobs_and_states() {
    let lab = Lab::new(3);
    let _cleanup = JobCleanup::new(&lab);
    let mut nodes = cluster_with_hypervisor("qemu", &lab, 1);
    nodes[0].write("ctl", "set resident-jobs=0\n").unwrap();
    let jobs = submit_jobs(&nodes[0], 3);
    jobs.iter().for_each(|job| drop(final_state(&nodes[0], job)));
    nodes[0].write("tofu/new", "name=prod\n").unwrap();
    std::fs::write(nodes[0].path("tofu/prod/state"), STATE).unwrap();
    let (rows, spec) = (query(&nodes[0], JOB_ROWS).unwrap(), nodes[0].read("jobs/1/spec"));
    let (backup, key) = (lab.dir().join("backup"), lab.dir().join("key").to_str().unwrap().to_owned());
    nodes[0].blixard(&["cluster", "key", "export", "--out", &key]);
    let mut worker = Node::new(&lab, 1);
    worker.join_as(&nodes[0], "worker");
    std::fs::write(&backup, std::fs::read(worker.path("backup")).unwrap()).unwrap();
    wait_for("the removal of the copy", || staged_files(&nodes[0]) == 0);
    worker.kill();
    nodes[0].kill();

    let mut node = Node::new(&lab, 2);
    let checked = node.blixard(&["cluster", "restore", backup.to_str().unwrap(), "--check"]);
    assert!(checked.contains("KiB of history") && checked.contains("cluster key: prod"), "{checked}");
    let check = |node: &Node| {
        assert_eq!(query(node, JOB_ROWS).unwrap(), rows);
        assert_eq!(node.read("jobs/1/spec"), spec);
        assert_eq!(node.read("tofu/prod/state"), STATE);
    };
    let mut cat = Command::new("cat").arg(&backup).stdout(Stdio::piped()).spawn().unwrap();
    restore(&mut node, Path::new("/dev/stdin"), &key, cat.stdout.take().unwrap().into());
    cat.wait().unwrap();
    check(&node);

    // The directory's database lacks what only its log has.
    node.stop();
    let connection = rusqlite::Connection::open(database(&node)).unwrap();
    let evicted: i64 = connection.query_row("SELECT count(*) FROM private_jobs", [], |row| row.get(0)).unwrap();
    connection.close().unwrap();
    assert_eq!(evicted, 3);
    let earlier = std::fs::read(database(&node)).unwrap();
    node.start(&[]);
    node.write("tofu/new", "name=late\n").unwrap();
    node.kill();
    std::fs::write(database(&node), earlier).unwrap();
    let _may_not_exist = std::fs::remove_file(database(&node).with_extension("sqlite-wal"));
    let old = lab.dir().join("old");
    std::fs::rename(node.data(), &old).unwrap();
    restore(&mut node, &old, &key, Stdio::null());
    check(&node);
    assert_eq!(query(&node, "select event from events where object = 'tofu/late'").unwrap(), "event\ncreated");

    // A sole node has no peer to repair it, and a backup must not hide the damage.
    node.stop();
    flip_state_bit(&node);
    node.start(&[]);
    assert!(std::fs::read(node.path("backup")).is_err());
    assert!(node.read("err").contains("cannot make a complete backup"), "{}", node.read("err"));
    node.kill();
    std::fs::remove_dir_all(node.data().join("history")).unwrap();
    let refused = node.command(&["cluster", "restore", node.data().to_str().unwrap(), "--check"]).output().unwrap();
    for error in [node.start_error(&[]), String::from_utf8(refused.stderr).unwrap()] {
        assert!(error.contains("history database") && error.contains("--accept-loss"), "{error}");
    }
    node.start(&["--accept-loss"]);
    assert_eq!(query(&node, "select count(*) n from jobs").unwrap(), "n\n0");
    assert!(node.try_read("tofu/prod/state").is_err(), "a lost state is not an empty one");
}
