//! `history/`: queries through the tree, on a real database and in real processes.

use super::harness::{Cluster, blocks, read_all, resolve, write};
use blixard::engine::state::ENTRY_FORMAT;
use blixard::engine::storage::archive::{Archive, ArchiveOptions, SqliteStore};
use blixard::engine::{EngineArchive, EngineOptions};
use blixard::fs::tree::{Handle, OpenMode};
use blixard::text::{Code, Refusal};
use std::sync::Arc;
use tempfile::TempDir;

const ROOT: u32 = 0;
const ANN: u32 = 1001;
const VIC: u32 = 1002;
const NONE: u32 = 4_000;

const VM_EVENTS: &str = "select user, object from events where object like 'vms/%' and event = 'created' order by seq";

/// A cluster in which root and ann have each created a VM.
async fn populated() -> (Cluster, TempDir) {
    let directory = TempDir::new().unwrap();
    let store = SqliteStore::new(directory.path()).with_query_program(env!("CARGO_BIN_EXE_blixard").into());
    let archive = Archive::start(ArchiveOptions { store: Arc::new(store), ..ArchiveOptions::default() });
    let options = EngineOptions { archive: EngineArchive::Given(archive), ..EngineOptions::default() };
    let cluster = Cluster::with_options(ENTRY_FORMAT, options).await;
    for uid in [ROOT, ANN] {
        cluster.write_as(&cluster.caller(uid), "vms/new", "image=tiny memory=64M").await.unwrap();
    }
    (cluster, directory)
}

fn open(cluster: &Cluster, uid: u32) -> Result<Arc<dyn Handle>, Refusal> {
    let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
    cluster.open(&cluster.caller(uid), "history/query.csv", mode).map(|opened| opened.handle)
}

async fn ask(file: &dyn Handle, sql: &str) -> Result<String, Refusal> {
    write(file, sql).await?;
    Ok(String::from_utf8(read_all(file).await?).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_see_their_own_rows_whether_or_not_the_cluster_is_private() {
    let (cluster, _directory) = populated().await;
    for setting in ["set private=yes", "set private=no"] {
        cluster.write("ctl", setting).await.unwrap();
        let rows = async |uid| ask(&*open(&cluster, uid)?, VM_EVENTS).await;
        assert_eq!(rows(ROOT).await.unwrap(), "user,object\nroot,vms/1\nann,vms/2\n");
        assert_eq!(rows(ANN).await.unwrap(), "user,object\nann,vms/2\n");
        assert_eq!(rows(VIC).await.unwrap(), "user,object\n");
        assert_eq!(rows(NONE).await.unwrap_err().code, Code::Denied);
    }

    // An admin who is demoted cannot read the rest of a result.
    cluster.write("users/vic/ctl", "set role=admin").await.unwrap();
    let file = open(&cluster, VIC).unwrap();
    write(&*file, VM_EVENTS).await.unwrap();
    assert_eq!(resolve(file.read(0, 4)).await.unwrap(), "user");
    cluster.write("users/vic/ctl", "set role=viewer").await.unwrap();
    assert_eq!(read_all(&*file).await.unwrap_err().code, Code::Denied);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_table_outside_the_schema_can_be_read() {
    let (cluster, directory) = populated().await;
    let (file, schema) = (open(&cluster, ROOT).unwrap(), cluster.read("history/schema").await);
    ask(&*file, VM_EVENTS).await.unwrap();
    let database = rusqlite::Connection::open(SqliteStore::new(directory.path()).database_path()).unwrap();
    let mut tables = database.prepare("select name from sqlite_schema where type = 'table'").unwrap();
    let tables: Vec<String> = tables.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
    assert!(tables.len() > 4, "{tables:?}");
    for table in tables {
        let result = ask(&*file, &format!("select count(*) from {table}")).await;
        assert_eq!(result.is_ok(), schema.contains(&format!(" {table} (\n")), "{table}: {result:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_collect_a_statement_until_a_read_runs_it() {
    let (cluster, _directory) = populated().await;
    let file = open(&cluster, ANN).unwrap();
    assert!(read_all(&*file).await.unwrap().starts_with(b"# Write one SELECT"));
    write(&*file, b"select '\xc3").await.unwrap();
    write(&*file, b"\xa4' -- a comment\n").await.unwrap();
    assert_eq!(ask(&*file, "as a\n").await.unwrap(), "a\nä\n");

    // A failure never looks like an empty result, and never leaves the previous one to be read.
    assert_eq!(ask(&*file, "selec").await.unwrap_err().code, Code::Invalid);
    assert!(read_all(&*file).await.unwrap_err().message.contains("syntax error"));

    // An interrupted read can be repeated, or followed by another statement.
    write(&*file, "select 1 b").await.unwrap();
    drop(file.read(0, 100));
    assert_eq!(read_all(&*file).await.unwrap(), b"b\n1\n");
    write(&*file, "with n(i) as (select 1 union all select i + 1 from n) select count(*) from n").await.unwrap();
    assert!(blocks(file.read(0, 100)));
    assert_eq!(ask(&*file, "select 3 c").await.unwrap(), "c\n3\n");

    // No part of a statement that is too long runs.
    write(&*file, "select 4").await.unwrap();
    assert_eq!(write(&*file, " ".repeat(64 << 10)).await.unwrap_err().code, Code::TooLong);
    assert_eq!(write(&*file, "select 5").await.unwrap_err().code, Code::TooLong);
    assert_eq!(read_all(&*file).await.unwrap_err().code, Code::TooLong);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_that_runs_out_of_memory_fails_alone() {
    let (cluster, _directory) = populated().await;
    let file = open(&cluster, ANN).unwrap();
    let sort = "with n(i) as (select 1 union all select i + 1 from n) select i, zeroblob(900000) from n order by -i";
    let refusal = ask(&*file, sort).await.unwrap_err();
    assert!(refusal.code == Code::NoSpace && refusal.message.contains("MiB of memory"), "{refusal}");
    cluster.write_as(&cluster.caller(ANN), "vms/new", "image=tiny memory=64M").await.unwrap();
    assert_eq!(ask(&*file, VM_EVENTS).await.unwrap(), "user,object\nann,vms/2\nann,vms/3\n");
}
