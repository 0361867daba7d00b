//! Reads `nodes/NAME/recovery`, and prints it as a table with notes.

use blixard_api::lines;
use blixard_client::Cluster;
use blixard_client::view::{Recovery, RecoveryState};
use blixard_command::failure::{Failure, at};
use blixard_ninep::linux::open;
use blixard_text::columns::Table;
use blixard_text::yes_no;
use std::collections::BTreeMap;
use std::time::Duration;

/// The node gives up on a plan's directory sooner.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn read(client: &Cluster, directory: &str) -> Result<Vec<Recovery>, Failure> {
    let path = format!("{directory}/recovery");
    let file = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    let mut text = Vec::new();
    loop {
        let part = file.read_some(text.len() as u64, u32::MAX, Some(READ_TIMEOUT)).await.map_err(at(&path))?;
        if part.is_empty() {
            break;
        }
        text.extend_from_slice(&part);
    }
    let text = String::from_utf8_lossy(&text);
    let records = text.split_terminator("\n\n").map(lines::parse);
    records.collect::<Result<_, _>>().map_err(|error| Failure::Object(format!("{path}: {error}")))
}

pub(super) fn label(record: &Recovery) -> String {
    record.name.clone().or(record.vm.map(|id| id.to_string())).unwrap_or_default()
}

pub(super) fn describe(node: &str, records: &[Recovery]) -> String {
    let vms = Vec::from_iter(records.iter().filter(|record| record.vm.is_some()));
    let mut text = if vms.is_empty() { format!("node {node} strands no VM\n") } else { table(&vms) };
    // A plan that cannot be read has the same note for every VM.
    let mut vms_by_note = BTreeMap::<String, Vec<String>>::new();
    for record in vms.iter().filter(|record| record.state != RecoveryState::Done) {
        for note in notes(record) {
            vms_by_note.entry(note).or_default().push(label(record));
        }
    }
    let mut lines = Vec::from_iter(vms_by_note.iter().map(|(note, vms)| format!("{}: {note}\n", vms.join(" "))));
    lines.sort();
    text.extend(lines);
    let volumes = Vec::from_iter(records.iter().filter_map(|record| record.volume.as_deref()));
    if !volumes.is_empty() {
        text += &format!("these detached volumes stay on {node}: {}\n", volumes.join(" "));
    }
    text
}

fn table(vms: &[&Recovery]) -> String {
    let mut table = Table::new(&["vm", "state", "starts", "backup", "age", "plan", "needs"]);
    for record in vms {
        let absent = if record.from_backup { "none" } else { "not-needed" };
        table.row([
            label(record),
            record.state.to_string(),
            yes_no::print(record.starts).to_owned(),
            record.backup.clone().unwrap_or_else(|| absent.to_owned()),
            record.backup_age.clone().unwrap_or_default(),
            record.plan.clone().unwrap_or_default(),
            Vec::from_iter(record.needs.iter().map(|need| format!("--{need}"))).join(","),
        ]);
    }
    table.print()
}

fn notes(record: &Recovery) -> Vec<String> {
    let texts = record.choice.iter().chain(&record.obstacle).chain(&record.warnings);
    let mut notes = Vec::from_iter(texts.cloned());
    // An attempt fails with the obstacle or the choice, if it has one.
    if let Some(error) = record.error.as_ref().filter(|error| !notes.contains(error)) {
        let has_failed = record.state == RecoveryState::Failed;
        notes.push(if has_failed { format!("its last recovery has failed: {error}") } else { error.clone() });
    }
    match record.lost_snapshots {
        0 => {}
        1 => notes.push("it loses its snapshot, because backups have none".to_owned()),
        count => notes.push(format!("it loses its {count} snapshots, because backups have none")),
    }
    notes
}
