//! The steps of a walk. Their commands use the functions in `tests/transcripts/cluster/walk.bash`.

use super::model::{Devices, Model, Origin, Power, Volume};

pub struct Step {
    /// `vms VERB` and `volumes VERB` stand for a verb of that ctl file. A `guest` step needs a running guest.
    pub name: &'static str,
    command: &'static str,
    /// Returns false if the step must be refused. Its changes to the model are then dropped.
    effect: fn(&mut Model) -> bool,
    /// Whether it has something to work on. Only then does it count as tried.
    pub is_telling: fn(&Model) -> bool,
}

const fn step(name: &'static str, command: &'static str, effect: fn(&mut Model) -> bool) -> Step {
    Step { name, command, effect, is_telling: |_| true }
}

impl Step {
    const fn when(self, is_telling: fn(&Model) -> bool) -> Step {
        Step { is_telling, ..self }
    }

    pub fn is_possible(&self, power: Power) -> bool {
        match self.name.split(' ').next() {
            Some("guest") => power == Power::Running,
            Some("qemu") => matches!(power, Power::Running | Power::Paused),
            _ => true,
        }
    }

    /// None if the step must be refused.
    pub fn after(&self, model: &Model) -> Option<Model> {
        let mut next = model.clone();
        (self.effect)(&mut next).then_some(next)
    }

    pub fn command(&self, model: &Model) -> String {
        let other_storage = |is_shared| if is_shared { "local" } else { "shared" };
        self.command
            .replace("NUMBER", &(10_000 + model.step).to_string())
            .replace("BLOCK", &model.block().to_string())
            .replace("LETTER", &char::from(model.letter()).to_string())
            .replace("UNDOABLE", if model.can_undo_recovery() { "yes" } else { "no" })
            .replace("COLD", model.cold())
            .replace("OLDEST", model.snapshots.first().map_or("none", |snapshot| snapshot.name))
            .replace("NEWEST", model.snapshots.last().map_or("none", |snapshot| snapshot.name))
            .replace("ROOT-STORAGE", other_storage(model.is_root_shared))
            .replace("VOLUME-STORAGE", other_storage(model.volume.is_shared))
    }
}

pub const STEPS: &[Step] = &[
    step("vms start", "blixard start g", Model::start),
    step("vms stop", "blixard stop g", |vm| !vm.is_active() || vm.enter(Power::Stopped)),
    step("vms kill", "blixard kill g", |vm| vm.enter(Power::Stopped)),
    step("vms restart", "blixard restart g", |vm| vm.is_active() && vm.enter(Power::Stopped) && vm.start()),
    step("vms update", "update_and_roll_back", |vm| match vm.power {
        Power::Running => vm.begin_process(Origin::Boot),
        power => power == Power::Stopped,
    }),
    step("vms rollback", "fail_update_and_go_back", |vm| vm.power == Power::Running && vm.begin_process(Origin::Boot)),
    step("vms pause", "blixard pause g", |vm| vm.is_active() && vm.enter(Power::Paused)),
    step("vms suspend", "blixard suspend g", |vm| {
        matches!(vm.power, Power::Running | Power::Suspended) && vm.enter(Power::Suspended)
    }),
    step("vms resume", "blixard resume g", |vm| vm.power != Power::Stopped && vm.start()),
    step("vms delete", "delete_and_launch", |vm| {
        let was_active = vm.is_active();
        *vm = Model { step: vm.step, processes: vm.processes + 1, volume: vm.volume, ..Model::launched() };
        !was_active
    }),
    step("vms delete force", "call g 'delete force=yes' && launch_again", |vm| {
        *vm = Model { step: vm.step, processes: vm.processes + 1, volume: vm.volume, ..Model::launched() };
        true
    }),
    step("vms set limits", "blixard set g iops=NUMBER", |_| true),
    step("vms set defaults", "blixard set g tpm=no display=none nic-model=virtio", |_| true),
    step("vms set lists", "blixard set g egress+=10.9.9.9 && blixard set g egress-=10.9.9.9", |_| true),
    step("vms unset", "blixard unset g iops nic-model", |_| true),
    step("vms address", "blixard vm address g", |vm| {
        vm.snapshots.iter_mut().for_each(|snapshot| snapshot.is_readdressed = true);
        vm.power == Power::Stopped
    }),
    step("vms snapshot", "blixard snapshot create g cold", |vm| vm.take("cold"))
        .when(|vm| vm.snapshot("cold").is_none()),
    step("vms snapshot memory", "blixard snapshot create g warm --memory", |vm| vm.is_running() && vm.take("warm"))
        .when(|vm| vm.snapshot("warm").is_none()),
    step("vms revert", "blixard snapshot revert g COLD", |vm| vm.revert(vm.cold()))
        .when(|vm| vm.snapshot(vm.cold()).is_some()),
    step("vms revert memory", "blixard snapshot revert g warm", |vm| vm.revert("warm")).when(Model::fits_memory),
    step("vms remove-snapshot oldest", "blixard snapshot rm g OLDEST", |vm| vm.remove(0))
        .when(|vm| vm.snapshots.len() > 1),
    step("vms remove-snapshot newest", "blixard snapshot rm g NEWEST", |vm| {
        vm.remove(vm.snapshots.len().saturating_sub(1))
    })
    .when(|vm| !vm.snapshots.is_empty()),
    step("vms clone", "blixard clone g next && continue_with_next", |vm| {
        vm.snapshots.clear();
        vm.enter(Power::Stopped)
    }),
    step("vms fork", "blixard fork g/warm name=next && continue_with_next", Model::fork).when(Model::can_fork),
    step("vms migrate", "blixard migrate g", |vm| {
        !vm.is_active() || vm.is_running() && vm.begin_process(Origin::Migration)
    }),
    step("vms migrate-cancel", "cancel_migration", |_| true),
    step("vms move", "blixard vm move g storage=ROOT-STORAGE", |vm| {
        vm.is_root_shared ^= true;
        vm.snapshots.is_empty() && vm.power != Power::Suspended
    })
    .when(|vm| vm.snapshots.is_empty()),
    step("vms move volume", "blixard vm move g storage=VOLUME-STORAGE volume=$volume", |vm| {
        vm.volume.is_shared ^= true;
        vm.devices.has_volume && !vm.is_volume_in_snapshot() && vm.power != Power::Suspended
    })
    .when(|vm| vm.devices.has_volume && !vm.is_volume_in_snapshot()),
    // One write, because a container that awaits a share would never become ready.
    step("vms await-share", "printf '%s-share path=/app\\n' await forget | blixard write vms/g/ctl", |_| true),
    step("vms forget-share", "blixard vm forget-share g /app", |_| true),
    step("vms blank-disk", "blixard write vms/g/ctl blank-disk", |_| false),
    step("vms attach", "blixard vm attach g volume=$volume serial=data", |vm| {
        vm.change_devices(Devices { has_volume: true, ..vm.devices })
    })
    .when(|vm| !vm.devices.has_volume),
    step("vms detach", "blixard vm detach g volume=$volume", |vm| {
        vm.change_devices(Devices { has_volume: false, ..vm.devices })
    })
    .when(|vm| vm.devices.has_volume),
    step("vms add-nic", "blixard vm add-nic g name=back pool=back", |vm| {
        vm.change_devices(Devices { has_card: true, ..vm.devices })
    })
    .when(|vm| !vm.devices.has_card),
    step("vms remove-nic", "blixard vm remove-nic g name=back", |vm| {
        vm.devices.has_card && vm.change_devices(Devices { has_card: false, ..vm.devices })
    })
    .when(|vm| vm.devices.has_card),
    step("vms set-nic", "blixard vm set-nic g name=$first_card bandwidth=NUMBERK", |_| true),
    step("vms eject", "blixard vm eject g", |vm| vm.change_devices(Devices { has_medium: false, ..vm.devices }))
        .when(|vm| vm.devices.has_medium),
    step("vms insert", "blixard vm insert g image=disc", |vm| {
        (vm.has_drive || !vm.is_active()) && vm.change_devices(Devices { has_medium: true, ..vm.devices })
    })
    .when(|vm| !vm.devices.has_medium && vm.has_drive),
    step("volumes set", "blixard volume set $volume size=+1M", |vm| {
        vm.volume.mebibytes += 1;
        true
    })
    .when(|vm| vm.devices.has_volume),
    step("volumes search", "blixard volume search $volume", |_| true),
    step("volumes delete", "blixard volume delete $volume && create_volume", |vm| {
        vm.volume = Volume { mebibytes: 1, ..Volume::default() };
        vm.snapshots.iter_mut().for_each(|snapshot| snapshot.volume = None);
        !vm.devices.has_volume
    })
    .when(|vm| !vm.devices.has_volume),
    step("users disable", "disable_and_enable", |_| true),
    step("users revoke", "revoke_and_issue", |_| true),
    step("guest write", "fill BLOCK LETTER", |vm| vm.write(vm.letter())),
    step("guest discard", "discard BLOCK", |vm| vm.write(0)),
    step("guest reboot", "reboot_from_inside", |vm| {
        vm.token = None;
        true
    }),
    step("guest share", "use_share NUMBER", |_| true),
    step("guest gateway", "use_gateway NUMBER", |_| true),
    step("guest name", "use_name NUMBER", |_| true),
    step("guest sleep", "fall_asleep && wake_up", |vm| vm.begin_process(Origin::Resume)),
    step("guest sleep through faults", "fall_asleep && restart_daemon && blixard migrate g && wake_up", |vm| {
        vm.begin_process(Origin::Resume)
    }),
    step("guest sleep and stop", "fall_asleep && call g stop", |vm| vm.enter(Power::Stopped)),
    step("guest sleep and restart", "fall_asleep && call g restart", |vm| vm.begin_process(Origin::Boot)),
    step("guest sleep and pause", "fall_asleep && call g pause", |vm| {
        vm.begin_process(Origin::Resume) && vm.enter(Power::Paused)
    }),
    step("guest sleep and resize", "fall_asleep && call g 'set cpus=2' && wake_up && call g 'set cpus=1'", |vm| {
        vm.begin_process(Origin::Resume)
    }),
    step("guest sleep until needed", "fall_asleep && start_dependent", |vm| vm.begin_process(Origin::Resume)),
    step("guest snapshot", "tell_self 'snapshot name=warm memory=yes'", |vm| vm.take("warm"))
        .when(|vm| vm.snapshot("warm").is_none()),
    step("guest fork", "fork_from_inside", |vm| vm.can_fork_itself()).when(Model::can_fork_itself),
    step("guest stop", "stop_from_inside", |vm| vm.enter(Power::Stopped)),
    step("guest driver", "reload_driver", |_| true),
    step("guest power-off", "power_off_from_inside", |vm| vm.enter(Power::Stopped)),
    step("guest loses its host", "lose_host_and_recover", Model::recover).when(|vm| !vm.is_root_shared),
    step("vms undo-recovery", "recover_and_undo UNDOABLE", |vm| {
        vm.can_undo_recovery() && vm.begin_process(Origin::Boot)
    })
    .when(|vm| !vm.is_running() || vm.can_undo_recovery()),
    step("qemu killed", "crash_and_start", |vm| vm.enter(Power::Stopped) && vm.start()),
    step("daemon killed", "restart_daemon", |vm| {
        vm.origin = Origin::Adoption;
        true
    }),
];
