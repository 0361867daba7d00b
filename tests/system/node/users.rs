//! Access control over every frontend: viewer limits, revocation during a blocked read, and confinement.

use super::fixture::Node;
use super::secure_node::{SecureNode, ca_stdout};
use super::transcripts::read_doc;
use crate::support::wait::wait_for;
use blixard::ninep::client::{Client, ClientError};
use blixard::ninep::linux::open;
use std::path::Path;
use std::process::{Command, Output, Stdio};

const EACCES: i32 = 13;
const ENOENT: i32 = 2;
const VIEWER_UID: u32 = 54_322;
const CONFINED_UID: u32 = 54_325;

/// The errno with which the server refused a request.
fn refused_errno<T>(result: Result<T, ClientError>) -> i32 {
    match result.map(drop) {
        Err(ClientError::Refused { errno }) => errno,
        other => panic!("{other:?}"),
    }
}

fn output_text(output: &Output) -> String {
    [&output.stdout[..], &output.stderr[..]].concat().iter().map(|b| char::from(*b)).collect()
}

/// A node with a VM and a viewer.
fn node_with_viewer() -> SecureNode {
    let secure = SecureNode::start();
    secure.node.new_vm("name=web image=tiny memory=64M").unwrap();
    secure.node.write("users/new", &format!("name=vic role=viewer uid={VIEWER_UID}")).unwrap();
    secure
}

#[tokio::test(flavor = "multi_thread")]
async fn viewer_cannot_start_a_vm_over_any_frontend() {
    let secure = node_with_viewer();
    let identity = secure.issue("vic");
    let vm = secure.node.read("vms/1/status");
    let by_mount = Command::new("setpriv")
        .args([
            &format!("--reuid={VIEWER_UID}"),
            "--regid=65534",
            "--clear-groups",
            "sh",
            "-c",
            "echo start > vms/1/ctl",
        ])
        .current_dir(secure.node.mount())
        .output()
        .unwrap();
    assert!(
        !by_mount.status.success() && output_text(&by_mount).contains("Permission denied"),
        "{}",
        output_text(&by_mount)
    );
    for (dial, user) in [(secure.unix(), "vic"), (secure.loopback(), "vic"), (secure.insecure(), "none")] {
        let me = secure.blixard_as(VIEWER_UID, &dial, None, &["cat", "me"]);
        assert!(output_text(&me).starts_with(&format!("user {user}\n")), "{dial}: {}", output_text(&me));
        let started = secure.blixard_as(VIEWER_UID, &dial, None, &["write", "vms/1/ctl", "start"]);
        assert!(
            output_text(&started).contains(&format!("no permission to write 'ctl': user '{user}'")),
            "{}",
            output_text(&started)
        );
    }
    let over_tls = secure.client(&identity).await.unwrap();
    assert!(over_tls.read_all("me").await.unwrap().starts_with(b"user vic\nrole viewer\n"));
    assert_eq!(refused_errno(over_tls.open("vms/1/ctl", open::WRITE_ONLY).await), EACCES);
    let insecure = Client::connect(&secure.insecure().parse().unwrap()).await.unwrap();
    assert_eq!(
        refused_errno(insecure.open("vms/1/ctl", open::WRITE_ONLY).await),
        EACCES,
        "root is unauthenticated on an insecure listener"
    );
    // A role change takes effect at once, on the same connection.
    assert_eq!(secure.node.read("vms/1/status"), vm);
    secure.node.write("users/vic/ctl", "set role=admin").unwrap();
    let ctl = over_tls.open("vms/1/ctl", open::WRITE_ONLY).await.unwrap();
    ctl.write(0, b"start\n").await.unwrap();
    assert_eq!(secure.node.wait(1), "running");
    let log = secure.node.read("log");
    assert!(log.lines().any(|line| line.contains(" user=vic ") && line.contains("vms/1 start")), "{log}");
    secure.node.write("users/vic/ctl", "set role=viewer").unwrap();
    assert_eq!(refused_errno(ctl.write(0, b"stop\n").await), EACCES, "an open file does not bypass the role change");
}

/// The rows of `nodes/NAME/sessions`, split into words.
pub fn sessions(node: &Node) -> Vec<Vec<String>> {
    let list = std::fs::read_dir(node.mount().join("nodes")).unwrap().flatten().find(|e| e.path().is_dir()).unwrap();
    let text = std::fs::read_to_string(list.path().join("sessions")).unwrap();
    text.lines().map(|line| line.split_whitespace().map(str::to_owned).collect()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_lists_connected_clients() {
    let secure = node_with_viewer();
    let client = secure.client(&secure.issue("vic")).await.unwrap();
    client.read_all("me").await.unwrap();
    let all = sessions(&secure.node);
    let columns = [
        "id",
        "user",
        "how",
        "from",
        "dialect",
        "msize",
        "fids",
        "waiting",
        "requests",
        "rate",
        "bytes-in",
        "bytes-out",
        "since",
    ];
    assert_eq!(all[0], columns);
    let row = all.iter().find(|row| row[1] == "vic").unwrap_or_else(|| panic!("{all:?}"));
    let at = |name: &str| row[columns.iter().position(|c| *c == name).unwrap()].as_str();
    let number = |name: &str| at(name).parse::<u64>().unwrap();
    assert_eq!((at("how"), at("dialect"), at("msize")), ("TLS-certificate", "9P2000.L", "131072"));
    assert!(at("from").starts_with(&format!("{}:", secure.host)) || at("from").starts_with("127."), "{row:?}");
    assert!(number("fids") >= 1 && number("requests") >= 6 && number("bytes-in") > 100 && number("bytes-out") > 100);
    drop(client);
    wait_for("the session to disappear", || !sessions(&secure.node).iter().any(|row| row[1] == "vic"));
}

#[test]
fn revoking_a_certificate_aborts_its_blocked_reads() {
    let secure = node_with_viewer();
    let identity = secure.issue("vic");
    let cat = |what: &str| {
        Command::new(env!("CARGO_BIN_EXE_blixard"))
            .args(["--at", &secure.tls(), "--identity", identity.to_str().unwrap(), "cat", what])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    };
    let blocked = cat("events");
    let waiting = 7;
    wait_for("the read to block", || sessions(&secure.node).iter().any(|row| row[1] == "vic" && row[waiting] == "1"));
    // As if another voter had issued it.
    std::fs::remove_file(secure.node.data().join("ca/issued")).unwrap();
    ca_stdout(&secure.node.data(), &["revoke", "vic"]);
    let ended = blocked.wait_with_output().unwrap();
    let reports = ["the connection to the server is closed", "the connection to the server closed before its reply"];
    assert!(!ended.status.success() && reports.iter().any(|report| output_text(&ended).contains(report)), "{ended:?}");
    secure.wait_for_log("a connection was closed");
    secure.wait_for_log("of user 'vic' is revoked");
    assert!(!cat("me").wait_with_output().unwrap().status.success(), "the revoked certificate cannot reconnect");
    let again = secure.node.dir().join("again.pem");
    ca_stdout(&secure.node.data(), &["issue", "vic", "--out", again.to_str().unwrap()]);
    let output = secure.blixard_as(0, &secure.tls(), Some(&again), &["cat", "me"]);
    assert!(output_text(&output).starts_with("user vic\n"), "a new certificate works: {}", output_text(&output));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disabled_user_is_disconnected_and_a_namesake_is_warned_of() {
    let secure = node_with_viewer();
    let identity = secure.issue("vic");
    let client = secure.client(&identity).await.unwrap();
    let events = client.open("events", open::READ_ONLY).await.unwrap();
    secure.node.write("users/vic/ctl", "disable").unwrap();
    while !matches!(events.read(0).await, Err(ClientError::Closed(_) | ClientError::Lost(_))) {}
    secure.wait_for_log("user 'vic' is disabled");
    assert!(secure.client(&identity).await.is_err());
    let uid = secure.node.value("users/vic/status", "uid").unwrap().parse().unwrap();
    let me = output_text(&secure.blixard_as(uid, &secure.unix(), None, &["cat", "me"]));
    assert!(me.starts_with("user (locked-out)\nrole none\n"), "{me}");
    secure.node.write("users/vic/ctl", "enable").unwrap();
    secure.client(&identity).await.unwrap();

    std::fs::write(secure.node.dir().join("users.spec"), "user name=vic\n").unwrap();
    let add = "user create vic --data ../data --out ../again.pem";
    for create in ["users create vic", "new users name=vic", add, "apply --yes ../users.spec"] {
        let script = format!("blixard users rm vic && blixard {create}");
        let output = secure.node.shell_with("sh", &script, &[("BLIXARD", &secure.unix())]);
        assert!(output.status.success() && output_text(&output).contains("inherits the history"), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_user_or_changing_its_uid_disconnects_it() {
    let secure = node_with_viewer();
    let client = secure.client(&secure.issue("vic")).await.unwrap();
    let events = client.open("events", open::READ_ONLY).await.unwrap();
    let waiting = tokio::spawn(async move {
        loop {
            // A read that comes between the deletion and the disconnection is refused.
            match events.read(0).await {
                Ok(_) | Err(ClientError::Refused { errno: 13 }) => {}
                Err(error) => return error,
            }
        }
    });
    let mount = secure.node.mount();
    let vic = mount.join("users/vic");
    tokio::task::spawn_blocking(move || std::fs::remove_dir(vic)).await.unwrap().unwrap();
    let ended = waiting.await.unwrap();
    assert!(matches!(ended, ClientError::Closed(_) | ClientError::Lost(_)), "{ended:?}");
    secure.wait_for_log("there is no user 'vic'");
    // A user identified by uid on the Unix socket.
    let root = Client::connect(&secure.unix().parse().unwrap()).await.unwrap();
    let events = root.open("events", open::READ_ONLY).await.unwrap();
    let waiting = tokio::spawn(async move { while events.read(0).await.is_ok() {} });
    secure.node.write("users/new", "name=other role=admin").unwrap();
    secure.node.write("users/root/ctl", "set uid=77").unwrap();
    waiting.await.unwrap();
    secure.wait_for_log("user 'root' now maps to 'none'");
}

/// Lists a directory through the CLI.
fn list_dir(secure: &SecureNode, dial: &str, identity: Option<&Path>, path: &str) -> String {
    output_text(&secure.blixard_as(CONFINED_UID, dial, identity, &["ls", path])).replace('\n', " ")
}

#[tokio::test(flavor = "multi_thread")]
async fn confined_user_sees_only_its_subtree_over_any_frontend() {
    let secure = node_with_viewer();
    secure.node.new_vm("image=tiny memory=64M name=hidden").unwrap();
    secure.node.write("users/new", &format!("name=con role=operator uid={CONFINED_UID} within=vms/web")).unwrap();
    let identity = secure.issue("con");
    std::os::unix::fs::chown(&identity, Some(CONFINED_UID), None).unwrap();
    for (dial, identity) in [(secure.unix(), None), (secure.loopback(), None), (secure.tls(), Some(&*identity))] {
        assert_eq!(
            list_dir(&secure, &dial, identity, "/"),
            "README version events err sync me schema login tokens select errors risks risks.json vms ",
            "{dial}"
        );
        assert_eq!(list_dir(&secure, &dial, identity, "vms"), "list json events 1 web ", "{dial}");
        assert!(list_dir(&secure, &dial, identity, "vms/2").contains("No such file"), "{dial}");
        assert!(list_dir(&secure, &dial, identity, "users").contains("No such file"), "{dial}");
    }
    let by_mount = |line: &str| {
        let output = Command::new("setpriv")
            .args([&format!("--reuid={CONFINED_UID}"), "--regid=65534", "--clear-groups", "sh", "-c", line])
            .current_dir(secure.node.mount())
            .output()
            .unwrap();
        output_text(&output).replace('\n', " ")
    };
    // Root reads first, to check that the kernel's cache reveals nothing to other users.
    std::fs::read_to_string(secure.node.mount().join("vms/2/status")).unwrap();
    assert_eq!(
        by_mount("ls"),
        "README err errors events login me risks risks.json schema select sync tokens version vms "
    );
    assert_eq!(by_mount("ls vms"), "1 events json list web ");
    for path in ["vms/2/status", "vms/hidden/status", "export", "log", "vms/new", "users/list", "nodes"] {
        assert!(
            by_mount(&format!("cat {path}")).contains("No such file"),
            "{path}: {}",
            by_mount(&format!("cat {path}"))
        );
    }
    assert!(by_mount("cat vms/web/state").contains("defined"));
    let client = secure.client(&identity).await.unwrap();
    for path in ["vms/2/ctl", "vms/new", "log"] {
        let refused = client.open(path, open::WRITE_ONLY).await.map(drop);
        assert!(matches!(refused, Err(ClientError::Refused { errno: ENOENT })), "{path}: {refused:?}");
    }
    let dial = secure.tls().parse().unwrap();
    let outside = Client::connect_as(&dial, "vms/2", Some(&identity)).await.map(drop);
    assert!(matches!(outside, Err(ClientError::Refused { errno: ENOENT })), "{outside:?}");
    // Changing the confinement closes the connection, because open files reflect the old one.
    let events = client.open("vms/1/events", open::READ_ONLY).await.unwrap();
    let waiting = tokio::spawn(async move { while events.read(0).await.is_ok() {} });
    secure.node.write("users/con/ctl", "set within=vms/2").unwrap();
    waiting.await.unwrap();
    secure.wait_for_log("the confinement of user 'con' has changed");
    assert_eq!(by_mount("ls vms"), "2 events hidden json list ");
}

/// Runs in a private network namespace with a non-loopback address.
#[test]
fn network_writes_require_a_certificate() {
    let dir = tempfile::Builder::new().prefix("n").tempdir().unwrap();
    let script = r#"
        set -eu
        ip link set lo up; ip link add d0 type veth peer name d1; ip address add 10.99.0.1/24 dev d0; ip link set d0 up; ip link set d1 up
        flags='--data data --mount mnt --hypervisor simulated --images images'
        blixard cluster init lab --data data --advertise '10.99.0.1!5639'
        mkdir images
        blixard serve $flags --listen 'tcp!10.99.0.1!564' 2>&1 && echo served-plainly
        blixard serve $flags --listen 'tcp!*!564' 2>&1 && echo served-plainly
        mkfifo ready; exec 3<>ready
        blixard serve $flags --listen 'tls!*!5640' --insecure-listen 'tcp!*!564' >ready 2>trace & node=$!
        trap 'kill $node; wait $node' EXIT
        read -r line <&3
        export BLIXARD=unix!$PWD/data/sock
        blixard write users/new 'name=ann role=admin'
        blixard ca issue ann --data data --out ann.pem
        for host in 10.99.0.1 127.0.0.1 ::1; do
            blixard --at "tcp!$host!564" cat me | head -n 1
            blixard --at "tcp!$host!564" write users/new name=eve 2>&1 && echo written-plainly
            blixard --at "tls!$host!5640" --identity ann.pem cat me | head -n 1
        done
        blixard --at 'tls!10.99.0.1!5640' --identity ann.pem write users/new name=bob
        blixard cat users/list
    "#;
    let binary = Path::new(env!("CARGO_BIN_EXE_blixard")).parent().unwrap();
    let output = Command::new("unshare")
        .args(["--net", "--mount", "sh", "-c", script])
        .current_dir(dir.path())
        .env("PATH", format!("{}:{}", binary.display(), std::env::var("PATH").unwrap()))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let transcript = output_text(&output);
    assert!(output.status.success(), "{transcript}");
    assert!(!transcript.contains("plainly"), "{transcript}");
    let refusals =
        transcript.lines().filter(|line| line.contains("tls!HOST!PORT") && line.contains("--insecure-listen"));
    assert_eq!(refusals.count(), 2, "{transcript}");
    let count = |what: &str| transcript.lines().filter(|line| line.starts_with(what)).count();
    assert_eq!((count("user none"), count("user ann")), (3, 3), "{transcript}");
    assert_eq!(transcript.matches("no permission to write 'new': user 'none'").count(), 3, "{transcript}");
    assert!(transcript.contains("\nbob ") && !transcript.contains("\neve "), "{transcript}");
}

/// Runs a document's example commands in order. The node and its CA already exist, and `alpha` is replaced by the
/// node's address.
fn run_examples(document: &str) -> (SecureNode, String) {
    let secure = SecureNode::start();
    let commands = document.lines().filter_map(|line| line.strip_prefix("    "));
    let commands: Vec<_> =
        commands.filter(|l| !l.contains("blixard serve") && !l.contains("blixard cluster init")).collect();
    let script =
        format!("set -eu\ncd ..\n{}\n", commands.join("\n")).replace("tls!alpha!", &format!("tls!{}!", secure.host));
    let (data, dial) = (secure.node.data(), secure.unix());
    let variables = [("BLIXARD_DATA", data.to_str().unwrap()), ("BLIXARD", &*dial)];
    let output = secure.node.shell_with("bash", &script, &variables);
    let transcript = output_text(&output);
    assert!(output.status.success(), "{script}\n{transcript}");
    assert!(
        secure.node.read("users/ann/status").contains("\nrevoked-before "),
        "the examples end by revoking ann: {transcript}"
    );
    (secure, transcript)
}

#[test]
fn security_docs_examples_work() {
    let docs = read_doc("users/security.md");
    let (_, after_quick_start) = docs.split_once("## Authentication\n").unwrap();
    let (secure, transcript) = run_examples(after_quick_start);
    for expected in ["\nuid 54321\n", "user ann\nrole viewer\n", "  user  ann  ", "beta.pem"] {
        assert!(transcript.contains(expected), "{expected}: {transcript}");
    }
    assert!(!secure.node.read("users/eve/status").contains("within"));
}

#[test]
fn security_quick_start_works() {
    let docs = read_doc("users/security.md");
    let (_, part) = docs.split_once("## Quick start\n").unwrap();
    run_examples(part.split("\n## ").next().unwrap());
}
