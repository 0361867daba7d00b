//! Saved memory keeps the uploaded files of its guest.

use super::volumes::{fork, run};
use super::*;
use crate::services::{changes, with, with_containers};
use crate::uploads::{is_stored, upload, wait};

#[test]
fn a_fork_gets_the_files_that_its_snapshot_was_taken_with() {
    let mut cluster = with_containers();
    cluster.submit_ok(Principal::Agent, Command::NodePlatform(platform()));
    let file = upload(&mut cluster, "root", "/a", b"old").unwrap();
    cluster.create_vm(with(&format!("image=a disk=8M file={file}")));
    assert!(run(&mut cluster, 1, VmVerb::Start));
    cluster.report(1, crate::services::running(&[])).unwrap();
    assert!(run(&mut cluster, 1, VmVerb::SnapshotMemory { name: Some("warm".to_owned()), note: None }));
    assert!(run(&mut cluster, 1, set(changes("file="))) && run(&mut cluster, 1, VmVerb::Restart));
    wait(&mut cluster);
    assert!(is_stored(&cluster.state, &file));
    assert!(run(&mut cluster, 1, fork(false)));
    assert_eq!(cluster.expect_vm(2).spec.service.files[0].to_string(), file);
}
