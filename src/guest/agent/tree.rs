//! The tree that the agent serves: one table of files (`guest/mod.rs` shows it).

use super::command::Command;
use crate::fs::core::tree::{
    Answer, Caller, Creation, Credential, DirEntry, Handle, Kind, OpenMode, Opened, Place, Stat, Tree, gone,
};
use crate::guest::exec_protocol::Ask;
use crate::guest::session::SessionSpec;
use crate::text::attrs::shown;
use crate::text::{Code, Refusal};
use bytes::Bytes;
use nix::sys::signal::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Commands that are known at a time, ended or not.
const COMMANDS_MAX: usize = 64;

/// What a file is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum File {
    Folder,
    Ctl,
    New,
    NewSession,
    CommandCtl,
    In,
    Out,
    Err,
    Wait,
}

/// A file of the tree: its number, the number of its folder, its name.
struct Row(u64, u64, &'static str, File);

const ROOT: u64 = 1;
const EXEC: u64 = 3;
/// The folder of a command; below it everything has the command's number beside its own.
const COMMAND: u64 = 5;
/// A place is a row's number, and a command's number times this.
const ROWS_MAX: u64 = 16;

const ROWS: &[Row] = &[
    Row(ROOT, ROOT, "/", File::Folder),
    Row(2, ROOT, "ctl", File::Ctl),
    Row(EXEC, ROOT, "exec", File::Folder),
    Row(4, EXEC, "new", File::New),
    Row(COMMAND, EXEC, "", File::Folder),
    Row(6, COMMAND, "ctl", File::CommandCtl),
    Row(7, COMMAND, "in", File::In),
    Row(8, COMMAND, "out", File::Out),
    Row(9, COMMAND, "err", File::Err),
    Row(10, COMMAND, "wait", File::Wait),
    Row(11, EXEC, "session", File::NewSession),
];

/// The commands of a conversation, by number.
#[derive(Debug, Default)]
struct Commands {
    last: u64,
    all: BTreeMap<u64, Arc<Command>>,
    /// Folders that are theirs alone.
    folders: BTreeSet<PathBuf>,
}

impl Commands {
    /// Checks the limit and allocates a number.
    fn next_number(&mut self) -> Result<u64, Refusal> {
        if self.all.len() >= COMMANDS_MAX {
            return Err(Refusal::no_space(format!("no capacity: {COMMANDS_MAX} commands are the most")));
        }
        self.last += 1;
        Ok(self.last)
    }
}

/// The tree.
#[derive(Debug, Clone, Default)]
pub(super) struct GuestTree(Arc<Mutex<Commands>>);

impl GuestTree {
    fn commands(&self) -> MutexGuard<'_, Commands> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The row of a place, and the number of the command that it is about, 0 for none.
    fn find(&self, place: Place) -> Result<(&'static Row, u64), Refusal> {
        let (number, row) = (place.0 / ROWS_MAX, place.0 % ROWS_MAX);
        let is_there = number == 0 || self.commands().all.contains_key(&number);
        ROWS.iter()
            .find(|r| r.0 == row && (r.0 == COMMAND || r.1 == COMMAND) == (number != 0) && is_there)
            .map(|r| (r, number))
            .ok_or_else(gone)
    }

    fn command(&self, number: u64) -> Result<Arc<Command>, Refusal> {
        self.commands().all.get(&number).cloned().ok_or_else(gone)
    }

    /// Starts what a line asks for.
    fn start(&self, line: &str) -> Result<u64, Refusal> {
        let ask = Ask::parse(line)?;
        let mut commands = self.commands();
        let number = commands.next_number()?;
        commands.folders.extend(ask.disk_bytes.map(|_| PathBuf::from(&ask.dir)));
        commands.all.insert(number, Arc::new(Command::start(&ask)));
        Ok(number)
    }

    fn start_session(&self, data: &Bytes) -> Result<u64, Refusal> {
        // Not trimmed: an argument may end with Unicode white space.
        let spec = SessionSpec::parse(crate::text::attrs::utf8(data)?)?;
        let mut commands = self.commands();
        let number = commands.next_number()?;
        let failed = |error| Refusal::fault(format!("cannot start a session: {error}"));
        commands.all.insert(number, Arc::new(Command::start_session(&spec).map_err(failed)?));
        Ok(number)
    }

    /// Hangs up a session and forgets it.
    fn release_session(&self, number: u64) {
        if let Some(command) = self.commands().all.remove(&number) {
            command.abandon();
        }
    }

    /// The conversation is over: jobs are killed and sessions are hung up.
    pub(super) fn end(&self) {
        let commands = std::mem::take(&mut *self.commands());
        commands.all.values().for_each(|command| command.abandon());
        for folder in commands.folders {
            // Whoever is dying in it may take a moment.
            let _ = rustix::mount::unmount(&folder, rustix::mount::UnmountFlags::DETACH);
            let _ = std::fs::remove_dir(&folder);
        }
    }

    async fn obey(self, number: u64, verb: String) -> Result<(), Refusal> {
        let command = self.command(number)?;
        match verb.split_once(' ').unwrap_or((&verb, "")) {
            ("signal", signal) => {
                let known = signal.parse().ok().and_then(|signal: i32| Signal::try_from(signal).ok());
                command.signal(known.ok_or_else(|| Refusal::invalid("invalid signal: it is a number, as 15"))?);
            }
            ("resize", size) => command.resize(size.parse()?)?,
            ("end", "") => command.end_input().await,
            _ => return Err(Refusal::invalid(format!("invalid verb '{}': signal N, resize SIZE, end", shown(&verb)))),
        }
        Ok(())
    }
}

/// An open file.
struct Open {
    tree: GuestTree,
    file: File,
    number: u64,
    /// `new`: the number that is to be read.
    said: Arc<Mutex<String>>,
    /// `wait`: whether its line was read.
    told: AtomicBool,
    /// `session`: the number of the session that ends with this file; 0 for none.
    session: AtomicU64,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.tree.release_session(*self.session.get_mut());
    }
}

impl Open {
    fn set_answer(&self, number: u64) {
        *self.said.lock().unwrap_or_else(PoisonError::into_inner) = format!("{number}\n");
    }

    /// What `new` has to say, once.
    fn answer(&self) -> Answer<Bytes> {
        let mut said = self.said.lock().unwrap_or_else(PoisonError::into_inner);
        Answer::Now(Ok(Bytes::from(std::mem::take(&mut *said))))
    }
}

fn text(data: &Bytes) -> Result<String, Refusal> {
    crate::text::attrs::utf8(data).map(|text| text.trim().to_owned())
}

impl Handle for Open {
    fn read(&self, offset: u64, count: usize) -> Answer<Bytes> {
        let command = match self.file {
            File::New | File::NewSession => return self.answer(),
            File::Out | File::Err | File::Wait => self.tree.command(self.number),
            _ => return Answer::Now(Err(Refusal::new(Code::BadFile, "invalid use: this is written"))),
        };
        let command = match command {
            Ok(command) => command,
            Err(refusal) => return Answer::Now(Err(refusal)),
        };
        if self.file == File::Wait {
            if self.told.swap(true, Ordering::Relaxed) {
                return Answer::Now(Ok(Bytes::new()));
            }
            return Answer::Later(Box::pin(async move { Ok(Bytes::from(command.ended().await?.print() + "\n")) }));
        }
        let [out, err] = &command.outputs;
        let printed = if self.file == File::Out { out.clone() } else { err.clone() };
        Answer::Later(Box::pin(async move { printed.read(offset, count).await }))
    }

    fn write(&self, offset: u64, data: Bytes) -> Answer<usize> {
        let (tree, number, length) = (self.tree.clone(), self.number, data.len());
        match self.file {
            File::In => Answer::Later(Box::pin(async move { tree.command(number)?.feed(offset, &data).await })),
            File::CommandCtl => {
                Answer::Later(Box::pin(async move { tree.obey(number, text(&data)?).await.map(|()| length) }))
            }
            File::New => Answer::Now(text(&data).and_then(|line| tree.start(&line)).map(|number| {
                self.set_answer(number);
                length
            })),
            File::NewSession => Answer::Now(tree.start_session(&data).map(|number| {
                tree.release_session(self.session.swap(number, Ordering::Relaxed));
                self.set_answer(number);
                length
            })),
            File::Ctl => Answer::Now(text(&data).and_then(|verb| super::power::obey(&verb)).map(|()| length)),
            _ => Answer::Now(Err(Refusal::new(Code::BadFile, "invalid use: this is read"))),
        }
    }
}

impl Tree for GuestTree {
    fn caller(&self, _: &Credential, authenticated_by: &'static str, dialect: &'static str) -> Caller {
        // There is one channel, and the host is at its other end.
        Caller { uid: Some(0), user: "host".to_owned(), authenticated_by, dialect, from: String::new() }
    }

    fn walk(&self, _: &Caller, dir: Place, name: &str) -> Result<Place, Refusal> {
        let (folder, number) = self.find(dir)?;
        if name == ".." {
            return Ok(Place(if folder.0 == COMMAND { EXEC } else { ROOT }));
        }
        if folder.0 == EXEC
            && let Ok(number) = name.parse::<u64>()
        {
            return self.command(number).map(|_| Place(number * ROWS_MAX + COMMAND));
        }
        let row = ROWS.iter().find(|row| row.1 == folder.0 && row.2 == name).ok_or_else(gone)?;
        Ok(Place(number * ROWS_MAX + row.0))
    }

    fn name(&self, _: &Caller, place: Place) -> Result<String, Refusal> {
        let (row, number) = self.find(place)?;
        Ok(if row.0 == COMMAND { number.to_string() } else { row.2.to_owned() })
    }

    fn stat(&self, _: &Caller, place: Place) -> Result<Stat, Refusal> {
        let (row, _) = self.find(place)?;
        let (kind, mode) = match row.3 {
            File::Folder => (Kind::Directory, 0o500),
            File::New | File::NewSession => (Kind::Stream, 0o600),
            File::Ctl | File::CommandCtl => (Kind::Stream, 0o200),
            File::In => (Kind::File, 0o200),
            File::Out | File::Err => (Kind::File, 0o400),
            File::Wait => (Kind::Stream, 0o400),
        };
        let (size, version, mtime_ms, owner_uid, group_gid, nlink, lasting) = (0, 0, 0, 0, 0, 1, false);
        let owner = "root".to_owned();
        Ok(Stat { place, kind, mode, size, version, mtime_ms, owner, owner_uid, group_gid, nlink, lasting })
    }

    fn readdir(
        &self,
        _: &Caller,
        dir: Place,
        after: u64,
        visit: &mut dyn FnMut(DirEntry) -> bool,
    ) -> Result<(), Refusal> {
        let (folder, number) = self.find(dir)?;
        let kind = |file: File| if file == File::Folder { Kind::Directory } else { Kind::Stream };
        let rows = ROWS.iter().filter(|row| row.1 == folder.0 && row.0 != ROOT && row.0 != COMMAND);
        let mut entries: Vec<(String, u64, Kind)> =
            rows.map(|row| (row.2.to_owned(), number * ROWS_MAX + row.0, kind(row.3))).collect();
        if folder.0 == EXEC {
            let numbers = self.commands().all.keys().copied().collect::<Vec<_>>();
            entries.extend(numbers.iter().map(|n| (n.to_string(), n * ROWS_MAX + COMMAND, Kind::Directory)));
        }
        for (name, place, kind) in entries.into_iter().filter(|(_, place, _)| *place > after) {
            if !visit(DirEntry { name, place: Place(place), kind, cookie: place }) {
                break;
            }
        }
        Ok(())
    }

    fn readlink(&self, _: &Caller, _: Place) -> Result<String, Refusal> {
        Err(Refusal::invalid("invalid use: there are no links here"))
    }

    fn open(&self, _: &Caller, place: Place, _: OpenMode) -> Result<Opened, Refusal> {
        let (row, number) = self.find(place)?;
        let (said, told) = (Arc::default(), AtomicBool::new(false));
        let handle = Arc::new(Open { tree: self.clone(), file: row.3, number, said, told, session: AtomicU64::new(0) });
        Ok(Opened { handle, stream: false, commands: false })
    }

    fn remove(&self, _: &Caller, _: Place, _: &str, _: bool) -> Answer<()> {
        Answer::Now(Err(Refusal::new(Code::NotPermitted, "nothing is removed here: it ends with its conversation")))
    }

    fn truncate(&self, _: &Caller, _: Place, _: u64) -> Result<(), Refusal> {
        Ok(())
    }

    fn refuse_create(&self, _: &Caller, _: Place, _: &str, _: Creation) -> Refusal {
        Refusal::new(Code::NotPermitted, "nothing is made here: write to exec/new")
    }

    fn note(&self, _: &Caller, _: &Refusal) {
        // The host has the errno, and its own log.
    }
}
