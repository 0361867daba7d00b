//! The results of jobs after a power cut. A copy of a loop device's file has only what the file system has written.

use crate::node::fixture::Node;
use crate::support::skip;
use std::process::Command;

/// Runs in a mount namespace of its own, which ends the mounts and their loop devices.
const SCRIPT: &str = r#"
mkdir -p data/jobs after
truncate -s 1G disk
mkfs.ext4 -q disk
mount -o loop,commit=600 disk data/jobs
mkfifo ready
"$0" serve --data "$PWD/data" --mount "$PWD/mnt" --images "$PWD/after" > ready &
trap 'kill $!; wait' EXIT
read -r _ < ready
for files in 1 200 300; do
    export BLIXARD="unix!$PWD/data/sock"
    job=$("$0" run "echo precious; mkdir d; ln -s x d/link; for i in \$(seq $files); do echo result > d/\$i; done")
    cat "mnt/jobs/$job/wait"
    cp --sparse=always disk cut
    mount -o loop cut after
    cat after/"$job"-*/out after/"$job"-*/files/d/"$files"
    umount after
    "$0" write "jobs/$job/ctl" delete
done
"#;

#[test]
fn the_output_and_files_of_an_ended_job_are_on_the_disk() {
    if skip::unless_root() {
        return;
    }
    let node = Node::unstarted(&[]);
    node.ensure_cluster(&[]);
    let mut script = Command::new("unshare");
    script.args(["--mount", "sh", "-ec", SCRIPT, env!("CARGO_BIN_EXE_blixard")]).current_dir(node.dir());
    let output = script.output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "succeeded\nprecious\nresult\n".repeat(3), "{output:?}");
}
