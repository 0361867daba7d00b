//! The rules number: which commands, attributes and decisions the cluster may use.
//!
//! Each node announces the highest number that it supports as its entry format. The entry that makes the last node
//! support a higher number raises the cluster's, and it never falls. A command names the number that it needs
//! (`Command::since`). That number also selects the encoding from which an idempotency key's hash is computed, so it
//! never changes for a released command.
//!
//! A decision that changes between releases has a predicate of [`Rules`]. The only purpose of the predicates up to
//! [`RULES_SERVED_MIN`] is to replay stored logs to the decisions that were made when they were written. Without them,
//! a replay would silently lead to another state, such as a VM with another MAC address. No node serves under those
//! rules, so code above the state machine needs no such predicate, and they are private to this crate.

/// The rules of the first release, and the last ones with positional encodings.
pub const RULES_POSITIONAL: u8 = 16;
/// Named encodings, disk images, cloud-init, published ports and pool services.
pub const RULES_DISK_IMAGES: u8 = 17;
/// Job input in the content store, parking of jobs that no node suits, and unbounded leases.
pub const RULES_STORED_INPUT: u8 = 18;
/// Privacy, secrets, quotas, pool isolation and VM firewalls.
pub const RULES_SHARING: u8 = 19;
/// Health checks, node health, webhooks and tokens.
pub const RULES_MONITORING: u8 = 20;
/// The history database, eviction of ended jobs, and OpenTofu states.
pub const RULES_HISTORY: u8 = 21;
/// Snapshots and clones of VMs, and pools that span the cluster or use a host's bridge.
pub const RULES_SNAPSHOTS: u8 = 22;
/// Live migration, CPU models and shared storage.
pub const RULES_MIGRATION: u8 = 23;
/// Volumes that can be missing, numbered operations, stored devices, `protect=`, shared VMs and spec files.
pub const RULES_VOLUMES: u8 = 24;
/// `volume=`, `expire-volumes=`, `hardware=2`, reports of clocks, more schedules and retention rules for plans, and
/// protection, operations, shared layers and lasting identities for named volumes.
pub const RULES_VOLUME_LIFECYCLE: u8 = 25;
/// Calls, `stop wake=yes`, `delete force=yes`, changes for the next boot of a sleeping VM, `file=`, updates of images,
/// trial restores, and reports of guests' file systems.
pub const RULES_CALLS: u8 = 26;
/// Arrays with input or `running-max=`, `retry dependents=yes`, the output of a job's earlier attempts, the kinds of
/// VMs' conditions and of nodes' disk problems, `update`, the images of restored containers, VMs in `egress=`, uploads,
/// owners and `:rw` for `file=`, the values of removed items, `acme-email=`, rounds of saves, `upkeep-every=`, the last
/// save before a host's shutdown, `undo-recovery`, services that wait for shares, unique UUIDs, and AMD's CPU features.
pub const RULES_SWEEPS: u8 = 27;
/// Accepted risks, exports of the cluster key, safety snapshots, changes of a hook's owner, failed writes of volumes,
/// the processes that a job has lost, the safe keeping of a sweep's results, rollbacks of a container's settings,
/// awaited shares, and `builder-image=`.
pub const RULES_RISKS: u8 = 28;
/// The end of an upgrade without some nodes, jobs that fail at a limit, `input-id=`, the default timeout of schedules,
/// and routes that see defaults.
pub const RULES_SAFE_DEFAULTS: u8 = 29;

/// The oldest rules under which a node serves: those of the last release, which can run beside this one. Older data is
/// replayed and raised first.
pub const RULES_SERVED_MIN: u8 = RULES_RISKS;

/// The rules in force.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules(u8);

impl Rules {
    pub const FIRST: Rules = Rules(RULES_POSITIONAL);

    pub const fn new(number: u8) -> Rules {
        Rules(number)
    }

    /// For formats and for display. A decision uses a predicate instead.
    pub fn number(self) -> u8 {
        self.0
    }

    /// Members keep the history database, and backups include it. Readers of stored data need this predicate too.
    pub fn has_archive(self) -> bool {
        self.0 >= RULES_HISTORY
    }

    /// The conditions of routes see a job's defaults. The log can hold the limit that an attempt has reached, the
    /// defaults that a node has filled in, and `input-id=`.
    pub fn has_safe_job_defaults(self) -> bool {
        self.0 >= RULES_SAFE_DEFAULTS
    }
}

/// Defines one predicate per decision, which is true from its rules number on.
macro_rules! decisions {
    ($($since:ident { $($(#[$doc:meta])+ $name:ident,)+ })+) => {
        impl Rules {
            $($(
                $(#[$doc])+
                pub(crate) fn $name(self) -> bool {
                    self.0 >= $since
                }
            )+)+
        }
    };
}

decisions! {
    RULES_DISK_IMAGES {
        /// Placement leaves 1/128 of a node's memory for the host's page tables.
        counts_mapping_overhead,
    }
    RULES_STORED_INPUT {
        /// Job input that does not fit into the log goes to the content store.
        stores_job_input,
        /// A job that no node suits is parked, instead of being tested at every scan.
        parks_unsuited_jobs,
        /// One of at most two voters may hold an unbounded lease.
        allows_unbounded_leases,
    }
    RULES_SHARING {
        /// The directory `secrets` exists.
        has_secrets,
        /// A new cluster is private, and restricts low ports.
        starts_private,
    }
    RULES_MONITORING {
        /// The directory `hooks` exists.
        has_hooks,
        /// Nodes report their problems.
        has_node_health,
    }
    RULES_HISTORY {
        /// Ended jobs beyond `resident-jobs=` move from memory to the archive.
        evicts_ended_jobs,
        /// The directory `tofu` exists.
        has_workspaces,
    }
    RULES_SNAPSHOTS {
        /// The pools of a new cluster span its nodes.
        starts_with_overlay_pools,
        /// An event marks that all states of a workspace have the new cluster key.
        announces_rewrapped_states,
    }
    RULES_VOLUMES {
        /// A disk is known to be blank, present or missing, and the nodes search for a missing one.
        tracks_disk_contents,
        /// Operations have numbers and records, and each change of a VM updates its operations and devices.
        tracks_operations,
        /// The directories `volumes`, `storage` and `backups` exist.
        has_named_volumes,
        /// A new VM's cloud-init instance id differs from that in any other cluster.
        has_unique_instance_ids,
        /// A VM's devices and its MAC address are stored, instead of derived from its spec and id.
        stores_devices,
        /// Placement avoids nodes with a disk problem, and those on which the VM has failed to start.
        avoids_unfit_nodes,
        /// Placement counts the space of snapshots and volumes, besides that of first disks.
        counts_volume_space,
        /// A VM without a local disk may leave a lost node, or one that cannot start it.
        fails_over_shared_disks,
        /// The node that inherits a shared disk must suit the VM before it starts there.
        checks_heirs,
        /// A drain's move keeps the size that it was admitted with, so a disk cannot grow meanwhile.
        admits_relocation_size,
        /// A drain waits for a paused VM, instead of restarting it elsewhere.
        drains_around_paused_vms,
        /// An operation on a node that is down fails with EHOSTDOWN, instead of waiting.
        refuses_operations_on_down_nodes,
        /// A revert kills the guest only after its node has made every check.
        kills_when_revert_is_irreversible,
        /// `migrate` also moves a stopped VM.
        migrates_stopped_vms,
        /// A migrated VM records the nodes through which connections to its ports may still pass.
        remembers_former_nodes,
        /// `clear` and `rollback` of a workspace can name a lock, and `require-lock=yes` demands one.
        checks_lock_on_rollback,
    }
    RULES_VOLUME_LIFECYCLE {
        /// The history records the user who caused an event.
        records_actors,
        /// Changes of owner are remembered, so that the backups of a deleted VM have one.
        records_owner_changes,
        /// A restored VM whose owner was deleted goes to the user who restores it.
        restores_for_existing_users,
        /// Volumes cannot be restored under saved memory.
        checks_memory_on_volume_restore,
        /// A container's entry point runs as a supervised service, and `set image=` changes its image.
        has_container_services,
        /// A resume that cannot be retried waits for a user, whatever `restart=` says.
        holds_failed_resumes,
        /// A node can report a missing disk while its VM is stopped.
        notices_unused_missing_disks,
        /// The removal of a node fails its backup runs, and drops its clock report.
        forgets_reports_of_removed_nodes,
        /// A plan whose node does not exist fails at once.
        fails_plans_without_node,
        /// A new plan's retention counts days in the time zone of its schedule.
        prunes_in_schedule_zone,
        /// A volume that is copied for a clone or fork is marked as such, and shares the fork's layer.
        copies_volumes_with_their_vm,
        /// Work on a detached volume is an operation.
        tracks_volume_operations,
        /// A new problem with a VM's device raises an event.
        announces_device_problems,
        /// A restored volume has the identity of the one that it replaces.
        keeps_volume_identities,
        /// Temporary snapshots are removed only after their disk has arrived on its new node.
        keeps_layers_during_moves,
        /// An attribute that is set to its default is no change, and suits every kind of image.
        ignores_written_out_defaults,
        /// A new MAC address is a hash, so that a restored cluster and its original differ.
        hashes_mac_addresses,
    }
    RULES_CALLS {
        /// A change that a sleeper's saved memory would not fit waits for the next boot.
        defers_changes_of_sleepers,
        /// A container's VM records the image, mounts and secrets of its last boot.
        records_last_boot,
        /// A VM's generation ID changes when its disks get other contents.
        renews_generation_ids,
        /// The search for a cycle in `after=` follows only VMs that the owner may name.
        checks_start_order_by_owner,
        /// A scheduled snapshot that falls due during a move is taken afterwards, not skipped.
        postpones_snapshots_during_moves,
        /// A complete disk can be cloned although the data of its image is gone.
        clones_without_image,
        /// A volume's error is cleared when a merge starts.
        clears_errors_before_merges,
        /// Backups record recovery points, and `ha=restore` acts on them.
        has_recoveries,
        /// A node without a hypervisor gets no disks.
        keeps_disks_off_witnesses,
        /// The directory `hostdevs` exists, and nodes report their devices.
        has_hostdevs,
        /// The uid of a disabled or confined user stays locked out after the user has lost it.
        locks_out_released_uids,
        /// The names in `env=` may contain `.` and `-`.
        allows_punctuation_in_env,
    }
    RULES_SWEEPS {
        /// An array takes input.
        has_array_input,
        /// A job records that a dependency has cancelled it, for `retry dependents=yes`.
        marks_failed_dependencies,
        /// The output of a job's earlier attempts is kept, and the job records their nodes.
        keeps_earlier_attempts,
        /// `revert with-image=yes` starts a VM that has failed.
        starts_reverted_failures,
        /// A container's VM records the images with which it has run well, and pruning keeps them.
        keeps_previous_images,
        /// The mounts of a restored VM that has no record of a boot count as used.
        trusts_mounts_of_restored_vms,
        /// An update from a registry ends without a download if the digest is the image's own.
        skips_unchanged_updates,
        /// The call of a clone warns if another image has written the data.
        warns_of_images_of_clones,
        /// The restart of a VM with `after=` records whether its earlier process has exited.
        tracks_earlier_processes,
        /// The call of `set` warns if a file loses its options, or if other VMs refer to the name that it gives up.
        warns_of_lost_settings,
        /// Each time of a plan's schedule starts a round of saves, even during a run, and two missed ones are overdue.
        saves_in_rounds,
        /// The steps of a plan's successful runs stay out of VMs' events, the history and the list of operations.
        omits_routine_steps,
        /// A node records the time of its lease's last renewal, which bounds the loss of its fenced VMs.
        records_renewal_times,
        /// A kept volume records the snapshots and settings of its disk, and a call warns if one is attached.
        describes_kept_disks,
        /// A new VM's UUID differs from that of the same number in another cluster with the same name.
        has_unique_uuids,
        /// CPUs are compared without the features of nested virtualisation.
        ignores_nested_cpu_features,
    }
    RULES_RISKS {
        /// The serving node derives a write's warnings, so a call stores only those of its later work.
        derives_call_warnings,
        /// A revert of protected data first takes a snapshot of the present disks.
        takes_safety_snapshots,
        /// Plans skip a VM with `expire-volumes=yes` only while it will expire.
        saves_vms_without_expiry,
        /// Hooks get the failures of a plan that keeps failing once an hour.
        limits_repeated_failures,
        /// A volume records a failed write until its next one.
        records_failed_volume_writes,
        /// The state keeps the evidence that warnings need: a VM's former name and that a plan has saved it, the
        /// volumes that a snapshot has lost, the failed runs of a schedule, and an image's `WORKDIR`.
        records_evidence_for_warnings,
        /// An array's members and its input are kept as long as the array.
        keeps_arrays_whole,
        /// A job with `in=files` is pending until its input is closed, and may be a schedule.
        awaits_job_files,
        /// A container's version includes its boot settings. A rollback returns to them, and an update keeps the
        /// snapshot of the last version that has worked.
        records_versions,
        /// `undo-recovery` asks the VM's plans for a new backup.
        saves_after_undo,
        /// The backups on a removed node no longer count, even if another node takes its name.
        forgets_backups_of_removed_nodes,
        /// A node remembers the VMs that it had when its drain began.
        records_drained_vms,
        /// A stopped VM loses the error of a recovery that it no longer waits for.
        clears_errors_of_dropped_recoveries,
        /// A node's `cpu-ratio=` can be removed.
        removes_cpu_ratios,
    }
}
