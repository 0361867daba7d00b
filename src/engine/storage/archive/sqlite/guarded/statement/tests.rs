//! Tests of the guards, on a database with events of two users and a private table.

use super::*;
use crate::storage::archive::SCHEMA;
use tempfile::TempDir;

struct Database {
    directory: TempDir,
    /// Keeps the rows in the write-ahead log, as the daemon does.
    writer: Connection,
}

impl Database {
    fn new() -> Database {
        let directory = TempDir::new().unwrap();
        let writer = Connection::open(directory.path().join("db")).unwrap();
        writer.execute_batch("PRAGMA synchronous = OFF; PRAGMA journal_mode = WAL").unwrap();
        writer.execute_batch(SCHEMA).unwrap();
        let rows = "
            INSERT INTO events (seq, time, user, object, event) VALUES
                (1, '', 'ann', 'vms/1', 'created'), (2, '', 'bob', 'vms/2', 'created'), (3, '', NULL, 'nodes/a', 'up');
            CREATE INDEX events_by_object ON events (object);
            CREATE TABLE private (secret TEXT);
            INSERT INTO private VALUES ('hunter2');
            ANALYZE;";
        writer.execute_batch(rows).unwrap();
        Database { directory, writer }
    }

    fn run(&self, user: Option<&str>, sql: &str) -> Result<Rows, StoreError> {
        run(&self.directory.path().join("db"), &Query { sql: sql.to_owned(), viewer: user.map(str::to_owned) })
    }

    fn number(&self, user: Option<&str>, sql: &str) -> i64 {
        match self.run(user, sql).unwrap().rows.concat().as_slice() {
            [Value::Integer(number)] => *number,
            other => panic!("{sql}: {other:?}"),
        }
    }

    fn refusal(&self, user: Option<&str>, sql: &str) -> Refusal {
        match self.run(user, sql) {
            Err(StoreError::Refused(refusal)) => refusal,
            other => panic!("{sql}: {other:?}"),
        }
    }
}

#[test]
fn the_public_tables_are_those_of_the_schema() {
    let database = Database::new();
    assert_eq!(SCHEMA.matches("CREATE TABLE").count(), PUBLIC_TABLES.len());
    for table in PUBLIC_TABLES {
        assert_eq!(database.number(Some("cy"), &format!("select count(*) from (select * from {table})")), 0);
    }
}

#[test]
fn values_keep_their_types() {
    let rows = Database::new().run(None, "select null a, 1 b, 0.5 c, 'x' d, x'ff' e; -- a comment\r\n").unwrap();
    assert_eq!(rows.columns, ["a", "b", "c", "d", "e"]);
    let values = [Value::Null, Value::Integer(1), Value::Real(0.5), Value::Text("x".into()), Value::Blob(vec![255])];
    assert_eq!(rows.rows, [values]);
}

#[test]
fn users_see_their_own_rows_and_admins_all() {
    let database = Database::new();
    for sql in [
        "select count(*) from events",
        "select count(*) from temp.EVENTS",
        "select max(seq) from events where user = 'bob' or true",
        "with jobs as (select * from events) select count(*) from jobs",
        "select count(*) from events a join events b using (seq)",
    ] {
        assert_eq!((database.number(Some("ann"), sql), database.number(None, sql)), (1, 3), "{sql}");
    }
    assert_eq!(database.number(Some("x' OR '1' = '1"), "select count(*) from events"), 0);
}

#[test]
fn a_condition_is_not_evaluated_on_the_rows_of_others() {
    let database = Database::new();
    let fails_on_vm_2 = "select count(*) from events where object >= 'vms/2' and object < 'vms/3' and json(object)";
    assert!(database.refusal(Some("bob"), fails_on_vm_2).message.contains("malformed JSON"));
    assert_eq!(database.number(Some("ann"), fails_on_vm_2), 0);
}

#[test]
fn nothing_but_the_views_can_be_read() {
    let database = Database::new();
    for sql in [
        "select * from main.events",
        "select count(*) from main.events",
        "with events as (select * from main.events) select * from events",
        "select * from private",
        "select count(*) from PRIVATE",
        "select 'hunter2' in private",
        "select 1 from (select 'hunter2' as secret) natural join private",
        "select count(*) from sqlite_stat1",
        "select sql from sqlite_temp_schema",
        "select * from dbstat",
        "select * from pragma_database_list",
        "select count(*) from pragma_database_list",
    ] {
        for user in [Some("ann"), None] {
            assert_eq!(database.refusal(user, sql).code, Code::Invalid, "{sql}");
        }
    }
}

#[test]
fn only_one_select_is_allowed() {
    let database = Database::new();
    let other = database.directory.path().join("other");
    for sql in [
        "",
        "-- nothing",
        "delete from events",
        "insert into events select * from events returning seq",
        "create temp table t (x)",
        "drop view events",
        "begin",
        "analyze",
        "pragma table_info(events)",
        "pragma hard_heap_limit = 1",
        "explain select * from events",
        "explain query plan select * from events",
        "vacuum",
        &format!("vacuum into '{}'", other.display()),
        &format!("attach '{}' as other", other.display()),
        &format!("select load_extension('{}')", other.display()),
        "select 1; select 2",
        "select 1; delete from events",
        "select 1\0 where false",
        "select ?1",
    ] {
        let refusal = database.refusal(None, sql);
        assert!(refusal.code == Code::Invalid && refusal.message.starts_with("invalid query"), "{sql}: {refusal}");
    }
    assert!(!other.exists());
    assert_eq!(database.number(None, "select count(*) from events"), 3);
}

#[test]
fn a_mistake_gets_the_message_of_sqlite() {
    let message = Database::new().refusal(Some("ann"), "select nme from events").message;
    assert_eq!(message, "invalid query: no such column: nme; history/schema describes the tables");
}

#[test]
fn sizes_are_limited() {
    let database = Database::new();
    let endless =
        |values: &str| format!("with n(i) as (select 1 union all select i + 1 from n) select {values} from n");
    for (sql, cause) in [
        ("select zeroblob(2000000)".to_owned(), "the limit for a value is 1 MiB"),
        (format!("select 1{}", ",1".repeat(200)), "too many columns"),
        (format!("select 1{}", " ".repeat(Query::SQL_BYTES_MAX)), "too long"),
        (endless(&["i"; 100].join(",")), "the result exceeds 1000000 values"),
        (endless("zeroblob(500000)"), "or 16 MiB"),
    ] {
        let refusal = database.refusal(None, &sql);
        assert!(refusal.message.contains(cause), "{cause}: {refusal}");
    }
}

#[test]
fn a_damaged_database_is_not_blamed_on_the_query() {
    let Database { directory, writer } = Database::new();
    drop(writer);
    let path = directory.path().join("db");
    std::fs::write(&path, [7; 8192]).unwrap();
    let result = run(&path, &Query { sql: "select * from events".to_owned(), viewer: None });
    assert!(matches!(result, Err(StoreError::Damaged(_))), "{result:?}");
}
