//! Freezing a real guest's file systems, and every way in which a freeze ends.

use super::*;
use blixard::text::Code;

/// Longer than the test waits for anything, so that only the cause under test can thaw the guest.
const LONG: Duration = Duration::from_secs(600);

#[tokio::test]
async fn a_freeze_holds_until_it_is_thawed_or_abandoned() {
    let (fixture, qemu) = (Fixture::new(), qemu());
    let disk = fixture.dir.path().join("vms/7/disk.qcow2");
    let machine =
        LaunchSpec { devices: with_disk(&fixture.machine(1), disk.clone()), run_as: None, ..fixture.machine(1) };
    let mut create = std::process::Command::new("qemu-img");
    assert!(create.args(["create", "-q", "-f", "qcow2"]).arg(&disk).arg("16M").status().unwrap().success());
    let instance = fixture.launch(&qemu, &machine).await.unwrap();
    with_timeout("ready", instance.guest_ready()).await.unwrap();
    // The first mount is covered, and the other two share a superblock, which cannot be frozen twice.
    let mount = "mount -t ext4 /dev/vda /a && mount -o bind /a /b && mount -o bind /a /c && mount -t tmpfs none /a";
    sh(&*instance, &format!("mkdir /a /b /c && mke2fs /dev/vda && {mount}")).await;
    let guest = instance.guest().await.unwrap();

    guest.freeze(LONG).await.unwrap();
    sh(&*instance, "! fsfreeze --freeze /b").await;
    assert!(guest.thaw().await.unwrap(), "the freeze held");
    sh(&*instance, "touch /b/thawed").await;
    assert!(!guest.thaw().await.unwrap(), "nothing is frozen");

    // On a busy host the deadline may pass before the reply.
    let _frozen_or_late = guest.freeze(Duration::from_secs(1)).await;
    sh(&*instance, "touch /b/after-the-deadline").await;
    assert!(!guest.thaw().await.unwrap(), "the deadline ended the freeze");

    guest.freeze(LONG).await.unwrap();
    sh(&*instance, "fsfreeze --unfreeze /b").await;
    assert!(!guest.thaw().await.unwrap(), "a user ended the freeze");

    sh(&*instance, "fsfreeze --freeze /b").await;
    assert!(guest.freeze(LONG).await.unwrap_err().is_refused_with(Code::Busy));
    sh(&*instance, "fsfreeze --unfreeze /b").await;
    assert!(guest.freeze(LONG * 2).await.unwrap_err().is_refused_with(Code::Invalid));

    guest.freeze(LONG).await.unwrap();
    drop((guest, instance));
    let instance = qemu.adopt(&machine, Some(&fixture.record())).await.unwrap();
    sh(&*instance, "touch /b/after-the-daemon").await;

    with_timeout("the agent", instance.guest()).await.unwrap().freeze(LONG).await.unwrap();
    let mut console = instance.console().await.unwrap();
    let script = "\nkill -9 $(pidof blixard-guest); touch /b/after-the-agent && echo written-$((40 + 2))\n";
    console.input.send(script.into()).await.unwrap();
    let mut seen = String::new();
    while !seen.contains("written-42") {
        let chunk = with_timeout(format!("a write after {seen:?}"), console.output.recv()).await.unwrap();
        seen.push_str(&String::from_utf8_lossy(&chunk));
    }
    instance.kill().await.unwrap();
}
