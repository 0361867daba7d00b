//! A real guest's health, from its checks to a webhook that third-party libraries verify.

use crate::node::fixture::Node;
use crate::support::python::python;
use crate::support::wait::{Lazy, wait_for};
use crate::support::{namespace, skip};
use std::path::Path;
use std::process::{Child, Command};

const SECRET: &str = "whsec_AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
/// The command prints more than the guest buffers.
const CHECKS: &str = "check=agent check='exec:head -c 300000 /dev/zero' check=tcp:80 check=http:80/healthz";
const START_SERVICE: &str = "blixard exec web sh -c 'mkdir /www && echo ok > /www/healthz && httpd -h /www'";

struct Receiver(Child);

impl Drop for Receiver {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_guest_whose_service_stops_is_restarted_and_a_hook_is_told() {
    if skip::unless_root() {
        return;
    }
    let python = python();
    namespace::enter();
    let node = Node::qemu();
    let run = |line: &str| {
        let output = node.shell("sh", line);
        assert!(output.status.success(), "{line}: {output:?}");
    };
    let output = node.dir().join("received");
    let mut command = Command::new(python);
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/node/guest/receiver.py")).arg(SECRET);
    let _receiver = Receiver(command.stdout(std::fs::File::create(&output).unwrap()).spawn().unwrap());
    let received = || std::fs::read_to_string(&output).unwrap();
    let wait_for_message = |wanted: &str, count: usize| {
        let what = Lazy(|| format!("{wanted:?} in:\n{}\n{}", received(), node.read("vms/list")));
        wait_for(what, || received().matches(wanted).count() >= count);
    };
    wait_for_message("\n", 1);
    let url = format!("http://127.0.0.1:{}/", received().trim());
    run(&format!("printf %s {SECRET} | blixard secret set hookkey"));
    run(&format!("blixard new hooks url={url} events='vm.*' secret=hookkey allow-private=yes"));

    // Neither the closed port nor the isolation keeps the checks out.
    node.write("ipam/default/ctl", "set isolate-host=yes isolate-pools=yes").unwrap();
    let policy = "check-every=1s check-timeout=1m check-grace=1h check-rise=1 check-fall=2 on-unhealthy=restart";
    node.new_vm(&format!("name=web image=tiny memory=192M allow=22 {CHECKS} {policy}")).unwrap();
    node.write("vms/web/ctl", "start").unwrap();
    wait_for_message("vm.guest-ready", 1);
    run(START_SERVICE);
    wait_for_message("vm.healthy", 1);
    run("blixard exec web killall httpd");
    // The image starts no service by itself.
    wait_for_message("vm.guest-ready", 2);
    run(START_SERVICE);
    wait_for_message("vm.healthy", 2);

    let boot = ["starting", "running", "guest-ready", "healthy"];
    let expected = [&["created"][..], &boot, &["degraded", "unhealthy"], &boot].concat();
    let expected: Vec<String> = expected.iter().map(|event| format!("vm.{event} vms/1")).collect();
    assert_eq!(received().lines().skip(1).collect::<Vec<_>>(), expected);
    assert_eq!(node.value("vms/web/health", "restarts").as_deref(), Some("1"));
    assert!(node.read("vms/list").contains(" healthy "));
}
