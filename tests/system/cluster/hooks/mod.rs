//! Webhooks against real receivers: faults of the receiver and of the sending node, signatures, verbs and bad input.

mod receiver;

use super::lab::{Lab, Node, cluster, leader};
use crate::support::wait::wait_for;
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use receiver::{ACCEPT, Answer, Receiver, Request};
use std::collections::BTreeSet;
use std::iter::repeat_n;
use std::ops::Range;

fn create_users(node: &Node, numbers: Range<usize>) {
    node.write("users/new", &numbers.map(|number| format!("name=u{number}\n")).collect::<String>()).unwrap();
}

fn await_status(node: &Node, key: &str, part: &str) {
    wait_for(format!("{key} {part}"), || node.value("hooks/1/status", key).is_some_and(|value| value.contains(part)));
}

/// The subjects of the accepted messages, without repetitions.
fn accepted(receiver: &Receiver) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let mut requests = receiver.requests();
    requests.retain(|request| request.answer == ACCEPT && seen.insert(request.headers["webhook-id"].clone()));
    requests.iter().map(|request| request.json()["subject"].as_str().unwrap().to_owned()).collect()
}

fn is_signed_with(request: &Request, key: &str) -> bool {
    let signed = format!("{}.{}.{}", request.headers["webhook-id"], request.headers["webhook-timestamp"], request.body);
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), signed.as_bytes());
    request.headers["webhook-signature"] == format!("v1,{}", STANDARD.encode(tag.as_ref()))
}

fn set_key(node: &Node, value: &str) {
    let version = node.value("secrets/key/status", "version");
    if version.is_none() {
        node.new_object("secrets/new", "name=key").unwrap();
    }
    node.write("secrets/key/value", value).unwrap();
    let next = (version.map_or(0, |version| version.parse::<u64>().unwrap()) + 1).to_string();
    wait_for("the secret's value", || node.value("secrets/key/status", "version").as_ref() == Some(&next));
}

#[test]
fn every_event_arrives_in_order_despite_a_bad_receiver_and_a_killed_sender() {
    let lab = Lab::new(4);
    let mut nodes = cluster(&lab, 3);
    let sender = leader(&nodes);
    let other = (sender + 1) % 3;
    let (receiver, healthy) = (Receiver::default(), Receiver::default());
    healthy.listen(&lab, 3, 8002);
    set_key(&nodes[other], "a key");
    for port in [8001, 8002] {
        let line = format!("url=http://10.98.0.4:{port}/ events=user.created secret=key allow-private=yes timeout=2s");
        nodes[other].new_object("hooks/new", &line).unwrap();
    }
    let users = |count: usize| (0..count).map(|number| format!("users/u{number}")).collect::<Vec<_>>();

    // The receiver is down, which does not delay the other hook.
    create_users(&nodes[other], 0..100);
    await_status(&nodes[other], "breaker", "open");
    healthy.await_requests(100);
    assert_eq!(nodes[other].value("hooks/1/status", "backlog").unwrap(), "100");

    for fault in [Answer::Status("500 Internal Server Error"), Answer::HalfWay, Answer::Silence] {
        receiver.answer_next(repeat_n(ACCEPT, 20).chain([fault]));
    }
    // The sender is killed while it waits for this answer.
    receiver.answer_next(repeat_n(ACCEPT, 20).chain([Answer::Silence]));
    receiver.listen(&lab, 3, 8001);
    nodes[other].write("hooks/1/ctl", "retry").unwrap();
    receiver.await_requests(84);
    nodes[sender].kill();
    wait_for("the takeover", || accepted(&receiver).len() >= 100);
    create_users(&nodes[other], 100..150);
    wait_for("the later events", || accepted(&receiver).len() >= 150 && accepted(&healthy).len() >= 150);

    assert_eq!([accepted(&receiver), accepted(&healthy)], [users(150), users(150)]);
    assert!(receiver.requests().iter().all(|request| is_signed_with(request, "a key")));
    await_status(&nodes[other], "delivered", "150");
    let status = nodes[other].read("hooks/1/status");
    for line in ["state active\n", "backlog 0\n", "dead 0\n", "dropped 0\n"] {
        assert!(status.contains(line), "{status}");
    }
}

#[test]
fn answers_and_verbs_steer_the_deliveries() {
    let lab = Lab::new(1);
    let (nodes, receiver) = (cluster(&lab, 1), Receiver::default());
    let node = &nodes[0];
    let ctl = |line: &str| node.write("hooks/chat/ctl", line).unwrap();
    receiver.listen(&lab, 0, 8001);
    set_key(node, "first");
    let line = "name=chat url=http://127.0.0.1:8001/token events='vm.created,user.*' secret=key allow-private=yes";
    assert_eq!(node.new_object("hooks/new", line).unwrap(), "1");

    node.new_object("vms/new", "name=web image=tiny").unwrap();
    let request = receiver.await_requests(1).remove(0);
    let event = request.json();
    assert_eq!(request.line, "POST /token HTTP/1.1");
    assert_eq!(request.headers["content-type"], "application/cloudevents+json");
    let fields = ["specversion", "type", "subject", "id"].map(|key| event[key].as_str().unwrap());
    assert_eq!(fields, ["1.0", "vm.created", "vms/1", request.headers["webhook-id"].as_str()]);
    assert_eq!(event["data"]["name"], "web");

    // A rejected message does not hold up the next, and keeps its id.
    receiver.answer_next([Answer::Status("422 Unprocessable Content")]);
    create_users(node, 0..2);
    let rejected = receiver.await_requests(3).remove(1).headers["webhook-id"].clone();
    let dead = node.read("hooks/1/dead");
    assert!(dead.starts_with(&rejected) && dead.contains(" user.created users/u0 the receiver answered 422"), "{dead}");
    ctl("retry");
    assert_eq!(receiver.await_requests(4)[3].headers["webhook-id"], rejected);

    receiver.answer_next([Answer::Status("307 Temporary Redirect\r\nlocation: /moved\r\nretry-after: 3600")]);
    ctl("test");
    await_status(node, "error", "redirects are not followed");
    receiver.answer_next([Answer::Status("410 Gone")]);
    ctl("retry");
    await_status(node, "state", "paused");
    assert_eq!(node.write("hooks/1/ctl", "test").unwrap_err().kind(), std::io::ErrorKind::ResourceBusy);

    // Without its secret, a hook sends nothing.
    node.write("secrets/key/ctl", "delete").unwrap();
    ctl("resume");
    await_status(node, "error", "secret 'key' was not found");
    assert_eq!(receiver.requests().len(), 6);
    set_key(node, "second");
    let requests = receiver.await_requests(7);
    assert!(requests[6].json()["type"] == "hook.test" && is_signed_with(&requests[6], "second"));
    assert!(requests.iter().all(|request| request.line == "POST /token HTTP/1.1"));

    await_status(node, "state", "active");
    ctl("set allow-private=no\ntest");
    await_status(node, "error", "allow-private=yes");
    assert_eq!(receiver.requests().len(), 7);
    assert!(!node.read("log").contains(":8001"));
}

#[test]
fn the_test_of_a_disabled_users_hook_says_that_events_are_not_delivered() {
    let lab = Lab::new(1);
    let (nodes, receiver) = (cluster(&lab, 1), Receiver::default());
    let node = &nodes[0];
    receiver.listen(&lab, 0, 8001);
    node.write("users/new", "name=leaver role=admin").unwrap();
    node.new_object("hooks/new", "url=http://127.0.0.1:8001/ events=vm.failed format=text allow-private=yes").unwrap();
    node.write("hooks/1/ctl", "set owner=leaver").unwrap();
    node.write("users/leaver/ctl", "disable").unwrap();
    node.write("hooks/1/ctl", "test").unwrap();
    let body = receiver.await_requests(1).remove(0).body;
    assert!(body.contains("but no events: its owner is disabled"), "{body}");

    node.write("hooks/1/ctl", "set owner=root\ntest").unwrap();
    assert!(receiver.await_requests(2)[1].body.contains("Hook 1 works"));
}
