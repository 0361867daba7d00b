//! The examples of the risks. Each has its rule, a part of its message, a setup, a trigger and a near miss.

use super::{Example, check_all, example};

pub(super) const ALL: &[&[Example]] = &[CLUSTER, VM_STORAGE, VM_PLACEMENT, VM_NETWORK, BACKUPS, HOOKS_AND_JOBS];

#[rustfmt::skip]
const CLUSTER: &[Example] = &[
    example("even-voters", "the death of either host stops all writes", [
        "",
        "! join beta voter",
        "! join beta learner",
    ]),
    example("not-private", "anyone who can connect", [
        "",
        "/ set private=no",
        "/ set private=yes",
    ]),
    example("key-unexported", "without the cluster key", [
        "",
        "! secret pw ann",
        "! secret pw ann; ! export",
    ]),
    example("overlay-full", "no node can join", [
        "ipam/new name=small network=10.9.0.0/29 overlay=yes; vms/new pool=small; vms/new pool=small; \
         vms/new pool=small",
        "vms/new pool=small",
        "vms/new pool=default",
    ]),
    example("storage-partly-shared", "cannot run on the node beta", [
        "! join beta learner",
        "! shared alpha",
        "! shared alpha; ! shared beta",
    ]),
    example("ceph-nearly-full", "over 85% of the storage ceph", [
        "! secret key root; storage/new name=ceph pool=vms monitors=ceph.invalid secret=key",
        "! ceph 86",
        "! ceph 85",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_has_its_risks() {
    check_all(CLUSTER).await;
}

#[rustfmt::skip]
const VM_STORAGE: &[Example] = &[
    example("paused-for-move", "paused while its disk switches", [
        "@web; ! shared alpha",
        "vms/web move storage=shared; ! switching web",
        "vms/web move storage=shared",
    ]),
    example("file-system-full", "grow its disk", [
        "@web",
        "! used web / 97",
        "! used web / 50",
    ]),
    example("volume-full", "raise size=", [
        "@container",
        "! used db /data 97",
        "! used db / 97",
    ]),
    example("volume-unmounted", "VOLUME /data has no mount", [
        "! image box volume; volumes/new name=data size=8M",
        "vms/new image=box",
        "vms/new image=box mount=data:/data",
    ]),
    example("data-unmounted", "'blixard keep db' moves them", [
        "@container; ! serving db",
        "! wrote db /srv/files",
        "! wrote db /data/files",
    ]),
    example("data-unmounted", "an update would drop", [
        "! image box volume; vms/new name=db image=box; vms/db start; ! serving db",
        "! wrote db /srv/files",
        "! wrote db /data",
    ]),
    example("data-left-behind", "'blixard rollback db' gets them back", [
        "@container; ! serving db",
        "! wrote db /srv/files; vms/db update image=box2; ! serving db",
        "vms/db update image=box2; ! serving db; ! wrote db /srv/files",
    ]),
    example("data-left-behind", "in snapshot before-update-1", [
        "@unmounted; volumes/new name=files size=8M; vms/db set mount+=files:/srv/files",
        "vms/db update image=box2; ! serving db",
        "vms/db restart; ! serving db; vms/db update image=box2; ! serving db",
    ]),
    example("mount-detached", "is not attached", [
        "@container; vms/db stop",
        "vms/db detach volume=data",
        "vms/db set mount=; vms/db detach volume=data",
    ]),
    example("kept-volume-unsaved", "no backup saves the kept volume", [
        "@on-beta; ! lose beta; nodes/beta recover host-off=yes; ! recovered web; ! return beta; \
         volumes/web-root-kept set backup=yes; vms/new name=old disk=8M volume=web-root-kept",
        "volumes/web-root-kept set backup=no",
        "volumes/web-root-kept set protect=no",
    ]),
    example("disk-too-small", "too small for 'huge'", [
        "@container; ! image huge huge",
        "vms/db set image=huge",
        "vms/db set image=box2",
    ]),
    example("snapshot-skipped", "was not taken", [
        "ann: vms/new name=web disk=64M snapshot-every=1h; vms/web start; ! wait 1h",
        "users/ann set disk-max=64M; ! snapshot-due web",
        "! snapshot-due web",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn the_disks_of_a_vm_have_their_risks() {
    check_all(VM_STORAGE).await;
}

#[rustfmt::skip]
const VM_PLACEMENT: &[Example] = &[
    example("no-suitable-node", "with labels=gpu", [
        "nodes/alpha set labels=gpu; vms/new labels=gpu",
        "nodes/alpha set labels=ssd",
        "nodes/alpha set labels=gpu,ssd",
    ]),
    example("hostdev-unreachable", "no node has every device", [
        "@stick; ! join beta learner; hostdevs/new name=far node=alpha usb=10c4:ea61; \
         hostdevs/far add node=beta usb=10c4:ea61; vms/new hostdev=stick,far",
        "hostdevs/far remove node=alpha",
        "hostdevs/far remove node=beta",
    ]),
    example("anti-affinity-broken", "anti-affinity=a runs on node 'alpha'", [
        "@web; vms/web set anti-affinity=a; vms/new name=db; vms/db start",
        "vms/db set anti-affinity=a",
        "vms/db set anti-affinity=b",
    ]),
    example("unknown-predecessor", "after=db names no VM", [
        "vms/new name=db; vms/new after=db",
        "vms/db delete",
        "vms/db start",
    ]),
    example("cannot-sleep", "it has no disk to keep its memory", [
        "",
        "vms/new idle=1m",
        "vms/new idle=1m disk=64M",
    ]),
    example("restore-blocked", "no backup plan on another node", [
        "! join beta learner; @web; @plan; backups/nightly set node=beta every=1m; vms/web set ha=restore max-loss=5m",
        "backups/nightly set node=alpha",
        "backups/nightly set every=2m",
    ]),
    example("failover-impossible", "a failover needs three voters", [
        "vms/new name=web ha=restart; vms/web start",
        "! join beta learner",
        "! join beta voter; ! join gamma voter",
    ]),
    example("failover-impossible", "no other node suits", [
        "! join beta voter; ! join gamma voter; vms/new name=web ha=restart; vms/web start",
        "vms/web set node=alpha",
        "nodes/beta cordon; nodes/gamma cordon",
    ]),
    example("secret-missing", "cannot get the secret 'pw'", [
        "@secret",
        "users/ann delete",
        "users/ann disable",
    ]),
    example("secret-missing", "its owner 'ann' may not use", [
        "@secret",
        "users/ann set role=viewer",
        "users/ann set role=admin",
    ]),
    example("device-mismatch", "no device matches", [
        "! stick",
        "hostdevs/new name=typo node=alpha usb=10c4:ea61",
        "@stick",
    ]),
    example("no-device", "it has no device", [
        "@stick",
        "hostdevs/stick remove node=alpha",
        "hostdevs/stick set users=vic",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn the_placement_of_a_vm_has_its_risks() {
    check_all(VM_PLACEMENT).await;
}

#[rustfmt::skip]
const VM_NETWORK: &[Example] = &[
    example("port-in-one-family", "only IPv4 clients", [
        "",
        "vms/new publish=[::]:8080:80",
        "vms/new publish=0.0.0.0:8080:80",
    ]),
    example("user-confined", "user 'vic' is confined to other VMs", [
        "vms/new name=web users=vic; vms/new name=db",
        "users/vic set within=vms/db",
        "users/vic set within=vms/web",
    ]),
    example("pool-without-gateway", "egress-names", [
        "vms/new egress=pypi.org",
        "ipam/default set egress-names=no",
        "ipam/default set isolate-pools=yes",
    ]),
    example("egress-unreachable", "does not pass the allow= of 'db'", [
        "vms/new name=db; vms/new egress=db.blixard:5432",
        "vms/db set allow=22",
        "vms/db set allow=5432",
    ]),
    example("secret-unusable", "no host of secret 'pw'", [
        "! secret pw root; secrets/pw set hosts=pypi.org; vms/new egress=pypi.org secret=PW:pw",
        "secrets/pw set hosts=example.org",
        "secrets/pw set hosts=example.org,pypi.org",
    ]),
    example("other-resolver", "resolve any name", [
        "",
        "vms/new egress=pypi.org egress=192.0.2.1:53/udp",
        "vms/new egress=192.0.2.1:53/udp",
    ]),
    example("name-unserved", "need http=PORT", [
        "",
        "vms/new public=yes",
        "vms/new public=no",
    ]),
    example("port-closed", "add allow+=80", [
        "vms/new name=web publish=8080:80",
        "vms/web set allow=8080",
        "vms/web set allow=70-90",
    ]),
    example("login-bypassed", "opens port 80 to everyone", [
        "vms/new name=web http=80",
        "vms/web set publish=8081:80",
        "vms/web set publish=8081:80 public=yes",
    ]),
    example("source-forgeable", "anti-spoofing=no", [
        "vms/new allow=22@10.42.0.7; ipam/new name=lab network=10.9.0.0/24",
        "ipam/default set anti-spoofing=no",
        "ipam/lab set anti-spoofing=no",
    ]),
    example("udp-cannot-wake", "UDP wakes no VM", [
        "vms/new name=web disk=64M idle=1m",
        "vms/web set publish=5353:53/udp",
        "vms/web set publish=5353:53",
    ]),
    example("egress-cannot-wake", "add after+=db", [
        "vms/new name=db disk=64M; vms/new name=app egress=db.blixard:5432",
        "vms/db set idle=1m",
        "vms/db set idle=1m; vms/app set after=db",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn the_network_of_a_vm_has_its_risks() {
    check_all(VM_NETWORK).await;
}

#[rustfmt::skip]
const BACKUPS: &[Example] = &[
    example("no-longer-saved", "none saves it any longer", [
        "@saved",
        "vms/web set tags=",
        "vms/web set tags+=more",
    ]),
    example("no-longer-saved", "none saves it any longer", [
        "@saved",
        "backups/nightly set tag=other; ! backup",
        "vms/web set tags=; ! backup; backups/nightly set vms=web",
    ]),
    example("no-longer-saved", "none saves it any longer", [
        "@saved",
        "backups/nightly delete",
        "backups/new name=all dir=/all; backups/nightly delete",
    ]),
    example("diskless-unsaved", "it has no first disk", [
        "volumes/new name=data size=8M; vms/new volume=data",
        "@plan",
        "@plan; volumes/data set backup=no",
    ]),
    example("run-warned", "slow", [
        "@plan",
        "! backup slow",
        "! backup",
    ]),
    example("plan-without-node", "its node 'beta' was not found", [
        "! join beta learner; @plan; backups/nightly set node=beta",
        "nodes/beta remove",
        "nodes/beta drain",
    ]),
    example("plan-owner-powerless", "its owner 'ann'", [
        "users/ann set role=admin; ann: backups/new name=nightly dir=/backups",
        "users/ann disable",
        "users/vic disable",
    ]),
    example("same-host", "same host as the disks of web", [
        "@on-beta; @plan",
        "backups/nightly set node=beta",
        "backups/nightly set node=alpha",
    ]),
    example("frequent-upkeep", "set upkeep-every=1h", [
        "@plan",
        "backups/nightly set every=1m",
        "backups/nightly set every=1m upkeep-every=1h",
    ]),
    example("unverified", "damaged chunks would go unnoticed", [
        "@plan; ! verify; backups/nightly set verify-every=",
        "! wait 40d",
        "! wait 20d",
    ]),
    example("plan-unscheduled", "it has no every=", [
        "@plan",
        "backups/nightly set every=",
        "backups/nightly set every=; ! backup",
    ]),
    example("plan-paused", "it is paused", [
        "@plan",
        "backups/nightly pause",
        "backups/nightly pause; backups/nightly resume",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn backups_have_their_risks() {
    check_all(BACKUPS).await;
}

#[rustfmt::skip]
const HOOKS_AND_JOBS: &[Example] = &[
    example("hook-blocked", "its owner 'ann' is disabled", [
        "@hook",
        "users/ann disable",
        "users/ann disable; hooks/alarm set owner=root",
    ]),
    example("hook-failing", "has never delivered", [
        "@hook; hooks/alarm test",
        "! delivery failed",
        "! delivery failed; ! delivery done",
    ]),
    example("hook-without-secret", "it sends nothing", [
        "@hook; ! secret pw ann; ! secret other ann; ann: hooks/alarm set secret=pw",
        "secrets/pw delete",
        "secrets/other delete",
    ]),
    example("hook-paused", "messages wait", [
        "@hook; hooks/alarm pause",
        "@web",
        "hooks/alarm resume; @web",
    ]),
    example("hook-dead-messages", "has given up", [
        "@hook; hooks/alarm test",
        "! delivery dead",
        "! delivery failed",
    ]),
    example("schedule-blocked", "job 2 has not ended", [
        "jobs/new cmd=true every=1d; ! wait 1d; ! run; ! wait 1d; ! run",
        "! wait 1h",
        "! wait 30m",
    ]),
    example("schedule-failing", "its last 2 runs have failed", [
        "jobs/new cmd=true every=1h; ! wait 1h; ! run; ! exit 0; ! wait 1h; ! run; ! exit 1; ! wait 1h; ! run",
        "! exit 1; ! wait 2d; ! run",
        "! exit 0",
    ]),
];

#[tokio::test(flavor = "multi_thread")]
async fn hooks_and_schedules_have_their_risks() {
    check_all(HOOKS_AND_JOBS).await;
}
