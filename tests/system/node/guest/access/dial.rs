//! `dial`, `forward` and `exportfs`, and who may use them.

use super::Fixture;
use crate::support::wait::TEST_TIMEOUT;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::fs::PermissionsExt;

/// Port 7 echoes, and port 8 answers with the size of its input once that has ended.
fn start_servers(f: &Fixture) {
    f.ok("for server in '7 -e cat' '8 -e wc -c'; do echo \"cmd='nc -ll -p $server' linger=1h\" > $EXEC/new; done");
    f.wait_in_guest("test $(netstat -ltn | grep -c ':[78] ') = 2");
}

pub(super) fn dial_and_forward_carry_bytes_and_a_half_close(f: &Fixture) {
    start_servers(f);
    f.ok("head -c 3M /dev/urandom > data; blixard dial web 7 < data | cmp - data");
    f.fails("blixard dial web 9", 1, "a server on port 9 was not found");
    f.fails("blixard exportfs web:/missing --listen 'unix!sock'", 1, "'/missing' was not found");
    assert_eq!(f.ok("cd $EXEC; exec 3<>../dial; echo port=8 >&3; read n <&3; echo abc > $n/in; cat $n/out"), "4\n");

    // It ends with the node if the test fails.
    let mut forward = f.command(&["forward", "web", "0:8"]).spawn().unwrap();
    let ready = BufReader::new(forward.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    for size in 0..3 {
        let mut socket = TcpStream::connect(ready.strip_prefix("ready ").unwrap()).unwrap();
        socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        socket.write_all(&vec![0; size]).unwrap();
        socket.shutdown(Shutdown::Write).unwrap();
        assert_eq!(std::io::read_to_string(socket).unwrap(), format!("{size}\n"));
    }
    forward.kill().unwrap();
    forward.wait().unwrap();
}

#[test]
fn a_vm_takes_256_connections_and_those_who_leave_make_room() {
    let f = Fixture::boot();
    start_servers(&f);
    // Each stopped server leaves its connections in the kernel's queue, where they stay silent.
    f.ok("blixard exec web -- sh -c 'for port in $(seq 100 131); do httpd -p $port; done; killall -STOP httpd'");
    let ports = Vec::from_iter((100..132).chain([7]).map(|port| format!("{}:{port}", 21_000 + port)));
    let mut forward = f.command(&["forward", "web"]).args(&ports).spawn().unwrap();
    assert_eq!(BufReader::new(forward.stdout.take().unwrap()).lines().take(ports.len()).count(), ports.len());
    let connect = |port: u16| TcpStream::connect(("127.0.0.1", 21_000 + port)).unwrap();
    let silent = Vec::from_iter((0..256).map(|index| connect(100 + index % 32)));
    f.wait_in_guest("test $(netstat -tn | grep -c ESTABLISHED) = 512");
    f.fails("blixard dial web 7", 1, "limit of 256 connections");
    drop(silent);
    f.wait_in_guest("test $(netstat -tn | grep -c ESTABLISHED) = 0");
    // They must have been silent for this long.
    std::thread::sleep(std::time::Duration::from_secs(5));
    for mut socket in Vec::from_iter((0..40).map(|_| echoing(connect(7)))) {
        socket.write_all(b"still open").unwrap();
        socket.read_exact(&mut [0; 10]).unwrap();
    }
    assert_eq!(f.ok("echo hello | blixard dial web.blixard 7"), "hello\n");
    forward.kill().unwrap();
    forward.wait().unwrap();
}

fn echoing(mut socket: TcpStream) -> TcpStream {
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    socket.write_all(b"x").unwrap();
    socket.read_exact(&mut [0]).unwrap();
    socket
}

#[test]
fn a_user_reaches_the_guest_only_while_the_vm_is_shared() {
    const ANN: &str = "setpriv --reuid 54321 --regid 54321 --clear-groups";
    const TVERSION: &[u8] = b"\x15\0\0\0\x64\xff\xff\0\x20\0\0\x08\x009P2000.L";
    let f = Fixture::boot();
    start_servers(&f);
    f.node.write("users/new", "name=ann role=operator uid=54321\n").unwrap();
    std::fs::set_permissions(f.node.dir(), PermissionsExt::from_mode(0o755)).unwrap();
    // The build directory may be closed to ann.
    f.ok(&format!(
        "chmod 777 .; cp $(type -P blixard) .; chmod a+rwx {0}/sock; chmod a+x {0}",
        f.node.data().display()
    ));
    let lines = ["dial web 7", "exec web cat", "console web", "exportfs web:/ --listen unix!sock"];
    let check_refused = || {
        for line in lines.iter().chain(&["forward web 0:7"]) {
            f.fails(&format!("{ANN} ./blixard {line} || exit 1"), 1, "permission");
        }
    };
    check_refused();

    f.ok("blixard set web users=ann");
    let [mut clients @ .., mut exportfs] = lines.map(|line| {
        let words = Vec::from_iter(ANN.split(' ').chain(["./blixard"]).chain(line.split(' ')));
        f.piped(words[0], &words[1..]).spawn().unwrap()
    });
    for client in &mut clients {
        client.stdin.as_mut().unwrap().write_all(b"true\n").unwrap();
        client.stdout.as_mut().unwrap().read_exact(&mut [0; 4]).unwrap();
    }
    exportfs.stdout.as_mut().unwrap().read_exact(&mut [0; 5]).unwrap();
    let mut files = std::os::unix::net::UnixStream::connect(f.scratch.path().join("sock")).unwrap();
    files.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    files.write_all(TVERSION).unwrap();
    files.read_exact(&mut [0; TVERSION.len()]).unwrap();

    f.ok("blixard set web users=");
    for mut client in clients {
        let _still_open = client.stdin.take();
        assert!(!client.wait().unwrap().success());
    }
    assert_eq!(files.read(&mut [0]).unwrap(), 0);
    f.wait_in_guest("! pidof cat");
    exportfs.kill().unwrap();
    exportfs.wait().unwrap();
    check_refused();
}
