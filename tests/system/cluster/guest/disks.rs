//! Disks of real guests: they move with their VMs in a drain, and can be read through the tree.

use crate::cluster::lab::{Lab, cluster_with_hypervisor};
use crate::support::boot_counter;
use crate::support::wait::wait_for;

/// The qcow2 magic number.
const QCOW2_MAGIC: &[u8] = b"QFI\xfb";

#[test]
fn a_merged_disk_migrates_and_a_move_takes_neither_a_vanished_nor_a_foreign_one() {
    let lab = Lab::new(2);
    let nodes = cluster_with_hypervisor("qemu", &lab, 2);
    let [alpha, beta] = &nodes[..] else { panic!() };
    let run = |line: &str| alpha.blixard(&line.split(' ').collect::<Vec<_>>());
    let boot = |count| {
        run("start web");
        wait_for("the boot", || alpha.read("vms/web/log").contains(&boot_counter::line(count, 8)));
    };
    run(&format!("image import counter {}", boot_counter::build(lab.dir()).display()));
    alpha.new_object("vms/new", "name=web image=counter memory=32M disk=8M node=alpha").unwrap();
    boot(1);
    run("snapshot create web one");
    run("kill web");
    boot(2);
    alpha.write("vms/web/ctl", "set node=\n").unwrap();
    for line in ["snapshot create web two", "snapshot rm web one", "snapshot rm web two", "migrate web", "kill web"] {
        run(line);
    }

    let directory = beta.data().join("vms/1");
    let away = lab.dir().join("away");
    let label = std::fs::read(directory.join("disk.of")).unwrap();
    let await_trouble = |text| wait_for(text, || beta.log_text().contains(text));
    std::fs::rename(&directory, &away).unwrap();
    std::fs::remove_file(beta.data().join("disks/1")).unwrap();
    alpha.write("nodes/beta/ctl", "drain\n").unwrap();
    await_trouble("is gone");
    std::fs::write(away.join("disk.of"), "1 0 0").unwrap();
    std::fs::rename(&away, &directory).unwrap();
    await_trouble("is not its own");
    std::fs::write(directory.join("disk.of"), label).unwrap();
    boot(3);
    wait_for("the removal of the old copy", || beta.data().join("vms").read_dir().unwrap().count() == 0);
    run("kill web");
}

mod soak {
    use super::*;

    #[test]
    fn drain_moves_disks_with_their_vms() {
        let lab = Lab::new(2);
        let nodes = cluster_with_hypervisor("qemu", &lab, 2);
        let [alpha, beta] = &nodes[..] else { panic!() };
        let create = |name: &str| {
            let id =
                alpha.new_object("vms/new", &format!("name={name} image=tiny memory=128M disk=64M node=beta")).unwrap();
            alpha.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
            assert_eq!(alpha.read(&format!("vms/{id}/wait")), "running\n");
            wait_for("the guest", || {
                alpha.value(&format!("vms/{id}/status"), "guest").is_some_and(|guest| guest == "ready")
            });
            id
        };
        let (stopped, running) = (create("rests"), create("runs"));
        for (id, word) in [(&stopped, "sleep"), (&running, "awake")] {
            let typed = format!("echo {word} > /dev/vda; sync; echo written-$((40+2))\n");
            alpha.type_at_console(&format!("vms/{id}/console"), &typed, "written-42");
            alpha.write(&format!("vms/{id}/ctl"), "set node=\n").unwrap();
        }
        alpha.write("vms/rests/ctl", "stop grace=60s\n").unwrap();
        assert_eq!(alpha.read("vms/rests/wait"), "stopped\n");
        let disk = |path: &str| std::fs::read(alpha.path(path));
        let before = disk("vms/rests/disk").unwrap();
        assert!(before.starts_with(QCOW2_MAGIC));
        assert_eq!(disk("vms/runs/disk").unwrap_err().raw_os_error(), Some(rustix::io::Errno::BUSY.raw_os_error()));

        alpha.write("nodes/beta/ctl", "drain\n").unwrap();
        wait_for("the drain", || {
            alpha.value("nodes/beta/status", "schedule").is_some_and(|schedule| schedule == "drained")
        });
        for id in [&stopped, &running] {
            assert_eq!(alpha.value(&format!("vms/{id}/status"), "node").as_deref(), Some("alpha"));
            wait_for("the removal of the vm's directory", || !beta.data().join("vms").join(id).exists());
        }
        assert!(disk("vms/rests/disk").unwrap() == before, "the disk is byte-identical");
        beta.read("sync");
        assert_eq!(beta.read("vms/runs/wait"), "running\n");
        alpha.write("vms/rests/ctl", "start\n").unwrap();
        for (name, word) in [("rests", "sleep"), ("runs", "awake")] {
            wait_for("the guest", || {
                beta.value(&format!("vms/{name}/status"), "guest").is_some_and(|guest| guest == "ready")
            });
            beta.type_at_console(&format!("vms/{name}/console"), "head -c 5 /dev/vda\n", word);
        }
        for name in ["rests", "runs"] {
            beta.write(&format!("vms/{name}/ctl"), "kill\n").unwrap();
            assert_eq!(beta.read(&format!("vms/{name}/wait")), "stopped\n");
        }
    }
}
