//! Health checks of a real node with simulated VMs. A listener of the test stands in for the guests.

use super::fixture::{Node, images};
use crate::support::wait::{Lazy, wait_for};
use crate::support::{namespace, skip};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

const FAST: &str = "check-every=1s check-rise=1 check-fall=1 check-grace=0s";

fn start(is_on_loopback: bool) -> Node {
    namespace::enter_with_pool_on_loopback();
    let mut node = Node::unstarted(&["--hypervisor", "simulated", "--images", images().to_str().unwrap()]);
    node.environment.extend(is_on_loopback.then(|| ("BLIXARD_SIMULATED_GUESTS_ON_LOOPBACK", "1".to_owned())));
    node.start();
    node
}

fn start_vm(node: &Node, attributes: &str) -> u64 {
    let vm = node.new_vm(&format!("image=tiny memory=64M {FAST} {attributes}")).unwrap();
    node.write(&format!("vms/{vm}/ctl"), "start").unwrap();
    vm
}

#[track_caller]
fn wait_for_health(node: &Node, vm: u64, wanted: &str) {
    let health = || node.read(&format!("vms/{vm}/health"));
    wait_for(Lazy(|| format!("{wanted:?} in:\n{}", health())), || health().contains(wanted));
}

/// Answers `GET /healthz` on port 80 of one address, with the current value of the returned status. Like
/// Django, it answers `GET /strict` with 400 unless it knows the `Host`.
fn serve_http(address: &str) -> Arc<AtomicU16> {
    let (listener, status) = (TcpListener::bind((address, 80)).unwrap(), Arc::new(AtomicU16::new(200)));
    let current = status.clone();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let status = match head.first().map(String::as_str) {
                Some("GET /strict HTTP/1.1") if !head.iter().any(|line| line == "host: shop.example") => 400,
                Some("GET /healthz HTTP/1.1" | "GET /strict HTTP/1.1") => current.load(Ordering::SeqCst),
                _ => continue,
            };
            let _ = write!(stream, "HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
        }
    });
    status
}

#[test]
fn checks_follow_the_service_the_attributes_and_the_daemon() {
    if skip::unless_root() {
        return;
    }
    let mut node = start(true);
    let status = serve_http("10.42.0.7");
    let _silent = TcpListener::bind("10.42.0.9:80").unwrap();
    let web = start_vm(&node, "ip=10.42.0.7");
    let closed = start_vm(&node, "ip=10.42.0.8 check=agent check=tcp:80");
    let hung = start_vm(&node, "ip=10.42.0.9 check=tcp:80 check=http:80/ check-timeout=500ms");
    assert_eq!(node.wait(web), "running");
    node.write("vms/1/ctl", "set check=tcp:80 check=http:80/healthz").unwrap();
    wait_for_health(&node, web, "health healthy\n");
    wait_for_health(&node, closed, "health unhealthy\nreason tcp:80: connection refused\n");
    wait_for_health(&node, hung, "health unhealthy\nreason http:80/: timed out");
    assert_eq!(node.value("status", "vms-unhealthy").as_deref(), Some("2"));
    assert_eq!(node.value("vms/2/status", "generation").as_deref(), Some("1"), "the default is to do nothing");

    status.store(503, Ordering::SeqCst);
    wait_for_health(&node, web, "health unhealthy\nreason http:80/healthz: status 503\n");
    assert_eq!(node.read("log").matches("vms/2 report generation=1 health").count(), 1, "only changes are logged");
    node.write("vms/1/ctl", "pause").unwrap();
    wait_for_health(&node, web, "health unknown\nreason it is paused\n");
    status.store(302, Ordering::SeqCst);
    node.write("vms/1/ctl", "resume").unwrap();
    wait_for_health(&node, web, "health healthy\n");

    node.write("vms/2/ctl", "set check=").unwrap();
    assert_eq!(node.value("vms/2/status", "health"), None);
    node.write("vms/2/ctl", "set check=tcp:80 on-unhealthy=restart").unwrap();
    wait_for_health(&node, closed, "restarts 2\naction restart pending\n");

    node.stop();
    node.start();
    node.wait_line("vms/1/events", "health unknown its node is down");
    wait_for_health(&node, web, "health healthy\n");
}

#[test]
fn a_start_that_does_not_pass_names_the_attribute_that_may_help() {
    if skip::unless_root() {
        return;
    }
    let node = start(true);
    serve_http("10.42.0.7");
    let web = start_vm(&node, "name=web ip=10.42.0.7");
    node.write("vms/web/ctl", "set check=http:80/strict check-grace=1h").unwrap();
    let refusal = "http:80/strict: status 400; if it refuses the Host 10.42.0.7:80, set check-host= to its name\n";
    wait_for_health(&node, web, &format!("health unknown\nreason {refusal}"));
    node.write("vms/web/ctl", "set check-host=shop.example").unwrap();
    wait_for_health(&node, web, "health healthy\n");
    wait_for_health(&node, web, "check-host shop.example\n");

    node.write("vms/web/ctl", "set check=tcp:81 check-grace=2s").unwrap();
    let output = node.shell("sh", "blixard restart web --healthy");
    let message = String::from_utf8_lossy(&output.stderr);
    let expected = "tcp:81: connection refused; if it starts slowly, raise check-grace= above 2s";
    assert!(!output.status.success() && message.contains(expected), "{message}");
}

#[test]
fn a_simulated_vm_is_never_connected_to() {
    if skip::unless_root() {
        return;
    }
    let node = start(false);
    let listener = TcpListener::bind("0.0.0.0:80").unwrap();
    listener.set_nonblocking(true).unwrap();
    let vm = start_vm(&node, "check=tcp:80 on-unhealthy=restart");
    wait_for_health(&node, vm, "health unknown\nreason tcp:80: a simulated VM has no guest");
    assert_eq!(listener.accept().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}
