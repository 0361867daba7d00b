//! `launch`, `start`, `stop`, `restart` and `kill`, and `vms/ID/ip`, with a kernel image.

use super::fixture::{Node, simulated};

/// Runs a shell line that must succeed, and returns its standard output.
pub fn succeeds(node: &Node, line: &str) -> String {
    let output = node.shell("bash", &format!("set -e; {line}"));
    assert!(output.status.success(), "{line}\n{}\n{}", String::from_utf8_lossy(&output.stderr), node.read("err"));
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a shell line that must fail, and returns its standard error.
pub fn fails(node: &Node, line: &str) -> String {
    let output = node.shell("bash", line);
    assert!(!output.status.success(), "{line} succeeded");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn vms_are_launched_stopped_and_started_by_name_or_number() {
    let node = simulated();
    assert_eq!(succeeds(&node, "blixard launch tiny web memory=64M 'id=it'\\''s \"a\" #key'"), "1\n");
    assert_eq!(node.value("vms/web/status", "guest").unwrap(), "ready");
    assert_eq!(node.read("vms/web/ip"), node.value("vms/web/status", "ip").unwrap() + "\n");
    assert_eq!(succeeds(&node, "blixard launch tiny db --no-wait memory=64M"), "2\n");

    assert_eq!(succeeds(&node, "blixard stop --grace 1m web 2"), "web stopped\n2 stopped\n");
    assert_eq!(succeeds(&node, "blixard start 1 db"), "1 running\ndb running\n");
    assert_eq!(succeeds(&node, "blixard restart --ready web"), "web ready\n");
    assert_eq!(node.value("vms/web/status", "generation").unwrap(), "3");
    assert_eq!(succeeds(&node, "blixard kill --no-wait db; cat vms/db/wait"), "stopped\n");
}

#[test]
fn one_failure_does_not_affect_the_other_vms() {
    let node = simulated();
    succeeds(&node, "blixard launch tiny web memory=64M; blixard new vms name=off image=tiny");
    let output = node.shell("sh", "blixard restart nosuch off web");
    let errors = String::from_utf8(output.stderr).unwrap();
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(1), &b"web running\n"[..]), "{errors}");
    assert!(errors.contains("VM 'nosuch' was not found") && errors.contains("cannot be restarted"), "{errors}");
    assert!(fails(&node, "blixard stop ../nodes/alpha").contains("invalid name"));
}

#[test]
fn a_refused_launch_leaves_no_vm() {
    let node = simulated();
    for (line, cause) in [
        ("blixard launch tinny web", "did you mean 'tiny'"),
        ("blixard launch tiny Web", "invalid name"),
        ("blixard launch tiny web memroy=1G", "did you mean 'memory'"),
        ("blixard launch tiny web ssh-key=ssh-ed25519 AAAA", "quote values with spaces"),
        ("blixard launch tiny web --userdata /nonexistent", "/nonexistent: No such file"),
        ("printf '#cloud-config\\na: b: c\\n' | blixard launch tiny web --userdata -", "line 2"),
        ("echo '#!/bin/sh' | blixard launch tiny web --userdata -", "kernel image; no VM was created"),
        ("blixard launch tiny web memory=1T", "no capacity"),
    ] {
        let error = fails(&node, line);
        assert!(error.contains(cause), "{line}: {error}");
        assert_eq!(node.read("vms/json").trim(), "[]", "{line}");
    }
}

#[test]
fn a_failed_start_is_reported_without_waiting_for_its_retries() {
    let node = simulated();
    // A file where the VM's directory belongs.
    std::fs::write(node.data().join("vms/1"), "").unwrap();
    let error = fails(&node, "blixard launch tiny web memory=64M restart=always");
    assert!(error.contains("VM web failed: ") && error.contains("until you run 'blixard stop web'"), "{error}");
    assert_eq!(succeeds(&node, "blixard stop web"), "web stopped\n");
}

mod guest {
    use super::*;

    #[test]
    fn a_real_guest_shows_progress_on_a_terminal_and_powers_off() {
        let node = Node::qemu();
        let output = succeeds(&node, "TERM=xterm script -qec 'blixard launch tiny web memory=128M' /dev/null");
        assert!(output.contains("web: booting"), "{output:?}");
        assert!(output.contains(&format!("web is ready at {}", node.read("vms/web/ip").trim())), "{output:?}");
        assert_eq!(succeeds(&node, "blixard stop --grace 1h --timeout 5m web"), "web stopped\n");
    }

    #[test]
    fn a_guest_that_never_answers_times_out_and_keeps_running() {
        let node = Node::qemu();
        succeeds(&node, "blixard image import ipxe /usr/lib/ipxe/ipxe.iso");
        succeeds(&node, "blixard launch ipxe pxe memory=128M disk=64M --no-wait; cat vms/pxe/wait");
        let error = fails(&node, "blixard start --ready --timeout 1s pxe");
        assert!(error.contains("timed out: VM pxe is running, but its guest agent has not answered"), "{error}");
        assert_eq!(succeeds(&node, "cat vms/pxe/state; blixard kill pxe"), "running\npxe stopped\n");
    }
}
