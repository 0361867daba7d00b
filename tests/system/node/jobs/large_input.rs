//! Job input that goes through the content store, and compressed archives.

use super::{delete_jobs_and_assert_clean, final_state, job_stdout, new_job, read_bytes};
use crate::node::fixture::{Node, images};
use crate::support::random::Random;
use crate::support::wait::wait_for;
use blixard::text::hex;
use sha2::{Digest, Sha256};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

const MIB: usize = 1 << 20;

/// What sha256sum(1) prints for its standard input.
fn checksum(data: &[u8]) -> String {
    format!("{}  -\n", hex(Sha256::digest(data)))
}

fn blobs(node: &Node) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(node.data().join("inputs/blobs")).unwrap().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_file()).collect()
}

fn input_path(node: &Node, id: u64) -> PathBuf {
    node.mount().join(format!("jobs/{id}/in"))
}

fn job_error(node: &Node, id: u64) -> String {
    node.value(&format!("jobs/{id}/status"), "error").unwrap_or_default()
}

/// Runs a shell line in which `$D` is `dir`. Returns its exit code, and its stdout followed by its stderr.
fn shell(node: &Node, dir: &Path, line: &str) -> (i32, String) {
    let output = node.shell_with("sh", line, &[("D", dir.to_str().unwrap())]);
    (output.status.code().unwrap(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// A directory whose `src/data` has 3 MB that do not compress, and the checksum of that.
fn sources() -> (tempfile::TempDir, String) {
    let (dir, data) = (tempfile::tempdir().unwrap(), Random::seeded().exact_bytes(3_000_000));
    std::fs::create_dir(dir.path().join("src")).unwrap();
    std::fs::write(dir.path().join("src/data"), &data).unwrap();
    (dir, checksum(&data))
}

#[test]
fn megabytes_reach_the_job_across_a_crash_and_are_removed_afterwards() {
    let mut node = Node::qemu();
    let data = Random::seeded().exact_bytes(5 * MIB + 17);
    let id = new_job(&node, "cmd=sha256sum in=open");
    let mut input = std::fs::File::options().write(true).open(input_path(&node, id)).unwrap();
    input.write_all(&data[..3 * MIB]).unwrap();
    node.kill();
    drop(input);
    node.start();
    assert!(read_bytes(&node, &format!("jobs/{id}/in")) == data[..3 * MIB], "every acknowledged byte is kept");
    assert_eq!(node.value(&format!("jobs/{id}/status"), "input").as_deref(), Some("3M so far"));
    assert_eq!(blobs(&node).len(), 2);
    std::fs::File::options().append(true).open(input_path(&node, id)).unwrap().write_all(&data[3 * MIB..]).unwrap();
    assert_eq!((final_state(&node, id), job_stdout(&node, id)), ("succeeded".to_owned(), checksum(&data)));
    wait_for("the removal of the blobs", || blobs(&node).is_empty());
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn a_repeated_run_compares_its_input_and_a_retry_reads_it_again() {
    let (node, (dir, sum)) = (Node::qemu(), sources());
    let run = "blixard run 'sha256sum; test $BLIXARD_ATTEMPT = 2' --stdin id=once";
    assert_eq!(shell(&node, dir.path(), &format!("{run} -f < $D/src/data 2> /dev/null")), (1, sum.clone()));
    let logged = |line: &str| line.split_once("jobs/1 input bytes=")?.1.split(' ').next()?.parse::<usize>().ok();
    let logged_bytes: usize = shell(&node, dir.path(), "blixard cat log").1.lines().filter_map(logged).sum();
    assert!((MIB..2 * MIB).contains(&logged_bytes), "most of the input bypasses the log: {logged_bytes}");
    let (status, output) = shell(&node, dir.path(), &format!("cat $D/src/data | {run}"));
    assert_eq!((status, output.trim()), (0, "1"));
    for other in ["head -c 2999999 $D/src/data", "cat $D/src/data $D/src/data"] {
        assert_eq!(shell(&node, dir.path(), &format!("{other} | {run}")).0, 1, "{other}");
    }
    node.write("jobs/1/ctl", "retry\n").unwrap();
    assert_eq!((final_state(&node, 1), job_stdout(&node, 1)), ("succeeded".to_owned(), sum.clone()));
    let id = new_job(&node, "cmd=sha256sum in=open");
    assert_eq!(shell(&node, dir.path(), &format!("blixard write jobs/{id}/in < $D/src/data")), (0, String::new()));
    assert_eq!((final_state(&node, id), job_stdout(&node, id)), ("succeeded".to_owned(), sum));
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn a_failed_upload_or_a_damaged_part_fails_the_job_with_the_reason() {
    let node = Node::qemu();
    let data = Random::seeded().exact_bytes(2 * MIB);
    let damaged = new_job(&node, "cmd='cat > /dev/null; exit 3' in=open");
    std::fs::write(input_path(&node, damaged), &data).unwrap();
    assert_eq!(final_state(&node, damaged), "failed");
    let [blob] = &blobs(&node)[..] else { panic!() };
    std::fs::remove_file(blob).and_then(|()| std::fs::write(blob, &data[1..=MIB])).unwrap();
    node.write(&format!("jobs/{damaged}/ctl"), "retry\n").unwrap();
    assert_eq!(final_state(&node, damaged), "failed");
    assert_eq!(job_error(&node, damaged), "cannot read the input of job 1 at byte 0: no node has a copy any more");

    std::fs::remove_dir_all(node.data().join("inputs/blobs/tmp")).unwrap();
    let id = new_job(&node, "cmd='cat > /dev/null; echo whole' in=open retries=3");
    std::fs::write(input_path(&node, id), &data).unwrap_err();
    assert_eq!((final_state(&node, id), job_stdout(&node, id)), ("failed".to_owned(), String::new()));
    assert!(job_error(&node, id).starts_with("its input could not be stored: cannot store the input: No such file"));
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn files_are_a_directory_or_a_plain_or_compressed_archive() {
    let (node, (dir, sum)) = (Node::qemu(), sources());
    let pack = "cd $D && tar -C src -cf a.tar . && gzip -k a.tar && zstd -q a.tar";
    assert_eq!(shell(&node, dir.path(), pack), (0, String::new()));
    let run = |files: &str| shell(&node, dir.path(), &format!("blixard run 'sha256sum < data' --files $D/{files} -f"));
    for files in ["src", "a.tar", "a.tar.gz", "a.tar.zst"] {
        assert_eq!(run(files), (0, sum.clone()), "{files}");
    }
    let (code, output) = shell(&node, dir.path(), "blixard run 'echo started' disk=1M --files $D/src -f");
    assert!(code == 125 && output.contains("disk=1M") && !output.contains("started"), "{code}: {output}");
    let id = new_job(&node, "cmd='sha256sum < data' in=files");
    assert_eq!(shell(&node, dir.path(), &format!("tar -C $D/src -cz . > jobs/{id}/in")).0, 0);
    assert_eq!((final_state(&node, id), job_stdout(&node, id)), ("succeeded".to_owned(), sum.clone()));
    let bad_archives = [
        ("head -c 2000000 a.tar.zst", "not a complete zstd archive"),
        // Only the checksum is missing.
        ("head -c -8 a.tar.gz", "not a complete gzip archive"),
        ("head -c 2000000 a.tar | gzip", "not a complete tar archive"),
        ("truncate -s 5G huge; tar -c huge | head -c 10240 | gzip", "exceed the limit of 4G when unpacked"),
        ("printf 'PK\\3\\4 and so on'", "in zip format"),
    ];
    for (make, reason) in bad_archives {
        assert_eq!(shell(&node, dir.path(), &format!("cd $D; {make} > bad.tar")).0, 0);
        let (code, output) = run("bad.tar");
        assert!(code == 125 && output.contains(reason) && !output.contains(&sum), "{make}: {code}: {output}");
    }
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn large_input_is_restored_from_a_backup_and_from_a_data_directory() {
    let (mut old, (dir, sum)) = (Node::qemu(), sources());
    assert_eq!(shell(&old, dir.path(), "for ctl in nodes/*/ctl; do echo cordon > $ctl; done"), (0, String::new()));
    let save = "blixard run sha256sum --stdin < $D/src/data && echo go > jobs/1/ctl && cat backup > $D/backup";
    assert_eq!(shell(&old, dir.path(), save), (0, "1\n".to_owned()));
    old.stop();
    let restore = |from: &Path, data: &Path, argument: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
        let output =
            command.args(["cluster", "restore"]).arg(from).arg("--data").arg(data).arg(argument).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let (file, bad, nowhere) = (dir.path().join("backup"), dir.path().join("bad"), dir.path().join("nowhere"));
    let backup = std::fs::read(&file).unwrap();
    let mut flipped = backup.clone();
    flipped[MIB] ^= 1;
    for damaged in [&flipped[..], &backup[..MIB], &backup[..backup.len() - 1]] {
        std::fs::write(&bad, damaged).unwrap();
        let (is_done, output) = restore(&bad, &nowhere, "--node=omega");
        assert!(!is_done && output.contains("this backup is damaged") && !nowhere.exists(), "{output}");
    }
    for from in [file, old.data()] {
        let mut new = Node::unstarted(&["--hypervisor", "qemu", "--images", images().to_str().unwrap()]);
        let (is_done, output) = restore(&from, &new.data(), "--node=omega");
        assert!(is_done && !output.contains("warning"), "{output}");
        new.start();
        new.write("jobs/1/ctl", "retry\n").unwrap();
        assert_eq!((final_state(&new, 1), job_stdout(&new, 1)), ("succeeded".to_owned(), sum.clone()));
        delete_jobs_and_assert_clean(&new);
    }
    std::fs::remove_file(&blobs(&old)[0]).unwrap();
    let (_, output) = restore(&old.data(), &nowhere, "--check");
    assert!(output.contains("warning: these jobs lack some of their input and cannot be retried: 1\n"), "{output}");
}

#[test]
fn a_backup_keeps_its_size_when_input_is_removed_before_it_is_read() {
    let (node, (dir, _)) = (Node::qemu(), sources());
    let submit = "blixard run true at=1d --stdin < $D/src/data";
    assert_eq!(shell(&node, dir.path(), submit), (0, "1\n".to_owned()));
    let mut backup = std::fs::File::open(node.mount().join("backup")).unwrap();
    let size = backup.metadata().unwrap().len();
    delete_jobs_and_assert_clean(&node);
    wait_for("the removal of the blobs", || blobs(&node).is_empty());
    let mut data = Vec::new();
    backup.read_to_end(&mut data).unwrap();
    assert_eq!(data.len() as u64, size);
    std::fs::write(dir.path().join("backup"), data).unwrap();
    let (code, output) = shell(&node, dir.path(), "blixard cluster restore $D/backup --check");
    assert!(code == 0 && output.contains("lack some of their input and cannot be retried: 1\n"), "{output}");
}

mod soak {
    use super::*;

    #[test]
    fn one_gibibyte_is_delivered_in_bounded_memory_and_one_more_byte_fails_the_job() {
        let (node, dir) = (Node::qemu(), tempfile::tempdir().unwrap());
        let (_, sum) = shell(&node, dir.path(), "head -c 1G /dev/urandom | tee $D/data | sha256sum");
        let before = node.resident_bytes();
        // The memory limit shows that the command line does not load the input either.
        let send = "prlimit --data=500000000 blixard run sha256sum --stdin at=1d < $D/data";
        assert_eq!(shell(&node, dir.path(), send), (0, "1\n".to_owned()));
        assert!(node.resident_bytes() < before + (200 << 20), "{before}, and then {}", node.resident_bytes());
        assert_eq!(shell(&node, dir.path(), "sha256sum < jobs/1/in"), (0, sum.clone()));
        assert_eq!(shell(&node, dir.path(), "blixard run sha256sum --stdin -f < $D/data"), (0, sum));
        let (code, output) = shell(&node, dir.path(), "(cat $D/data; echo) | blixard run sha256sum --stdin -f");
        assert!(code == 125 && output.contains("input exceeds the limit of 1G"), "{code}: {output}");
        assert_eq!((final_state(&node, 3), job_stdout(&node, 3)), ("failed".to_owned(), String::new()));
        assert!(job_error(&node, 3).contains("input exceeds the limit of 1G"));
        delete_jobs_and_assert_clean(&node);
        wait_for("the removal of the blobs", || blobs(&node).is_empty());
    }
}
