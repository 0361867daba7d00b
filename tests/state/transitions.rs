//! Walks the whole VM transition table: reaches every row by verbs and reports alone, then tries every column.

use super::cluster::{Cluster, NODE, node_up, node_verb, spec, user, verb};
use super::table::{Cells, columns, rows, sections};
use blixard::engine::state::{
    Command, DesiredState, NodeVerb, Principal, Reply, RestartPolicy, SpecChanges, Vm, VmId, VmReport, VmSpec, VmVerb,
};
use blixard::text::{Code, Refusal};
use std::collections::BTreeSet;

/// The table's name for the VM's state.
pub fn row_of(vm: &Vm) -> String {
    let desired = match vm.power.desired() {
        DesiredState::Running => 'R',
        DesiredState::Paused => 'P',
        DesiredState::Stopped => 'S',
        DesiredState::Deleted => 'D',
    };
    let due = if vm.power.retries().due_ms.is_some() { "*" } else { "" };
    format!("{desired}/{}{due}", vm.power.actual())
}

/// The table's name for an error code.
pub fn errno(code: Code) -> &'static str {
    match code {
        Code::Busy => "EBUSY",
        Code::NotFound => "ENOENT",
        Code::Denied => "EACCES",
        Code::Stale => "ESTALE",
        Code::Invalid => "EINVAL",
        Code::Exists => "EEXIST",
        Code::NoSpace => "ENOSPC",
        other => panic!("no verb or report is refused with {other:?}"),
    }
}

pub fn failed(may_retry: bool) -> VmReport {
    VmReport::Failed { message: "it broke".to_owned(), may_retry }
}

/// Performs the action of a table column.
pub fn apply_column(cluster: &mut Cluster, vm: u64, column: &str) -> Result<Reply, Refusal> {
    let set = || VmVerb::Set { name: None, changes: SpecChanges { cpus: Some(2), ..SpecChanges::default() } };
    match column {
        "start" => cluster.verb(vm, VmVerb::Start),
        "stop" => cluster.verb(vm, VmVerb::Stop { grace_ms: None }),
        "kill" => cluster.verb(vm, VmVerb::Kill),
        "restart" => cluster.verb(vm, VmVerb::Restart),
        "pause" => cluster.verb(vm, VmVerb::Pause),
        "resume" => cluster.verb(vm, VmVerb::Resume),
        "delete" => cluster.verb(vm, VmVerb::Delete),
        "set" => cluster.verb(vm, set()),
        "address" => cluster.verb(vm, VmVerb::Address { pool: None, ip: None }),
        "started" => cluster.report(vm, VmReport::Started { pid: 7 }),
        "ready" => cluster.report(vm, VmReport::GuestReady),
        "guest-reset" => cluster.report(vm, VmReport::GuestReset),
        "disk-late" => cluster.report(vm, VmReport::DiskLate { copy: 1, reason: "it is busy".to_owned() }),
        "disk-here" => cluster.report(vm, VmReport::DiskHere { copy: 1 }),
        "paused" => cluster.report(vm, VmReport::Paused),
        "resumed" => cluster.report(vm, VmReport::Resumed),
        "powered-off" => cluster.report(vm, VmReport::PoweredOff),
        "powered-off-later" => {
            cluster.now_ms += 10_000;
            cluster.report(vm, VmReport::PoweredOff)
        }
        "ended" => cluster.report(vm, VmReport::Ended),
        "fenced" => cluster.report(vm, VmReport::Fenced),
        "failed" => cluster.report(vm, failed(true)),
        "failed-for-good" => cluster.report(vm, failed(false)),
        "retry-due" => cluster.report(vm, VmReport::RetryDue),
        "removed" => cluster.report(vm, VmReport::Removed),
        "trouble" => cluster.report(vm, VmReport::Trouble { message: "the disk is slow".to_owned() }),
        "drain" => {
            crate::reschedule::join(cluster, "beta");
            cluster.submit(user("root"), node_verb(1, NodeVerb::Drain))
        }
        "cordon" => cluster.submit(user("root"), node_verb(1, NodeVerb::Cordon)),
        "host-reboot" => {
            let version = cluster.expect_vm(vm).version;
            cluster.submit_ok(Principal::Agent, node_up("boot-2"));
            // The reply is about the node, so the effect on this VM is derived from its version.
            Ok(if cluster.expect_vm(vm).version == version { Reply::Unchanged } else { Reply::Done })
        }
        other => panic!("unknown column {other}"),
    }
}

/// The columns that lead from a new VM to a row.
fn path_to(row: &str) -> &'static [&'static str] {
    match row {
        "S/defined" => &[],
        "R/starting" => &["start"],
        "P/starting" => &["start", "pause"],
        "R/running" => &["start", "started"],
        "P/running" => &["start", "started", "pause"],
        "R/paused" => &["start", "started", "pause", "paused", "resume"],
        "P/paused" => &["start", "started", "pause", "paused"],
        "S/stopping" => &["start", "started", "stop"],
        "R/stopping" => &["start", "started", "stop", "start"],
        // Only a drain stops a VM whose desired state is paused, and only before it runs.
        "P/stopping" => &["start", "pause", "drain"],
        "S/stopped" => &["start", "started", "stop", "ended"],
        "R/failed" => &["start", "failed-for-good"],
        "P/failed" => &["start", "pause", "failed-for-good"],
        "R/failed*" => &["start", "failed"],
        "P/failed*" => &["start", "pause", "failed"],
        "D/deleting" => &["start", "started", "kill", "ended", "delete"],
        "R/waiting" => &["start", "started", "stop", "start", "cordon", "ended"],
        "P/waiting" => &["start", "started", "stop", "start", "cordon", "ended", "pause"],
        other => panic!("no path to row {other}"),
    }
}

fn vm_in_row(row: &str, spec: VmSpec) -> (Cluster, u64) {
    let mut cluster = Cluster::new();
    let vm = cluster.create_vm(spec);
    for column in path_to(row) {
        apply_column(&mut cluster, vm, column)
            .unwrap_or_else(|refusal| panic!("on the way to {row}: {column}: {refusal}"));
    }
    assert_eq!(row_of(cluster.expect_vm(vm)), row);
    (cluster, vm)
}

fn check_cells(cells: &Cells, restart: RestartPolicy) {
    for ((row, column), cell) in cells.iter().filter(|((_, column), _)| column != "settled") {
        let (mut cluster, vm) = vm_in_row(row, VmSpec { restart, ..spec() });
        let before = cluster.expect_vm(vm).clone();
        let outcome = apply_column(&mut cluster, vm, column);
        let after = cluster.find_vm(vm);
        let generations = after.map_or(0, |after| after.power.generation() - before.power.generation());
        let observed = match (&outcome, after) {
            (Ok(Reply::Unchanged), Some(after)) => {
                assert_eq!(*after, before, "{row} {column}: unchanged");
                "=".to_owned()
            }
            (Ok(Reply::Done), None) => "gone".to_owned(),
            (Ok(Reply::Done), Some(after)) => {
                assert_eq!(after.version, before.version + 1, "{row} {column}: a change increments the version");
                assert_eq!(after.history.len(), before.history.len() + 1, "{row} {column}: a change adds an event");
                format!("{}{}", row_of(after), "+".repeat(usize::try_from(generations).unwrap()))
            }
            (Err(refusal), Some(after)) => {
                assert_eq!(*after, before, "{row} {column}: refused");
                errno(refusal.code).to_owned()
            }
            other => panic!("{row} {column}: {other:?}"),
        };
        assert_eq!(observed, *cell, "{restart}: {column} on {row}: {outcome:?}");
    }
}

#[test]
fn verbs_match_the_table() {
    check_cells(&sections()["verbs"], RestartPolicy::OnFailure);
}

#[test]
fn reports_match_the_table() {
    check_cells(&sections()["reports"], RestartPolicy::OnFailure);
}

#[test]
fn verbs_do_not_depend_on_the_restart_policy() {
    // With `never`, no retry is ever pending, so those rows are unreachable.
    let verbs: Cells = sections()["verbs"].clone().into_iter().filter(|((row, _), _)| !row.ends_with('*')).collect();
    check_cells(&verbs, RestartPolicy::Never);
    // With `always`, a retry is always pending.
    let verbs: Cells =
        sections()["verbs"].clone().into_iter().filter(|((row, _), _)| !row.ends_with("/failed")).collect();
    check_cells(&verbs, RestartPolicy::Always);
}

#[test]
fn exits_match_the_table_for_each_restart_policy() {
    let sections = sections();
    for (policy, restart) in [("never", RestartPolicy::Never), ("always", RestartPolicy::Always)] {
        let mut cells = sections["reports"].clone();
        let is_reachable =
            |row: &str| !row.ends_with(if restart == RestartPolicy::Never { "/failed*" } else { "/failed" });
        cells.retain(|(row, _), _| is_reachable(row));
        cells.extend(sections[policy].clone());
        check_cells(&cells, restart);
    }
}

#[test]
fn table_is_complete_and_closed() {
    let sections = sections();
    let names: Vec<_> = sections.keys().map(String::as_str).collect();
    assert_eq!(names, ["always", "never", "reports", "verbs"]);
    let known: BTreeSet<String> = rows(&sections["verbs"]).into_iter().collect();
    for (name, cells) in &sections {
        assert_eq!(cells.len(), rows(cells).len() * columns(cells).len(), "{name} has a cell for each pair");
        for cell in cells.values().filter(|cell| cell.contains('/')) {
            assert!(known.contains(cell.trim_end_matches('+')), "{name} leads to {cell}");
        }
    }
    assert_eq!(known, rows(&sections["reports"]).into_iter().collect());
    // Every verb and report has a column: a new variant breaks these matches.
    let verbs = |verb: &VmVerb| match verb {
        VmVerb::Start | VmVerb::Stop { .. } | VmVerb::Kill | VmVerb::Restart => {}
        VmVerb::Pause | VmVerb::Resume | VmVerb::Delete | VmVerb::Set { .. } | VmVerb::Address { .. } => {}
        // It changes no state, and needs a disk image.
        VmVerb::Userdata { .. } => {}
        // It is not a verb of `ctl`; boot.rs tests it.
        VmVerb::PlaceDisk => {}
        // See operations/calls.rs.
        VmVerb::ShutDown { .. } | VmVerb::ForceDelete { .. } => {}
        // See operations/updates.rs and rollbacks.rs.
        VmVerb::Update { .. } | VmVerb::Rollback => {}
        // See operations/undo_recovery.rs.
        VmVerb::UndoRecovery { .. } => {}
        // See shares.rs.
        VmVerb::AwaitShare { .. } | VmVerb::ForgetShare { .. } => {}
        // See devices.rs.
        VmVerb::Device(_) | VmVerb::Move { .. } => {}
        // They need a second node; see migration/.
        VmVerb::Migrate { .. } | VmVerb::MigrateCancel | VmVerb::BlankDisk => {}
        // They need a disk; see snapshots.rs.
        VmVerb::Snapshot { .. }
        | VmVerb::Revert { .. }
        | VmVerb::RemoveSnapshot { .. }
        | VmVerb::Clone { .. }
        | VmVerb::CloneCurrent { .. }
        | VmVerb::Suspend
        | VmVerb::SnapshotMemory { .. }
        | VmVerb::DeleteWithVolumes
        | VmVerb::Fork { .. } => {}
    };
    verbs(&VmVerb::Start);
    let reports = |report: &VmReport| match report {
        VmReport::Started { .. } | VmReport::GuestReady | VmReport::Paused | VmReport::Resumed => {}
        VmReport::Failed { .. } | VmReport::PoweredOff | VmReport::Ended | VmReport::RetryDue => {}
        VmReport::Removed | VmReport::Trouble { .. } | VmReport::Fenced | VmReport::GuestReset => {}
        VmReport::DiskLate { .. } | VmReport::DiskHere { .. } => {}
        // It acts like `Trouble`; see conditions.rs.
        VmReport::Condition { .. } => {}
        // They affect only VMs with checks; see health.rs.
        VmReport::Health { .. } | VmReport::RestartUnhealthy => {}
        // They affect only VMs with idle=; see sleep.rs.
        VmReport::Idle | VmReport::Wake => {}
        // It affects only VMs with after=; see services.rs.
        VmReport::EarlierProcessExited | VmReport::UnmountedData(_) | VmReport::ShareForgotten { .. } => {}
        // It changes no state.
        VmReport::CloudInit(_) | VmReport::DiskGrown { .. } | VmReport::DiskWrite(_) | VmReport::SshKeys { .. } => {}
        VmReport::DiskJob { .. } | VmReport::SnapshotDue { .. } | VmReport::ExpiryDue | VmReport::Service(_) => {}
        VmReport::Hardware(_)
        | VmReport::GrowFailed { .. }
        | VmReport::FileSystems(_)
        | VmReport::KeptAwake { .. }
        | VmReport::EarlyCheckFailure { .. }
        | VmReport::QemuGaReady
        | VmReport::GuestAddresses(_)
        | VmReport::HostdevProblems(_)
        | VmReport::Device { .. }
        | VmReport::StorageMove { .. }
        | VmReport::Irreversible { .. }
        | VmReport::VolumeSearched { .. }
        | VmReport::VolumeMissing { .. }
        | VmReport::SnapshotsFound { .. }
        | VmReport::Migration { .. } => {}
    };
    reports(&VmReport::GuestReady);
    assert_eq!(columns(&sections["verbs"]).len(), 9 + 1, "nine verbs, and `settled`");
    assert_eq!(columns(&sections["reports"]).len(), 14 + 2, "fourteen reports, `failed-for-good`, `host-reboot`");
}

#[test]
fn settled_matches_the_table() {
    let verbs = &sections()["verbs"];
    for row in rows(verbs) {
        let (cluster, vm) = vm_in_row(&row, spec());
        let settled = if cluster.expect_vm(vm).is_settled() { "yes" } else { "no" };
        assert_eq!(settled, verbs[&(row.clone(), "settled".to_owned())], "{row}");
    }
}

/// Whether the VM in this row has a node that may report.
fn accepts_reports(cells: &Cells, row: &str) -> bool {
    cells[&(row.to_owned(), "trouble".to_owned())] != "EACCES"
}

#[test]
fn a_report_about_another_generation_is_refused_everywhere() {
    let sections = sections();
    for row in rows(&sections["reports"]).iter().filter(|row| accepts_reports(&sections["reports"], row)) {
        let (mut cluster, vm) = vm_in_row(row, spec());
        let before = cluster.expect_vm(vm).clone();
        for generation in [before.power.generation() - 1, before.power.generation() + 1] {
            for report in [VmReport::Ended, VmReport::Removed, VmReport::Started { pid: 1 }, failed(true)] {
                let (code, _) =
                    cluster.submit_err(Principal::Agent, Command::VmReport { vm: VmId(vm), generation, report });
                assert_eq!(code, Code::Stale, "{row}");
            }
        }
        assert_eq!(*cluster.expect_vm(vm), before);
    }
}

#[test]
fn verbs_distinguish_unknown_and_deleted_vms() {
    let (mut cluster, vm) = vm_in_row("S/defined", spec());
    let (code, message) = cluster.submit_err(user("root"), verb(vm + 1, VmVerb::Start));
    assert_eq!((code, message.contains("never")), (Code::NotFound, true), "{message}");
    cluster.verb(vm, VmVerb::Delete).unwrap();
    let (code, message) = cluster.submit_err(user("root"), verb(vm, VmVerb::Start));
    assert_eq!((code, message.contains("deleted")), (Code::NotFound, true), "{message}");
    let report = Command::VmReport { vm: VmId(vm), generation: 0, report: VmReport::Removed };
    assert_eq!(cluster.submit_err(Principal::Agent, report).0, Code::NotFound);
    assert_eq!(cluster.state.nodes.get(NODE).unwrap().id, NODE);
}
