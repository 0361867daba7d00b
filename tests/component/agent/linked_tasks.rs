//! Tasks that are linked to a VM's actor: their failure restarts the actor, and they end with it.

use super::fake_host::Fault;
use super::fixture::{Fixture, advance, root, spec};
use blixard::engine::state::image::{ImportReport, ImportRequest};
use blixard::engine::state::{ActualState, Command, DiskFormat, DiskImage, Firmware, Principal, VmId, VmSpec, VmVerb};
use blixard::util::supervisor::RestartPolicy;
use blixard::util::task::TaskCount;
use std::time::Duration;

fn count(fixture: &Fixture, kind: &str) -> TaskCount {
    fixture.supervisor.task_counts().into_iter().find(|count| count.kind == kind).unwrap_or_default()
}

/// Starts a VM of a disk image, whose actor follows cloud-init in a linked task.
async fn start_cloud_vm(fixture: &Fixture) -> VmId {
    let name = "debian".to_owned();
    let import = Command::ImageImport { name: name.clone(), request: ImportRequest::default() };
    fixture.engine.submit(root(), vec![import]).await.unwrap();
    let state = fixture.engine.state();
    let attempt = state.images.named(&name).unwrap().import.as_ref().unwrap().attempt;
    let (format, firmware) = (DiskFormat::Qcow2, Firmware::Bios);
    let disk = DiskImage { sha256: "a".repeat(64), format, virtual_bytes: 1 << 20, firmware };
    let report = ImportReport::Ready { disk, size_bytes: 1 << 20, container: None };
    let ready = Command::ImageReport { name: name.clone(), attempt, report };
    fixture.engine.submit(Principal::Agent, vec![ready]).await.unwrap();
    let vm = fixture.new_vm(VmSpec { image: name, ..spec() }).await;
    fixture.start(vm).await;
    vm
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_a_linked_task_restarts_the_actor_and_spares_the_vm() {
    let fixture = Fixture::new().await;
    let mut fault = Some(Fault::Panic);
    fixture.host.set_rule(move |_, name| fault.take_if(|_| name == "guest"));
    let vm = start_cloud_vm(&fixture).await;
    let observed = fixture.wait_until(vm, "cloud-init is reported", |vm| vm.power.run().cloud_init.is_some()).await;
    assert_eq!(
        (observed.power.actual(), observed.power.generation(), fixture.host.launches(vm.0)),
        (ActualState::Running, 1, 1)
    );
    assert_eq!(count(&fixture, "vm").restarts, 1);
    let status = format!("{:?}", fixture.status());
    assert!(status.contains("the task cloud-init failed: it panicked: injected into guest"), "{status}");
    assert!(status.contains("linked/cloud-init"), "{status}");
}

#[tokio::test(start_paused = true)]
async fn a_linked_task_that_keeps_panicking_is_reported_on_the_vm() {
    let fixture = Fixture::new().await;
    fixture.host.set_rule(|_, name| (name == "guest").then_some(Fault::Panic));
    let vm = start_cloud_vm(&fixture).await;
    let observed = fixture.wait_until(vm, "given up", |vm| vm.power.error().is_some()).await;
    let error = observed.power.error().unwrap();
    assert!(error.contains("the task cloud-init failed"), "{error}");
    assert_eq!(count(&fixture, "vm").restarts, RestartPolicy::ACTOR.restarts_max as u64);
}

#[tokio::test(start_paused = true)]
async fn a_linked_task_ends_with_its_vm() {
    let fixture = Fixture::new().await;
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    fixture.host.set_rule(|_, name| (name == "guest").then_some(Fault::Hang));
    let vm = start_cloud_vm(&fixture).await;
    fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready()).await;
    advance(Duration::from_secs(1)).await;
    assert!(count(&fixture, "cloud-init").live > 0);
    fixture.send(vm, VmVerb::Kill).await.unwrap();
    fixture.wait_for_state(vm, ActualState::Stopped).await;
    advance(Duration::from_secs(1)).await;
    assert_eq!(tasks(), before);
}
