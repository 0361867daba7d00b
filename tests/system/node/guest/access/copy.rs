//! `blixard cp`.

use super::Fixture;
use crate::support::wait::wait_for;
use rustix::process::{Pid, Signal, kill_process};
use std::io::Write;

#[test]
fn files_and_directories_are_copied_whole_or_not_at_all() {
    let f = Fixture::boot();
    let copied = f.ok(r#"head -c 5000000 /dev/urandom > data; chmod 4750 data; : > empty; mkdir back
        blixard cp data web:/tmp; blixard cp web:/tmp/data back; cmp data back/data
        blixard cp empty web:; blixard cp web:/root/empty back/; cmp empty back/empty
        blixard exec web stat -c %a /tmp/data; stat -c %a back/data
        name=$'-a b;$(touch x)\'"*\n'
        echo odd | blixard cp - "web:$name"; blixard cp "web:$name" back; cat "back/$name"; blixard cp "web:$name" -
        blixard cp data web:/dev/null; blixard exec web test -c /dev/null"#);
    assert_eq!(copied, "750\n750\nodd\nodd\n");

    f.ok(r#"long=$(printf 'x%.0s' $(seq 150)); mkdir -p tree/$long tree/empty; cp data tree/$long/$long
        ln -s /nowhere tree/link; truncate -s 1M tree/sparse
        blixard cp -r tree web:/tmp; blixard cp -r web:/tmp/tree back; diff -r --no-dereference tree back/tree"#);
    let links = f.ok("echo old > named; echo old > other; ln -s named link; ln -sf ../other back/empty
                      blixard cp web:empty link; blixard cp web:empty back; cat named back/empty other; rm other");
    assert_eq!(links, "old\n");
    f.fails("blixard cp tree web:/tmp/other", 1, "use -r");
    f.fails("blixard cp web:/tmp/tree other", 1, "use -r");
    f.fails("blixard cp -r tree web:/tmp", 1, "exists");
    f.fails("blixard cp -r web:/tmp/tree back", 1, "exists");
    f.fails("blixard cp no-such web:/tmp", 1, "No such file");
    f.fails("blixard cp data web:/no/such/", 1, "no such directory");
    f.fails("blixard cp data no-such/", 1, "VM:PATH");
    f.fails("blixard cp web:/no-such back/data", 1, "no such file");

    // A full disk and a killed client both leave the old target and nothing else.
    f.ok("blixard exec web sh -c 'mkdir /small; mount -t tmpfs -o size=1m none /small; echo old > /small/file'");
    f.fails("blixard cp data web:/small/file", 1, "No space left");
    let mut upload = f.command(&["cp", "-", "web:/small/file"]).spawn().unwrap();
    upload.stdin.as_mut().unwrap().write_all(b"partial").unwrap();
    f.wait_in_guest("grep -q partial /small/.blixard-cp.*");
    upload.kill().unwrap();
    upload.wait().unwrap();
    f.wait_in_guest("test \"$(ls -A /small)\" = file");
    assert_eq!(f.ok("blixard cp web:/small/file -"), "old\n");

    f.ok("blixard exec web mkfifo /tmp/endless");
    let mut download = f.command(&["cp", "web:/tmp/endless", "back/data"]).spawn().unwrap();
    wait_for("the download to start", || f.ok("ls -A back").contains(".blixard-cp"));
    kill_process(Pid::from_child(&download), Signal::TERM).unwrap();
    assert_eq!(download.wait().unwrap().code(), Some(143));
    assert!(!f.ok("cmp data back/data; ls -A . back").contains(".blixard-cp"));
    f.wait_for_no_sessions();
}
