//! Files as editors and Windows PowerShell save them, in each place that reads text.

use super::fixture::{Node, simulated};
use super::launch::{fails, succeeds};

/// A clean file, the shell line that reads it from `../in`, and the one that prints the result and undoes it.
const READERS: &[[&str; 3]] = &[
    ["set note=café\n", "blixard write vms/web/ctl < ../in", "cat vms/web/spec; echo set note=none > vms/web/ctl"],
    ["# one\nset note=café\n", "cp ../in vms/web/ctl", "cat vms/web/spec; echo set note=none > vms/web/ctl"],
    [
        "name=db image=tiny note=café\n",
        "blixard new vms - < ../in",
        "grep -o café vms/db/spec; echo delete > vms/db/ctl",
    ],
    [
        "vm name=db image=tiny\n  note=café\n",
        "blixard apply ../in",
        "grep -o café vms/db/spec; echo delete > vms/db/ctl",
    ],
    [
        "A=café\nB=2\n",
        "blixard run true at=1h --env-file ../in > ../job",
        r"tr -d ' \n' < jobs/$(cat ../job)/json | grep -o 'env.:.*B.,.2.]]'",
    ],
    ["# café\n-> queue=a\n", "cp ../in jobs/routes", "tr -d '\\r' < jobs/routes; echo > jobs/routes"],
    ["#!/bin/sh\necho café\n", "blixard write vms/web/userdata < ../in", "cat vms/web/userdata; : > vms/web/userdata"],
    [
        "echo café\n",
        "echo '#!/bin/sh' > vms/web/userdata; dd if=../in of=vms/web/userdata oflag=append conv=notrunc",
        "cat vms/web/userdata",
    ],
];

fn as_saved(text: &str) -> [(&'static str, Vec<u8>); 5] {
    let crlf = text.replace('\n', "\r\n");
    let marked = format!("\u{feff}{crlf}");
    [
        ("CRLF", crlf.into_bytes()),
        ("UTF-8 with a mark", format!("\u{feff}{text}").into_bytes()),
        ("UTF-8 with a mark and CRLF", marked.clone().into_bytes()),
        ("UTF-16LE", marked.encode_utf16().flat_map(u16::to_le_bytes).collect()),
        ("UTF-16BE", marked.encode_utf16().flat_map(u16::to_be_bytes).collect()),
    ]
}

fn node_with_vm() -> Node {
    let node = simulated();
    succeeds(&node, "qemu-img create -q -f qcow2 ../cloud.qcow2 16M; blixard image import cloud ../cloud.qcow2");
    node.new_vm("name=web image=cloud").unwrap();
    node
}

fn save(node: &Node, bytes: &[u8]) {
    std::fs::write(node.dir().join("in"), bytes).unwrap();
}

#[test]
fn a_saved_file_gives_the_result_of_a_clean_one() {
    let node = node_with_vm();
    for [clean, read, show] in READERS {
        let result_of = |bytes: &[u8]| {
            save(&node, bytes);
            succeeds(&node, read);
            succeeds(&node, &format!("cat sync > /dev/null; {show}"))
        };
        let expected = result_of(clean.as_bytes());
        assert!(expected.contains("café"), "{read}: {expected}");
        for (form, bytes) in as_saved(clean) {
            assert_eq!(result_of(&bytes), expected, "{read}, in {form}");
        }
    }
}

#[test]
fn latin_1_is_refused_with_its_cause() {
    let node = node_with_vm();
    for [clean, read, _] in READERS {
        let latin1: Vec<u8> = clean.chars().map(|c| u8::try_from(c).unwrap()).collect();
        save(&node, &latin1);
        let errors_before = node.read("err").matches("not UTF-8").count();
        let stderr = fails(&node, read);
        let is_recorded = node.read("err").matches("not UTF-8").count() > errors_before;
        assert!(stderr.contains("not UTF-8") || is_recorded, "{read}: {stderr}");
    }
}

#[test]
fn a_preview_changes_nothing_in_any_encoding() {
    let node = node_with_vm();
    for (form, bytes) in as_saved("delete preview=yes\n") {
        save(&node, &bytes);
        succeeds(&node, "exec 3<> vms/web/call; cat ../in >&3; cat <&3");
        assert!(node.read("vms/list").contains("web"), "{form}");
    }
}

#[test]
fn a_verb_that_is_appended_to_utf_16_is_not_taken_for_diff() {
    let node = simulated();
    let [.., (_, utf16)] = as_saved("vm name=db image=tiny\n");
    save(&node, &[&utf16[..], b"apply\n"].concat());
    fails(&node, "cp ../in apply");
    assert!(node.read("err").contains("encoding"));
}
