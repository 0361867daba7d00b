//! What a guest sees of its VM must survive every upgrade. No decision digest covers it: another MAC address, UUID,
//! hardware version or instance id would silently cost a guest its network, its licence or its host keys.

use crate::releases::simulated_logs;
use crate::support::releases::{self, Release};
use blixard::engine::replay_offline_log;
use blixard::engine::state::{State, Vm};
use blixard::engine::storage::backup;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

/// One line for each VM.
fn identities(sample: &str, state: &State) -> Vec<String> {
    let line = |vm: &Arc<Vm>| {
        let macs: Vec<String> = vm.nics().map(|(_, nic)| nic.mac.to_string()).collect();
        let (hardware, uuid, instance) = (vm.spec.hardware.unwrap_or(0), vm.uuid(state), vm.instance_id(state));
        format!("{sample} vm={} mac={} hardware={hardware} uuid={uuid} instance-id={instance}", vm.id, macs.join(","))
    };
    state.vms.iter().map(line).collect()
}

async fn stored_state(archive: &Path, log: &str) -> State {
    let data = tempfile::tempdir().unwrap();
    releases::unpack(archive, data.path());
    State::clone(&replay_offline_log(&data.path().join(log), false).await.unwrap().state)
}

async fn of_fixture(directory: &Path) -> Vec<String> {
    let name = directory.file_name().unwrap().to_str().unwrap();
    let mut lines = Vec::new();
    for (archive, log) in [("data.tar.zst", "log"), ("nodes.tar.zst", "alpha/data/log")] {
        if directory.join(archive).exists() {
            lines.extend(identities(name, &stored_state(&directory.join(archive), log).await));
        }
    }
    if let Ok(file) = std::fs::File::open(directory.join("backup")) {
        lines.extend(identities(&format!("{name}/backup"), &backup::read(file).unwrap().1));
    }
    lines
}

#[tokio::test]
async fn every_stored_vm_keeps_its_mac_uuid_hardware_and_instance_id() {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir(releases::directory()).unwrap() {
        let path = entry.unwrap().path();
        // The fixture of unreleased rules is recorded again whenever they change.
        if path != Release::CURRENT.path("") {
            found.extend(of_fixture(&path).await);
        }
    }
    for (name, state, _digest) in simulated_logs().await {
        found.extend(identities(&name, &state));
    }
    let file = releases::directory().join("identities.txt");
    let recorded = std::fs::read_to_string(&file).unwrap();
    let recorded: BTreeSet<String> = recorded.lines().map(str::to_owned).collect();
    let lost: Vec<_> = recorded.difference(&found).collect();
    assert!(lost.is_empty(), "changed or lost: {lost:#?}");
    if std::env::var_os("BLIXARD_RECORD").is_some() {
        std::fs::write(file, found.iter().map(|line| format!("{line}\n")).collect::<String>()).unwrap();
    } else {
        let new: Vec<_> = found.difference(&recorded).collect();
        assert!(new.is_empty(), "not recorded; see tests/releases/README.md: {new:#?}");
    }
}
