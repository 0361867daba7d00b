//! A user's SQL query and its result.

use serde::{Deserialize, Serialize};
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    pub sql: String,
    /// The user whose rows are visible. None for an admin, who sees all.
    pub viewer: Option<String>,
}

impl Query {
    /// A statement fits in one 9P message, in which a worker forwards it.
    pub const SQL_BYTES_MAX: usize = 64 << 10;
    /// While a query runs, the write-ahead log cannot be truncated.
    pub const TIMEOUT: Duration = Duration::from_secs(30);
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Rows {
    pub columns: Vec<String>,
    pub rows: Vec<Vec<Value>>,
}

/// A value of one of SQLite's five types.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Value {
    Null,
    Integer(i64),
    Real(f64),
    Text(String),
    Blob(#[serde(with = "serde_bytes")] Vec<u8>),
}

impl Value {
    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Value::Null | Value::Integer(_) | Value::Real(_) => 0,
            Value::Text(text) => text.len(),
            Value::Blob(bytes) => bytes.len(),
        }
    }
}
