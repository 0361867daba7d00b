//! `blixard cp`.

use super::Fixture;
use crate::support::wait::wait_for;
use rustix::process::{Pid, Signal, kill_process};
use std::io::Write;

pub(super) fn files_and_directories_are_copied_whole_or_not_at_all(f: &Fixture) {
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
    copies_are_named_and_merged_as_by_cp(f);
    changing_and_special_files_get_a_warning(f);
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

fn copies_are_named_and_merged_as_by_cp(f: &Fixture) {
    let listing = f.ok("mkdir -p site/sub down; echo 1 | tee x y site/.a site/sub/b >/dev/null
        blixard cp x y web:~; blixard cp web:~/x web:~root/y down; cat down/x down/y
        blixard exec web mkdir /www; blixard cp -r site/. web:/www; blixard cp -r web:/www/. down
        blixard exec web sh -c 'chown 7:8 /www/sub/b; chmod 600 /www/sub/b; touch /www/sub/kept'
        echo 2 | tee site/.a site/sub/b >/dev/null; blixard cp -r site/. web:/www; blixard cp -r web:/www/. down
        blixard exec web stat -c '%u:%g %a' /www/sub/b; cd down; cat .a sub/b; find * .[a-z]* -type f | LC_ALL=C sort");
    assert_eq!(listing, "1\n1\n7:8 600\n2\n2\n.a\nsub/b\nsub/kept\nx\ny\n");
    f.ok("blixard cp -r tree web:/tmp; blixard cp -r web:/tmp/tree back; diff -r --no-dereference tree back/tree");
    f.fails("blixard cp x y web:/root/x", 1, "no such directory");
    f.fails("blixard cp web:x web:y x", 1, "must be a directory");
    f.fails("blixard cp x down/x web:/tmp", 1, "the same name");
    f.fails("mkdir -p clash/.a; blixard cp -r clash/. web:/www", 1, "is not a directory");

    f.ok("mkdir outside; rm -r down/sub down/.a; ln -s ../outside down/sub; ln -s ../outside/a down/.a");
    f.fails("blixard cp -r web:/www/. down", 1, "is not a directory");
    f.fails("blixard cp -r web:/www/sub down", 1, "is not a directory");
    assert_eq!(f.ok("rm down/sub; blixard cp -r web:/www/. down; ls -A outside; cat down/.a"), "2\n");
}

fn changing_and_special_files_get_a_warning(f: &Fixture) {
    f.fails("mkfifo site/pipe; blixard cp -r site web:/tmp", 0, "site/pipe is a special file");
    f.ok("blixard exec web sh -c 'cd /tmp/site; mkfifo pipe; (while [ ! -e /stop ]; do echo; done >log &)'");
    let warnings = f.ok("blixard cp -r web:/tmp/site again 2>&1; blixard exec web touch /stop; cmp {site,again}/sub/b");
    assert!(warnings.contains("./log changed") && warnings.contains("pipe is a special file"), "{warnings}");
}
