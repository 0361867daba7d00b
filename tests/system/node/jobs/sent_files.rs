//! What `blixard run --files` sends, and what it refuses before a job exists.

use super::delete_jobs_and_assert_clean;
use crate::node::fixture::Node;

/// Runs a shell line in the directory. Returns its exit code, its stdout and its stderr.
fn shell(node: &Node, dir: &tempfile::TempDir, line: &str) -> (i32, String, String) {
    let output = node.shell_with("sh", &format!("cd $D && {line}"), &[("D", dir.path().to_str().unwrap())]);
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

#[test]
fn files_that_exceed_the_disk_of_their_route_create_no_job() {
    let (node, dir) = (Node::qemu(), tempfile::tempdir().unwrap());
    let shell = |line: &str| shell(&node, &dir, line);
    assert_eq!(shell("mkdir -p p/data/raw && head -c 2M /dev/zero > p/data/raw/a && tar -cf p.tar p").0, 0);
    node.write("jobs/routes", "labels=small -> default-disk=1M\nlabels=tight -> max-disk=1M\n").unwrap();
    let refused = [
        ("p disk=1M", "is data/raw (2M); leave files out with --exclude, or raise disk= to 2M"),
        ("p labels=small --follow", "is data/raw (2M)"),
        ("p labels=tight", "raise max-disk=1M"),
        ("p.tar disk=1M", "is p/data/raw (2M); raise disk="),
        ("p/data/raw/a disk=1M", "created; raise disk="),
    ];
    for (arguments, expected) in refused {
        let (code, _, err) = shell(&format!("blixard run true --files {arguments}"));
        assert!(code == 125 && err.contains("needs 2M, but the job has disk=1M") && err.contains(expected), "{err}");
    }
    assert_eq!(node.read("jobs/list").lines().count(), 1, "only the heading");

    let (code, out, err) = shell("blixard run 'find . | sort' --files p disk=1M --exclude raw/ --follow");
    assert_eq!((code, &*out), (0, ".\n./data\n"), "{err}");
    // The files fill the disk to its last page, and a hole takes none.
    let (code, out, err) = shell("truncate -s 2G p/holes && blixard run 'stat -c %s holes' --files p disk=2M --follow");
    assert_eq!((code, &*out), (0, "2147483648\n"), "{err}");
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn a_single_file_arrives_and_a_link_that_leads_outside_gets_a_warning() {
    let (node, dir) = (Node::qemu(), tempfile::tempdir().unwrap());
    let shell = |line: &str| shell(&node, &dir, line);
    assert_eq!(shell("echo 'stat -c \"%a %Y\" $0' > fit && chmod 750 fit && touch -d @1000000 fit").0, 0);
    for _ in 0..2 {
        let (code, out, err) = shell("blixard run ./fit --files fit id=once --follow");
        assert_eq!((code, &*out), (0, "750 1000000\n"), "{err}");
    }
    let (code, out, err) = shell("echo >> fit && blixard run ./fit --files fit id=once --follow");
    assert_eq!((code, &*out), (125, ""), "{err}");
    let (code, out, err) = shell("tar -c fit | blixard run ls --files /dev/stdin --follow");
    assert_eq!((code, &*out), (0, "fit\n"), "{err}");

    let (code, out, err) = shell("printf 'PK\\3\\4' > a.zip && blixard run ls --files a.zip --follow");
    assert!((code, &*out) == (0, "a.zip\n") && err.contains("only tar archives are unpacked"), "{err}");

    let links = "mkdir p && ln -s ../fit p/outside && ln -s /bin/sh p/shell";
    let (code, _, err) = shell(&format!("{links} && blixard run './shell -c true' --files p --follow"));
    assert!(code == 0 && err.contains(": outside -> ../fit; ") && err.lines().count() == 1, "{err}");
    delete_jobs_and_assert_clean(&node);
}
