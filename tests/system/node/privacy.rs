//! Privacy end to end: markers are planted, and every file of a real mount is read as every kind of user.

use super::fixture::Node;
use super::secure_node::SecureNode;
use std::collections::BTreeSet;

const ADMIN: u32 = 0;
const OWNER: u32 = 54_321;
const OTHER_OPERATOR: u32 = 54_322;
const VIEWER: u32 = 54_323;
const CONFINED: u32 = 54_324;
const ANONYMOUS: u32 = 54_325;

/// Job 1 copies its input to its output, job 2 is deleted, job 3 is an array of the jobs 4 and 5, job 6 repeats,
/// and job 7 waits with its input and a secret, which no file may show.
const PLANT: &str = r"
    echo marker-input | blixard run cat env=A=marker-env --stdin --follow
    blixard run true env=A=marker-deleted --follow; rmdir jobs/2
    blixard run true env=A=marker-env count=2 at=1000d
    blixard run true env=A=marker-env every=100d at=1000d
    printf marker-secret | blixard secret set token
    echo marker-input | blixard run cat --stdin at=1000d secret=TOKEN:token
    blixard new vms name=web image=cloud
    printf '#cloud-config\npassword: marker-userdata\n' > vms/1/userdata
    grep -q marker-userdata vms/1/userdata";

/// Prints `PATH:MARKER` for each marker in each file, and `PATH:mode` if the mode bits disagree with open(2).
const WALK: &str = r#"
    find . -type f -printf '%m %P\n' | while read -r mode file; do
        if (: < "$file") 2>/dev/null; then opens=yes; else opens=no; fi
        case $mode$opens in 0no | 222no | 444yes | 666yes) ;; *) echo "$file:mode" ;; esac
        [ $opens = no ] || dd if="$file" iflag=nonblock bs=1M 2>/dev/null | grep -aoH --label="$file" 'marker-[a-z]*'
    done
    true"#;

fn run_as(node: &Node, uid: u32, script: &str) -> String {
    let line = format!("setpriv --reuid {uid} --regid {uid} --clear-groups bash -c \"$SCRIPT\"");
    // The socket in the data directory is for root alone.
    let dial = format!("unix!{}/sock", node.dir().display());
    let output = node.shell_with("sh", &line, &[("SCRIPT", script), ("BLIXARD", &dial)]);
    assert!(output.status.success(), "{script} as {uid}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn planted() -> Node {
    let node = SecureNode::start().node;
    run_as(&node, ADMIN, "qemu-img create -qf qcow2 ../cloud.qcow2 16M && blixard image import cloud ../cloud.qcow2");
    let users = [("ann", "operator", OWNER), ("bob", "operator", OTHER_OPERATOR), ("vic", "viewer", VIEWER)];
    for (name, role, uid) in users {
        node.write("users/new", &format!("name={name} role={role} uid={uid}")).unwrap();
    }
    run_as(&node, OWNER, &format!("set -e{PLANT}"));
    node.write("users/new", &format!("name=con role=operator uid={CONFINED} within=vms/1")).unwrap();
    node
}

fn markers_for(node: &Node, uid: u32) -> BTreeSet<String> {
    run_as(node, uid, WALK).lines().map(|line| line.replace("marker-", "")).collect()
}

#[test]
fn markers_are_found_only_where_the_rules_allow() {
    let node = planted();
    let specs = [1, 3, 4, 5, 6].into_iter().flat_map(|id| ["spec", "json"].map(|file| format!("jobs/{id}/{file}:env")));
    let others = [
        "jobs/json:env",
        "jobs/7/in:input",
        "jobs/1/out:input",
        "jobs/1/attempts/1/out:input",
        "vms/1/userdata:userdata",
    ];
    let owners: BTreeSet<String> = specs.chain(others.map(str::to_owned)).collect();
    let with_log: BTreeSet<String> =
        owners.iter().cloned().chain(["log:env", "log:deleted"].map(str::to_owned)).collect();

    // Those who see most read first, so that every cache holds the markers.
    let mut admins = markers_for(&node, ADMIN);
    // These two hold the whole state, perhaps compressed.
    let is_state = |found: &str| found.starts_with("backup:") || found.contains("/work:");
    admins.retain(|found| found.ends_with(":mode") || found.ends_with(":secret") || !is_state(found));
    assert_eq!(admins, with_log);
    assert_eq!(markers_for(&node, OWNER), owners);
    for uid in [OTHER_OPERATOR, VIEWER, CONFINED, ANONYMOUS] {
        assert_eq!(markers_for(&node, uid), BTreeSet::new(), "for {uid}");
    }
    node.write("secrets/ctl", "exported").unwrap();
    assert_eq!(node.value("status", "warning"), None);

    node.write("ctl", "set private=no").unwrap();
    assert!(node.value("status", "warning").unwrap().contains("set private=yes"));
    let mut public = with_log;
    public.remove("vms/1/userdata:userdata");
    assert_eq!(markers_for(&node, ANONYMOUS), public);
}

#[test]
fn the_command_shows_states_to_viewers_and_anonymous_callers() {
    let node = planted();
    let commands = "set -e; blixard status; blixard status --json; blixard jobs; blixard jobs --json; \
                    blixard ls -l vms/1; blixard ls -l jobs/1; ls -l . jobs/1 vms/1 > /dev/null";
    for uid in [VIEWER, ANONYMOUS] {
        let text = run_as(&node, uid, commands);
        assert!(["web", "defined", "succeeded", "private yes"].iter().all(|word| text.contains(word)), "{text}");
        assert_eq!(text.contains("\"owner\":\"ann\""), uid == VIEWER, "{text}");
        assert!(!text.contains("marker-"), "{text}");
    }
    // The redacted trail has its own size and offsets.
    let log = "set -e; test $(stat -c %s log) -le $(blixard cat log | wc -c); \
               cmp -n 2000 <(tail -c +500 log) <(blixard cat log | tail -c +500); grep -c 'env=(hidden)' log";
    run_as(&node, ADMIN, "stat log");
    assert_eq!(run_as(&node, VIEWER, log), "4\n");
}
