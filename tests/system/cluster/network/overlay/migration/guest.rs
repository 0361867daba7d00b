//! `blixard migrate`, and the files of a real guest across its migrations.

use crate::cluster::lab::{Lab, NAMES, Node, cluster_with_config};
use crate::cluster::network::Namespace;
use crate::cluster::network::guest::KillGuests;
use crate::support::wait::{TEST_TIMEOUT, wait_for};
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Output, Stdio};
use std::sync::mpsc::{Receiver, channel};

/// An open console with a read that is always pending.
struct Console {
    file: File,
    lines: Receiver<String>,
}

impl Console {
    fn open(node: &Node) -> Console {
        let file = File::options().read(true).write(true).open(node.path("vms/web/console")).unwrap();
        let (output, (sender, lines)) = (BufReader::new(file.try_clone().unwrap()), channel());
        std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Console { file, lines }
    }

    fn run(&mut self, command: &str, tag: &str) {
        self.file.write_all(format!("{command}; echo {tag}-$((40+2))\n").as_bytes()).unwrap();
        while !self.lines.recv_timeout(TEST_TIMEOUT).expect(tag).contains(&format!("{tag}-42")) {}
    }
}

#[track_caller]
fn assert_fails(output: Output, reason: &str) {
    assert!(output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
}

#[test]
fn the_console_exec_and_a_published_port_follow_the_vm() {
    let lab = Lab::new(3);
    let _guests = KillGuests(lab.dir().to_owned());
    let nodes = cluster_with_config("", "qemu", &lab, 2);
    let (alpha, hosts) = (&nodes[0], [0, 1, 2].map(|index| Namespace::of(&lab, index)));
    alpha.blixard(&["launch", "tiny", "web", "memory=128M", "cpus=2", "node=alpha", "publish=8080:80", "allow=80"]);
    alpha.write("vms/web/ctl", "set node=\n").unwrap();
    let mut console = Console::open(alpha);
    console.run("(nc -ll -p 80 -e cat &); until netstat -ltn | grep -q :80; do sleep 0.1; done", "serving");

    assert_fails(alpha.command(&["migrate", "web", "omega"]).output().unwrap(), "'omega' was not found");
    let listener = hosts[1].call(|| TcpListener::bind("0.0.0.0:8080")).unwrap();
    assert_fails(alpha.command(&["migrate", "web"]).output().unwrap(), "a listener on port 8080");
    drop(listener);
    a_slow_migration_shows_and_is_cancelled(alpha);

    let is_published = |node: usize| hosts[1 - node].connect(&format!("{}:8080", nodes[node].address())).is_ok();
    let mut connections = Vec::new();
    for target in [1, 0] {
        connections.push(hosts[2].call(|| TcpStream::connect((format!("10.98.0.{}", 2 - target), 8080))).unwrap());
        assert_eq!(alpha.blixard(&["migrate", "web"]).trim(), NAMES[target]);
        console.run("true", NAMES[target]);
        assert_eq!(alpha.blixard(&["exec", "web", "--", "echo", "here"]), "here\n");
        wait_for("the log", || alpha.read("vms/web/log").contains(&format!("{}-42", NAMES[target])));
        wait_for("the port to move", || is_published(target) && !is_published(1 - target));
        for mut connection in &connections {
            connection.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            connection.write_all(b"echo").and_then(|()| connection.read_exact(&mut [0; 4])).unwrap();
        }
        assert_eq!(alpha.read("vms/web/log").matches("serving-42").count(), 1);
    }
    wait_for("no leaks", || ["alpha", "beta"].iter().all(|name| alpha.read(&format!("nodes/{name}/leaks")).is_empty()));
    assert!(!alpha.read("vms/web/status").contains("migration"));
    alpha.blixard(&["kill", "web"]);
    wait_for("the end of the console", || console.lines.try_recv() == Err(std::sync::mpsc::TryRecvError::Disconnected));
}

fn a_slow_migration_shows_and_is_cancelled(alpha: &Node) {
    let slow = alpha.command(&["migrate", "web", "beta", "--bandwidth", "1M"]).stderr(Stdio::piped()).spawn().unwrap();
    wait_for("the memory phase", || alpha.value("vms/web/status", "migration").as_deref() == Some("memory"));
    let json: serde_json::Value = serde_json::from_str(&alpha.read("vms/web/json")).unwrap();
    assert!(json["migration_to"] == "beta" && json["migration_remaining"].is_u64(), "{json}");
    assert!(alpha.value("nodes/beta/status", "cpu-models").unwrap().contains(json["cpu_model"].as_str().unwrap()));
    assert_eq!(alpha.value("nodes/alpha/status", "migrating-out").unwrap(), "vms/1");
    assert_eq!(alpha.value("nodes/beta/status", "migrating-in").unwrap(), "vms/1");
    alpha.blixard(&["migrate", "web", "--cancel"]);
    assert_fails(slow.wait_with_output().unwrap(), "it was cancelled; the VM stays on alpha");
    assert_eq!(alpha.blixard(&["migrate", "web", "alpha"]), "alpha\n");
}
