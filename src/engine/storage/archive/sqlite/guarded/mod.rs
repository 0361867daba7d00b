//! Runs a user's query in a process of its own, `blixard run-query`, which opens the database read-only.
//!
//! SQLite's heap limit applies to a whole process, and it checks for an interrupt only between instructions, one of
//! which can take minutes. A process can be limited and killed without harm to the daemon's writer and readers.

mod statement;

use crate::storage::archive::{Query, Rows, StoreError};
use blixard_text::{Code, Refusal};
use rustix::process::{Resource, Rlimit, setrlimit};
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

/// The process's standard input. Its output is a [`Reply`]. Both ends are the same release.
#[derive(Serialize, Deserialize)]
struct Request {
    database: PathBuf,
    query: Query,
}

type Reply = Result<Rows, StoreError>;

/// Runs the query with `program`, which is this executable. Dropping the future kills the process.
pub(super) async fn run(program: &Path, database: &Path, query: Query) -> Reply {
    let request = Request { database: database.to_owned(), query };
    let refusal = match timeout(Query::TIMEOUT, call(program, &request)).await {
        Ok(Ok(reply)) => return reply,
        Ok(Err(error)) => {
            blixard_util::warn!(%error, program = %program.display(), "the process of a query failed");
            Refusal::fault(format!("the query's process failed: {error}"))
        }
        Err(_elapsed) => {
            let limit_s = Query::TIMEOUT.as_secs();
            Refusal::new(Code::TimedOut, format!("the query exceeded the limit of {limit_s} s; narrow it with WHERE"))
        }
    };
    Err(StoreError::Refused(refusal))
}

async fn call(program: &Path, request: &Request) -> io::Result<Reply> {
    let request = postcard::to_stdvec(request).map_err(io::Error::other)?;
    let mut command = Command::new(program);
    command.arg0("blixard").arg("run-query").env_clear();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;
    child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(&request).await?;
    let output = child.wait_with_output().await?;
    if !output.status.success() {
        return Err(io::Error::other(output.status.to_string()));
    }
    postcard::from_bytes(&output.stdout).map_err(io::Error::other)
}

/// The main function of `blixard run-query`.
pub fn query_main() -> ExitCode {
    match answer() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // This is the daemon's log. If it cannot be written, the exit status still reports the failure.
            let _ = writeln!(io::stderr(), "blixard run-query: {error}");
            ExitCode::FAILURE
        }
    }
}

fn answer() -> io::Result<()> {
    // Ends the process even if the daemon has died.
    let cpu_s = Some(Query::TIMEOUT.as_secs() + 1);
    setrlimit(Resource::Cpu, Rlimit { current: cpu_s, maximum: cpu_s })?;
    let mut input = Vec::new();
    io::stdin().read_to_end(&mut input)?;
    let Request { database, query } = postcard::from_bytes(&input).map_err(io::Error::other)?;
    let reply: Reply = statement::limit_memory().and_then(|()| statement::run(&database, &query));
    let mut output = io::stdout().lock();
    output.write_all(&postcard::to_stdvec(&reply).map_err(io::Error::other)?)?;
    output.flush()
}
