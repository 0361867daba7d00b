//! The table of risks. An object's `warning` has them in this order.

use super::row::{Check, Risk, risk};
use super::{
    cluster, hooks, hostdevs, plans, schedules, vm_backups, vm_failover, vm_network, vm_placement, vm_ports,
    vm_restore, vm_storage, volumes,
};
use blixard_engine_state::HaPolicy;
use blixard_engine_state::ObjectKind::{Hostdev, Image, Node, Plan, Pool, Secret, User, Vm, Volume};

#[rustfmt::skip]
pub static RISKS: &[Risk] = &[
    risk("even-voters", Check::Cluster(cluster::even_voters),
        "the cluster has an even number of voters"),
    risk("not-private", Check::Cluster(cluster::not_private),
        "the cluster has `private=no`"),
    risk("key-unexported", Check::Cluster(cluster::unexported_key),
        "a key that protects a secret or an OpenTofu state has never been exported"),
    risk("overlay-full", Check::Cluster(cluster::full_overlay),
        "an overlay pool has no address left for a new node"),
    risk("storage-partly-shared", Check::Cluster(cluster::partly_shared_storage),
        "only some of the nodes that run VMs have the shared directory"),
    risk("ceph-nearly-full", Check::Cluster(cluster::full_ceph_pool),
        "a Ceph pool is more than 85% full"),

    risk("paused-for-move", Check::Vm(vm_storage::paused_for_move),
        "the VM is paused while its disk switches to another storage"),
    risk("file-system-full", Check::Vm(vm_storage::full_file_systems),
        "a file system of the guest is nearly full"),
    risk("no-suitable-node", Check::Vm(vm_placement::unmet_constraint),
        "no node meets the VM's `node=`, `arch=` and `labels=`")
        .reading(&[Node], vm_placement::is_constrained),
    risk("hostdev-unreachable", Check::Vm(vm_placement::unreachable_hostdevs),
        "no node on which the VM can start has all its devices")
        .reading(&[Hostdev, Node], |vm| !vm.spec.hostdevs.is_empty()),
    risk("anti-affinity-broken", Check::Vm(vm_placement::shared_node),
        "another VM of its `anti-affinity=` group runs on the same node")
        .reading(&[Vm], |vm| vm.spec.constraints.anti_affinity.is_some()),
    risk("port-in-one-family", Check::Vm(vm_network::other_family),
        "a published port names the wildcard of an IP family in which the VM has no address"),
    risk("user-confined", Check::Vm(vm_network::confined_user),
        "a user in the VM's `users=` is confined to other VMs")
        .reading(&[User], |vm| !vm.spec.users.is_empty()),
    risk("volume-unmounted", Check::Vm(vm_storage::unmounted_volumes),
        "a `VOLUME` of the container's image has no `mount=`")
        .reading(&[Image], |vm| vm.boot.is_container()),
    risk(vm_storage::UNMOUNTED_DATA, Check::Vm(vm_storage::unmounted_data),
        "the container's service has written files outside its volumes, which an update would drop")
        .reading(&[Image], |vm| vm.boot.is_container()),
    risk("data-left-behind", Check::Vm(vm_storage::data_left_behind),
        "the container's last update has left such files with the old image"),
    risk("mount-detached", Check::Vm(vm_storage::detached_mount),
        "the volume of a `mount=` is not attached"),
    risk("kept-volume-unsaved", Check::Vm(vm_storage::unsaved_kept_volume),
        "a kept volume is attached, and still has `backup=no`")
        .reading(&[Volume], vm_storage::has_volumes),
    risk("disk-too-small", Check::Vm(vm_storage::small_disk),
        "the container's disk may be too small for its next image")
        .reading(&[Image], |vm| vm.boot.is_container()),
    risk("unknown-predecessor", Check::Vm(vm_placement::unknown_predecessor),
        "`after=` names no VM that the owner may use")
        .reading(&[Vm, User], |vm| !vm.spec.service.after.is_empty()),
    risk("pool-without-gateway", Check::Vm(vm_network::pool_without_gateway),
        "the VM's pool cannot serve its names in `egress=`")
        .reading(&[Pool], vm_network::needs_gateway),
    risk("egress-unreachable", Check::Vm(vm_network::unreachable_vm),
        "`egress=` names a VM that this one cannot reach")
        .reading(&[Vm, User, Pool], |vm| vm.spec.vm_rules().next().is_some()),
    risk("secret-unusable", Check::Vm(vm_network::unusable_secret),
        "no host of a secret is in the VM's `egress=`")
        .reading(&[Secret], |vm| !vm.spec.service.secrets.is_empty()),
    risk("other-resolver", Check::Vm(vm_network::other_resolver),
        "a VM with names in `egress=` uses another name server than its gateway")
        .reading(&[Pool], |vm| vm.spec.uses_gateway()),
    risk("name-unserved", Check::Vm(vm_network::unserved_name),
        "`http=`, `public=`, `host=` or `cors=` has no effect")
        .reading(&[Pool, Node], vm_network::wants_name),
    risk("cannot-sleep", Check::Vm(vm_placement::cannot_sleep),
        "something keeps a VM with `idle=` from sleeping")
        .reading(&[Node, Volume], |vm| vm.spec.serving.sleeps_after_ms().is_some()),
    // The other VMs take the room that it would need.
    risk("restore-blocked", Check::Vm(vm_restore::blocked),
        "`ha=restore` may be unable to act when the VM's node is lost")
        .reading(&[Plan, Volume, Node, Vm], |vm| vm.spec.ha == HaPolicy::Restore),
    risk("failover-impossible", Check::Vm(vm_failover::impossible),
        "`ha=` cannot act, for lack of a third voter or of another suitable node")
        .reading(&[Node, Hostdev], |vm| vm.spec.ha != HaPolicy::Stay),
    risk("no-longer-saved", Check::Vm(vm_backups::no_longer_saved),
        "a plan has saved the VM, and none saves it any longer")
        .reading(&[Plan], vm_backups::was_saved),
    risk("diskless-unsaved", Check::Vm(vm_backups::unsaved_volumes),
        "a plan selects a VM that has volumes and no first disk")
        .reading(&[Plan, Volume], |vm| vm.spec.is_diskless() && vm_storage::has_volumes(vm)),
    risk("snapshot-skipped", Check::Vm(vm_storage::skipped_snapshot),
        "the last snapshot of `snapshot-every=` was skipped or has failed"),
    risk("secret-missing", Check::Vm(vm_placement::missing_secret),
        "a secret of the VM is gone, or its owner may no longer use it")
        .reading(&[Secret, User], |vm| !vm.spec.service.secrets.is_empty()),
    risk("port-closed", Check::Vm(vm_ports::closed_port),
        "`allow=` closes the guest's port of a `publish=`"),
    risk("login-bypassed", Check::Vm(vm_ports::bypassed_login),
        "`publish=` opens the port of a private `http=` to everyone"),
    risk("source-forgeable", Check::Vm(vm_ports::forgeable_source),
        "`allow=` trusts some addresses of a pool with `anti-spoofing=no`")
        .reading(&[Pool], vm_ports::has_allowed_sources),
    risk("udp-cannot-wake", Check::Vm(vm_ports::sleeping_udp_service),
        "a VM with `idle=` publishes a UDP port"),
    risk("egress-cannot-wake", Check::Vm(vm_placement::sleeping_target),
        "`egress=` names a VM with `idle=`, and `after=` does not")
        .reading(&[Vm, User], |vm| vm.spec.vm_rules().next().is_some()),

    risk("volume-full", Check::Volume(volumes::full),
        "the volume's file system is nearly full"),

    risk("run-warned", Check::Plan(plans::run_warnings),
        "the plan's last run has reported warnings"),
    risk("plan-without-node", Check::Plan(plans::without_node),
        "the plan's node does not exist"),
    risk("plan-owner-powerless", Check::Plan(plans::powerless_owner),
        "the plan's owner is disabled, or no longer an admin"),
    risk("same-host", Check::Plan(plans::same_host),
        "the plan's directory would be lost together with disks that it saves"),
    risk("frequent-upkeep", Check::Plan(plans::frequent_upkeep),
        "a plan that runs very often has no `upkeep-every=`"),
    risk("unverified", Check::Plan(plans::unverified),
        "the plan has no `verify-every=`, and nobody has verified it for a month"),
    risk("plan-unscheduled", Check::Plan(plans::unscheduled),
        "the plan has no `every=`, and nobody has run it for over a week"),
    risk("plan-paused", Check::Plan(plans::paused),
        "the plan is paused"),

    risk("hook-blocked", Check::Hook(hooks::blocked),
        "the hook's owner is disabled or confined"),
    risk("hook-failing", Check::Hook(hooks::failing),
        "the hook's last delivery has failed"),
    risk("hook-without-secret", Check::Hook(hooks::unusable_secret),
        "the hook's secret is gone, or its owner may not use it"),
    risk("hook-paused", Check::Hook(hooks::paused),
        "the hook is paused, and has messages to send"),
    risk("hook-dead-messages", Check::Hook(hooks::dead_messages),
        "the hook has given up on messages"),

    risk("schedule-blocked", Check::Job(schedules::blocked),
        "a run without a timeout of its own has delayed the next by an hour, or by a whole period"),
    risk("schedule-failing", Check::Job(schedules::failing),
        "the schedule's last two runs have failed, or its only one"),

    risk("device-mismatch", Check::Hostdev(hostdevs::mismatch),
        "a node lacks the device that the hostdev selects, or has several"),
    risk("no-device", Check::Hostdev(hostdevs::without_device),
        "the hostdev has no device on any node"),
];
