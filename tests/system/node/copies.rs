//! A copy is an ordinary VM: clones, forks and restored VMs of a container, beside one that was launched.

use super::fixture::{Node, simulated};
use super::launch::succeeds;
use crate::support::wait::wait_for;
use std::collections::{BTreeMap, BTreeSet};
use tempfile::TempDir;

#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Done,
    Refused,
    /// The simulated hypervisor cannot save memory.
    DoneWithGuest,
}

/// The lines that each VM gets, in this order. It runs version 1 of the image `app`, and version 2 has been imported.
/// A VM called `child` is deleted after its step.
const STEPS: &[(&str, Outcome)] = &[
    ("set note=tried", Outcome::Done),
    ("unset note", Outcome::Done),
    ("pause", Outcome::Done),
    ("resume", Outcome::Done),
    ("snapshot name=old", Outcome::Done),
    ("snapshot name=warm memory=yes", Outcome::DoneWithGuest),
    ("fork snapshot=warm name=child", Outcome::DoneWithGuest),
    ("suspend", Outcome::DoneWithGuest),
    ("resume", Outcome::Done),
    ("insert image=app", Outcome::Refused),
    ("eject", Outcome::Done),
    ("migrate", Outcome::Refused),
    ("migrate-cancel", Outcome::Done),
    ("move storage=local", Outcome::Done),
    ("blank-disk", Outcome::Refused),
    ("await-share path=/app", Outcome::Done),
    ("forget-share path=/app", Outcome::Done),
    ("undo-recovery", Outcome::Refused),
    ("update", Outcome::Done),
    ("rollback", Outcome::Done),
    ("update", Outcome::Done),
    ("update", Outcome::Done),
    ("clone snapshot=old name=child", Outcome::Done),
    ("clone snapshot=old name=child with-image=yes", Outcome::Done),
    ("stop", Outcome::Done),
    ("revert name=old with-image=yes", Outcome::Done),
    ("attach volume=spare", Outcome::Done),
    ("detach volume=spare", Outcome::Done),
    ("add-nic name=back pool=back", Outcome::Done),
    ("set-nic name=back bandwidth=1M", Outcome::Done),
    ("remove-nic name=back", Outcome::Done),
    ("address", Outcome::Done),
    ("start", Outcome::Done),
    ("set image=app", Outcome::Done),
    ("restart", Outcome::Done),
    ("kill", Outcome::Done),
    ("remove-snapshot name=old", Outcome::Done),
    ("delete volumes=yes", Outcome::Done),
];

/// The keys of `status` that are compared after each step.
const KEYS: [&str; 11] = [
    "state",
    "service",
    "image",
    "image-sha256",
    "newer-image",
    "previous-image",
    "first-image",
    "next-start",
    "mounts",
    "warning",
    "error",
];

/// Every way in which a copy differs from the launched VM, and why. `pruned` is restored after its version of the
/// image was pruned.
const INTENDED_DIFFERENCES: &[(&str, &str, &str)] = &[
    ("clone", "mounts", "its volume is a copy with another name"),
    ("fork", "mounts", "its volume is a copy with another name"),
    ("fork", "snapshots", "the snapshot 'forked' has the data that it shares with its source"),
    ("restored", "mounts", "the launched VM still has the saved volume's name"),
    ("restored", "first-image", "its disk is whole, so it is built on no image"),
    ("pruned", "first-image", "its disk is whole, so it is built on no image"),
];

type Observation = BTreeMap<&'static str, String>;

/// A directory with the archives `1.tar` and `2.tar`, two versions of a service that has the `VOLUME` /data.
fn versions() -> (TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    for version in [1, 2] {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/make-container");
        let files = format!("mkdir data; echo {version} >version");
        let config = r#""Cmd": ["sleep", "1d"], "Volumes": {"/data/": {}}"#;
        let output = std::process::Command::new(script).args([files.as_str(), config]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        std::fs::write(dir.path().join(format!("{version}.tar")), output.stdout).unwrap();
    }
    let path = dir.path().to_str().unwrap().to_owned();
    (dir, path)
}

/// Gives the VM `web` an empty disk in place of a boot, and saves it.
fn back_up_without_a_boot(node: &Node, dir: &str) {
    succeeds(node, &format!("qemu-img create -q -f qcow2 {dir}/disk 200M; cp {dir}/disk vms/web/disk"));
    succeeds(node, &format!("cat vms/web/wait; blixard backup create web {dir}/backups"));
}

fn status(node: &Node, vm: &str, key: &str) -> String {
    node.value(&format!("vms/{vm}/status"), key).unwrap_or_default()
}

fn await_service(node: &Node, vm: &str) {
    node.read(&format!("vms/{vm}/wait"));
    wait_for(format!("the service of {vm}"), || {
        status(node, vm, "state") != "running" || status(node, vm, "service") == "running"
    });
}

/// Runs one step, and returns what a user would see of it.
fn observe(node: &Node, vm: &str, (line, outcome): (&str, Outcome), has_guests: bool) -> Observation {
    let reply = succeeds(node, &format!("{{ echo '{line}' >&3 || true; cat <&3; }} 3<> vms/{vm}/call"));
    let last_line = reply.lines().last().unwrap_or_default();
    let is_done = outcome == Outcome::Done || outcome == Outcome::DoneWithGuest && has_guests;
    assert_eq!(last_line == "done", is_done, "'{line}' on {vm}: {reply}");
    let mut seen = Observation::new();
    seen.insert("outcome", Vec::from_iter(last_line.split(' ').take(2)).join(" "));
    seen.insert("warnings", reply.lines().filter(|line| line.starts_with("warning ")).count().to_string());
    if line.starts_with("delete") {
        return seen;
    }
    if is_done && line.contains("name=child") {
        seen.insert("child", succeeds(node, "blixard cat vms/child/status | grep '^image '"));
        succeeds(node, "blixard delete --force --volumes child");
    }
    await_service(node, vm);
    seen.extend(KEYS.map(|key| (key, status(node, vm, key))));
    let snapshots = node.read(&format!("vms/{vm}/snapshots/list"));
    seen.insert("snapshots", snapshots.lines().filter(|line| line.contains(" user ")).count().to_string());
    if has_guests && seen["state"] == "running" {
        let version = succeeds(node, &format!("cat vms/{vm}/ready >/dev/null; blixard exec -n {vm} -- cat /version"));
        assert_eq!(version, if seen["image"] == "app" { "2\n" } else { "1\n" }, "'{line}' on {vm}");
    }
    seen
}

fn run_steps(node: &Node, vm: &str, has_guests: bool) -> Vec<Observation> {
    succeeds(node, &format!("blixard start {vm}"));
    await_service(node, vm);
    let [name, hash] = ["image", "image-sha256"].map(|key| status(node, vm, key));
    let mut run = Vec::from_iter(STEPS.iter().map(|step| observe(node, vm, *step, has_guests)));
    // A simulated node converts an archive as another user, which gives another hash than the one in the backup.
    if !has_guests {
        for value in run.iter_mut().flat_map(Observation::values_mut) {
            *value = value.replace(&name, "version 1").replace(&hash, "the hash of version 1");
        }
    }
    run
}

/// Without guests there is no fork, and `dir` must have a backup already.
fn compare_copies(node: &Node, dir: &str, has_guests: bool) {
    node.write("ipam/new", "name=back network=10.77.0.0/24\n").unwrap();
    succeeds(node, "for name in data spare; do blixard volume create $name size=8M; done");
    succeeds(node, &format!("blixard image import app {dir}/1.tar"));
    succeeds(node, "blixard launch app launched memory=160M disk=200M mount=data:/data");
    succeeds(node, "blixard clone launched clone");
    let mut copies = vec!["clone", "restored"];
    if has_guests {
        succeeds(node, &format!("blixard backup create launched {dir}/backups"));
        succeeds(node, "blixard snapshot create launched template --memory");
        succeeds(node, "echo fork snapshot=template name=fork >vms/launched/ctl; cat vms/fork/ready");
        succeeds(node, "blixard snapshot rm launched template");
        copies.push("fork");
    }
    succeeds(node, &format!("blixard backup restore {dir}/backups --name restored"));
    succeeds(node, &format!("blixard image import --update app {dir}/2.tar"));
    let old_version = status(node, "launched", "image");

    let launched = run_steps(node, "launched", has_guests);
    let mut runs = Vec::from_iter(copies.into_iter().map(|vm| (vm, run_steps(node, vm, has_guests))));
    assert_eq!(succeeds(node, "blixard image prune").trim(), old_version);
    succeeds(node, &format!("blixard backup restore {dir}/backups --name pruned"));
    runs.push(("pruned", run_steps(node, "pruned", has_guests)));

    let mut differences = BTreeMap::new();
    for (vm, run) in runs {
        for (((line, _), expected), seen) in STEPS.iter().zip(&launched).zip(run) {
            for (key, value) in seen.into_iter().filter(|(key, value)| *value != expected[key]) {
                differences.entry((vm, key)).or_insert(format!("after '{line}': '{value}', not '{}'", expected[key]));
            }
        }
    }
    let intended = INTENDED_DIFFERENCES.iter().filter(|(vm, ..)| has_guests || *vm != "fork");
    let intended = BTreeSet::from_iter(intended.map(|(vm, key, _reason)| (*vm, *key)));
    assert_eq!(BTreeSet::from_iter(differences.keys().copied()), intended, "{differences:#?}");
}

#[test]
fn every_verb_of_a_vm_is_tried_on_the_copies() {
    let files = blixard::fs::reference::files().into_iter().filter(|file| file.name == "ctl");
    let mut files = files.filter(|file| file.directory.trim_start_matches('/').starts_with("vms"));
    for verb in files.next().unwrap().verbs {
        let is_step = STEPS.iter().any(|(line, _)| line.split(' ').take(1).eq([verb.name]));
        assert!(is_step, "add '{}' to STEPS", verb.name);
    }
}

#[test]
fn every_verb_does_the_same_to_a_simulated_copy() {
    let (_files, dir) = versions();
    // A simulated disk can be restored, but not saved.
    let saver = Node::qemu();
    succeeds(&saver, &format!("blixard image import app {dir}/1.tar; blixard volume create data size=8M"));
    saver.new_vm("name=web image=app memory=160M disk=200M mount=data:/data").unwrap();
    back_up_without_a_boot(&saver, &dir);
    drop(saver);
    compare_copies(&simulated(), &dir, false);
}

#[test]
fn a_container_is_restored_after_its_image_was_pruned() {
    let (_files, dir) = versions();
    let node = Node::qemu();
    let spec = "set name=lab\nvolume name=data size=8M\nvolume name=cache size=8M backup=no\n\
        vm name=web image=app disk=200M mount=data:/data mount=cache:/cache http=80 public=yes\n";
    std::fs::write(format!("{dir}/spec"), spec).unwrap();
    succeeds(&node, &format!("blixard image import app {dir}/1.tar; blixard apply {dir}/spec"));
    succeeds(&node, "cat volumes/data/wait volumes/cache/wait");
    back_up_without_a_boot(&node, &dir);
    let [saved_sha256, memory] = ["image-sha256", "memory"].map(|key| status(&node, "web", key));
    succeeds(&node, "blixard delete --volumes web");
    wait_for("the deletion of the volumes", || node.read("volumes/json").trim() == "[]");
    succeeds(&node, &format!("blixard image import --update app {dir}/2.tar"));
    let old = succeeds(&node, "blixard image prune").trim().to_owned();

    // The restore names the remedy for the volume that was not saved.
    let output = succeeds(&node, &format!("blixard backup restore {dir}/backups 2>&1"));
    let remedy = "'blixard volume create cache size=SIZE' and 'blixard vm attach web volume=cache'";
    assert!(output.contains("the service cannot start") && output.contains(remedy), "{output}");
    succeeds(&node, "blixard volume create cache size=8M; blixard vm attach web volume=cache");

    // The unchanged spec file brings back what a restore leaves out, and keeps the saved version.
    let report = succeeds(&node, &format!("blixard apply {dir}/spec"));
    assert!(report.contains("public") && report.contains("'app' is newer"), "{report}");
    succeeds(&node, &format!("blixard diff {dir}/spec"));
    let seen = ["image", "image-sha256", "newer-image", "set", "memory"].map(|key| status(&node, "web", key));
    assert_eq!(seen, [old.as_str(), saved_sha256.as_str(), "app", "lab", memory.as_str()]);
    assert_eq!(node.value(&format!("images/{old}/status"), "state").unwrap(), "absent");
    assert!(!(output + &node.read("images/list") + &node.read("vms/web/status")).contains("restored-container"));

    // It takes the new version before its first start. A clone of its data can have either.
    succeeds(&node, "blixard snapshot create web before; blixard set web image=app");
    assert_eq!(status(&node, "web", "previous-image"), old);
    let output = succeeds(&node, "blixard clone web/before newer 2>&1");
    assert!(output.contains(&format!("its data is from '{old}'")), "{output}");
    assert!(!succeeds(&node, "blixard clone web/before older --with-image 2>&1").contains("its data is from"));
    assert_eq!(["newer", "older"].map(|vm| status(&node, vm, "image")), ["app", old.as_str()]);

    // The guest of a trial is told to switch to the image that its status shows.
    succeeds(&node, &format!("blixard backup restore {dir}/backups --trial image=app cmd='sleep infinity' check="));
    let told = succeeds(&node, "jq -r .next_image_sha256 vms/web-trial/json");
    assert_eq!(told.trim(), node.value("images/app/status", "sha256").unwrap());
    assert_eq!(["image-sha256", "set"].map(|key| status(&node, "web-trial", key)), [told.trim(), ""]);

    // Its volume is a copy, which stands for the original in a spec file.
    let line = "vm name=web-trial image=app disk=200M volume=data";
    let report = succeeds(&node, &format!("echo {line} | blixard diff - || [ $? = 1 ]"));
    assert!(report.contains("volume=data of web-trial stands for volume 'data-"), "{report}");

    succeeds(&node, "blixard delete --volumes web web-trial newer older");
    assert!(!node.read("images/list").contains(&old));
}

mod soak {
    mod guest {
        use super::super::*;

        #[test]
        fn every_verb_does_the_same_to_a_clone_a_fork_and_a_restored_vm() {
            let (_files, dir) = versions();
            compare_copies(&Node::qemu(), &dir, true);
        }
    }
}
