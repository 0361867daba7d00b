//! The rows of the public tables: how records become rows, and how the oldest rows are found and deleted.

use crate::storage::archive::store::OldestRows;
use blixard_engine_state::archive::{AttemptRow, EventRow, JobRow, RunOutcome, SessionRow, VmRunRow};
use blixard_engine_state::hook::pattern::EventType;
use blixard_engine_state::{ArchiveRecord, EventKind, ExitKind, Job, Subject};
use jiff::Timestamp;
use rusqlite::ToSql;
use rusqlite::{Connection, Params, Transaction, params};

/// The public tables. `history/schema` shows this text.
pub const SCHEMA: &str = include_str!("schema.sql");

/// A database from before rules 25 lacks the column until it gets its first value.
const ADD_ACTOR: &str = "ALTER TABLE events ADD COLUMN actor TEXT;";
/// How much of a job's command line is kept. A whole one may be larger than a thousand rows.
const COMMAND_BYTES_MAX: usize = 1_024;

/// Carries out a record for the public tables, and ignores any other.
pub(super) fn write(tx: &Transaction<'_>, record: &ArchiveRecord) -> rusqlite::Result<()> {
    match record {
        ArchiveRecord::JobEnded(row) => write_job(tx, row),
        ArchiveRecord::AttemptEnded(row) => write_attempt(tx, row),
        ArchiveRecord::VmRun(row) => write_vm_run(tx, row),
        ArchiveRecord::Event(row) => write_event(tx, row),
        ArchiveRecord::Session(row) => write_session(tx, row),
        ArchiveRecord::Prune { before_ms } => prune(tx, *before_ms),
        ArchiveRecord::PutJob(_)
        | ArchiveRecord::DropJob(_)
        | ArchiveRecord::PutPart { .. }
        | ArchiveRecord::DropBlob(_) => Ok(()),
    }
}

/// The state knows only a job's last attempt, so the totals come from the rows of its attempts, which precede it.
fn write_job(db: &Connection, JobRow { job, node }: &JobRow) -> rusqlite::Result<()> {
    // An attempt is timed by its node's clock, which the cluster's time may lag.
    let sql = "INSERT OR REPLACE INTO jobs
        SELECT ?1, ?2, ?3, ?4, ?5, ?6, ?7, round(total(elapsed), 3), round(total(cpu_seconds), 3), max(memory_peak),
            ?8, ?9, ?10, ?11, min(started), max(?12, ifnull(max(ended), '')), ?13, ?14, ?15, ?16, ?17, ?18, ?19
        FROM attempts WHERE job = ?1";
    let (exit_code, signal) = exit_columns(job);
    let mut command = job.spec.command_text();
    command.truncate(command.floor_char_boundary(COMMAND_BYTES_MAX));
    let values = params![
        integer(job.id.0),
        &*job.owner,
        job.state.to_string(),
        job.spec.queue.as_str(),
        node.as_deref(),
        job.spec.cpus,
        integer(job.spec.memory_bytes),
        integer(job.attempt),
        exit_code,
        signal,
        time(job.created.millis()),
        time(job.changed.millis()),
        job.array_parent().map(|id| integer(id.0)),
        job.index,
        job.run_of.map(|id| integer(id.0)),
        job.spec.image.as_deref(),
        (!job.spec.labels.is_empty()).then(|| job.spec.labels.join(",")),
        command,
        job.error.as_deref(),
    ];
    execute(db, sql, values)
}

fn write_attempt(db: &Connection, row: &AttemptRow) -> rusqlite::Result<()> {
    let sql = "INSERT OR REPLACE INTO attempts VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";
    let (job, exit) = (&*row.job, row.job.exit.as_deref());
    let (started_ms, ended_ms) = attempt_times_ms(row);
    let outcome = match exit.map(|exit| exit.how) {
        Some(ExitKind::Code(0)) => "succeeded",
        Some(ExitKind::Code(_) | ExitKind::Signal(_)) => "failed",
        Some(ExitKind::TimedOut) => "timed-out",
        Some(ExitKind::Ended) => "stopped",
        None if started_ms.is_some() => "lost",
        None => "unstarted",
    };
    let (exit_code, signal) = exit_columns(job);
    let values = params![
        integer(job.id.0),
        integer(job.attempt),
        &*job.owner,
        outcome,
        job.spec.queue.as_str(),
        row.node.as_deref(),
        job.adapter.as_deref(),
        job.spec.cpus,
        integer(job.spec.memory_bytes),
        seconds(started_ms.map_or(0, |started_ms| ended_ms.saturating_sub(started_ms))),
        exit.map(|exit| seconds(exit.cpu_ms)),
        exit.map(|exit| integer(exit.memory_peak_bytes)).filter(|bytes| *bytes > 0),
        exit_code,
        signal,
        started_ms.map(time),
        time(ended_ms),
        job.error.as_deref(),
    ];
    execute(db, sql, values)
}

/// When an attempt started, if it did, and when it ended: by its node's clock if it has a result, and otherwise by the
/// cluster's.
fn attempt_times_ms(AttemptRow { job, at, .. }: &AttemptRow) -> (Option<u64>, u64) {
    let Some(exit) = &job.exit else {
        let running = EventKind::Running { generation: job.attempt };
        let started = job.history.iter().find(|(_, _, kind)| *kind == running);
        return (started.map(|(_, started, _)| started.millis()), at.millis());
    };
    // A clock that is far behind must not date the attempt before its job, where it would be pruned early.
    let behind_ms = job.created.millis().saturating_sub(exit.started_ms);
    let started_ms = exit.started_ms.saturating_add(behind_ms);
    (Some(started_ms), exit.ended_ms.saturating_add(behind_ms).max(started_ms))
}

/// The exit code and the signal of the job's last attempt.
fn exit_columns(job: &Job) -> (Option<u8>, Option<u8>) {
    match job.exit.as_ref().map(|exit| exit.how) {
        Some(ExitKind::Code(code)) => (Some(code), None),
        Some(ExitKind::Signal(signal)) => (None, Some(signal)),
        Some(ExitKind::TimedOut | ExitKind::Ended) | None => (None, None),
    }
}

fn write_vm_run(db: &Connection, VmRunRow { vm, node, started, end }: &VmRunRow) -> rusqlite::Result<()> {
    let sql = "INSERT OR REPLACE INTO vm_runs VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";
    let (outcome, error) = match end.as_ref().map(|end| &end.outcome) {
        None => ("running", None),
        Some(RunOutcome::Stopped) => ("stopped", None),
        Some(RunOutcome::Failed(message)) => ("failed", Some(&**message)),
        Some(RunOutcome::Restarted) => ("restarted", None),
        Some(RunOutcome::Lost) => ("lost", None),
        Some(RunOutcome::Unknown) => ("unknown", None),
    };
    let (spec, ended_ms) = (vm.effective_spec(), end.as_ref().map(|end| end.at.millis()));
    let values = params![
        integer(vm.id.0),
        integer(vm.power.generation()),
        vm.name.as_deref(),
        &*vm.owner,
        outcome,
        node.as_deref(),
        spec.image,
        spec.cpus,
        integer(spec.memory_bytes),
        ended_ms.map(|ended_ms| seconds(ended_ms.saturating_sub(started.millis()))),
        time(started.millis()),
        ended_ms.map(time),
        error,
    ];
    execute(db, sql, values)
}

fn write_event(db: &Connection, EventRow { event, owner, name, actor }: &EventRow) -> rusqlite::Result<()> {
    let path = event.subject.to_string();
    let name = match &event.subject {
        Subject::Cluster | Subject::Routes => None,
        Subject::Vm(_) | Subject::Job(_) | Subject::Hook(_) => name.as_deref(),
        _ => name.as_deref().or(path.rsplit('/').next()),
    };
    let user = if let Subject::User(user) = &event.subject { Some(user) } else { owner.as_ref() };
    let word = EventType::of(event).event;
    let message = Some(event.kind.to_string()).filter(|message| message != word);
    let values = params![integer(event.seq), time(event.at.millis()), user.map(|u| &**u), path, name, word, message];
    insert_event(db, values, actor.as_deref())
}

fn write_session(db: &Connection, SessionRow { seq, at, vm, actor, session }: &SessionRow) -> rusqlite::Result<()> {
    let path = Subject::Vm(vm.id).to_string();
    let values =
        params![integer(*seq), time(at.millis()), &*vm.owner, path, vm.name.as_deref(), "session", session.to_string()];
    insert_event(db, values, Some(actor))
}

fn insert_event(db: &Connection, values: &[&dyn ToSql], actor: Option<&str>) -> rusqlite::Result<()> {
    if actor.is_none() {
        let sql = "INSERT INTO events (seq, time, user, object, name, event, message) VALUES (?, ?, ?, ?, ?, ?, ?)";
        return execute(db, sql, values);
    }
    let (sql, values) = ("INSERT INTO events VALUES (?, ?, ?, ?, ?, ?, ?, ?)", [values, params![actor]].concat());
    let inserted = execute(db, sql, &*values);
    // Asking for the column costs more than the insert, so only a failure asks. One that has ended the transaction,
    // such as a full disk, has another cause.
    if inserted.is_err() && !db.is_autocommit() && !db.column_exists(None, "events", "actor")? {
        db.execute_batch(ADD_ACTOR)?;
        return execute(db, sql, &*values);
    }
    inserted
}

/// Deletes the rows that ended before a time. A VM that is still running has no end, so its row stays.
fn prune(db: &Connection, before_ms: u64) -> rusqlite::Result<()> {
    let before = time(before_ms);
    let statements = [
        "DELETE FROM jobs WHERE ended < ?1",
        "DELETE FROM attempts WHERE ended < ?1",
        "DELETE FROM vm_runs WHERE ended < ?1",
        // Events are appended in the order of their times, so they need no index.
        "DELETE FROM events WHERE rowid < ifnull(
            (SELECT rowid FROM events WHERE time >= ?1 ORDER BY rowid LIMIT 1), (SELECT max(rowid) + 1 FROM events))",
    ];
    statements.into_iter().try_for_each(|sql| execute(db, sql, [&before]))
}

/// The times of the oldest `count` rows. None if no row has ended.
pub(super) fn oldest(db: &Connection, count: u64) -> rusqlite::Result<Option<OldestRows>> {
    let sql = "SELECT CAST(round(unixepoch(min(time), 'subsec') * 1000) AS INTEGER) FROM (
        SELECT (SELECT ended FROM jobs ORDER BY ended LIMIT 1 OFFSET ?1) AS time
        UNION ALL SELECT (SELECT ended FROM attempts ORDER BY ended LIMIT 1 OFFSET ?1)
        UNION ALL SELECT (SELECT ended FROM vm_runs WHERE ended NOT NULL ORDER BY ended LIMIT 1 OFFSET ?1)
        UNION ALL SELECT (SELECT time FROM events ORDER BY rowid LIMIT 1 OFFSET ?1))";
    let mut select = db.prepare_cached(sql)?;
    let mut time_at = |offset: u64| {
        select.query_row([integer(offset)], |row| row.get::<_, Option<i64>>(0)).map(|ms| ms.map(i64::unsigned_abs))
    };
    let (first_ms, last_ms) = (time_at(0)?, time_at(count.saturating_sub(1))?);
    Ok(first_ms.map(|first_ms| OldestRows { first_ms, last_ms }))
}

fn execute(db: &Connection, sql: &str, values: impl Params) -> rusqlite::Result<()> {
    db.prepare_cached(sql)?.execute(values).map(drop)
}

/// The format of SQLite's own functions, with milliseconds. Times after the year 9999 are clamped.
fn time(ms: u64) -> String {
    let time = Timestamp::from_millisecond(integer(ms)).unwrap_or(Timestamp::MAX);
    format!("{time:.3}").trim_end_matches('Z').replace('T', " ")
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1_000.0
}

fn integer(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
