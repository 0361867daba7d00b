//! The examples of the losses. Each has its rule, a part of its message, a setup, a trigger and a near miss.

use super::{Example, check_all, example};

pub(super) const ALL: &[&[Example]] =
    &[VM_SETTINGS, VM_ACCESS, VM_VERBS, SNAPSHOTS, PLANS, CLUSTER, HOOKS_AND_JOBS, USERS];

#[rustfmt::skip]
const VM_SETTINGS: &[Example] = &[
    example("keys-stay", "UEFI variables keep", [
        "! image os disk; vms/new name=web image=os secure-boot=yes",
        "vms/web start; vms/web set secure-boot=no",
        "vms/web set secure-boot=no",
    ]),
    example("restore-costs", "ha=restore ", [
        "@web",
        "vms/web set ha=restore max-loss=5m",
        "vms/web set max-loss=5m",
    ]),
    example("list-replaced", "drops 80", [
        "vms/new name=web allow=22 allow=80",
        "vms/web set allow=22",
        "vms/web set allow-=80",
    ]),
    example("file-options", "loses its options", [
        "@images; vms/new name=db image=box file=/etc/a:0600:=one",
        "vms/db set file+=/etc/a:=two",
        "vms/db set file+=/etc/a:0600:=two",
    ]),
    example("old-name-used", "still has the old name 'db'", [
        "vms/new name=db; vms/new name=app after=db",
        "vms/db set name=other",
        "vms/app set name=other",
    ]),
    example("hostdev-kept", "hostdev", [
        "@stick; ann: vms/new hostdev=stick",
        "hostdevs/stick set users=vic",
        "hostdevs/stick set users=ann,vic",
    ]),
    example("ambiguous-mount", "which has that serial", [
        "@images; volumes/new name=data size=8M; volumes/new name=copy size=8M; vms/new name=db image=box; \
         vms/db attach volume=copy serial=data",
        "vms/db set mount=data:/data",
        "volumes/data delete; vms/db set mount=data:/data",
    ]),
    example("needs-restart", "needs a restart for", [
        "@web",
        "vms/web set cpus=2",
        "vms/web set note=hello",
    ]),
    example("expiry-set", "will be deleted in 8h", [
        "@web",
        "vms/web set expires=8h",
        "vms/web set expires=1h; vms/web set expires=8h",
    ]),
    example("snapshots-rotated", "has 2 scheduled snapshots", [
        "@web; vms/web set snapshot-every=1h; ! wait 1h; ! snapshot-due web; ! wait 1h; ! snapshot-due web",
        "vms/web set snapshot-keep=1",
        "vms/web set snapshot-keep=2",
    ]),
    example("owner-drops-secrets", "with its new owner, db loses the secret pw", [
        "@secret",
        "vms/db set owner=root",
        "vms/db set owner=ann",
    ]),
    example("mount-removed", "none of its data in /data", [
        "@container",
        "vms/db set mount-=data",
        "vms/db set mount=data:/data:ro",
    ]),
    example("update-drops-data", "the new version of db starts without the files in /srv/files", [
        "@unmounted",
        "vms/db update image=box2",
        "vms/db set env=A=1; vms/db update settings=yes",
    ]),
    example("update-removes-left-data", "with the files that the last one has left", [
        "@unmounted; vms/db update image=box2; ! serving db",
        "vms/db update image=box",
        "vms/db update",
    ]),
    example("image-drops-data", "db starts without the files in /srv/files", [
        "@unmounted",
        "vms/db set image=box2",
        "vms/db set image=box2; vms/db set image=box",
    ]),
    example("image-drops-data", "with image=box, 'blixard keep db' moves them", [
        "@unmounted",
        "apply vm name=db image=box2 mount=data:/data",
        "apply vm name=db image=box mount=data:/data env=A=1",
    ]),
    example("changes-left-behind", "stay behind with its old image", [
        "@container; vms/new name=site image=box; vms/site start",
        "vms/site set image=box2",
        "vms/db set image=box2",
    ]),
    example("file-system-not-grown", "its file system does not", [
        "! image os disk; vms/new name=web image=os disk=1G",
        "vms/web start; vms/web set disk=2G",
        "vms/web set disk=2G",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_a_vm_has_its_losses() {
    check_all(VM_SETTINGS).await;
}

#[rustfmt::skip]
const VM_ACCESS: &[Example] = &[
    example("first-rule", "had no allow= rule", [
        "vms/new name=web",
        "vms/web set allow+=22",
        "vms/web set allow=80; vms/web set allow+=22",
    ]),
    example("filter-lifted", "lifts egress= of web", [
        "vms/new name=web egress=192.0.2.1",
        "vms/web set egress=",
        "vms/web set egress=none",
    ]),
    example("filter-lifted", "lifts allow= of web", [
        "vms/new name=web allow=22",
        "apply vm name=web image=tiny",
        "apply vm name=web image=tiny allow=80",
    ]),
    example("dns-blocked", "cannot resolve names", [
        "",
        "vms/new egress=192.0.2.0/24:443",
        "vms/new egress=192.0.2.0/24:443 egress=10.42.0.1:53/udp",
    ]),
    example("name-open-to-pool", "other users' VMs can connect", [
        "",
        "vms/new http=80",
        "ann: vms/new http=80",
    ]),
    example("viewer-gets-root", "lets the viewer vic", [
        "vms/new name=web",
        "vms/web set users=vic",
        "vms/web set users=ann",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_access_to_a_vm_has_its_losses() {
    check_all(VM_ACCESS).await;
}

#[rustfmt::skip]
const VM_VERBS: &[Example] = &[
    example("dependency-deleted", "of the VM app still needs db", [
        "vms/new name=db; vms/new name=app egress=db.blixard:5432",
        "vms/db delete",
        "vms/app delete; vms/db delete",
    ]),
    example("waking-ended", "clients no longer wake it", [
        "vms/new name=web disk=64M idle=1m; vms/web start; ! agent web",
        "! idle web; vms/web suspend",
        "vms/web suspend",
    ]),
    example("memory-discarded", "discards the saved memory", [
        "@web; ! agent web",
        "vms/web suspend; vms/web kill",
        "vms/web kill",
    ]),
    example("update-unchecked", "has no check=", [
        "@container; ! serving db",
        "vms/db update image=box2",
        "vms/db set check=tcp:80; vms/db update image=box2",
    ]),
    example("update-applies-settings", "also applies", [
        "@container; ! serving db",
        "vms/db set cpus=2; vms/db update image=box2",
        "vms/db update image=box2",
    ]),
    example("update-leaves-settings", "'blixard update db --settings'", [
        "@container; ! serving db",
        "vms/db set cpus=2; vms/db update",
        "vms/db update",
    ]),
    example("rollback-discards", "returns db to image box, to cpus=1, and to the data", [
        "@container; ! serving db; vms/db set cpus=2; vms/db update image=box2; ! serving db",
        "vms/db rollback",
        "vms/db rollback; ! serving db; vms/db rollback",
    ]),
    example("rollback-repeated", "so nothing changes", [
        "@container; ! serving db; vms/db update image=box2; ! serving db",
        "vms/db rollback; ! serving db; vms/db rollback",
        "vms/db rollback",
    ]),
    example("rollback-skips-volume", "gets the present data of volume 'rows'", [
        "@container; volumes/new name=rows size=1G; vms/db set mount=rows:/data; vms/db restart; ! serving db; \
         vms/db update image=box2; ! serving db; vms/db kill",
        "vms/db detach volume=rows; vms/db attach volume=rows; vms/db rollback",
        "vms/db rollback",
    ]),
    example("update-undoes-rollback", "to image box2 again", [
        "@container; ! serving db; vms/db update image=box2; ! serving db",
        "vms/db rollback; ! serving db; vms/db update image=box2",
        "vms/db update image=box",
    ]),
    example("rollback-keeps-others", "blixard snapshot revert store before-db-1", [
        "@container; ! serving db; vms/new name=store image=box; vms/store start; ! serving store; vms/db set after=store",
        "vms/db update image=box2 snapshot=store; ! serving db; vms/db rollback",
        "vms/db update image=box2; ! serving db; vms/db rollback",
    ]),
    example("revert-keeps-settings", "'blixard rollback db'", [
        "@container; ! serving db",
        "vms/db set cpus=2; vms/db update image=box2; ! serving db; vms/db revert name=before-update-1 with-image=yes",
        "vms/db update image=box2; ! serving db; vms/db revert name=before-update-1 with-image=yes",
    ]),
    example("update-failed-before", "its last update has failed", [
        "@container; ! serving db",
        "vms/db set check=tcp:80; vms/db update image=box2; ! serving db; ! crash db; vms/db update image=box2",
        "vms/db update image=box",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn the_verbs_of_a_vm_have_their_losses() {
    check_all(VM_VERBS).await;
}

#[rustfmt::skip]
const SNAPSHOTS: &[Example] = &[
    example("volumes-reverted",
        "this also reverts the volume data, and discards what it has got since 2027-01-04 02:00 UTC", [
        "@volume",
        "vms/web snapshot name=a; vms/web revert name=a",
        "vms/web detach volume=data; vms/web snapshot name=a; vms/web attach volume=data; vms/web revert name=a",
    ]),
    example("volumes-reverted", "first goes into the safety snapshot before-revert-2", [
        "@volume; vms/web snapshot name=a",
        "volumes/data set protect=yes; vms/web revert name=a",
        "vms/web revert name=a",
    ]),
    example("no-safety-snapshot", "no safety snapshot can be taken", [
        "@web; vms/web set owner=ann protect=yes; vms/web snapshot name=a",
        "users/ann set disk-max=65M; vms/web revert name=a",
        "vms/web revert name=a",
    ]),
    example("safety-snapshot", "web is protected, so the present data first goes into", [
        "@web; vms/web snapshot name=a",
        "vms/web set protect=yes; vms/web revert name=a",
        "vms/web revert name=a",
    ]),
    example("safety-snapshot-replaced", "removes the safety snapshot before-revert-2", [
        "@web; vms/web set protect=yes; vms/web snapshot name=a; vms/web revert name=a",
        "vms/web revert name=a",
        "vms/web revert name=before-revert-2",
    ]),
    example("revert-lacks-volume", "its part of the deleted volume data", [
        "@volume; vms/web snapshot name=a; vms/web detach volume=data; vms/web snapshot name=b; volumes/data delete",
        "vms/web revert name=a",
        "vms/web revert name=b",
    ]),
    example("revert-skips-volume", "neither reverts nor attaches the volume data", [
        "@volume; vms/web snapshot name=a",
        "vms/web detach volume=data; vms/web revert name=a",
        "vms/web revert name=a",
    ]),
    example("revert-skips-memory", "boots afresh", [
        "@web; ! agent web; vms/web snapshot name=a memory=yes",
        "vms/web stop; vms/web revert name=a",
        "vms/web revert name=a",
    ]),
    example("other-image", "with-image=yes reverts both", [
        "@container; ! serving db; vms/db snapshot name=a; vms/db set image=box2",
        "vms/db revert name=a",
        "vms/db revert name=a with-image=yes",
    ]),
    example("hostdev-unsaved", "is not in the snapshot", [
        "@stick; @web",
        "vms/web set hostdev=stick; vms/web snapshot",
        "vms/web snapshot",
    ]),
    example("copy-shares-services", "uses the VM db too", [
        "vms/new name=db; @web; vms/web snapshot name=a",
        "vms/web set after=db; vms/web clone snapshot=a",
        "vms/web clone snapshot=a",
    ]),
    example("copy-lacks-secrets", "has no secret=", [
        "@secret; vms/db snapshot name=a",
        "vms/db clone snapshot=a",
        "ann: vms/db clone snapshot=a",
    ]),
    example("copy-has-tpm", "gets the TPM of web", [
        "! image os disk",
        "vms/new name=web image=os tpm=yes; vms/web start; vms/web snapshot name=a; vms/web clone snapshot=a",
        "vms/new name=web image=os; vms/web start; vms/web snapshot name=a; vms/web clone snapshot=a",
    ]),
    example("volume-in-snapshots", "in the snapshot web/a", [
        "@volume; vms/web snapshot name=a; vms/web detach volume=data",
        "volumes/data delete",
        "vms/web remove-snapshot name=a; volumes/data delete",
    ]),
    example("detach-unchecked", "nothing checks that volume data is unmounted", [
        "@volume",
        "vms/web detach volume=data",
        "! agent web; vms/web detach volume=data",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_and_volumes_have_their_losses() {
    check_all(SNAPSHOTS).await;
}

#[rustfmt::skip]
const PLANS: &[Example] = &[
    example("left-unsaved", "no plan saves web any longer", [
        "@saved",
        "backups/nightly set tag=other",
        "backups/nightly set tag=prod,other",
    ]),
    example("left-unsaved", "no plan saves web any longer", [
        "@saved",
        "backups/nightly delete",
        "backups/new name=all dir=/all; backups/nightly delete",
    ]),
    example("retention-shortened", "has kept every backup so far", [
        "@plan",
        "! backup; backups/nightly set keep-monthly=6",
        "backups/nightly set keep-monthly=6",
    ]),
    example("retention-shortened", "lowers keep-daily=", [
        "@saved; backups/nightly set keep-daily=7",
        "backups/nightly set keep-daily=3",
        "backups/nightly set keep-monthly=6",
    ]),
    example("run-prunes", "backup create VM --plan nightly", [
        "@saved; backups/nightly set keep-daily=7",
        "backups/nightly run",
        "backups/nightly set keep-last=3; backups/nightly run",
    ]),
    example("plan-moved", "stay in /backups on node alpha", [
        "@plan",
        "! backup; backups/nightly set dir=/other",
        "backups/nightly set dir=/other",
    ]),
    example("offsite-password", "without the value of secret 'pw'", [
        "! secret pw root; @plan",
        "backups/nightly set offsite=/far password=pw",
        "backups/nightly set password=pw",
    ]),
    example("old-name-recreated", "was renamed to shop", [
        "vms/new name=web; vms/web set name=shop",
        "apply vm name=web image=tiny",
        "vms/shop delete; apply vm name=web image=tiny",
    ]),
    example("vm-reset", "vm web loses ha=restart", [
        "vms/new name=web ha=restart",
        "apply vm name=web image=tiny",
        "vms/web set ha=stay",
    ]),
    example("plan-reset", "plan nightly loses verify-every=", [
        "@plan",
        "apply plan name=nightly dir=/backups every=daily",
        "apply plan name=nightly dir=/backups every=daily verify-every=daily",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn plans_and_spec_files_have_their_losses() {
    check_all(PLANS).await;
}

#[rustfmt::skip]
const CLUSTER: &[Example] = &[
    example("disks-forgotten", "on node beta: those of web", [
        "@on-beta; ! join gamma learner; ! lose beta; ! lose gamma",
        "nodes/beta forget",
        "nodes/gamma forget",
    ]),
    example("backups-leave", "on node beta, and leave with it", [
        "! join beta learner; @plan; backups/nightly set node=beta; ! backup",
        "nodes/beta leave",
        "nodes/beta drain",
    ]),
    example("job-results-leave", "save them first, as with 'blixard job results 1 DIR'", [
        "jobs/new cmd=true in=none; ! exit 0; ! join beta voter; ! join gamma voter",
        "nodes/alpha leave",
        "nodes/beta leave",
    ]),
    example("key-left-on-node", "cluster key rotate", [
        "! secret pw ann; ! join beta learner",
        "! key beta; ! lose beta; nodes/beta forget",
        "! lose beta; nodes/beta forget",
    ]),
    example("second-voter", "with a second voter", [
        "",
        "nodes/new role=voter",
        "nodes/new role=learner",
    ]),
    example("ports-move", "the published port 8080:80 of web", [
        "@on-beta",
        "vms/web set publish=8080:80; vms/web migrate",
        "vms/web migrate",
    ]),
    example("ports-move", "the published port 8080:80 of web", [
        "@on-beta; vms/web set publish=8080:80",
        "nodes/beta drain",
        "nodes/alpha drain",
    ]),
    example("history-erased", "deletes the whole history", [
        "",
        "/ set history-keep=0",
        "/ set history-keep=3650d",
    ]),
    example("pool-opened", "every operator can put VMs", [
        "ipam/default set users=ann",
        "ipam/default set users=",
        "ipam/default set users=none",
    ]),
    example("isolated-with-nat", "through NAT", [
        "",
        "ipam/default set isolate-host=yes",
        "ipam/default set isolate-host=yes nat=no",
    ]),
    example("pool-host-local", "has no overlay", [
        "! join beta learner",
        "ipam/new name=small network=10.9.0.0/28",
        "ipam/new name=large network=10.9.0.0/24",
    ]),
    example("tofu-state-cleared", "creates every resource again", [
        "tofu/new name=prod",
        "! tofu-state prod; tofu/prod clear",
        "tofu/prod clear",
    ]),
    example("image-readable", "every operator can boot 'legacy'", [
        "",
        "images/new name=legacy",
        "users/ann disable; images/new name=legacy",
    ]),
    example("image-readable", "every operator can boot 'golden'", [
        "@web; vms/web snapshot name=a",
        "images/new name=golden from=web/a",
        "images/new name=golden from=web/a users=none",
    ]),
    example("image-opened", "is open to every operator", [
        "@images; images/box set users=ann",
        "images/box set users=",
        "images/box set users=none",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn nodes_pools_and_images_have_their_losses() {
    check_all(CLUSTER).await;
}

#[rustfmt::skip]
const HOOKS_AND_JOBS: &[Example] = &[
    example("test-misleads", "sends this test, but it gets no events", [
        "@hook",
        "users/ann disable; hooks/alarm test",
        "hooks/alarm test",
    ]),
    example("alarms-missed", "add plan.backup-overdue,plan.verify-failed", [
        "@hook",
        "hooks/alarm set events=plan.backup-failed,node.lost",
        "hooks/alarm set events=plan.*,node.lost",
    ]),
    example("job-without-node", "there is no node 'beta'", [
        "",
        "jobs/new cmd=true node=beta",
        "jobs/new cmd=true node=alpha",
    ]),
    example("password-in-command", "seems to hold a password", [
        "",
        "jobs/new cmd='serve --password=hunter2'",
        "jobs/new cmd='serve --password=$PW'",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn hooks_and_jobs_have_their_losses() {
    check_all(HOOKS_AND_JOBS).await;
}

#[rustfmt::skip]
const USERS: &[Example] = &[
    example("user-inherits", "inherits 1 VM", [
        "ann: vms/new name=web; users/ann delete",
        "users/new name=ann",
        "users/new name=bob",
    ]),
    example("secrets-lost", "deletes the secret pw of user 'ann'", [
        "@secret",
        "users/ann delete",
        "vms/db set secret=; users/ann delete",
    ]),
    example("secrets-lost", "may no longer use the secret pw", [
        "@secret",
        "users/ann set within=vms/db",
        "users/ann disable",
    ]),
    example("hooks-deleted", "deletes the hook alarm", [
        "@hook",
        "users/ann delete",
        "hooks/alarm set owner=root; users/ann delete",
    ]),
    example("schedules-stop", "the recurring job 1 of user 'ann'", [
        "ann: jobs/new cmd=true every=1h",
        "users/ann disable",
        "jobs/1 cancel; users/ann disable",
    ]),
    example("confinement-lifted", "lifts within= of user 'vic'", [
        "vms/new name=web; users/vic set within=vms/web",
        "users/vic set within=",
        "users/vic delete",
    ]),
    example("confinement-lifted", "lifts within= of user 'vic'", [
        "vms/new name=web; users/vic set within=vms/web",
        "apply user name=vic role=viewer uid=1002",
        "apply user name=vic role=operator uid=1002 within=vms/web",
    ]),
    example("tokens-remain", "blixard user disable ann", [
        "! token ann",
        "users/ann revoke cert=all",
        "! wait 2h; users/ann revoke cert=all",
    ]),
    example("role-from-provider", "sets the role again", [
        "@sign-on",
        "users/ann set role=viewer",
        "users/vic set role=operator",
    ]),
    example("sign-on-remains", "can log in again as a new user", [
        "@sign-on",
        "users/ann delete",
        "users/vic delete",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn users_have_their_losses() {
    check_all(USERS).await;
}
