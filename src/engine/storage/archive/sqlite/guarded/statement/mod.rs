//! The guards around a user's statement: which rows it sees, what it may do, and how large it may be.
//!
//! The database is attached under a random name, so a statement can only name its tables without a schema. Such a name
//! resolves to a temporary view first, and every table has one: a public table's filters its rows, and a private
//! table's is an error. The authorizer alone could not do this. It cannot tell a view from a CTE of the same name, and
//! is not asked about the columns of `JOIN ... USING`.

use crate::storage::archive::{Query, Rows, StoreError, Value};
use blixard_text::sql::{quote, quote_identifier};
use blixard_text::{Code, Refusal, hex};
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, ErrorCode, OpenFlags};
use rustix::rand::{GetRandomFlags, getrandom};
use std::path::Path;

/// The tables of `schema.sql`. Each has the column `user`.
const PUBLIC_TABLES: [&str; 4] = ["jobs", "attempts", "vm_runs", "events"];
/// The view that shows every user where the history starts.
const COVERAGE: &str = "coverage";
/// The functions that reach beyond their arguments.
const DENIED_FUNCTIONS: [&str; 3] = ["load_extension", "fts3_tokenizer", "rtreecheck"];

/// SQLite's memory. It includes sorts and temporary tables, so a query writes no file.
const MEMORY_BYTES_MAX: usize = 512 << 20;
/// The length of one value, or of one row that is sorted.
const VALUE_BYTES_MAX: i32 = 1 << 20;
const COLUMNS_MAX: i32 = 200;
/// Rows times columns. With the next limit, it bounds the memory that a result takes in the daemon.
const RESULT_VALUES_MAX: usize = 1_000_000;
/// The total length of a result's texts and blobs.
const RESULT_BYTES_MAX: usize = 16 << 20;

const ONLY_SELECT: &str = "only a SELECT from the tables in history/schema is allowed";

/// Limits all connections of this process.
pub(super) fn limit_memory() -> Result<(), StoreError> {
    let connection = Connection::open_in_memory().map_err(internal)?;
    connection.query_row(&format!("PRAGMA hard_heap_limit = {MEMORY_BYTES_MAX}"), [], |_| Ok(())).map_err(internal)
}

pub(super) fn run(database: &Path, query: &Query) -> Result<Rows, StoreError> {
    // SQLite would ignore everything after it.
    if query.sql.contains('\0') {
        return Err(invalid("it contains a NUL byte"));
    }
    let mut random = [0_u8; 16];
    getrandom(&mut random, GetRandomFlags::empty()).map_err(|errno| refused(Code::Fault, errno.to_string()))?;
    let schema = format!("history_{}", hex(random));
    let connection = connect(database, &schema, query.viewer.as_deref()).map_err(internal)?;
    select(&connection, &query.sql)
}

fn connect(database: &Path, schema: &str, user: Option<&str>) -> Result<Connection, Error> {
    // An attached database has the flags of the main one.
    let connection = Connection::open_in_memory_with_flags(OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    connection.execute_batch("PRAGMA temp_store = MEMORY")?;
    connection.execute(&format!("ATTACH ?1 AS {schema}"), [database.to_string_lossy()])?;
    create_views(&connection, schema, user)?;
    connection.execute_batch("PRAGMA query_only = ON")?;
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)?;
    connection.set_limit(Limit::SQLITE_LIMIT_COLUMN, COLUMNS_MAX)?;
    connection.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, Query::SQL_BYTES_MAX.try_into().unwrap_or(i32::MAX))?;
    connection.authorizer(Some(authorize))?;
    Ok(connection)
}

fn create_views(connection: &Connection, schema: &str, user: Option<&str>) -> Result<(), Error> {
    let list = format!("SELECT name FROM {schema}.sqlite_schema WHERE type IN ('table', 'view')");
    let tables: Vec<String> = connection.prepare(&list)?.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
    // With an offset, SQLite does not merge the view into the statement. Otherwise it could evaluate the statement's
    // conditions on other users' rows, and an error or a delay would reveal their values.
    let filter = user.map_or_else(String::new, |user| format!("WHERE user = {} LIMIT -1 OFFSET 0", quote(user)));
    // This permits views with the names of SQLite's own tables, such as sqlite_stat1.
    connection.execute_batch("PRAGMA writable_schema = ON")?;
    for table in tables {
        let (name, is_public) = (quote_identifier(&table), PUBLIC_TABLES.contains(&table.as_str()));
        // The main database is empty.
        let source = if is_public { format!("{schema}.{name} {filter}") } else { format!("main.{name}") };
        let lacks_actor = table == "events" && !connection.column_exists(Some(schema), "events", "actor")?;
        let columns = if lacks_actor { "*, NULL AS actor" } else { "*" };
        connection.execute_batch(&format!("CREATE TEMP VIEW {name} AS SELECT {columns} FROM {source}"))?;
    }
    let oldest = format!("SELECT time FROM {schema}.events ORDER BY rowid LIMIT 1");
    connection.execute_batch(&format!("CREATE TEMP VIEW {COVERAGE} AS SELECT ({oldest}) AS since"))?;
    connection.execute_batch("PRAGMA writable_schema = OFF")
}

fn authorize(context: AuthContext<'_>) -> Authorization {
    let is_allowed = match context.action {
        AuthAction::Select | AuthAction::Recursive => true,
        AuthAction::Function { function_name } => !DENIED_FUNCTIONS.contains(&function_name),
        // A table or a CTE whose rows are only counted.
        AuthAction::Read { column_name: "", .. } => true,
        AuthAction::Read { table_name, .. } => PUBLIC_TABLES.contains(&table_name) || table_name == COVERAGE,
        _ => false,
    };
    if is_allowed { Authorization::Allow } else { Authorization::Deny }
}

fn select(connection: &Connection, sql: &str) -> Result<Rows, StoreError> {
    let mut statement = connection.prepare(sql).map_err(explain)?;
    // The authorizer sees neither VACUUM nor EXPLAIN.
    if statement.column_count() == 0 || !statement.readonly() || statement.is_explain() != 0 {
        return Err(invalid(ONLY_SELECT));
    }
    let columns: Vec<String> = statement.column_names().into_iter().map(str::to_owned).collect();
    let (mut cursor, mut rows, mut bytes) = (statement.query([]).map_err(explain)?, Vec::new(), 0);
    while let Some(row) = cursor.next().map_err(explain)? {
        let mut values = Vec::with_capacity(columns.len());
        for index in 0..columns.len() {
            let value = value_of(row.get_ref(index).map_err(explain)?);
            bytes += value.heap_bytes();
            if bytes > RESULT_BYTES_MAX || rows.len() * columns.len() + index >= RESULT_VALUES_MAX {
                let limits = format!("{RESULT_VALUES_MAX} values or {} MiB", RESULT_BYTES_MAX >> 20);
                return Err(refused(Code::TooLong, format!("the result exceeds {limits}; select less, or add LIMIT")));
            }
            values.push(value);
        }
        rows.push(values);
    }
    Ok(Rows { columns, rows })
}

fn value_of(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => Value::Integer(number),
        ValueRef::Real(number) => Value::Real(number),
        ValueRef::Text(text) => Value::Text(String::from_utf8_lossy(text).into_owned()),
        ValueRef::Blob(bytes) => Value::Blob(bytes.to_vec()),
    }
}

/// Describes an error of the user's statement.
fn explain(error: Error) -> StoreError {
    let (code, message) = match &error {
        Error::SqlInputError { error, msg, .. } => (error.code, msg.clone()),
        Error::SqliteFailure(failure, _) => (failure.code, error.to_string()),
        Error::MultipleStatement => return invalid("it has several statements; send one at a time"),
        Error::InvalidParameterCount(..) => return invalid("it has parameters; write their values in it"),
        _ => return internal(error),
    };
    match code {
        ErrorCode::AuthorizationForStatementDenied => invalid(ONLY_SELECT),
        ErrorCode::OutOfMemory => {
            let limit_mib = MEMORY_BYTES_MAX >> 20;
            refused(Code::NoSpace, format!("the query needs more than {limit_mib} MiB of memory; sort or group less"))
        }
        ErrorCode::TooBig => {
            let limit_mib = VALUE_BYTES_MAX >> 20;
            refused(Code::TooLong, format!("{message}: the limit for a value is {limit_mib} MiB"))
        }
        ErrorCode::Unknown | ErrorCode::TypeMismatch => {
            // The message may quote any part of the statement, and is shown on terminals.
            let message: String = message.chars().take(200).map(|c| if c.is_control() { ' ' } else { c }).collect();
            invalid(&format!("{message}; history/schema describes the tables"))
        }
        _ => internal(error),
    }
}

/// Describes an error for which the statement is not to blame.
fn internal(error: Error) -> StoreError {
    match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => StoreError::Damaged(error.to_string()),
        _ => refused(Code::Fault, format!("cannot read the history database: {error}")),
    }
}

fn invalid(reason: &str) -> StoreError {
    refused(Code::Invalid, format!("invalid query: {reason}"))
}

fn refused(code: Code, message: String) -> StoreError {
    StoreError::Refused(Refusal::new(code, message))
}

#[cfg(test)]
mod tests;
