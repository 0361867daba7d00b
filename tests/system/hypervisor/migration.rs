//! The contract of live migration, and the helpers that the tests with real guests share.

use super::*;
use blixard::engine::hypervisor::ROOT_DISK;
use blixard::engine::hypervisor::{Channel, MigrationChannels};

/// Like a TLS stream, each end holds written data back until it is flushed.
fn channel() -> (Channel, Channel) {
    let (source, target) = tokio::io::duplex(256 << 10);
    (Box::new(tokio::io::BufWriter::new(source)), Box::new(tokio::io::BufWriter::new(target)))
}

/// The source's ends and the target's.
pub fn channels(copies_disk: bool) -> (MigrationChannels, MigrationChannels) {
    let (memory, disk) = (channel(), copies_disk.then(channel).unzip());
    let end = |memory, disk: Option<_>| MigrationChannels {
        memory,
        disks: Vec::from_iter(disk.map(|disk| (ROOT_DISK.to_owned(), disk))),
    };
    (end(memory.0, disk.0), end(memory.1, disk.1))
}

/// Leaves both copies of the guest stopped.
pub async fn migrate(source: &dyn Instance, target: &dyn Instance, copies_disk: bool) {
    let (outgoing, incoming) = channels(copies_disk);
    let both =
        futures::future::join(source.send_migration(outgoing, None, &|_| ()), target.receive_migration(incoming));
    assert_eq!(with_timeout("the migration", both).await, (Ok(()), Ok(())));
    for instance in [source, target] {
        instance.abort_migration().await.unwrap();
        assert_eq!(instance.vcpu_state().await, Ok(VcpuState::Paused));
    }
}

/// Migrates a guest without copying a disk, first with a rejected switch-over. Returns the running target.
pub async fn check_switch_over(
    fixture: &Fixture,
    hypervisor: &dyn Hypervisor,
    machine: &LaunchSpec,
    source: &dyn Instance,
) -> (LaunchSpec, Arc<dyn Instance>) {
    let incoming =
        |number| LaunchSpec { is_incoming: true, run_dir: fixture.machine(number).run_dir, ..machine.clone() };
    let rejected = fixture.launch(hypervisor, &incoming(2)).await.unwrap();
    assert!(rejected.resume().await.unwrap_err().to_string().contains("incomplete"));
    migrate(source, &*rejected, false).await;
    // This would fail if the target had locked a shared disk.
    source.resume().await.unwrap();
    assert_eq!(source.vcpu_state().await, Ok(VcpuState::Running));

    let target = fixture.launch(hypervisor, &incoming(3)).await.unwrap();
    migrate(source, &*target, false).await;
    drop(target);
    let target = hypervisor.adopt(&incoming(3), Some(&fixture.record())).await.unwrap();
    target.resume().await.unwrap();
    assert_eq!(target.vcpu_state().await, Ok(VcpuState::Running));
    (incoming(3), target)
}

#[tokio::test(start_paused = true)]
async fn a_simulated_guest_migrates_unless_its_channel_stalls() {
    let (fixture, hypervisor) = (Fixture::new(), Simulated::default());
    let machine = fixture.machine(1);
    let source = fixture.launch(&hypervisor, &machine).await.unwrap();
    let (outgoing, _unread) = channels(true);
    assert!(source.send_migration(outgoing, None, &|_| ()).await.unwrap_err().to_string().contains("stalled"));
    let (moved, _) = check_switch_over(&fixture, &hypervisor, &machine, &*source).await;
    assert_eq!(hypervisor.running_dirs(), [moved.run_dir]);
}
