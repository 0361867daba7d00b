//! An OpenTofu state written and read with a shell, through the mounts of a member and a worker.

use super::lab::{Lab, Node};
use crate::support::random::Random;
use blixard::text::hex;
use std::process::Command;

/// Runs a script in the workspace's directory. The error is its standard error.
fn shell(node: &Node, script: &str) -> Result<(), String> {
    let output = Command::new("bash").args(["-c", script]).current_dir(node.path("tofu/prod")).output().unwrap();
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

#[test]
fn a_shell_learns_whether_its_state_was_saved_on_a_member_and_on_a_worker() {
    let lab = Lab::new(2);
    let [mut member, mut worker] = [0, 1].map(|index| Node::new(&lab, index));
    member.bootstrap();
    worker.join_as(&member, "worker");
    member.new_object("tofu/new", "name=prod").unwrap();
    worker.read("sync");
    let path = lab.dir().join("new.tfstate");
    let file = path.display();

    for (serial, writer, reader) in [(1, &member, &worker), (2, &worker, &member)] {
        let value = hex(Random(serial).exact_bytes(600 << 10));
        let state = format!("{{\"version\":4,\"serial\":{serial},\"outputs\":{{\"key\":\"{value}\"}}}}\n");
        std::fs::write(&path, &state).unwrap();
        let cut = shell(writer, &format!("head -c 300000 {file} | cat > state")).unwrap_err();
        assert!(cut.contains("Invalid argument") && writer.read("err").contains("closing brace"), "{cut}");

        writer.write("tofu/prod/ctl", &format!("lock lock=id{serial}\n")).unwrap();
        assert!(shell(writer, &format!("cp {file} state")).unwrap_err().contains("busy"));
        shell(writer, &format!("{{ echo lock=id{serial}; cat {file}; }} > state")).unwrap();
        assert!(reader.read("tofu/prod/state") == state);
        reader.write("tofu/prod/ctl", &format!("unlock lock=id{serial}\n")).unwrap();
    }

    worker.write("tofu/prod/ctl", "rollback serial=1\n").unwrap();
    assert_eq!(worker.blixard(&["tofu", "diff", "prod", "2", "3"]), "changed output.key\n");
    assert_eq!(member.blixard(&["tofu", "diff", "prod", "1", "3"]), "");
    assert_eq!(member.blixard(&["tofu", "list", "prod"]).lines().count(), 4);
    assert!(member.blixard(&["tofu", "list"]).contains("\nprod "));

    let state = std::fs::read_to_string(&path).unwrap().replace("\"serial\":2", "\"serial\":4");
    for length in [0, 20, 300_000, state.len()] {
        std::fs::write(&path, &state[..length]).unwrap();
        let input = std::fs::File::open(&path).unwrap();
        let output = member.command(&["write", "tofu/prod/state"]).stdin(input).output().unwrap();
        assert_eq!(output.status.success(), length == state.len(), "{output:?}");
        assert_eq!(
            String::from_utf8_lossy(&output.stderr).contains("invalid state"),
            length < state.len(),
            "{output:?}"
        );
    }
    assert!(member.read("tofu/prod/state") == state);
}
