//! Full state comparison between nodes. `state-hash` is not enough: it covers only the apply results, and is copied
//! with a snapshot.

use super::lab::{Lab, Node};
use crate::support::wait::wait_for_some;
use blixard::engine::storage::backup;
use bytes::Bytes;
use rusqlite::types::Value;
use std::path::Path;

/// Asserts that every node's state satisfies all invariants and is byte-identical, and that their history databases
/// have the same rows. Uses backups, which each node makes from its own data.
pub fn check_states(lab: &Lab, nodes: &[Node]) {
    let (file, database) = (lab.dir().join("backup"), lab.dir().join("backup.sqlite"));
    // Lease renewals keep advancing the log, so it may take several tries to get backups at the same entry.
    let backups = wait_for_some("backups at the same entry", || {
        let backups: Vec<_> = nodes.iter().map(|node| std::fs::read(node.path("backup")).unwrap()).collect();
        let seqs: Vec<_> = backups.iter().map(|bytes| backup::read(&bytes[..]).unwrap().0.seq).collect();
        seqs.iter().all(|seq| *seq == seqs[0]).then_some(backups)
    });
    let mut found = Vec::new();
    for (node, bytes) in nodes.iter().zip(&backups) {
        std::fs::write(&file, bytes).unwrap();
        let output = node.blixard(&["cluster", "restore", file.to_str().unwrap(), "--check"]);
        assert!(output.contains("a complete backup of cluster 'lab' at entry "), "{output}");
        let mut inputs = Vec::new();
        let keep = |part: Bytes| {
            inputs.push(part);
            Ok(())
        };
        let contents = backup::read_contents(&bytes[..], std::fs::File::create(&database).unwrap(), keep).unwrap();
        found.push(((contents.state.encode(), inputs), rows(&database)));
    }
    assert!(found.iter().all(|(state, _)| *state == found[0].0), "the nodes' states differ");
    assert!(found.iter().all(|(_, rows)| *rows == found[0].1), "the nodes' history databases differ");
}

/// The rows of Blixard's tables, sorted. The files themselves differ, since each node writes batches of its own.
fn rows(database: &Path) -> Vec<String> {
    let connection = rusqlite::Connection::open(database).unwrap();
    let select = |sql: &str| -> Vec<Vec<Value>> {
        let mut statement = connection.prepare(sql).unwrap();
        let columns = statement.column_count();
        let rows = statement.query_map([], |row| (0..columns).map(|column| row.get(column)).collect());
        rows.unwrap().map(Result::unwrap).collect()
    };
    let mut rows = Vec::new();
    for table in select("SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB '*qlite_*'") {
        let [Value::Text(table)] = &table[..] else { panic!("{table:?}") };
        rows.extend(select(&format!("SELECT * FROM {table}")).iter().map(|row| format!("{table} {row:?}")));
    }
    rows.sort();
    rows
}
