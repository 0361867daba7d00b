//! The file tree that the guest agent serves, defined by one table. [`blixard_guest`] documents the files.

use super::command::GuestCommand;
use super::container::relay::Relay;
use super::freeze::Freezer;
use super::offload;
use super::tree_mount;
use blixard_fs_tree::{
    Caller, Completion, CreateKind, Credential, DirEntry, FileKind, Handle, OpenMode, OpenedFile, QidPath, Stat, Tree,
    gone,
};
use blixard_guest::exec_protocol::GuestCommandSpec;
use blixard_guest::session::SHARE_SERVICE;
use blixard_guest::session::SessionSpec;
use blixard_guest::tree::{MOUNT_VERB, UNMOUNT_VERB};
use blixard_text::attrs::shown;
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use futures::FutureExt;
use nix::sys::signal::Signal;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The maximum number of commands tracked at a time, running or exited.
const COMMANDS_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GuestFile {
    Dir,
    Ctl,
    Freeze,
    Service,
    Output,
    Usage,
    New,
    NewSession,
    CommandCtl,
    In,
    Out,
    Err,
    Wait,
}

/// A file of the tree: its row id, its parent's row id, its name and its type.
struct GuestFileRow(u64, u64, &'static str, GuestFile);

const ROOT: u64 = 1;
const EXEC: u64 = 3;
/// The row of a command's directory. Its qid path and those of its files also encode the command's number.
const COMMAND: u64 = 5;
/// A qid path is the row id plus the command's number times this.
const ROWS_MAX: u64 = 16;

const ROWS: &[GuestFileRow] = &[
    GuestFileRow(ROOT, ROOT, "/", GuestFile::Dir),
    GuestFileRow(2, ROOT, "ctl", GuestFile::Ctl),
    GuestFileRow(EXEC, ROOT, "exec", GuestFile::Dir),
    GuestFileRow(4, EXEC, "new", GuestFile::New),
    GuestFileRow(COMMAND, EXEC, "", GuestFile::Dir),
    GuestFileRow(6, COMMAND, "ctl", GuestFile::CommandCtl),
    GuestFileRow(7, COMMAND, "in", GuestFile::In),
    GuestFileRow(8, COMMAND, "out", GuestFile::Out),
    GuestFileRow(9, COMMAND, "err", GuestFile::Err),
    GuestFileRow(10, COMMAND, "wait", GuestFile::Wait),
    GuestFileRow(11, EXEC, "session", GuestFile::NewSession),
    GuestFileRow(12, ROOT, "freeze", GuestFile::Freeze),
    GuestFileRow(13, ROOT, "service", GuestFile::Service),
    GuestFileRow(14, ROOT, "output", GuestFile::Output),
    GuestFileRow(15, ROOT, "usage", GuestFile::Usage),
];

/// The commands of one host connection, by number.
#[derive(Debug, Default)]
struct CommandTable {
    last_number: u64,
    by_number: BTreeMap<u64, Arc<GuestCommand>>,
    /// The commands' private tmpfs mounts.
    tmpfs_dirs: BTreeSet<PathBuf>,
    is_closed: bool,
}

impl CommandTable {
    /// Checks the limit and allocates a number.
    fn next_number(&mut self, is_connection: bool) -> Result<u64, Refusal> {
        // The host may open a connection before its release of another has arrived.
        let limit = COMMANDS_MAX + if is_connection { blixard_guest::CONNECTIONS_MAX } else { 0 };
        if self.by_number.values().filter(|command| command.is_connection() == is_connection).count() >= limit {
            return Err(Refusal::no_space(format!("no capacity: the limit is {limit} commands")));
        }
        self.last_number += 1;
        Ok(self.last_number)
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct GuestTree {
    commands: Arc<Mutex<CommandTable>>,
    freezer: Arc<Freezer>,
}

impl GuestTree {
    fn commands(&self) -> MutexGuard<'_, CommandTable> {
        self.commands.lock()
    }

    /// Decodes a qid path into its row and its command number (0 for none).
    fn find(&self, qid_path: QidPath) -> Result<(&'static GuestFileRow, u64), Refusal> {
        let (number, row) = (qid_path.0 / ROWS_MAX, qid_path.0 % ROWS_MAX);
        let exists = number == 0 || self.commands().by_number.contains_key(&number);
        ROWS.iter()
            .find(|r| r.0 == row && (r.0 == COMMAND || r.1 == COMMAND) == (number != 0) && exists)
            .map(|r| (r, number))
            .ok_or_else(gone)
    }

    fn command(&self, number: u64) -> Result<Arc<GuestCommand>, Refusal> {
        self.commands().by_number.get(&number).cloned().ok_or_else(gone)
    }

    /// Starts the job that `line` describes and returns its number.
    fn start(&self, line: &str) -> Result<u64, Refusal> {
        let spec = GuestCommandSpec::parse(line)?;
        let mut commands = self.commands();
        let number = commands.next_number(false)?;
        commands.tmpfs_dirs.extend(spec.disk_bytes.map(|_| PathBuf::from(&spec.dir)));
        drop(commands);
        self.insert(number, GuestCommand::start(&spec));
        Ok(number)
    }

    fn start_session(&self, data: &Bytes) -> Result<u64, Refusal> {
        // Not trimmed: an argument may end with Unicode white space.
        let spec = SessionSpec::parse(&blixard_text::decode(data)?)?;
        let mut commands = self.commands();
        let share = spec.share.map(|number| commands.by_number.get(&number).and_then(|share| share.leader()));
        let share = share.map(|leader| leader.ok_or_else(|| Refusal::stale("the share has ended"))).transpose()?;
        let number = commands.next_number(spec.is_connection())?;
        drop(commands);
        if spec.is_service && spec.argv == [SHARE_SERVICE] {
            offload::enable();
        }
        let command = if spec.is_connection() {
            GuestCommand::connect(&spec)
        } else if spec.is_for_reader() {
            GuestCommand::start_in_reader(&spec)
        } else {
            GuestCommand::start_session(&spec, share)
        };
        let failed = |error| Refusal::fault(format!("cannot start a session: {error}"));
        self.insert(number, command.map_err(failed)?);
        Ok(number)
    }

    /// The connection may have closed while the command was started.
    fn insert(&self, number: u64, command: GuestCommand) {
        let mut commands = self.commands();
        if commands.is_closed { command.abandon() } else { drop(commands.by_number.insert(number, Arc::new(command))) }
    }

    /// Hangs up a session and forgets it.
    fn release_session(&self, number: u64) {
        if let Some(command) = self.commands().by_number.remove(&number) {
            command.abandon();
        }
    }

    /// Cleans up after the connection has closed: thaws, kills jobs, hangs up sessions and unmounts their directories.
    pub(super) async fn shut_down(&self) {
        // First, because removing a directory from a frozen file system would block.
        self.freezer.thaw().await;
        let commands =
            std::mem::replace(&mut *self.commands(), CommandTable { is_closed: true, ..CommandTable::default() });
        commands.by_number.values().for_each(|command| command.abandon());
        for directory in commands.tmpfs_dirs {
            // Unmount lazily: killed processes may still be using it.
            let _ = rustix::mount::unmount(&directory, rustix::mount::UnmountFlags::DETACH);
            let _ = std::fs::remove_dir(&directory);
        }
    }

    async fn run_verb(self, number: u64, verb: String) -> Result<(), Refusal> {
        let command = self.command(number)?;
        match verb.split_once(' ').unwrap_or((&verb, "")) {
            ("signal", signal) => {
                let known = signal.parse().ok().and_then(|signal: i32| Signal::try_from(signal).ok());
                command.signal(known.ok_or_else(|| Refusal::invalid("invalid signal: expected a number, such as 15"))?);
            }
            ("resize", size) => command.resize(size.parse()?)?,
            ("end", "") => command.close_stdin().await,
            _ => {
                return Err(Refusal::invalid(format!(
                    "invalid verb '{}': expected signal N, resize SIZE or end",
                    shown(&verb)
                )));
            }
        }
        Ok(())
    }
}

struct GuestFileHandle {
    tree: GuestTree,
    file: GuestFile,
    number: u64,
    starter: Arc<Starter>,
    /// `wait`: whether its line was read.
    status_read: AtomicBool,
}

/// An open `new` or `session`.
struct Starter {
    tree: GuestTree,
    /// The command number that the next read returns.
    reply: Mutex<String>,
    /// The number of the session that ends with this file; 0 for none.
    session: AtomicU64,
}

impl Drop for Starter {
    fn drop(&mut self) {
        self.tree.release_session(*self.session.get_mut());
    }
}

impl Starter {
    fn start(&self, file: GuestFile, data: &Bytes) -> Result<usize, Refusal> {
        let number =
            if file == GuestFile::New { self.tree.start(&text(data)?)? } else { self.tree.start_session(data)? };
        if file == GuestFile::NewSession {
            self.tree.release_session(self.session.swap(number, Ordering::Relaxed));
        }
        *self.reply.lock() = format!("{number}\n");
        Ok(data.len())
    }

    /// Returns the pending reply, once.
    fn take_reply(&self) -> Completion<Bytes> {
        let mut reply = self.reply.lock();
        Completion::Now(Ok(Bytes::from(std::mem::take(&mut *reply))))
    }
}

fn text(data: &Bytes) -> Result<String, Refusal> {
    Ok(blixard_text::decode(data)?.trim().to_owned())
}

async fn read_usage(count: usize) -> Result<Bytes, Refusal> {
    let measured = offload::run(super::usage::measure).await.flatten();
    let mut text = Bytes::from(measured.map_err(|error| Refusal::fault(error.to_string()))?.print());
    text.truncate(count);
    Ok(text)
}

impl Handle for GuestFileHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let command = match self.file {
            GuestFile::New | GuestFile::NewSession => return self.starter.take_reply(),
            GuestFile::Usage => return Completion::Later(Box::pin(read_usage(count))),
            GuestFile::Out | GuestFile::Err | GuestFile::Wait => self.tree.command(self.number),
            _ => return Completion::Now(Err(Refusal::new(Code::BadFile, "invalid use: this file is write-only"))),
        };
        let command = match command {
            Ok(command) => command,
            Err(refusal) => return Completion::Now(Err(refusal)),
        };
        if self.file == GuestFile::Wait {
            if self.status_read.swap(true, Ordering::Relaxed) {
                return Completion::Now(Ok(Bytes::new()));
            }
            return Completion::Later(Box::pin(async move { Ok(Bytes::from(command.ended().await?.print() + "\n")) }));
        }
        let [out, err] = &command.outputs;
        let output = if self.file == GuestFile::Out { out.clone() } else { err.clone() };
        Completion::Later(Box::pin(async move { output.read(offset, count).await }))
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        let (tree, number, length) = (self.tree.clone(), self.number, data.len());
        match self.file {
            GuestFile::In => {
                Completion::Later(Box::pin(async move { tree.command(number)?.write_stdin(offset, data).await }))
            }
            GuestFile::CommandCtl => {
                Completion::Later(Box::pin(async move { tree.run_verb(number, text(&data)?).await.map(|()| length) }))
            }
            GuestFile::Freeze => {
                Completion::Later(Box::pin(async move { tree.freezer.run_verb(&text(&data)?).await.map(|()| length) }))
            }
            file @ (GuestFile::New | GuestFile::NewSession) => {
                let starter = self.starter.clone();
                let started = offload::run(move || starter.start(file, &data));
                Completion::Later(Box::pin(async { started.await.map_err(|error| Refusal::fault(error.to_string()))? }))
            }
            GuestFile::Ctl if data == MOUNT_VERB => {
                Completion::Later(Box::pin(tree_mount::mount())).map(move |()| length)
            }
            GuestFile::Ctl if data == UNMOUNT_VERB => {
                Completion::Later(Box::pin(tree_mount::unmount().map(move |()| Ok(length))))
            }
            GuestFile::Ctl => {
                Completion::Now(text(&data).and_then(|verb| super::power::run_verb(&verb)).map(|()| length))
            }
            _ => Completion::Now(Err(Refusal::new(Code::BadFile, "invalid use: this file is read-only"))),
        }
    }
}

impl Tree for GuestTree {
    fn caller(&self, _: &Credential, authenticated_by: &'static str, dialect: &'static str) -> Caller {
        // The only possible client is the host at the other end of the channel.
        Caller { uid: Some(0), user: "host".to_owned(), authenticated_by, dialect, ..Caller::default() }
    }

    fn walk(&self, _: &Caller, dir: QidPath, name: &str) -> Result<QidPath, Refusal> {
        let (directory, number) = self.find(dir)?;
        if name == ".." {
            return Ok(QidPath(if directory.0 == COMMAND { EXEC } else { ROOT }));
        }
        if directory.0 == EXEC
            && let Ok(number) = name.parse::<u64>()
        {
            return self.command(number).map(|_| QidPath(number * ROWS_MAX + COMMAND));
        }
        let row = ROWS.iter().find(|row| row.1 == directory.0 && row.2 == name).ok_or_else(gone)?;
        Ok(QidPath(number * ROWS_MAX + row.0))
    }

    fn name(&self, _: &Caller, qid_path: QidPath) -> Result<String, Refusal> {
        let (row, number) = self.find(qid_path)?;
        Ok(if row.0 == COMMAND { number.to_string() } else { row.2.to_owned() })
    }

    fn stat(&self, _: &Caller, qid_path: QidPath) -> Result<Stat, Refusal> {
        let (row, _) = self.find(qid_path)?;
        let (kind, mode) = match row.3 {
            GuestFile::Dir => (FileKind::Directory, 0o500),
            GuestFile::New | GuestFile::NewSession | GuestFile::Service | GuestFile::Output => {
                (FileKind::Stream, 0o600)
            }
            GuestFile::Ctl | GuestFile::Freeze | GuestFile::CommandCtl => (FileKind::Stream, 0o200),
            GuestFile::In => (FileKind::File, 0o200),
            GuestFile::Out | GuestFile::Err => (FileKind::File, 0o400),
            GuestFile::Wait | GuestFile::Usage => (FileKind::Stream, 0o400),
        };
        let (size, version, mtime_ms, owner_uid, group_gid, nlink, cacheable) = (0, 0, 0, 0, 0, 1, false);
        let owner = "root".to_owned();
        Ok(Stat { qid_path, kind, mode, size, version, mtime_ms, owner, owner_uid, group_gid, nlink, cacheable })
    }

    fn readdir(
        &self,
        _: &Caller,
        dir: QidPath,
        after: u64,
        visit: &mut dyn FnMut(DirEntry) -> bool,
    ) -> Result<(), Refusal> {
        let (directory, number) = self.find(dir)?;
        let kind = |file: GuestFile| if file == GuestFile::Dir { FileKind::Directory } else { FileKind::Stream };
        let rows = ROWS.iter().filter(|row| row.1 == directory.0 && row.0 != ROOT && row.0 != COMMAND);
        let mut entries: Vec<(String, u64, FileKind)> =
            rows.map(|row| (row.2.to_owned(), number * ROWS_MAX + row.0, kind(row.3))).collect();
        if directory.0 == EXEC {
            let numbers = self.commands().by_number.keys().copied().collect::<Vec<_>>();
            entries.extend(numbers.iter().map(|n| (n.to_string(), n * ROWS_MAX + COMMAND, FileKind::Directory)));
        }
        for (name, qid_path, kind) in entries.into_iter().filter(|(_, qid_path, _)| *qid_path > after) {
            if !visit(DirEntry { name, qid_path: QidPath(qid_path), kind, cookie: qid_path }) {
                break;
            }
        }
        Ok(())
    }

    fn readlink(&self, _: &Caller, _: QidPath) -> Result<String, Refusal> {
        Err(Refusal::invalid("invalid use: this tree has no symbolic links"))
    }

    fn open(&self, _: &Caller, qid_path: QidPath, _: OpenMode) -> Result<OpenedFile, Refusal> {
        let (row, number) = self.find(qid_path)?;
        if matches!(row.3, GuestFile::Service | GuestFile::Output) {
            let relay = if row.3 == GuestFile::Service { Relay::to_supervisor() } else { Relay::to_output() };
            return Ok(OpenedFile { handle: Arc::new(relay), stream: false, takes_lines: false });
        }
        let starter = Arc::new(Starter { tree: self.clone(), reply: Mutex::default(), session: AtomicU64::new(0) });
        let handle = Arc::new(GuestFileHandle {
            tree: self.clone(),
            file: row.3,
            number,
            starter,
            status_read: AtomicBool::new(false),
        });
        Ok(OpenedFile { handle, stream: false, takes_lines: false })
    }

    fn remove(&self, _: &Caller, _: QidPath, _: &str, _: bool) -> Completion<()> {
        Completion::Now(Err(Refusal::new(
            Code::NotPermitted,
            "files cannot be removed: they disappear when the connection closes",
        )))
    }

    fn truncate(&self, _: &Caller, _: QidPath, _: u64) -> Result<(), Refusal> {
        Ok(())
    }

    fn refuse_create(&self, _: &Caller, _: QidPath, _: &str, _: CreateKind) -> Refusal {
        Refusal::new(Code::NotPermitted, "files cannot be created: write to exec/new")
    }

    fn record_error(&self, _: &Caller, _: &Refusal) {
        // Nothing to record: the host receives the errno and has its own log.
    }
}
