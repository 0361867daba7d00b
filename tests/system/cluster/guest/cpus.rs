//! Real guests on nodes whose CPUs differ. A wrapper around QEMU hides one feature from a node.

use crate::cluster::lab::{Lab, Node, form_cluster};
use crate::support::wait::wait_for;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const OLDER_QEMU: &str = r#"#!/bin/bash
case "$*" in
    *"-machine none"*) /usr/bin/qemu-system-x86_64 "$@" | sed 's/"avx2": true/"avx2": false/' ;;
    *) exec /usr/bin/qemu-system-x86_64 "${@/#max,/max,avx2=off,}" ;;
esac
"#;

fn install_qemu(dir: &Path, script: &str) {
    std::fs::write(dir.join("new"), script).unwrap();
    std::fs::set_permissions(dir.join("new"), PermissionsExt::from_mode(0o755)).unwrap();
    std::fs::rename(dir.join("new"), dir.join("qemu-system-x86_64")).unwrap();
}

mod soak {
    mod slowest {
        use super::super::*;

        #[test]
        fn a_guest_migrates_to_any_node_that_has_its_features() {
            let (lab, programs) = (Lab::new(2), tempfile::tempdir().unwrap());
            std::fs::set_permissions(programs.path(), PermissionsExt::from_mode(0o755)).unwrap();
            install_qemu(programs.path(), OLDER_QEMU);
            let mut nodes = Vec::from([0, 1].map(|index| Node::new(&lab, index)));
            nodes.iter_mut().for_each(|node| node.hypervisor = "qemu");
            nodes[1].programs = Some(programs.path().to_owned());
            let nodes = form_cluster(nodes);
            let alpha = &nodes[0];
            let launch = |name: &str, attributes: &[&str]| {
                alpha.blixard(&[&["launch", "tiny", name, "memory=128M"], attributes].concat());
                alpha.write(&format!("vms/{name}/ctl"), "set node=\n").unwrap();
            };
            let has =
                |name: &str, flag: &str| alpha.blixard(&["exec", name, "--", "cat", "/proc/cpuinfo"]).contains(flag);

            for (name, attributes) in
                [("older", ["node=beta", "cpus=1"]), ("common", ["node=alpha", "cpu-model=baseline"])]
            {
                launch(name, &attributes);
                alpha.blixard(&["migrate", name]);
                assert!(has(name, " bmi2 ") && !has(name, " avx2 "));
                let pid = alpha.value(&format!("vms/{name}/status"), "pid").unwrap();
                let arguments = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap();
                assert!(arguments.contains(",avx2=off"), "{arguments}");
                alpha.blixard(&["kill", name]);
            }

            launch("level", &["cpu-model=x86-64-v3"]);
            assert!(has("level", " avx2 ") && !has("level", " adx "));
            alpha.blixard(&["kill", "level"]);

            launch("newer", &["node=alpha", "disk=8M"]);
            alpha.write("vms/newer/ctl", "migrate node=beta\n").unwrap_err();
            install_qemu(programs.path(), &OLDER_QEMU.replace("false", "true").replace("=off", "=on"));
            wait_for("another probe", || alpha.value("nodes/beta/status", "cpu-models").unwrap().contains("x86-64-v3"));
            alpha.blixard(&["migrate", "newer", "beta"]);

            // A QEMU that could not load the memory does not end the guest.
            alpha.blixard(&["snapshot", "create", "newer", "warm", "--memory"]);
            let pid = alpha.value("vms/newer/status", "pid");
            install_qemu(programs.path(), OLDER_QEMU);
            wait_for("a third probe", || {
                !alpha.value("nodes/beta/status", "cpu-models").unwrap().contains("x86-64-v3")
            });
            for command in [&["suspend", "newer"][..], &["snapshot", "revert", "newer", "warm"]] {
                let output = alpha.command(command).output().unwrap();
                let is_explained =
                    String::from_utf8_lossy(&output.stderr).contains("loading the memory needs the CPU model");
                assert!(!output.status.success() && is_explained, "{output:?}");
                assert!(has("newer", " avx2 "));
                assert_eq!(alpha.value("vms/newer/status", "pid"), pid);
            }
            alpha.blixard(&["kill", "newer"]);
        }
    }
}
