//! The handle of a kind's `new` file: write attributes, then read the reply from the same open.

use super::handles::{OpenContext, submit, submit_call};
use super::reply_buffer::ReplyBuffer;
use super::reply_queue::{Accepted, ReadSize, ReplyQueue, Work};
use super::table::{CloneFile, KindTable};
use super::warnings::{AcceptedWrite, Preview, rehearse, take_preview, warning_lines};
use blixard_api::call::{Line, REPLY_ATTRIBUTE, asks_for_call_reply, asks_for_preview};
use blixard_engine_log::RECORD_BYTES_MAX;
use blixard_engine_state::{Command, Entry, EntryId, Reply, State};
use blixard_fs_tree::{Completion, Handle, Lines, OpenMode};
use blixard_text::attrs::{self, shown};
use blixard_text::{Attr, Refusal, typography};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

const USAGE_FOOTER: &str = "# With reply=call, each write has its own reply: created PATH, then done or failed ERRNO REASON.\n\
     # With preview=yes on each line, nothing is created, and the reply has the warnings.\n";

/// The unread numbers of one open: those of more than 100,000 objects.
const UNREAD_BYTES_MAX: usize = 1 << 20;

pub(super) struct CloneHandle {
    open: OpenContext,
    kind: &'static KindTable,
    file: &'static CloneFile,
    mode: OpenMode,
    /// The ids that the last write has created.
    numbers: ReplyBuffer,
    /// The unread ids of the earlier writes of the same text.
    earlier_numbers: Mutex<Vec<u8>>,
    /// Takes the place of `numbers` from the first `reply=call` on, so that no later write can discard a reply.
    queue: OnceLock<Arc<ReplyQueue>>,
}

impl Handle for CloneHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        if let Some(queue) = self.queue.get() {
            return queue.read(count);
        }
        let mut unread = std::mem::take(&mut *self.earlier_numbers.lock());
        if !unread.is_empty() {
            unread.extend(self.numbers.take_unread());
            self.numbers.set(unread);
        }
        self.numbers.read(count, || ((self.file.usage)(&self.open.server.state()) + USAGE_FOOTER).into())
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        self.write_lines(Lines::alone(data))
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        let open = self.open.for_rehearsal(&line);
        let commands = self.keep_numbers(&line).and_then(|()| self.commands(&open, &line));
        let rehearsal = async move { rehearse(&open, open.record_error(commands)?).await };
        match self.queue.get() {
            Some(queue) => queue.rehearse(rehearsal),
            None if asks_for_call_reply(&line.text) => self.start_queue().rehearse(rehearsal),
            None => self.numbers.rehearse(rehearsal),
        }
    }

    fn write_lines(&self, lines: Lines) -> Completion<usize> {
        let (open, kind, data) = (self.open.for_reply(&lines), self.kind, &lines.text);
        let commands = self.keep_numbers(&lines).and_then(|()| self.commands(&open, &lines));
        if self.queue.get().is_none() && !asks_for_call_reply(data) {
            let render = |replies: Vec<Reply>| created_ids(&replies).iter().map(|id| format!("{id}\n")).collect();
            return self.numbers.submit(&open, data.len(), commands, render);
        }
        let is_preview = asks_for_preview(data);
        self.start_queue().write(data.len(), async move {
            let commands = open.record_error(commands)?;
            if is_preview {
                let preview = Preview { is_recorded_call: has_fork(&commands), repeats_risks: true };
                return Ok(Accepted::new(preview.run(&open, commands).await?, Work::Done));
            }
            create(&open, kind, commands).await
        })
    }
}

impl CloneHandle {
    pub(super) fn new(open: OpenContext, kind: &'static KindTable, file: &'static CloneFile, mode: OpenMode) -> Self {
        let (numbers, earlier_numbers) = (ReplyBuffer::default(), Mutex::default());
        CloneHandle { open, kind, file, mode, numbers, earlier_numbers, queue: OnceLock::new() }
    }

    /// Whether these lines are too many for one entry of the log. A command is larger than a short line.
    pub(super) fn exceeds_one_entry(&self, lines: &Lines) -> bool {
        // The write itself reports a malformed line.
        let Ok(numbered) = self.commands(&self.open, lines) else { return false };
        let id = EntryId { node: self.open.server.node(), boot: u64::MAX, n: u64::MAX };
        let mut commands: Vec<Command> = numbered.into_iter().map(|(_, command)| command).collect();
        commands.push(Command::Call);
        let entry = Entry { id, at: self.open.server.state().now(), by: self.open.principal(), commands };
        entry.encode().len() > RECORD_BYTES_MAX
    }

    fn start_queue(&self) -> &Arc<ReplyQueue> {
        self.queue.get_or_init(|| ReplyQueue::new(&self.open, self.mode, ReadSize::OneLine, Bytes::new()))
    }

    /// Keeps the unread numbers if these lines continue a text, so that a read has those of all its lines.
    fn keep_numbers(&self, lines: &Lines) -> Result<(), Refusal> {
        let mut earlier = self.earlier_numbers.lock();
        if lines.before == 0 || !self.mode.read {
            earlier.clear();
            return Ok(());
        }
        earlier.extend(self.numbers.take_unread());
        if earlier.len() > UNREAD_BYTES_MAX {
            return Err(Refusal::busy("this open file is busy: read the numbers of its objects first"));
        }
        Ok(())
    }

    fn commands(&self, open: &OpenContext, written: &Lines) -> Result<Vec<(usize, Command)>, Refusal> {
        let data = &written.text;
        let mut lines = attrs::parse_lines_after(written.before, data)?;
        // `asks_for_preview` misses a key with quotes inside it, and such a write would be committed.
        if take_preview(&mut lines)? && !asks_for_preview(data) {
            return Err(Refusal::invalid("invalid attribute: write preview=yes without quotes or escapes"));
        }
        if lines.is_empty() {
            return Err(Refusal::invalid("invalid text: no attributes were given; read this file for its usage"));
        }
        let state = self.open.server.state();
        let request = self.open.request(&state);
        let count = lines.len();
        let mut commands = Vec::with_capacity(count);
        for mut line in lines {
            match remove_reply(&mut line.attrs).and_then(|()| (self.file.command)(&request, &line.attrs, self.mode)) {
                Ok(command) => commands.push((line.number, command)),
                Err(refusal) => {
                    return Err(open.with_line_number(typography::explain(refusal, &line.attrs), line.number, count));
                }
            }
        }
        Ok(commands)
    }
}

/// `reply=` belongs to the open file, and not to the new object.
fn remove_reply(attrs: &mut Vec<Attr>) -> Result<(), Refusal> {
    let Some(index) = attrs.iter().position(|attr| attr.key == REPLY_ATTRIBUTE) else { return Ok(()) };
    let value = attrs.remove(index).value.unwrap_or_default();
    if value != "call" {
        let value = shown(&value);
        return Err(Refusal::invalid(format!("invalid reply={value}: use reply=call, or omit it to read a number")));
    }
    Ok(())
}

/// A fork is a verb of its source, so the cluster judges it, and deletes it if it fails.
fn has_fork(commands: &[(usize, Command)]) -> bool {
    commands.iter().any(|(_, command)| matches!(command, Command::Vm { .. }))
}

async fn create(open: &OpenContext, kind: &KindTable, numbered: Vec<(usize, Command)>) -> Result<Accepted, Refusal> {
    let commands = Vec::from_iter(numbered.iter().map(|(_, command)| command.clone()));
    let before = open.server.engine().state();
    let (replies, work) = if has_fork(&numbered) {
        let (replies, call) = submit_call(open, numbered).await?;
        (replies, Work::Forks(call))
    } else {
        let replies = submit(open, numbered).await?;
        let work = Work::Creation(created_ids(&replies), kind.facts.creation_outcome);
        (replies, work)
    };
    let after = open.server.engine().state();
    // A repeated `id=` gets the reply of the first write.
    let write = AcceptedWrite { before: &before, after: &after, user: &open.caller.user, repeats_risks: true };
    let directory = open.server.layout().path_of(kind);
    let mut lines = Vec::new();
    for (command, reply) in commands.iter().zip(&replies) {
        if let Reply::Created(id) = reply
            && let Some(name) = directory_name(&after, kind, *id)
        {
            lines.push(Line::Created(format!("{directory}/{name}")));
        }
        lines.extend(warning_lines(write.remarks(command, reply)));
    }
    Ok(Accepted::new(lines, work))
}

/// None if the object has been deleted again.
fn directory_name(state: &State, kind: &KindTable, id: u64) -> Option<String> {
    if kind.numbered { Some(id.to_string()) } else { (kind.object)(state, id)?.name }
}

fn created_ids(replies: &[Reply]) -> Vec<u64> {
    let ids = replies.iter().filter_map(|reply| match reply {
        Reply::Created(id) => Some(*id),
        Reply::Done | Reply::Unchanged => None,
    });
    ids.collect()
}
