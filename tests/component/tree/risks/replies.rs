//! What single examples do not show: whole replies, the risks that a write adds to other objects, and silence.

use super::scene::Scene;

#[tokio::test(flavor = "multi_thread")]
async fn a_write_names_the_other_objects_that_it_puts_at_risk() {
    for (setup, write, expected) in [
        ("vms/new name=db; vms/new name=app egress=db.blixard:5432", "vms/db set allow=22", "vm 'app': egress="),
        ("@hook", "users/ann disable", "hook 'alarm': it gets no events"),
        (
            "@hook; ! secret pw ann; ann: hooks/alarm set secret=pw",
            "secrets/pw delete",
            "hook 'alarm': it sends nothing",
        ),
        ("@saved", "vms/web set tags=", "a plan has saved it"),
    ] {
        let reply = Scene::after(setup).await.preview_and_write(write).await;
        assert!(matches!(&reply[..], [line] if line.starts_with(&format!("warning {expected}"))), "{write}: {reply:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_of_a_hook_or_a_schedule_follows_its_risks() {
    for (setup, script, path) in [
        ("@hook", "users/ann disable", "hooks/alarm/status"),
        ("jobs/new cmd=true every=1d; ! wait 1d; ! run; ! wait 1d; ! run", "! wait 1h", "jobs/1/status"),
    ] {
        let mut scene = Scene::after(setup).await;
        assert!(!scene.cluster.read(path).await.contains("\nwarning "), "{path}");
        scene.play(script).await;
        assert!(scene.cluster.read(path).await.contains("\nwarning "), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_names_no_volume_to_a_confined_user() {
    let scene = Scene::after(
        "ann: volumes/new name=hidden1 size=8M; ann: volumes/new name=hidden2 size=8M; \
         ann: volumes/new name=hidden3 size=8M; ann: vms/new name=web disk=64M volume=hidden1,hidden2,hidden3; \
         vms/web start; vms/web snapshot name=a; vms/web detach volume=hidden2; vms/web detach volume=hidden3; \
         volumes/hidden3 delete; users/ann set within=vms/web",
    );
    let reply = scene.await.preview_and_write("ann: vms/web revert name=a").await;
    assert_eq!(reply.len(), 3, "{reply:#?}");
    assert!(reply.iter().all(|line| !line.contains("hidden")), "{reply:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ordinary_use_has_no_warning() {
    let mut scene = Scene::after("! secret pg root; ! export; ! join beta voter; ! join gamma voter").await;
    for write in [
        "vms/new name=db disk=64M publish=5432:5432 secret=PASSWORD:pg node=beta",
        "vms/db start",
        "vms/db set node=",
        "vms/db snapshot name=good",
        "vms/db revert name=good",
        "backups/new name=minutely dir=/backups node=alpha every=1m upkeep-every=1h verify-every=daily keep-last=10",
        "backups/minutely run",
        "jobs/new cmd=true every=1h",
    ] {
        assert_eq!(scene.preview_and_write(write).await, [""; 0], "{write}");
        scene.settle().await;
    }
    assert_eq!(scene.cluster.read("risks").await.lines().count(), 1);
}
