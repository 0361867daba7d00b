//! Secrets on a real daemon: jobs receive them, and they appear nowhere else.

use super::{assert_no_job_resources, delete_jobs_and_assert_clean, final_state, job_stdout, new_job};
use crate::node::fixture::Node;
use crate::node::secure_node::SecureNode;
use crate::support::wait::wait_for;
use std::io::Read;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

const MARKER: &str = "hunter2-7f3a91";
/// Prints the marker in capitals, so that a job's output does not contain it.
const SHOUT: &str = "tr a-z A-Z";

/// Runs a shell command that must succeed, with the marker in `$M`.
fn sh(node: &Node, line: &str) -> String {
    let output = node.shell_with("sh", line, &[("M", MARKER)]);
    assert!(output.status.success(), "{line}: {output:?}\n{}", node.read("err"));
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a shell command that must fail, and returns its stderr.
fn sh_error(node: &Node, line: &str) -> String {
    let output = node.shell("sh", line);
    assert!(!output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn job_error(node: &Node, line: &str) -> String {
    let id = new_job(node, &format!("{line} in=none"));
    assert_eq!(final_state(node, id), "failed");
    node.value(&format!("jobs/{id}/status"), "error").unwrap()
}

fn has_marker(bytes: &[u8]) -> bool {
    bytes.windows(MARKER.len()).any(|window| window == MARKER.as_bytes())
}

/// Every regular file below `dir`, with what can be read from it without waiting.
fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut all = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap().flatten() {
        let (kind, path, mut bytes) = (entry.file_type().unwrap(), entry.path(), Vec::new());
        if kind.is_dir() {
            all.extend(contents(&path));
        } else if kind.is_file() {
            let nonblock = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
            let file = std::fs::File::options().read(true).custom_flags(nonblock).open(&path);
            let _unreadable = file.and_then(|mut file| file.read_to_end(&mut bytes));
            all.push((path, bytes));
        }
    }
    all
}

fn assert_marker_is_not_in(dir: &Path, expected_file: &str) {
    let all = contents(dir);
    assert!(all.iter().any(|(path, bytes)| path.ends_with(expected_file) && !bytes.is_empty()), "{expected_file}");
    for (path, bytes) in all {
        assert!(!has_marker(&bytes), "{path:?}");
    }
}

#[test]
fn a_process_job_gets_secrets_that_appear_nowhere_else() {
    let node = Node::with_args(&["--trace", "debug,blixard::ninep::trace=trace"]);
    sh(&node, "printf %s $M | blixard secret set token");
    sh(&node, "echo name=large > secrets/new; yes $M | head -c 1048576 > secrets/large/value");
    let script = format!("echo $T | {SHOUT}; wc -c < $F; tail -n 2 $F | head -n 1 | {SHOUT}; stat -c %a $F; cat");
    let id = new_job(&node, &format!("cmd='{script}' secret=T:token secret=F:large:file in=open"));
    let expected = format!("{0}\n1048576\n{0}\n400\n", MARKER.to_uppercase());
    wait_for("the job's output", || sh(&node, &format!("blixard logs {id}")) == expected);
    assert!(node.read(&format!("jobs/{id}/spec")).contains(" secret=T:token secret=F:large:file"));

    assert_marker_is_not_in(&node.data(), "plan");
    for pid in node.job_processes() {
        assert!(!has_marker(&std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()));
    }
    node.write(&format!("jobs/{id}/ctl"), "go\n").unwrap();
    assert_eq!(final_state(&node, id), "succeeded");
    assert!(sh_error(&node, "blixard cat secrets/token/value").contains("it can only be written"));
    assert_marker_is_not_in(&node.mount(), "backup");
    let backup = std::fs::read(node.mount().join("backup")).unwrap();
    assert!(backup.len() > 1 << 20, "a compressed backup would hide the marker, but could not shrink ciphertext");
    let log = node.log_text();
    assert!(log.contains("(hidden)") && !log.contains(MARKER));
    let key_file = std::fs::metadata(node.data().join("ca/cluster.key")).unwrap();
    assert_eq!(key_file.permissions().mode() & 0o777, 0o600);

    let other = new_job(&node, "cmd='ls -A /run' in=none");
    assert_eq!(job_stdout(&node, other), "");
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn bad_input_is_explained_and_loses_nothing() {
    let node = Node::qemu();
    assert!(sh_error(&node, "blixard run true secret=T:token").contains("blixard secret set token"));
    assert!(sh_error(&node, "blixard run true secret=token").contains("expected VARIABLE:NAME"));
    assert!(sh_error(&node, "blixard secret rm token").contains("was not found"));
    assert!(sh_error(&node, "blixard secret set token").contains("empty"));
    let export = format!("blixard cluster key export --data {}", node.data().display());
    assert!(sh_error(&node, &export).contains("was not found"));
    sh(&node, "printf old | blixard secret set token");
    assert!(sh_error(&node, "head -c 1048577 /dev/zero | blixard secret set token").contains("limit of 1 MiB"));
    sh_error(&node, "head -c 1048577 /dev/zero > secrets/token/value");
    assert!(node.read("err").lines().last().unwrap().contains("limit of 1 MiB"));
    sh_error(&node, "echo more >> secrets/token/value");
    let echo = "blixard run 'echo $T' secret=T:token --follow";
    assert_eq!(sh(&node, &format!(": > secrets/token/value; {echo}")), "old\n");
    sh(&node, "head -c 9 /dev/zero | blixard secret set binary");
    assert!(job_error(&node, "cmd=true secret=T:binary").contains("use secret=T:binary:file"));

    let (key_file, saved) = (node.data().join("ca/cluster.key"), node.dir().join("saved.key"));
    sh(&node, &format!("{export} --out {}", saved.display()));
    std::fs::write(&key_file, "junk").unwrap();
    assert!(job_error(&node, "cmd=true secret=T:token").contains("is damaged at line 1"));
    assert!(sh_error(&node, "printf new | blixard secret set token").contains("blixard cluster key export"));
    assert!(node.value("secrets/status", "warning").unwrap().contains("is damaged"));
    std::fs::copy(&saved, &key_file).unwrap();
    assert_eq!(sh(&node, echo), "old\n");

    sh(&node, "blixard secret rm token binary");
    assert_eq!(sh(&node, "blixard secret list --json"), "[]\n");
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn an_export_is_checked_against_the_current_key() {
    let node = Node::qemu();
    let (data, away) = (node.data().display().to_string(), node.dir().join("away").display().to_string());
    sh(&node, &format!("blixard cluster key rotate && mkdir -p {away}/ca && cp {data}/ca/cluster.key {away}/ca"));
    let export = format!("cluster key export --data {away}");
    let is_exported = || node.value("secrets/status", "exported").unwrap();
    assert_eq!(is_exported(), "no");
    assert_eq!(sh(&node, &format!("blixard {export} 2>&1 >/dev/null")), "");
    assert_eq!(is_exported(), "yes");
    sh(&node, "blixard cluster key rotate");
    assert!(sh_error(&node, &format!("blixard {export}")).contains("lacks the current cluster key"));
    let offline = sh(&node, &format!("blixard --at unix!{away}/sock {export} --out {away}/saved 2>&1"));
    assert!(offline.contains("warning: cannot check") && Path::new(&away).join("saved").exists(), "{offline}");
    assert!(offline.contains("the cluster has not recorded that") && is_exported() == "no", "{offline}");
    sh(&node, "echo exported > secrets/ctl");
    assert_eq!(is_exported(), "yes");
}

#[test]
fn an_admin_replaces_another_users_secret_only_with_any_owner() {
    let secure = SecureNode::start();
    let node = &secure.node;
    let prefix = format!("cd {} && export BLIXARD_DATA={}", node.dir().display(), node.data().display());
    let admin = format!("blixard --at {}", secure.unix());
    let ann = format!("blixard --at {} --identity ann.pem", secure.tls());
    sh(
        node,
        &format!(
            "{prefix} && {admin} user create ann role=operator --out ann.pem && echo one | {ann} secret set token"
        ),
    );
    let set = format!("echo two | {admin} secret set token");
    let status = || sh(node, &format!("{admin} cat secrets/token/status"));
    assert!(sh_error(node, &set).contains("belongs to user 'ann'"));
    assert!(status().contains("\nversion 1\n"));
    sh(node, &format!("{set} --any-owner"));
    assert!(status().contains("\nowner ann\nstate ready\nversion 2\n"));
}

#[test]
fn a_job_in_a_guest_gets_secrets() {
    let node = Node::qemu();
    sh(&node, "printf %s $M | blixard secret set token; yes $M | head -c 300000 | blixard secret set large");
    let script = format!("echo $T | {SHOUT}; echo $F; wc -c < $F; head -n 1 $F | {SHOUT}; cat");
    let id = new_job(&node, &format!("cmd='{script}' secret=T:token secret=F:large:file image=tiny memory=128M"));
    node.write(&format!("jobs/{id}/in"), "input\n").unwrap();
    assert_eq!(final_state(&node, id), "succeeded", "{}", node.read(&format!("jobs/{id}/status")));
    assert_eq!(job_stdout(&node, id), format!("{0}\n/run/secrets/F\n300000\n{0}\ninput\n", MARKER.to_uppercase()));
    assert_marker_is_not_in(&node.data(), "ask");
    std::fs::remove_dir(node.mount().join(format!("jobs/{id}"))).unwrap();
    assert_no_job_resources(&node);
}
