//! Runs the transcripts in `tests/transcripts/cluster/` on real nodes.

use super::shared_storage::{self, with_ingress, with_outside};
use super::shell::Shell;
use crate::cluster::lab::{Lab, Node, cluster_with_hypervisor, form_cluster, new_nodes};
use crate::support::images::images;
use crate::transcript::{check_output, load_steps, to_script};

/// `name` may list several transcripts, which share one shell. CI often runs only the first part of a subject, and
/// `soak::slowest` runs it with the parts that continue it.
pub(super) fn run(cluster: fn(&Lab, usize) -> Vec<Node>, hosts: usize, name: &str) {
    let steps = Vec::from_iter(name.split(' ').flat_map(|name| load_steps(&format!("cluster/{name}.sh"))));
    let lab = Lab::new(hosts);
    let mut shell = Shell::start(&lab, cluster(&lab, hosts), &to_script(&steps));
    check_output(&steps, &shell.read_until(None), &|| name.to_owned());
    shell.finish();
}

pub(super) fn local(lab: &Lab, hosts: usize) -> Vec<Node> {
    cluster_with_hypervisor("qemu", lab, hosts)
}

/// Each node has a copy of `tiny`, in `$SCRATCH/NODE/images`.
fn with_own_images(lab: &Lab, hosts: usize) -> Vec<Node> {
    let mut nodes = local(lab, hosts);
    for node in &mut nodes {
        let own = node.data().with_file_name("images");
        std::fs::create_dir_all(own.join("tiny")).unwrap();
        for file in std::fs::read_dir(images().join("tiny")).unwrap().map(Result::unwrap) {
            std::fs::copy(file.path(), own.join("tiny").join(file.file_name())).unwrap();
        }
        node.kill();
        node.images = Some(own);
        node.start(&[]);
    }
    nodes
}

/// Alpha is a witness. It has no images, and none of the programs for guests.
fn with_witness(lab: &Lab, hosts: usize) -> Vec<Node> {
    let programs = lab.dir().join("witness-programs");
    std::fs::create_dir(&programs).unwrap();
    let path = std::env::var("PATH").unwrap();
    for name in ["bash", "findmnt", "fusermount3", "ip", "mount", "nsenter", "setpriv", "ss", "umount"] {
        let found = std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.exists());
        std::os::unix::fs::symlink(found.unwrap(), programs.join(name)).unwrap();
    }
    let images = lab.dir().join("witness-images");
    std::fs::create_dir(&images).unwrap();
    let mut nodes = new_nodes("qemu", lab, hosts);
    let witness = &mut nodes[0];
    witness.hypervisor = "none";
    witness.images = Some(images);
    witness.programs = Some(programs);
    witness.has_only_those_programs = true;
    form_cluster(nodes)
}

/// A daemon that is stopped while `$SCRATCH/system-state` has `stopping` takes that for the shutdown of its host.
fn with_systemctl(lab: &Lab, hosts: usize) -> Vec<Node> {
    let programs = lab.dir().join("programs");
    std::fs::create_dir(&programs).unwrap();
    let script = format!("#!/bin/sh\ncat {}/system-state 2>/dev/null\n", lab.dir().display());
    std::fs::write(programs.join("systemctl"), script).unwrap();
    std::fs::set_permissions(programs.join("systemctl"), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let mut nodes = new_nodes("qemu", lab, hosts);
    nodes.iter_mut().for_each(|node| node.programs = Some(programs.clone()));
    form_cluster(nodes)
}

pub(super) fn shared(lab: &Lab, hosts: usize) -> Vec<Node> {
    shared_storage::cluster(lab, hosts).0
}

#[test]
fn a_guest_is_plugged_forked_suspended_migrated_and_rebooted() {
    run(local, 2, "lifecycle");
}

#[test]
fn a_drain_is_awaited_and_a_lost_node_is_shown() {
    run(|lab, hosts| cluster_with_hypervisor("simulated", lab, hosts), 3, "lost-node");
}

#[test]
fn a_sweep_is_gathered_twice_and_without_one_of_its_nodes() {
    run(local, 3, "sweep");
}

#[test]
fn users_have_their_own_tokens_and_see_only_their_share() {
    run(local, 1, "accounts");
}

#[test]
fn verbs_work_after_a_pause_a_fork_or_damage() {
    run(local, 2, "sequences");
}

#[test]
fn volumes_are_filled_moved_and_guarded() {
    run(local, 2, "volumes");
}

#[test]
fn a_viewer_types_on_the_display_through_another_node() {
    run(local, 2, "display clean-up");
}

#[test]
fn a_guest_boots_from_ceph_migrates_and_moves_its_disk() {
    run(shared, 2, "ceph ceph-disks ceph-migration");
}

#[test]
fn a_plan_saves_a_running_vm_and_its_owner_restores_it() {
    run(local, 2, "plans plans-restore");
}

#[test]
fn the_tutorial_works() {
    run(local, 1, "services tutorial");
}

#[test]
fn files_are_read_from_snapshots_and_backups() {
    run(local, 2, "services dump");
}

#[test]
fn a_drained_host_gets_its_vms_back() {
    run(local, 3, "drain-return");
}

#[test]
fn a_web_site_and_a_maildir_are_put_back() {
    run(local, 1, "services put-back");
}

#[test]
fn git_journalctl_and_sqlite_read_the_mount_of_a_dump() {
    run(local, 1, "dump-programs");
}

#[test]
fn a_lost_nodes_disks_are_recovered_from_one_intact_backup() {
    run(local, 3, "recover-disks");
}

#[test]
fn a_recovery_is_undone_and_a_shutdown_loses_nothing() {
    run(with_systemctl, 3, "recover-undo");
}

#[test]
fn a_migration_and_a_slow_backup_delay_no_other_vm() {
    run(local, 3, "replication replication-end");
}

#[test]
fn container_images_are_pulled_merged_and_checked() {
    run(local, 1, "registry container-imports container-damage");
}

#[test]
fn a_service_gets_its_settings_and_reports_its_failure() {
    run(local, 1, "services service-settings");
}

#[test]
fn the_data_of_a_service_outlasts_its_image() {
    run(local, 2, "services service-data clean-up");
}

#[test]
fn a_stack_is_deployed_and_a_bad_migration_loses_no_row() {
    run(with_ingress, 1, "up up-migration clean-up");
}

#[test]
fn the_keys_of_a_redis_without_a_volume_are_noticed_and_moved() {
    run(local, 1, "services redis-data clean-up");
}

#[test]
fn a_command_runs_in_the_clients_directory() {
    run(local, 2, "cpu");
}

#[test]
fn a_containers_service_keeps_its_state_in_a_share() {
    run(with_systemctl, 1, "kept-container kept-share clean-up");
}

#[test]
fn a_share_that_waits_is_mounted_before_the_first_start() {
    run(with_systemctl, 1, "kept-first clean-up");
}

#[test]
fn a_dockerfile_is_built_launched_with_a_directory_and_updated() {
    run(with_outside, 1, "build clean-up");
}

#[test]
fn a_service_saves_at_a_restart_through_another_node() {
    run(local, 2, "kept-elsewhere clean-up");
}

#[test]
fn uefi_finds_a_distributions_loader_or_says_what_to_do() {
    run(local, 1, "uefi-loaders");
}

#[test]
fn a_key_goes_into_its_place_in_a_url_and_through_a_proxy() {
    run(with_outside, 1, "egress-requests");
}

#[test]
fn every_node_serves_a_private_name_to_its_users() {
    run(with_ingress, 3, "names clean-up");
}

#[test]
fn a_taken_port_degrades_the_node_and_clients_wait_for_a_daemon() {
    run(with_ingress, 1, "ingress-port");
}

#[test]
fn every_node_gets_the_certificates_of_an_acme_ca() {
    run(with_ingress, 3, "certificates clean-up");
}

#[test]
fn an_idle_vm_sleeps_until_it_is_called() {
    run(with_ingress, 3, "sleep clean-up");
}

#[test]
fn a_guest_forks_itself_through_its_own_tree() {
    run(local, 2, "guest-tree guest-tree-deletion");
}

#[test]
fn a_call_gives_its_outcome_on_every_frontend() {
    run(with_ingress, 2, "services calls clean-up");
}

#[test]
fn a_write_has_the_same_warnings_on_every_frontend() {
    run(local, 1, "risks");
}

#[test]
fn jobs_start_from_a_template() {
    run(local, 1, "job-templates");
}

mod soak {
    use super::*;

    #[test]
    fn three_shared_disks_keep_their_bytes_and_serials() {
        run(shared, 2, "disks");
    }

    #[test]
    fn a_failover_does_not_wait_for_the_merge_of_a_volume() {
        run(shared, 3, "volumes-failover");
    }

    #[test]
    fn a_guest_that_is_paused_as_it_arrives_has_active_disks() {
        run(shared, 3, "migration-pause");
    }

    #[test]
    fn the_keys_of_a_redis_outlast_an_early_update_and_a_failed_move() {
        run(local, 1, "services redis-data redis-data-faults");
    }

    #[test]
    fn volumes_survive_a_full_disk_and_keep_their_limits() {
        run(local, 2, "volumes-limits");
    }

    #[test]
    fn other_systems_use_plugged_and_emulated_devices() {
        run(shared, 1, "imported");
    }

    #[test]
    fn the_tpm_follows_a_local_disk() {
        run(local, 2, "live-iso tpm");
    }

    #[test]
    fn the_tpm_follows_a_shared_disk() {
        run(shared, 2, "live-iso tpm");
    }

    #[test]
    fn secure_boot_starts_only_a_signed_kernel() {
        run(local, 2, "secure-boot");
    }

    #[test]
    fn debians_shim_and_grub_boot_after_an_import() {
        run(local, 1, "uefi-debian");
    }

    #[test]
    fn a_guest_is_paused_and_moved_while_uefi_reads_its_cdrom() {
        run(local, 2, "uefi-cdrom");
    }

    #[test]
    fn a_uefi_cd_gets_its_key_only_while_the_disk_is_blank() {
        run(local, 1, "windows");
    }

    #[test]
    fn qemu_ga_serves_a_guest_without_our_agent() {
        run(with_own_images, 2, "appliance qemu-ga");
    }

    #[test]
    fn qemu_ga_freezes_for_backups_and_never_stays_frozen() {
        run(with_own_images, 2, "appliance qemu-ga-freeze");
    }

    #[test]
    fn debians_installer_reaches_its_first_question() {
        run(local, 2, "installer");
    }

    mod slowest {
        use super::*;

        #[test]
        fn three_disks_keep_their_bytes_and_serials() {
            run(local, 2, "disks");
        }

        #[test]
        fn volumes_keep_their_history_in_a_restored_cluster() {
            run(local, 1, "volumes-restored");
        }

        #[test]
        fn a_guest_routes_between_pools_and_egress_is_limited() {
            run(local, 2, "networks");
        }

        #[test]
        fn the_display_and_the_cdrom_work_through_another_node() {
            run(local, 2, "display display-cdrom");
        }

        #[test]
        fn a_guest_on_ceph_fails_over_and_its_predecessor_is_fenced() {
            run(shared, 3, "ceph ceph-failover");
        }

        #[test]
        fn a_guest_is_paused_while_its_storage_move_lacks_a_daemon() {
            run(shared, 3, "move-switch");
        }

        #[test]
        fn a_plan_saves_prunes_copies_and_restores() {
            run(local, 2, "plans plans-upkeep");
        }

        #[test]
        fn a_witness_votes_and_holds_backups_but_nothing_else() {
            run(with_witness, 3, "witness");
        }

        #[test]
        fn a_restore_finds_the_newest_data_of_each_disk_and_its_owner() {
            run(local, 1, "restores");
        }

        #[test]
        fn container_images_run_as_jobs_and_vms() {
            run(local, 2, "registry containers");
        }

        #[test]
        fn the_data_of_a_service_is_forked_and_restored() {
            run(local, 2, "services service-data service-copies");
        }

        #[test]
        fn a_service_is_stopped_changed_and_rolled_back() {
            run(local, 1, "services service-changes");
        }

        #[test]
        fn the_commands_of_the_how_tos_work() {
            run(local, 2, "how-tos");
        }

        #[test]
        fn a_process_outlasts_a_suspend() {
            run(local, 2, "suspend");
        }

        #[test]
        fn forks_share_a_past_and_nothing_else() {
            run(local, 2, "forks");
        }

        #[test]
        fn a_shared_directory_serves_two_terminals_and_a_repository() {
            run(local, 1, "cpu-work");
        }

        #[test]
        fn a_job_reaches_only_its_names_with_a_key_that_it_cannot_read() {
            run(with_outside, 1, "egress-jobs");
        }

        #[test]
        fn a_vm_keeps_its_names_and_its_key_wherever_it_runs() {
            run(with_outside, 3, "egress-vms");
        }

        #[test]
        fn a_private_name_follows_its_vm_and_admits_only_its_users() {
            run(with_ingress, 3, "names names-changes");
        }

        #[test]
        fn certificates_for_names_are_ordered_renewed_and_reloaded() {
            run(with_ingress, 3, "certificates certificates-renewal");
        }

        #[test]
        fn a_sleeper_outlasts_a_drain_and_a_failover() {
            run(with_ingress, 3, "sleep sleep-faults");
        }

        #[test]
        fn a_guest_forks_itself_and_controls_its_children() {
            run(local, 2, "guest-tree guest-tree-changes");
        }

        #[test]
        fn calls_reach_suspended_and_sleeping_vms() {
            run(with_ingress, 2, "services calls calls-asleep");
        }

        #[test]
        fn a_boot_gets_the_nodes_agent_and_saved_memory_keeps_its_own() {
            run(with_own_images, 2, "services agent-upgrade");
        }

        #[test]
        fn every_form_of_a_container_image_gives_the_same_disk() {
            run(local, 1, "registry container-imports container-forms container-damage");
        }
    }

    mod qemu_upgrade {
        use super::*;

        /// Beta runs a copy of QEMU, which the upgrade does not replace.
        fn with_old_qemu_on_beta(lab: &Lab, hosts: usize) -> Vec<Node> {
            let old =
                std::env::var_os("BLIXARD_OLD_QEMU").expect("run ./soak qemu-upgrade, which makes a system for this");
            let mut nodes = new_nodes("qemu", lab, hosts);
            nodes[1].programs = Some(old.into());
            form_cluster(nodes)
        }

        #[test]
        fn guests_and_their_saved_memory_outlast_it() {
            run(with_old_qemu_on_beta, 2, "live-iso qemu-upgrade");
        }
    }

    mod services {
        use super::*;

        #[test]
        fn faults_are_reported_and_lose_nothing() {
            run(local, 1, "services service-faults");
        }

        #[test]
        fn updates_lose_no_acknowledged_row() {
            run(with_ingress, 1, "updates");
        }

        #[test]
        fn a_visitor_waits_for_an_update_with_default_checks_and_its_rollback() {
            run(with_ingress, 1, "update-visitors");
        }

        #[test]
        fn a_stack_keeps_its_rows_through_good_and_bad_versions_and_settings() {
            run(with_ingress, 1, "up up-settings up-migration clean-up");
        }

        #[test]
        fn up_takes_vms_in_every_state() {
            run(with_ingress, 1, "up-cases clean-up");
        }

        #[test]
        fn the_logs_of_a_failed_update_are_copied_through_another_node() {
            run(local, 2, "remote-logs");
        }

        #[test]
        fn a_service_is_cloned_after_the_loss_of_its_site() {
            run(local, 1, "services service-recovery");
        }

        #[test]
        fn pip_git_and_node_trust_the_gateway_in_a_container_and_in_debian() {
            run(with_outside, 1, "egress-tools");
        }

        #[test]
        fn certificates_are_ordered_within_a_cas_limits_and_on_its_advice() {
            run(with_ingress, 1, "certificates-limits");
        }

        #[test]
        fn psql_and_ssh_wake_their_vms_and_use_keeps_them_awake() {
            run(with_ingress, 1, "sleep-tools");
        }

        #[test]
        fn work_in_progress_keeps_a_vm_awake_and_stale_connections_do_not() {
            run(with_outside, 1, "sleep-work");
        }

        #[test]
        fn an_application_reaches_its_database_by_name_until_its_last_write() {
            run(local, 2, "stack");
        }

        #[test]
        fn names_and_streams_outlast_a_rolling_restart() {
            run(with_ingress, 3, "names-restart");
        }

        #[test]
        fn postgresql_keeps_its_rows() {
            assert!(std::env::var_os("BLIXARD_POSTGRES").is_some(), "run ./soak services, which builds the image");
            run(local, 2, "postgres");
        }

        #[test]
        fn postgresql_survives_its_host_with_a_plan_and_a_witness() {
            assert!(std::env::var_os("BLIXARD_POSTGRES").is_some(), "run ./soak services, which builds the image");
            run(with_witness, 3, "two-hosts");
        }

        #[test]
        fn postgresql_and_redis_live_a_year() {
            assert!(std::env::var_os("BLIXARD_POSTGRES").is_some(), "run ./soak services, which builds the image");
            run(local, 1, "service-year");
        }

        #[test]
        fn a_service_keeps_its_files_output_and_bytes_through_updates_and_trials() {
            run(local, 2, "services service-upkeep");
        }
    }

    mod docker {
        use super::*;

        fn require_images() {
            assert!(std::env::var_os("BLIXARD_DOCKER").is_some(), "run ./soak docker, which builds the images");
        }

        #[test]
        fn a_compose_stack_returns_after_a_restart_and_a_restore() {
            require_images();
            run(with_ingress, 1, "docker");
        }

        #[test]
        fn wireguard_nfs_and_cifs_are_loaded_on_demand() {
            require_images();
            run(with_own_images, 1, "modules");
        }
    }

    mod shares {
        use super::*;

        #[test]
        fn git_gcc_and_sqlite_work_in_a_shared_directory() {
            run(local, 2, "cpu-tools");
        }

        #[test]
        fn a_service_of_systemd_keeps_its_state_in_a_share() {
            run(with_systemctl, 1, "kept-systemd kept-share kept-restart clean-up");
        }

        #[test]
        fn a_container_that_stops_waits_for_its_lost_share() {
            run(with_systemctl, 1, "kept-container kept-share kept-restart clean-up");
        }

        #[test]
        fn sqlite_keeps_its_rows_while_shares_end() {
            run(local, 2, "cpu-sqlite");
        }
    }

    mod builds {
        use super::*;

        #[test]
        fn builds_fail_overlap_and_fill_their_cache() {
            run(with_outside, 1, "build build-cases clean-up");
        }

        #[test]
        fn ten_dockerfiles_give_the_same_files_as_outside_a_vm() {
            run(with_outside, 1, "build-dockerfiles clean-up");
        }
    }

    mod memory {
        use super::*;

        #[test]
        fn saved_memory_survives_faults_or_says_why() {
            run(local, 1, "suspend-faults");
        }

        #[test]
        fn a_fork_keeps_its_address_under_each_network_manager() {
            assert!(std::env::var_os("BLIXARD_MANAGERS").is_some(), "run ./soak memory, which builds the image");
            run(local, 1, "network-managers");
        }

        #[test]
        fn a_fork_does_not_bring_back_old_settings() {
            run(local, 2, "forks-settings");
        }

        #[test]
        fn volumes_a_tpm_and_a_display_are_suspended_and_forked() {
            run(local, 1, "live-iso forks-devices");
        }

        #[test]
        fn forks_meet_a_quota_a_drain_and_a_dead_agent() {
            run(local, 2, "forks-faults");
        }

        #[test]
        fn memory_is_saved_on_shared_storage() {
            run(shared, 2, "suspend");
        }

        #[test]
        fn memory_is_saved_in_ceph() {
            run(shared, 2, "ceph suspend");
        }

        #[test]
        fn debian_and_containers_are_forked() {
            run(local, 1, "registry forks-images");
        }
    }

    mod ceph {
        use super::*;

        #[test]
        fn three_disks_keep_their_bytes_and_serials() {
            run(shared, 2, "ceph disks");
        }

        #[test]
        fn disks_move_between_all_storages() {
            run(shared, 2, "ceph ceph-moves");
        }

        #[test]
        fn a_move_does_not_hold_up_a_failover() {
            run(shared, 3, "ceph ceph-move-failover");
        }

        #[test]
        fn root_disks_are_clones_with_limited_keys() {
            run(shared, 2, "ceph ceph-disks ceph-images");
        }

        #[test]
        fn faults_are_reported_and_lose_nothing() {
            run(shared, 2, "ceph ceph-faults");
        }

        #[test]
        fn a_plan_saves_and_restores() {
            run(shared, 2, "ceph plans plans-upkeep");
        }
    }

    mod dump {
        use super::*;

        #[test]
        fn every_file_system_is_read_or_named() {
            run(local, 1, "dump-systems");
        }

        #[test]
        fn a_backups_name_has_one_meaning_after_a_restore_and_without_a_plan() {
            run(local, 3, "services backup-names");
        }

        #[test]
        fn a_containers_snapshot_has_what_was_mounted_then() {
            run(local, 1, "services dump-container");
        }

        #[test]
        fn a_reader_never_gets_a_wrong_byte() {
            run(local, 3, "services dump-faults");
        }

        #[test]
        fn files_and_changes_equal_those_of_libguestfs() {
            run(local, 1, "dump-guestfs dump-guestfs-debian");
        }

        #[test]
        fn a_containers_files_equal_those_of_libguestfs() {
            run(local, 1, "services dump-guestfs dump-guestfs-container");
        }

        #[test]
        fn disks_in_ceph_are_read() {
            run(shared, 2, "ceph services dump");
        }
    }

    mod plan_runs {
        use super::*;

        #[test]
        fn leave_the_layers_the_directory_and_the_daemons_level() {
            run(local, 2, "plan-runs");
        }
    }

    mod plans {
        use super::*;

        #[test]
        fn faults_are_reported_and_lose_nothing() {
            run(local, 3, "plans-faults");
        }

        #[test]
        fn twenty_vms_are_saved_on_time_beside_slow_ones() {
            run(local, 3, "replication replication-load replication-end");
        }

        #[test]
        fn saves_and_upkeep_survive_kills_together() {
            run(local, 3, "plans-races");
        }

        #[test]
        fn a_repository_is_repaired_and_shared() {
            run(local, 1, "offsite");
        }

        #[test]
        fn a_dead_hosts_guests_are_recovered_and_their_later_data_is_kept() {
            run(local, 3, "recover");
        }

        #[test]
        fn a_second_recovery_stays_with_the_history_of_the_first() {
            run(local, 3, "recover-twice");
        }

        #[test]
        fn a_host_that_was_only_cut_off_ends_its_recovered_guest() {
            run(local, 3, "recover-cut-off");
        }

        #[test]
        fn a_lost_site_is_restored_from_s3() {
            run(local, 2, "plans-recovery");
        }
    }
}
