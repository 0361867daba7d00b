//! Migrations that run into a deadline, or need a slow guest.

use super::*;
use rustix::process::{Pid, Signal, kill_process};

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_target_fails_the_migration_and_releases_the_guests_writes() {
    let (fixture, qemu) = (Fixture::new(), probed_qemu().await);
    let (machine, source) = launch_linux(&fixture, &qemu).await;
    let (_, target) = launch_target(&fixture, &qemu, &machine, 2, "8M").await;
    let ((outgoing, incoming), in_memory) = (channels(true), Notify::new());
    let progress = notify_in_memory_phase(&in_memory);
    let freeze_and_write = async {
        in_memory.notified().await;
        kill_process(Pid::from_raw(target.record().pid as i32).unwrap(), Signal::STOP).unwrap();
        sh(&*source, &write_block(1)).await;
    };
    let sending = source.send_migration(outgoing, SLOW, &progress);
    let (sent, received, ()) = tokio::join!(sending, target.receive_migration(incoming), freeze_and_write);
    assert!(sent.unwrap_err().to_string().contains("stalled") && received.is_err());
    source.abort_migration().await.unwrap();
    assert_eq!(source.vcpu_state().await, Ok(VcpuState::Running));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_send_that_is_dropped_at_any_point_can_be_repeated() {
    let (fixture, qemu) = (Fixture::new(), probed_qemu().await);
    let (machine, source) = launch_linux(&fixture, &qemu).await;
    for number in 2.. {
        let (_, target) = launch_target(&fixture, &qemu, &machine, number, "8M").await;
        let (outgoing, incoming) = channels(true);
        let both = futures::future::try_join(
            source.send_migration(outgoing, None, &|_| ()),
            target.receive_migration(incoming),
        );
        if let Ok(migrated) =
            tokio::time::timeout(Duration::from_millis(1).mul_f64(1.3_f64.powi(number as i32)), both).await
        {
            migrated.unwrap();
            return host_sh(&machine, &format!("qemu-img compare -U active copy{number}"));
        }
        target.kill().await.unwrap();
        source.abort_migration().await.unwrap();
        source.resume().await.unwrap();
        sh(&*source, &write_block(number as u32)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_that_outruns_the_link_is_throttled_and_then_left_running() {
    let (fixture, qemu) = (Fixture::new(), probed_qemu().await);
    let image = assemble(&fixture.machine(1), include_str!("dirtier.s"));
    let machine = firmware::machine(&fixture, Firmware::Bios, &image, Some(ImageFormat::Raw)).await;
    let machine = LaunchSpec { cpu: qemu.cpu(None), ..machine };
    let source = fixture.launch(&qemu, &machine).await.unwrap();
    expect_output(&*source, &machine, "!").await;
    let incoming = LaunchSpec { is_incoming: true, run_dir: fixture.machine(2).run_dir, ..machine };
    let (target, (outgoing, incoming)) = (fixture.launch(&qemu, &incoming).await.unwrap(), channels(false));
    let sending = source.send_migration(outgoing, SLOW, &|_| ());
    let reason = tokio::join!(sending, target.receive_migration(incoming)).0.unwrap_err().to_string();
    assert!(reason.contains("does not converge") && reason.contains("99%"), "{reason}");
    source.abort_migration().await.unwrap();
    assert_eq!(source.vcpu_state().await, Ok(VcpuState::Running));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_uefi_guest_migrates_while_it_boots_from_a_cdrom() {
    let (fixture, qemu) = (Fixture::new(), probed_qemu().await);
    let machine = firmware::machine(&fixture, Firmware::Uefi, firmware::IPXE_ISO.as_ref(), None).await;
    let machine = LaunchSpec { cpu: qemu.cpu(None), ..machine };
    let source = fixture.launch(&qemu, &machine).await.unwrap();
    let (moved, target) = check_switch_over(&fixture, &qemu, &machine, &*source).await;
    // Without a network card iPXE exits, and the firmware starts its shell.
    expect_output(&*target, &moved, "Shell>").await;
}
