//! Imported images in a cluster: nodes fetch missing images from each other.

use super::lab::{Lab, Node, cluster};
use crate::support::wait::wait_for;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const GRUB: &str = "/usr/lib/grub-rescue/grub-rescue-cdrom.iso";

fn blob(node: &Node) -> PathBuf {
    node.data().join("blobs").join(node.value("images/grub/status", "sha256").unwrap())
}

fn holders(node: &Node) -> String {
    node.read("sync");
    node.value("images/grub/status", "nodes").unwrap()
}

#[test]
fn a_fetch_is_verified_resumed_and_does_not_hold_up_a_stop() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let [alpha, beta, gamma] = &nodes[..] else { panic!() };
    let iso = std::fs::read(GRUB).unwrap();
    // A cordoned node takes no second copy.
    alpha.write("nodes/alpha/ctl", "cordon").unwrap();
    alpha.write("nodes/beta/ctl", "cordon").unwrap();
    alpha.write("images/new", "name=grub\n").unwrap();
    gamma.read("sync");
    std::fs::write(gamma.path("images/grub/data"), &iso).unwrap();
    assert_eq!((alpha.read("images/grub/wait"), holders(beta)), ("ready\n".to_owned(), "gamma".to_owned()));
    assert!(std::fs::read(alpha.path("images/grub/data")).unwrap() == iso, "a read is forwarded");

    let damaged = std::fs::File::options().write(true).open(blob(gamma)).unwrap();
    damaged.write_all_at(b"damage", 0).unwrap();
    alpha.write("nodes/beta/ctl", "uncordon").unwrap();
    alpha.new_object("vms/new", "name=web image=grub memory=128M disk=16M node=beta").unwrap();
    alpha.write("vms/web/ctl", "start\n").unwrap();
    let error = || alpha.value("vms/web/status", "error").unwrap_or_default();
    wait_for("the bad copy", || error().starts_with("waiting for image 'grub'") && error().contains("damaged"));
    alpha.write("vms/web/ctl", "stop\n").unwrap();
    assert_eq!(alpha.read("vms/web/wait"), "stopped\n");

    // Only a fetch that resumes past the corrupt bytes can succeed.
    let partial = beta.data().join("blobs/partial").join(blob(gamma).file_name().unwrap());
    nodes[1].kill();
    std::fs::write(partial, &iso[..100_000]).unwrap();
    nodes[1].start(&[]);
    let [alpha, beta, _] = &nodes[..] else { panic!() };
    wait_for("the start", || beta.write("vms/web/ctl", "start\n").is_ok());
    assert_eq!(beta.read("vms/web/wait"), "running\n");
    assert_eq!((holders(alpha).as_str(), alpha.value("vms/web/status", "error")), ("beta,gamma", None));
    assert!(std::fs::read(blob(beta)).unwrap() == iso);
}

#[test]
fn a_node_that_leaves_hands_over_the_last_copy() {
    let lab = Lab::new(2);
    let nodes = cluster(&lab, 2);
    let [alpha, beta] = &nodes[..] else { panic!() };
    alpha.write("nodes/alpha/ctl", "cordon").unwrap();
    beta.blixard(&["image", "import", "grub", GRUB]);
    assert_eq!(holders(alpha), "beta");
    alpha.write("nodes/beta/ctl", "leave\n").unwrap();
    wait_for("the node to leave", || !alpha.path("nodes/beta/status").exists());
    assert_eq!(holders(alpha), "alpha");
    let file = blob(alpha);
    assert!(std::fs::read(&file).unwrap() == std::fs::read(GRUB).unwrap());
    alpha.blixard(&["image", "rm", "grub"]);
    wait_for("the blob's removal", || !file.exists());
}

#[test]
fn an_image_has_two_copies_and_a_damaged_one_is_replaced_but_never_deleted() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    nodes[2].blixard(&["image", "import", "grub", GRUB]);
    wait_for("the second copy", || holders(&nodes[0]) == "alpha,gamma");
    nodes[2].kill();
    let [alpha, beta, _] = &nodes[..] else { panic!() };
    wait_for("a copy in place of the lost one", || holders(alpha).contains("beta"));

    let damage =
        |node| std::fs::File::options().write(true).open(blob(node)).unwrap().write_all_at(b"oops", 9).unwrap();
    let run = |verb| {
        alpha.write("vms/web/ctl", verb).unwrap();
        alpha.read("vms/web/wait")
    };
    alpha.new_object("vms/new", "name=web image=grub memory=128M disk=16M node=alpha").unwrap();
    damage(alpha);
    assert_eq!(run("start"), "running\n");
    assert!(std::fs::read(blob(alpha)).unwrap() == std::fs::read(GRUB).unwrap());
    assert_eq!(alpha.value("images/grub/status", "damaged"), None);

    assert_eq!(run("kill"), "stopped\n");
    damage(alpha);
    damage(beta);
    alpha.write("vms/web/ctl", "start").unwrap();
    wait_for("the error", || alpha.value("vms/web/status", "error").is_some_and(|error| error.contains("damaged")));
    assert_eq!(alpha.value("images/grub/status", "damaged").as_deref(), Some("alpha"));
    assert!(blob(alpha).exists() && blob(beta).exists());
}

mod guest {
    use super::{GRUB, holders};
    use crate::cluster::lab::{Lab, cluster_with_hypervisor};
    use crate::support::wait::wait_for;

    #[test]
    fn a_vm_created_on_one_node_boots_on_another_from_an_image_imported_on_the_third() {
        let lab = Lab::new(3);
        let nodes = cluster_with_hypervisor("qemu", &lab, 3);
        let [alpha, _, gamma] = &nodes[..] else { panic!() };
        gamma.blixard(&["image", "import", "grub", GRUB]);
        wait_for("the second copy", || holders(alpha) == "alpha,gamma");
        alpha.new_object("vms/new", "name=web image=grub memory=128M disk=16M node=beta").unwrap();
        alpha.write("vms/web/ctl", "start\n").unwrap();
        assert_eq!(alpha.read("vms/web/wait"), "running\n", "{}", alpha.read("vms/web/status"));
        wait_for("GRUB", || alpha.read("vms/web/log").contains("GRUB"));
        alpha.write("vms/web/ctl", "kill\n").unwrap();
        assert_eq!(alpha.read("vms/web/wait"), "stopped\n");
        assert_eq!(holders(alpha), "alpha,beta,gamma");
    }
}
