//! `vms/ID/userdata` and the cloud-init seed, which is read back from a simulated VM's run directory.

use super::fixture::{Node, images};
use super::launch::{fails, succeeds};
use serde_json::{Value, json};
use std::io::{Cursor, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f";

/// A simulated node with the disk image `cloud`.
fn node_with(arguments: &[&str]) -> Node {
    let images = images();
    let node =
        Node::with_args(&[&["--hypervisor", "simulated", "--images", images.to_str().unwrap()], arguments].concat());
    succeeds(&node, "qemu-img create -q -f qcow2 ../cloud.qcow2 16M; blixard image import cloud ../cloud.qcow2");
    node
}

/// A simulated node with the VM `web`, which has not been started.
fn node_with_vm() -> Node {
    let node = node_with(&[]);
    node.new_vm("name=web image=cloud").unwrap();
    node
}

fn seed_path(node: &Node) -> PathBuf {
    node.data().join(format!("vms/1/{}/seed.img", node.value("vms/1/status", "generation").unwrap()))
}

fn seed_file(node: &Node, name: &str) -> std::io::Result<Vec<u8>> {
    let volume = fatfs::FileSystem::new(Cursor::new(std::fs::read(seed_path(node))?), fatfs::FsOptions::new())?;
    assert_eq!(volume.volume_label(), "CIDATA");
    let mut bytes = Vec::new();
    volume.root_dir().open_file(name)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn seed_json(node: &Node, name: &str) -> Value {
    serde_json::from_slice(&seed_file(node, name).unwrap()).unwrap()
}

#[test]
fn seed_has_the_launch_arguments_and_is_removed_on_stop() {
    let node = node_with(&[]);
    let keys = [format!("{KEY} ann's \"laptop\" # 1"), format!("{KEY} b\\ö: [b]")];
    std::fs::write(node.dir().join("a.pub"), format!("{}\r\n", keys[0])).unwrap();
    std::fs::write(node.dir().join("b.pub"), format!("{}\n", keys[1])).unwrap();
    std::fs::write(node.dir().join("web.yaml"), "\u{feff}#cloud-config\r\npassword: hunter2\r\n").unwrap();
    let attributes = r#"ssh-key="$(cat ../a.pub)" ssh-key="$(cat ../b.pub)""#;
    succeeds(&node, &format!("blixard launch cloud web {attributes} --userdata ../web.yaml"));

    let meta_data = seed_json(&node, "meta-data");
    assert_eq!((&meta_data["local-hostname"], &meta_data["public-keys"]), (&json!("web"), &json!(keys)));
    assert_eq!(seed_file(&node, "user-data").unwrap(), b"#cloud-config\npassword: hunter2\n");
    assert_eq!(
        seed_json(&node, "network-config")["ethernets"]["eth0"]["match"]["macaddress"],
        node.value("vms/1/status", "mac").unwrap()
    );
    let agent = std::fs::read(images().join(".blixard-guest.gz")).unwrap();
    assert!(seed_file(&node, "blixard-guest.gz").unwrap() == agent);
    let first_seed = seed_path(&node);
    let metadata = first_seed.metadata().unwrap();
    assert_eq!(metadata.mode() & 0o777, 0o400);
    assert!(metadata.len() < agent.len() as u64 + (256 << 10), "{} bytes", metadata.len());

    succeeds(&node, "echo set name=www > vms/1/ctl; blixard restart --ready www");
    let later = seed_json(&node, "meta-data");
    assert_eq!((&later["instance-id"], &later["local-hostname"]), (&meta_data["instance-id"], &json!("www")));
    succeeds(&node, "blixard stop www");
    assert!(!first_seed.exists() && !seed_path(&node).exists());
}

#[test]
fn userdata_is_written_like_a_file() {
    let node = node_with_vm();
    let long = format!("#cloud-config\nkey: \"{}\"\n", "é".repeat(20_000));
    std::fs::write(node.dir().join("long.yaml"), &long).unwrap();
    for (line, expected) in [
        ("cp ../long.yaml $f", long.as_str()),
        ("echo '#!/bin/sh' > $f; for i in 1 2 3; do echo $i >> $f; done", "#!/bin/sh\n1\n2\n3\n"),
        ("dd if=../long.yaml of=$f bs=1001 status=none", &long),
        (": > $f", ""),
        (
            "{ printf '#cloud'; printf -- '-config\\r'; printf '\\na: [1,'; echo '2]'; } > $f",
            "#cloud-config\na: [1,2]\n",
        ),
        ("blixard write $f < ../long.yaml", &long),
        ("gzip < ../long.yaml | dd of=$f bs=1 status=none", &long),
        ("{ echo '#unchecked'; echo '{\"ignition\": 1}'; } > $f", "{\"ignition\": 1}\n"),
        ("echo > $f", ""),
    ] {
        assert!(succeeds(&node, &format!("f=vms/web/userdata; {line}; cat $f")) == expected, "{line}");
    }
}

#[test]
fn launch_warns_of_likely_mistakes_and_can_skip_the_check() {
    let node = node_with(&[]);
    let unreadable = "printf '#cloud-config\\na: !b' | blixard launch cloud web --userdata -";
    assert!(fails(&node, unreadable).contains("line 2, column 4"));
    succeeds(&node, &format!("{unreadable} --unchecked"));
    assert_eq!(seed_file(&node, "user-data").unwrap(), b"#cloud-config\na: !b");

    let launch = format!("blixard launch cloud db --userdata - 'ssh-key=no-pty {KEY}' 2>&1");
    let output = succeeds(&node, &format!("printf '#cloud-config\\nusers: [a]\\nusers: [b]' | {launch}"));
    assert!(output.contains("'users' is given twice") && output.contains("lacks the entry 'default'"), "{output}");
}

#[test]
fn a_start_right_after_the_close_sees_the_userdata() {
    let node = node_with_vm();
    for round in 0..10 {
        let line = format!("echo '#!/bin/echo {round}' > userdata; echo start > ctl; cat ready");
        assert_eq!(succeeds(&node, &format!("cd vms/web; {line}")), "ready\n");
        assert_eq!(seed_file(&node, "user-data").unwrap(), format!("#!/bin/echo {round}\n").as_bytes());
        succeeds(&node, "blixard kill web");
    }
}

#[test]
fn invalid_userdata_changes_nothing_and_is_reported() {
    let node = node_with_vm();
    let (path, valid) = ("vms/web/userdata", "#!/bin/true\n");
    node.write(path, valid).unwrap();
    for (line, cause) in [
        ("echo 'packages: [nginx]' > $f", "line 1"),
        ("printf '#cloud-config\\na: b: c\\npackages: [nginx, redis, git]\\n' | cat > $f", "line 2, column 5"),
        ("{ echo '#cloud-config'; echo 'b: 1'; echo 'a: b: c'; } > $f", "line 3, column 5"),
        ("{ echo '#!/bin/sh'; head -c 70000 /dev/zero; } > $f", "the limit is 64K"),
    ] {
        fails(&node, &format!("f={path}; {line}"));
        assert!(node.read("err").lines().last().unwrap().contains(cause), "{line}: {}", node.read("err"));
        assert_eq!(node.read(path), valid);
    }
    assert!(fails(&node, &format!("printf '#cloud-config\\na: [' | blixard write {path}")).contains("invalid YAML"));

    // Only the close shows that the list is incomplete. This writer ignores it, so the next start reports it.
    node.write(path, "#cloud-config\na: 1\npackages: [nginx").unwrap();
    assert_eq!(node.read(path), valid);
    assert!(node.read("err").lines().last().unwrap().contains("invalid YAML"), "{}", node.read("err"));
    assert!(fails(&node, "blixard start web").contains("VM web was not started: invalid userdata: line"));
    assert_eq!(succeeds(&node, "blixard start web"), "web running\n");
}

#[test]
fn a_copy_of_an_incomplete_file_fails_at_its_close() {
    let node = node_with_vm();
    node.write("vms/web/userdata", "#!/bin/true\n").unwrap();
    std::fs::write(node.dir().join("cut"), "#cloud-config\npackages: [nginx").unwrap();
    for file in ["userdata", "efivars", "tpm"] {
        for copy in ["cp ../cut $f", "cat ../cut > $f", "tee $f < ../cut", "dd if=../cut of=$f"] {
            let error = fails(&node, &format!("f=vms/web/{file}; {copy}"));
            assert!(error.contains("Invalid argument"), "{file}: {copy}: {error}");
        }
        let error = fails(&node, &format!("blixard write vms/web/{file} < ../cut"));
        assert!(error.contains("the file is truncated") || error.contains("invalid YAML"), "{file}: {error}");
    }
    assert_eq!(node.read("vms/web/userdata"), "#!/bin/true\n");
    assert!(node.read("err").contains("invalid UEFI variables: the file is truncated"), "{}", node.read("err"));

    // A failed close of one descriptor does not spoil the text for the others.
    succeeds(&node, "{ cat ../cut || echo ']'; } > vms/web/userdata");
    assert_eq!(node.read("vms/web/userdata"), "#cloud-config\npackages: [nginx]\n");
}

#[test]
fn a_start_is_refused_while_userdata_is_half_written() {
    let node = node_with_vm();
    let mut file = std::fs::File::create(node.mount().join("vms/web/userdata")).unwrap();
    file.write_all(b"#!/bin/sh\n").unwrap();
    assert_eq!(node.write("vms/web/ctl", "start\n").unwrap_err().kind(), std::io::ErrorKind::ResourceBusy);
    drop(file);
    node.write("vms/web/ctl", "start\n").unwrap();
}

#[test]
fn userdata_appears_in_no_other_file_and_survives_a_restart() {
    let mut node = node_with_vm();
    node.write("vms/web/userdata", "#cloud-config\npassword: hunter2\n").unwrap();
    succeeds(&node, "blixard start --ready web");
    let files = "log vms/1/events vms/1/spec vms/1/json vms/1/status vms/json err";
    let texts = succeeds(&node, &format!("for f in {files}; do dd if=$f iflag=nonblock bs=64k status=none; done"));
    assert!(texts.contains("userdata bytes=32") && !texts.contains("hunter2"), "{texts}");
    node.kill();
    node.start();
    assert_eq!(node.read("vms/web/userdata"), "#cloud-config\npassword: hunter2\n");
}

#[test]
fn a_missing_guest_agent_is_reported_and_does_not_prevent_a_start() {
    let directory = tempfile::tempdir().unwrap();
    let (config, agent) = (directory.path().join("blixard.toml"), directory.path().join("agent"));
    std::fs::write(&config, format!("guest_agent = '{}'\n", agent.display())).unwrap();
    let node = node_with(&["--config", config.to_str().unwrap()]);
    let warning = format!("no guest agent at {}", agent.display());
    assert!(succeeds(&node, "cat nodes/*/status").contains(&warning));
    succeeds(&node, "blixard launch cloud web");
    seed_file(&node, "blixard-guest").unwrap_err();

    std::fs::write(&agent, b"\x7fELF").unwrap();
    succeeds(&node, "blixard restart web");
    assert_eq!(seed_file(&node, "blixard-guest").unwrap(), b"\x7fELF");
    assert!(!succeeds(&node, "cat nodes/*/status").contains(&warning));
}
