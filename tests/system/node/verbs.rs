//! The command line's verbs: on sleeping VMs, on many VMs, and from the previous release's program.

use super::fixture::{Node, images, simulated};
use super::launch::{fails, succeeds};
use super::transcripts::run_with;
use crate::support::failpoint::Failpoint;
use crate::support::wait::wait_for;

const CURRENT: &str = env!("CARGO_BIN_EXE_blixard");

fn node_of_lab(hypervisor: &str) -> Node {
    let mut node =
        Node::unstarted(&["--name", "alpha", "--hypervisor", hypervisor, "--images", images().to_str().unwrap()]);
    let mut command = std::process::Command::new(CURRENT);
    let output =
        command.args(["cluster", "init", "lab", "--node", "alpha", "--data"]).arg(node.data()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    node.start();
    node
}

fn run_verbs(node: &Node, transcript: &str, command: &str) {
    run_with(node, "bash", transcript, &[("COMMAND", command), ("DATA", node.data().to_str().unwrap())]);
}

/// Only a real guest can sleep.
fn put_to_sleep(node: &Node, vm: &str) {
    node.write(&format!("vms/{vm}/ctl"), "set idle=10s\n").unwrap();
    wait_for("the VM to fall asleep", || node.read(&format!("vms/{vm}/state")) == "asleep\n");
}

fn assert_refused_set_wakes_nothing(node: &Node, vm: &str) {
    let run = || ["state", "generation"].map(|key| node.value(&format!("vms/{vm}/status"), key).unwrap());
    let before = run();
    assert!(fails(node, &format!("blixard set {vm} memroy=1G")).contains("did you mean 'memory'"));
    assert_eq!(run(), before);
}

#[test]
fn each_verb_reports_its_outcome() {
    run_verbs(&node_of_lab("simulated"), "verbs.sh", CURRENT);
}

#[test]
fn a_forced_deletion_is_one_verb() {
    let node = simulated();
    succeeds(&node, "blixard launch tiny web memory=64M; blixard delete --force web");
    assert_eq!(node.read("vms/json").trim(), "[]");
    let log = succeeds(&node, "dd if=log iflag=nonblock status=none");
    assert!(log.contains("delete force=yes") && !log.contains(" set ") && !log.contains(" kill"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_takes_more_vms_than_it_may_open_files() {
    const VMS: usize = 400;
    const FREE_FILES: usize = 300;
    let node = simulated();
    let cluster = blixard_client::Cluster::connect(&node.dial()).await.unwrap();
    cluster.create("vms", &"image=tiny memory=64M\n".repeat(VMS)).await.unwrap();
    let mut held = Vec::new();
    while let Ok(file) = cluster.events("vms").await {
        held.push(file);
    }
    held.truncate(held.len() - FREE_FILES);
    // This follows the closes on the same connection.
    cluster.vm(VMS).start().await.unwrap().wait().await.unwrap();

    let expected = String::from_iter((1..VMS).map(|id| format!("{id} defined\n"))) + &format!("{VMS} stopped\n");
    assert_eq!(succeeds(&node, "blixard stop --all"), expected);
    succeeds(&node, "blixard delete --all --yes");
    assert_eq!(cluster.vms().await.unwrap(), []);
}

#[test]
fn status_shows_a_confined_user_her_vms() {
    let secure = super::secure_node::SecureNode::start();
    secure.node.write("vms/new", "name=hers image=tiny\nname=hidden image=tiny\n").unwrap();
    secure.node.write("users/new", "name=ann role=operator uid=4321 within=vms/hers\n").unwrap();
    for (arguments, quorum) in [(&["status"][..], "quorum yes"), (&["status", "--json"], r#""quorum":true"#)] {
        let output = secure.blixard_as(4321, &secure.unix(), None, arguments);
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains(quorum), "{output:?}");
        assert!(text.contains("hers") && !text.contains("hidden"), "{text}");
    }
}

mod guest {
    use super::*;

    #[test]
    fn a_sleeper_stays_asleep_after_a_refusal_and_does_not_hold_a_stop_up() {
        let node = Node::qemu();
        succeeds(&node, "blixard launch tiny site memory=128M disk=8M");
        put_to_sleep(&node, "site");
        assert_refused_set_wakes_nothing(&node, "site");

        // The wake cannot finish, so a command that waited for it would not return.
        let mut wake = Failpoint::set(&node.data(), "memory-loaded");
        assert_eq!(succeeds(&node, "blixard stop --all --no-wait"), "");
        wait_for("the wake", || wake.is_reached());
        assert!(fails(&node, "blixard stop --all --timeout 1s").contains("timed out"));
        drop(wake);
        assert_eq!(succeeds(&node, "blixard stop --all"), "site stopped\n");
    }
}

mod soak {
    use super::*;

    fn previous() -> String {
        std::env::var("BLIXARD_PREVIOUS").expect("BLIXARD_PREVIOUS must name a binary from tests/tools/build-release")
    }

    #[test]
    fn the_previous_command_line_works_with_this_node() {
        run_verbs(&node_of_lab("simulated"), "verbs.sh", &previous());
    }

    mod guest {
        use super::*;

        #[test]
        fn the_previous_command_line_forks_and_wakes_on_this_node() {
            let node = node_of_lab("qemu");
            run_verbs(&node, "verbs-memory.sh", &previous());
            put_to_sleep(&node, "web");
            assert_eq!(succeeds(&node, &format!("'{}' stop web", previous())), "web stopped\n");
        }
    }
}
