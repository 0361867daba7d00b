//! The goals of each verb: what must become true before its caller is told `done`.
//!
//! They follow from what the verb asks for, and not from what it has changed. A verb that repeats another caller's
//! changes nothing, but must wait for the same work.

use super::{Call, Goal, NewFork, Note, VmGoal, stored_warnings};
use crate::hostdev::HostdevVerb;
use crate::recovery::{Outcome, RecoveryRequest};
use crate::vm::device::{DeviceVerb, Plug};
use crate::{
    ActualState, Command, DiskJob, NamedVolume, NodeId, NodeVerb, OperationId, OperationKind, PlanVerb, Reply,
    SpecChanges, State, Vm, VmId, VmVerb, VolumeVerb,
};
use blixard_text::Refusal;
use blixard_util::mutants::{Mutant, injected};

/// Adds the goals of a command that has just been accepted.
pub(super) fn add(call: &mut Call, state: &State, command: &Command, reply: &Reply, stores_warnings: bool) {
    if let Some(vm) = vm_to_configure(state, command) {
        call.expect(Goal::Vm(vm.id, VmGoal::DeviceSettings));
    }
    if let Command::Node { node, verb: NodeVerb::Drain | NodeVerb::Leave, .. } = command {
        warn_of_drain(call, state, *node);
    }
    match command {
        Command::Vm { vm, verb, conditions } => {
            // A deletion may be complete already.
            let Some(vm) = state.vms.get(*vm) else { return };
            VmGoals { call, state, vm, stores_warnings }.add_verb(verb);
            if let Reply::Created(id) = reply
                && let Some(copy) = state.vms.get(VmId(*id))
            {
                VmGoals { call, state, vm: copy, stores_warnings }.add_copy(verb, conditions.key.is_some());
            }
        }
        Command::Volume { volume, verb, .. } => match verb {
            VolumeVerb::Search => call.expect(Goal::Found(*volume)),
            // `vm_to_configure` has covered the settings of an attached volume.
            VolumeVerb::Set(_) | VolumeVerb::Delete => {}
        },
        Command::Node { node, verb, .. } => match verb {
            NodeVerb::Drain => call.expect(Goal::Drained(*node)),
            NodeVerb::Leave | NodeVerb::Remove => call.expect(Goal::NodeRemoved(*node)),
            NodeVerb::UndrainAndReturn => call.expect(Goal::VmsReturned(*node)),
            NodeVerb::Promote | NodeVerb::Demote | NodeVerb::Cordon | NodeVerb::Undrain | NodeVerb::Forget => {}
        },
        Command::Recover { node, request } => add_recoveries(call, state, *node, request),
        Command::Hostdev { name, verb: HostdevVerb::Set { .. } } if stores_warnings => {
            stored_warnings::holders_without_right(state, name).into_iter().for_each(|text| call.warn(text));
        }
        Command::Plan { name, verb: PlanVerb::Start(task) } => {
            if let Ok(plan) = state.plans.named(name) {
                call.expect(Goal::Run(plan.id, *task, state.seq()));
            }
        }
        // The caller of any other command waits only for its commit.
        Command::Init { .. } | Command::Votes { .. } | Command::SettingsSet { .. } => {}
        Command::HistoryPrune { .. } | Command::Declare(_) | Command::Call => {}
        Command::Risk { .. } => {}
        Command::VmNew { .. } | Command::VmReport { .. } | Command::OperationNew(_) => {}
        Command::Operation { .. } | Command::VmSession { .. } | Command::RecoveryReport { .. } => {}
        Command::Upload { .. } => {}
        Command::VolumeNew { .. } | Command::VolumeReport { .. } => {}
        Command::Storage { .. } | Command::Plan { .. } => {}
        Command::ImageRegister { .. } | Command::ImageForget { .. } | Command::ImageImport { .. } => {}
        Command::ImageSetSize { .. } | Command::ImageReport { .. } | Command::ImageCopy { .. } => {}
        Command::Catalogue { .. } | Command::ImageSetUsers { .. } | Command::ImagePrune { .. } => {}
        Command::PoolNew { .. } | Command::PoolDelete { .. } | Command::PoolSet { .. } | Command::Ingress(_) => {}
        Command::NodeUp { .. } | Command::NodeDown | Command::InviteNew { .. } => {}
        Command::NodeJoin { .. } | Command::NodeRaftNew { .. } | Command::NodeReach { .. } => {}
        Command::LeaseRenew { .. } | Command::LeaseExpire { .. } | Command::NodeSet { .. } => {}
        Command::NodeAdapters { .. } | Command::NodeHealth { .. } | Command::NodePlatform(_) => {}
        Command::NodeClock(_) | Command::NodeShuttingDown | Command::RaiseRules { .. } => {}
        Command::Hostdev { .. } | Command::HostDevices { .. } => {}
        Command::JobNew { .. } | Command::Job { .. } | Command::JobInput { .. } => {}
        Command::JobReport { .. } | Command::JobsDue | Command::Routes { .. } => {}
        Command::JobRuns { .. } | Command::Queue { .. } | Command::Adapter { .. } => {}
        Command::JobInputStore { .. } | Command::RecallJob(_) | Command::RecallMembers { .. } => {}
        Command::UserSet { .. } | Command::UserNew { .. } | Command::UserNewWithin { .. } => {}
        Command::UserSetWithin { .. } | Command::UserDelete { .. } | Command::CertificateRevoke { .. } => {}
        Command::UserChange { .. } | Command::Token { .. } | Command::External(_) => {}
        Command::User { .. } => {}
        Command::Secret { .. } | Command::ClusterKey { .. } | Command::HookNew { .. } => {}
        Command::Hook { .. } | Command::Tofu { .. } => {}
    }
}

fn add_recoveries(call: &mut Call, state: &State, node: NodeId, request: &RecoveryRequest) {
    for vm in state.stranded_on(node).into_iter().filter(|vm| request.selects(vm)) {
        if vm.operations.has(OperationKind::Recover) {
            VmGoals { call, state, vm, stores_warnings: false }.await_operation(OperationKind::Recover);
        } else if let Some(Outcome::Failed(reason)) = vm.recovery.record.as_ref().map(|record| &record.outcome) {
            let message = format!("{} cannot be recovered: {reason}", vm.display_name());
            // Only the first failure is the call's outcome.
            if call.failure.is_some() {
                call.warn(message.clone());
            }
            call.fail(Refusal::fault(message));
        }
    }
}

/// Says what a drain does with the VMs that it cannot migrate live because of a hostdev.
fn warn_of_drain(call: &mut Call, state: &State, node: NodeId) {
    let Some(node) = state.nodes.get(node) else { return };
    for (vm, target) in state.drained_hostdev_vms(node) {
        let outcome = match target {
            Ok(target) => format!("the drain stops it and starts it on {}", target.name),
            Err(reason) => format!("it stays on {}: {reason}", node.name),
        };
        call.warn(format!("{} has a hostdev and cannot migrate live, so {outcome}", vm.label()));
    }
}

/// The VM whose process must get the sizes, limits or media that the command names.
pub(super) fn vm_to_configure<'s>(state: &'s State, command: &Command) -> Option<&'s Vm> {
    let id = match command {
        Command::Vm { vm, verb: VmVerb::Device(DeviceVerb::Eject { .. } | DeviceVerb::Insert { .. }), .. } => *vm,
        Command::Vm { vm, verb: VmVerb::Set { changes, .. }, .. } => {
            let unsets_limit = changes.unsets("iops") || changes.unsets("bandwidth");
            if changes.iops.is_none() && changes.bandwidth.is_none() && !unsets_limit {
                return None;
            }
            *vm
        }
        Command::Volume { volume, verb: VolumeVerb::Set(_), .. } => state.volumes.get(*volume)?.vm?,
        _ => return None,
    };
    state.vms.get(id).map(AsRef::as_ref).filter(|vm| vm.power.is_active())
}

struct VmGoals<'a> {
    call: &'a mut Call,
    state: &'a State,
    /// After the verb.
    vm: &'a Vm,
    /// Otherwise the serving node derives them.
    stores_warnings: bool,
}

impl VmGoals<'_> {
    fn add_verb(&mut self, verb: &VmVerb) {
        let vm = self.vm;
        let generation = vm.power.generation;
        match verb {
            VmVerb::Start | VmVerb::Restart | VmVerb::Resume => {
                let has_yet_to_start = matches!(vm.power.actual, ActualState::Stopping | ActualState::Waiting);
                self.expect(VmGoal::Running { generation: generation + u64::from(has_yet_to_start) });
            }
            VmVerb::Stop { .. } | VmVerb::ShutDown { .. } | VmVerb::Kill => {
                let earlier_error = vm.power.error.as_deref().map(Into::into);
                self.expect(VmGoal::Stopped { generation, earlier_error });
            }
            VmVerb::Pause => self.expect(VmGoal::Paused),
            VmVerb::Suspend => {
                if vm.is_suspending() {
                    self.await_operation(OperationKind::Snapshot);
                }
                self.expect(VmGoal::Suspended { generation });
            }
            VmVerb::Delete | VmVerb::DeleteWithVolumes | VmVerb::ForceDelete { .. } => self.expect(VmGoal::Gone),
            VmVerb::Set { changes, .. } => self.add_set(changes),
            VmVerb::Snapshot { .. } | VmVerb::SnapshotMemory { .. } => {
                if let Some(snapshot) = vm.volume.snapshots.last() {
                    self.call.note(Note::Created(format!("vms/{}/snapshots/{}", vm.id, snapshot.name).into()));
                }
                self.store_warnings(|| stored_warnings::unsaved_hostdevs(vm));
                self.await_operation(OperationKind::Snapshot);
            }
            VmVerb::Revert { .. } => self.add_revert(),
            VmVerb::RemoveSnapshot { name } => self.add_removal(name),
            VmVerb::CloneCurrent { .. } => {
                if let Some(DiskJob::Take(snapshot)) = vm.operations.disk_job() {
                    self.await_operation(OperationKind::Snapshot);
                    self.expect(VmGoal::SnapshotReleased(snapshot));
                }
            }
            VmVerb::Migrate { .. } => {
                self.await_operation(OperationKind::Migrate);
                self.await_operation(OperationKind::MoveDisk);
                for volume in self.state.volumes.attached_to(vm).filter(|volume| volume.target().is_some()) {
                    self.expect(VmGoal::VolumeReady(volume.id));
                }
            }
            VmVerb::Move { .. } => self.await_operation(OperationKind::MoveStorage),
            VmVerb::Update { .. } => self.add_update(),
            VmVerb::Rollback => self.await_operation(OperationKind::Update),
            VmVerb::UndoRecovery { .. } => self.add_undo(),
            VmVerb::Device(verb) => self.add_device(verb),
            // The goals are those of the new VM.
            VmVerb::Clone { .. } | VmVerb::Fork { .. } => {}
            VmVerb::Address { .. }
            | VmVerb::Userdata { .. }
            | VmVerb::PlaceDisk
            | VmVerb::MigrateCancel
            | VmVerb::AwaitShare { .. }
            | VmVerb::ForgetShare { .. }
            | VmVerb::BlankDisk => {}
        }
    }

    fn add_copy(&mut self, verb: &VmVerb, has_key: bool) {
        let vm = self.vm;
        self.call.note(Note::Created(format!("vms/{}", vm.id).into()));
        self.await_operation(OperationKind::Clone);
        for volume in vm.devices.plugs.iter().filter_map(Plug::volume) {
            self.expect(VmGoal::VolumeReady(volume));
        }
        if self.state.rules().warns_of_images_of_clones() {
            self.store_warnings(|| stored_warnings::copy_with_other_image(vm, verb));
        }
        if matches!(verb, VmVerb::Fork { .. }) {
            self.expect(VmGoal::ForkReady);
            // A repetition with the key would name a fork that is gone.
            if !has_key {
                self.call.forks.push(NewFork { vm: vm.id, was_protected: vm.spec.is_protected() });
            }
        }
    }

    fn add_set(&mut self, changes: &SpecChanges) {
        let (state, vm) = (self.state, self.vm);
        if (changes.disk_bytes.is_some() || changes.added_disk_bytes.is_some())
            && let Some(bytes) = vm.disk_to_grow()
        {
            self.note_operation(OperationKind::GrowDisk);
            self.expect(VmGoal::Grown { bytes });
        }
        if changes.nics.is_some() || changes.edits_list("nic") {
            self.await_plugs(|plug| plug.nic().is_some());
        }
        if changes.hostdevs.is_some() || changes.edits_list("hostdev") {
            self.await_plugs(|plug| plug.hostdev().is_some());
        }
        for mount in changes.service.mounts.iter().flatten() {
            self.await_plugs(|plug| plug.volume().is_some() && plug.name() == mount.volume);
        }
        if changes.ssh_keys.is_some() || changes.edits_list("ssh-key") {
            self.expect(VmGoal::SshKeys);
        }
        self.store_warnings(|| stored_warnings::hostdevs_of_new_owner(state, vm, changes));
        self.store_warnings(|| stored_warnings::ambiguous_mounts(state, vm, changes));
        self.store_warnings(|| stored_warnings::needs_restart(state, vm));
    }

    fn add_revert(&mut self) {
        // The caller has been told of the safety snapshot, and must learn if the node cannot take it.
        if self.state.safety_snapshot(self.vm).is_some()
            && let Some(id) = self.vm.operations.get(OperationKind::Snapshot).and_then(|taking| taking.id)
        {
            self.expect(VmGoal::SafetySnapshot(id));
        }
        self.await_operation(OperationKind::Revert);
    }

    fn add_update(&mut self) {
        let (state, vm) = (self.state, self.vm);
        if vm.operations.has(OperationKind::Update) {
            self.store_warnings(|| stored_warnings::unchecked_update(vm));
            self.store_warnings(|| stored_warnings::update_with_settings(state, vm));
            self.await_operation(OperationKind::Update);
        } else {
            self.store_warnings(|| stored_warnings::failed_update(vm));
        }
    }

    fn add_undo(&mut self) {
        let (state, vm) = (self.state, self.vm);
        self.await_operation(OperationKind::UndoRecovery);
        if vm.changed_seq != state.seq() {
            let vm = vm.label();
            self.call.warn(format!("the recovery of {vm} is undone already; kept=VOLUME returns it to other disks"));
            return;
        }
        let is_new =
            |volume: &&NamedVolume| volume.kept.as_ref().is_some_and(|kept| kept.at_ms == state.now().millis());
        for kept in state.kept_volumes(vm).filter(is_new) {
            self.call.note(Note::Created(format!("volumes/{}", kept.name).into()));
        }
        let mut staying = Vec::new();
        if !vm.spec.is_diskless() && !vm.operations.has(OperationKind::UndoRecovery) {
            staying.push("its first disk".to_owned());
        }
        for volume in state.volumes.attached_to(vm) {
            if volume.written_seq != state.seq() {
                staying.push(format!("volume '{}'", volume.name));
            }
            self.expect(VmGoal::VolumeReady(volume.id));
        }
        if !staying.is_empty() {
            let disks = staying.join(" and ");
            self.call.warn(format!("{} has no kept copy of {disks}, so that data stays as it is", vm.label()));
        }
    }

    fn add_removal(&mut self, name: &str) {
        let Ok(snapshot) = self.vm.snapshot_named(name) else { return };
        if self.vm.operations.disk_job() == Some(DiskJob::Remove(snapshot.id)) {
            self.note_operation(OperationKind::RemoveSnapshot);
        }
        self.expect(VmGoal::SnapshotRemoved(snapshot.id));
        for volume in self.state.volumes.related_to(self.vm.id) {
            if volume.layer(self.vm.id, snapshot.id).is_some() {
                self.call.expect(Goal::Merged(volume.id, self.vm.id, snapshot.id));
            }
        }
    }

    fn add_device(&mut self, verb: &DeviceVerb) {
        match verb {
            DeviceVerb::Attach { volume, .. } | DeviceVerb::Detach { volume, .. } => {
                let Some(volume) = self.state.volumes.named(volume) else { return };
                self.await_plugs(|plug| plug.volume() == Some(volume.id));
                if matches!(verb, DeviceVerb::Attach { .. }) {
                    self.expect(VmGoal::VolumeReady(volume.id));
                    if self.state.rules().describes_kept_disks() {
                        self.store_warnings(|| volume.unsaved_warning());
                    }
                }
            }
            DeviceVerb::AddNic(spec) => self.await_plugs(|plug| plug.nic().is_some() && plug.name() == spec.name),
            DeviceVerb::RemoveNic { name } => self.await_plugs(|plug| plug.nic().is_some() && plug.name() == name),
            DeviceVerb::SetNic { .. } | DeviceVerb::Eject { .. } | DeviceVerb::Insert { .. } => {}
        }
    }

    fn await_plugs(&mut self, is_named: impl Fn(&Plug) -> bool) {
        for plug in self.vm.devices.plugs.iter().filter(|plug| plug.pending_change().is_some() && is_named(plug)) {
            self.note_operation(OperationKind::Devices);
            self.expect(VmGoal::Plugged(plug.clone()));
        }
    }

    fn await_operation(&mut self, kind: OperationKind) {
        let Some(mut id) = self.note_operation(kind) else { return };
        if injected(Mutant::OutcomesMixed) {
            let earlier = self.state.operations.iter().filter(|other| other.vm == self.vm.id && other.id < id);
            id = earlier.filter(|other| other.kind == kind).last().map_or(id, |other| other.id);
        }
        self.expect(VmGoal::Operation(id));
    }

    fn note_operation(&mut self, kind: OperationKind) -> Option<OperationId> {
        let id = self.vm.operations.get(kind)?.id?;
        self.call.note(Note::Operation(id));
        Some(id)
    }

    fn store_warnings<T: IntoIterator<Item = String>>(&mut self, texts: impl FnOnce() -> T) {
        if self.stores_warnings {
            texts().into_iter().for_each(|text| self.call.warn(text));
        }
    }

    fn expect(&mut self, goal: VmGoal) {
        self.call.expect(Goal::Vm(self.vm.id, goal));
    }
}
