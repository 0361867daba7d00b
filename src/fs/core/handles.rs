//! Open files: texts, ctls and clone files; and what holds for every open file.

use super::error_replay::Refused;
use super::listing::Pages;
use super::reply_buffer::Answers;
use super::server::Server;
use super::table::{Asked, Content, File, Maker, Whole};
use super::tree::{Answer, Caller, Handle, OpenMode, Place};
use super::verbs::{self, Asking, Deed, Verb, ask, usage};
use crate::engine::state::{By, Command, Reply, State};
use crate::fs::access::open_quota::Counted;
use crate::text::{Code, Refusal, attrs};
use bytes::Bytes;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::runtime::{Handle as Runtime, RuntimeFlavor};

/// A part that is shorter than one of so many of a text is a copy of its own: else an answer that nobody fetches would keep all of it.
const PARTS_COPIED: usize = 4;

/// Part of a text.
pub(crate) fn slice(text: &Bytes, offset: u64, count: usize) -> Bytes {
    let start = usize::try_from(offset).unwrap_or(usize::MAX).min(text.len());
    let part = text.slice(start..start.saturating_add(count).min(text.len()));
    if part.len() < text.len() / PARTS_COPIED { Bytes::copy_from_slice(&part) } else { part }
}

pub(crate) fn not_for(what: &str) -> Refusal {
    Refusal::new(Code::BadFile, format!("invalid use: this file was not opened for {what}"))
}

/// What an open handle needs of its open: who, where, and the tree.
#[derive(Clone)]
pub(crate) struct Open {
    pub(crate) server: Server,
    pub(crate) who: Caller,
    pub(crate) object: u64,
    pub(crate) member: u64,
}

impl Open {
    pub(crate) fn of(asked: &Asked<'_>) -> Open {
        Open { server: asked.server.clone(), who: asked.who.clone(), object: asked.object, member: asked.member }
    }

    pub(crate) fn asked<'a>(&'a self, state: &'a Arc<State>) -> Asked<'a> {
        Asked { server: &self.server, state, who: &self.who, object: self.object, member: self.member }
    }

    /// Notes a refusal in the caller's `/err` on its way out.
    pub(crate) fn noted<T>(&self, result: Result<T, Refusal>) -> Result<T, Refusal> {
        result.inspect_err(|refusal| self.server.note_for(&self.who, refusal))
    }
}

/// Any open file: it is used for what it was opened for, read by who may still see it, and written by who may still write it.
pub(crate) struct Guarded {
    pub(crate) handle: Arc<dyn Handle>,
    pub(crate) open: Open,
    pub(crate) file: &'static File,
    pub(crate) place: Place,
    pub(crate) how: OpenMode,
    /// As long as it is open.
    pub(super) _counted: Option<Arc<Counted>>,
    pub(crate) refused: Arc<Refused>,
}

impl Handle for Guarded {
    fn read(&self, offset: u64, count: usize) -> Answer<Bytes> {
        if !self.how.read {
            return Answer::Now(Err(not_for("reading")));
        }
        if let Err(refusal) = self.open.server.check_sight(&self.open.who, self.file, self.place) {
            return Answer::Now(Err(refusal));
        }
        match self.handle.read(offset, count) {
            Answer::Now(data) => Answer::Now(data),
            Answer::Later(wait) => {
                let (open, file, place) = (self.open.clone(), self.file, self.place);
                // Much may have been decided meanwhile.
                Answer::Later(Box::pin(async move {
                    let data = wait.await?;
                    open.server.check_sight(&open.who, file, place).map(|()| data)
                }))
            }
        }
    }

    fn write(&self, offset: u64, data: Bytes) -> Answer<usize> {
        if !self.how.write {
            return Answer::Now(self.open.noted(Err(not_for("writing"))));
        }
        match self.open.server.check_right(&self.open.who, self.place) {
            Ok(()) => {}
            Err(refusal) => return Answer::Now(Err(refusal)),
        }
        if let Some(refusal) = self.refused.just_now(&data) {
            return Answer::Now(Err(refusal));
        }
        let refused = self.refused.clone();
        match self.handle.write(offset, data.clone()) {
            Answer::Now(written) => Answer::Now(refused.note(&data, written)),
            Answer::Later(writing) => Answer::Later(Box::pin(async move { refused.note(&data, writing.await) })),
        }
    }
}

/// A finite text. Made at the first read from the state at the open; a read at the beginning makes it anew (rule 8), unless nothing
/// has changed it since.
pub(crate) struct TextHandle {
    open: Open,
    place: Place,
    file: &'static File,
    text: Mutex<Made>,
    /// For whom it is kept; None: for an admin.
    counted: Option<Arc<Counted>>,
}

/// The text of an open, before and after it was made.
enum Made {
    NotYet(Arc<State>),
    /// With the entry that it is dated by, if one does.
    Kept(Option<u64>, Bytes),
    Long(Box<Pages>),
}

impl TextHandle {
    pub(crate) fn new(
        open: Open,
        place: Place,
        file: &'static File,
        state: Arc<State>,
        counted: Option<Arc<Counted>>,
    ) -> TextHandle {
        TextHandle { open, place, file, text: Mutex::new(Made::NotYet(state)), counted }
    }

    /// What is to be read of this state.
    fn make(&self, state: Arc<State>) -> Result<Made, Refusal> {
        if let Content::All(listing) = self.file.content
            && listing.is_long(&state)
        {
            self.keep(Pages::COUNTS_AS_BYTES)?;
            return Ok(Made::Long(Box::new(Pages::new(listing, state))));
        }
        let text = self.open.server.text_of(&self.open.asked(&state), self.place, self.file)?;
        self.keep(text.len())?;
        Ok(Made::Kept(Server::dated_by(&state, self.place, self.file), text))
    }

    fn keep(&self, bytes: usize) -> Result<(), Refusal> {
        self.open.noted(self.counted.as_ref().map_or(Ok(()), |counted| counted.keep(bytes)))
    }

    /// What takes the place of what was made, for a read from there.
    fn newer(&self, made: &Made, offset: u64) -> Result<Option<Made>, Refusal> {
        let now = || self.open.server.state();
        let is_current = |seq: u64| Some(seq) == Server::dated_by(&now(), self.place, self.file);
        match made {
            Made::NotYet(_) => Ok(None),
            Made::Kept(Some(seq), _) if offset > 0 || is_current(*seq) => Ok(None),
            _ if offset == 0 => self.make(now()).map(Some),
            // What a machine has printed gets longer: who has read all of it, as `tail -f` does, reads on, unless its beginning is gone by now.
            Made::Kept(_, read) if matches!(self.file.content, Content::Owned(_)) && offset == read.len() as u64 => {
                Ok(Some(self.make(now())?).filter(|new| matches!(new, Made::Kept(_, text) if text.starts_with(read))))
            }
            _ => Ok(None),
        }
    }

    fn part(&self, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let mut made = self.text.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(newer) = self.newer(&made, offset)? {
            *made = newer;
        }
        loop {
            match &mut *made {
                Made::NotYet(state) => *made = self.make(state.clone())?,
                Made::Kept(_, text) => return Ok(slice(text, offset, count)),
                Made::Long(pages) => return Ok(aside(|| pages.read(offset, count))),
            }
        }
    }
}

/// Does what may take long. What else is to be done by this thread, commits among it, another one does meanwhile.
fn aside<T>(work: impl FnOnce() -> T) -> T {
    let runtime = Runtime::try_current().map(|runtime| runtime.runtime_flavor());
    if matches!(runtime, Ok(RuntimeFlavor::MultiThread)) { tokio::task::block_in_place(work) } else { work() }
}

/// The text of a finite file.
pub(crate) fn render(file: &File, asked: &Asked<'_>) -> Result<Bytes, Refusal> {
    match &file.content {
        Content::Text(text) | Content::Live(text) | Content::Owned(text) => text(asked).map(Bytes::from),
        Content::All(listing) => Ok(listing.whole(asked.state).into()),
        Content::Blob(_) => Ok(Bytes::new()),
        Content::Ctl(verbs) => Ok(usage(verbs)),
        Content::Whole(whole) => Ok((whole.text)(asked.state).into()),
        Content::New(_) | Content::Stream(..) | Content::Private(..) | Content::Kept(_) => Ok(Bytes::new()),
    }
}

impl Handle for TextHandle {
    fn read(&self, offset: u64, count: usize) -> Answer<Bytes> {
        Answer::Now(self.part(offset, count))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Answer<usize> {
        Answer::Now(Err(not_for("writing")))
    }
}

/// A ctl: its usage is read, verbs are written.
pub(crate) struct CtlHandle {
    text: TextHandle,
    verbs: &'static [Verb],
}

/// What a write to a ctl asks for.
#[derive(Default)]
struct Plan {
    /// Each with its line.
    commands: Vec<(usize, Command)>,
    deeds: Vec<Deed>,
}

impl CtlHandle {
    pub(crate) fn new(text: TextHandle, verbs: &'static [Verb]) -> CtlHandle {
        CtlHandle { text, verbs }
    }

    /// What a text asks for, or the first line that is wrong.
    fn plan(&self, data: &[u8]) -> Result<Plan, Refusal> {
        if data.starts_with(verbs::USAGE_BEGINS.as_bytes()) {
            // Whoever saves it from an editor has not meant every verb there.
            return Err(Refusal::invalid("invalid text: this is what reading this file shows; write the verb alone"));
        }
        let lines = attrs::parse_lines(data)?;
        let open = &self.text.open;
        let state = open.server.state();
        let asked = open.asked(&state);
        let mut plan = Plan::default();
        for line in &lines {
            match ask(self.verbs, &asked, &line.attrs).map_err(|r| of_line(r, line.number, lines.len()))? {
                Asking::Command(command) => plan.commands.push((line.number, *command)),
                Asking::Deed(deed) => plan.deeds.push(deed),
                Asking::Nothing => {}
            }
        }
        Ok(plan)
    }
}

/// A refusal of one line of several names it.
fn of_line(refusal: Refusal, number: usize, lines: usize) -> Refusal {
    match lines {
        1 => refusal,
        _ => Refusal::new(refusal.code, format!("line {number}: {}; nothing was done", refusal.sentence)),
    }
}

/// Submits what the lines of a write ask for; a refusal of one of several names its line.
pub(crate) async fn submit(open: &Open, lines: Vec<(usize, Command)>) -> Result<Vec<Reply>, Refusal> {
    let (numbers, commands): (Vec<usize>, Vec<Command>) = lines.into_iter().unzip();
    let by = By::User(open.who.user.clone());
    let outcome = open.server.engine().submit(by, commands).await.map_err(|refusal| {
        match refusal.nth.and_then(|nth| numbers.get(nth)) {
            Some(number) => of_line(refusal, *number, numbers.len()),
            None => refusal,
        }
    });
    open.noted(outcome)
}

impl Handle for CtlHandle {
    fn read(&self, offset: u64, count: usize) -> Answer<Bytes> {
        self.text.read(offset, count)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Answer<usize> {
        let open = self.text.open.clone();
        let Plan { commands, deeds } = match open.noted(self.plan(&data)) {
            Ok(plan) => plan,
            Err(refusal) => return Answer::Now(Err(refusal)),
        };
        let do_all = move |open: &Open| open.noted(deeds.into_iter().try_for_each(|deed| deed())).map(|()| data.len());
        if commands.is_empty() {
            return Answer::Now(do_all(&open));
        }
        Answer::Later(Box::pin(async move {
            open.noted(crate::fs::vms::userdata::before_start(&open, &commands).await)?;
            submit(&open, commands).await?;
            do_all(&open)
        }))
    }
}

/// A text that is written as a whole: the first write of an open takes the place of what is there, unless it was opened to add; what
/// comes after it goes behind it, as with any file.
pub(crate) struct WholeHandle {
    text: TextHandle,
    whole: &'static Whole,
    adds: Arc<AtomicBool>,
}

impl WholeHandle {
    pub(crate) fn new(text: TextHandle, whole: &'static Whole, how: OpenMode) -> WholeHandle {
        WholeHandle { text, whole, adds: Arc::new(AtomicBool::new(how.append)) }
    }
}

impl Handle for WholeHandle {
    fn read(&self, offset: u64, count: usize) -> Answer<Bytes> {
        self.text.read(offset, count)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Answer<usize> {
        let open = self.text.open.clone();
        let text = match open.noted(attrs::check_whole(&data).and_then(|()| attrs::utf8(&data))) {
            Ok(text) => text.to_owned(),
            Err(refusal) => return Answer::Now(Err(refusal)),
        };
        let (added, adds) = (self.adds.swap(true, Ordering::SeqCst), self.adds.clone());
        let command = (self.whole.command)(text, added);
        Answer::Later(Box::pin(async move {
            let written = submit(&open, vec![(1, command)]).await;
            // One that was refused has taken nothing's place. Of one that is not known it may have.
            if written.as_ref().is_err_and(|refusal| refusal.code != Code::TimedOut) {
                adds.store(added, Ordering::SeqCst);
            }
            written.map(|_| data.len())
        }))
    }
}

/// A clone file: attributes are written, the new objects' numbers are read back on the same open.
pub(crate) struct NewHandle {
    open: Open,
    maker: &'static Maker,
    how: OpenMode,
    answer: Answers,
}

impl NewHandle {
    pub(crate) fn new(open: Open, maker: &'static Maker, how: OpenMode) -> NewHandle {
        NewHandle { open, maker, how, answer: Answers::default() }
    }

    fn commands(&self, data: &[u8]) -> Result<Vec<(usize, Command)>, Refusal> {
        let lines = attrs::parse_lines(data)?;
        if lines.is_empty() {
            return Err(Refusal::invalid(
                "invalid text: there is nothing in it to make; reading this file shows what it takes",
            ));
        }
        let state = self.open.server.state();
        let asked = self.open.asked(&state);
        let made = |line: &attrs::Line| match (self.maker.command)(&asked, &line.attrs, self.how) {
            Ok(command) => Ok((line.number, command)),
            Err(refusal) => Err(of_line(refusal, line.number, lines.len())),
        };
        lines.iter().map(made).collect()
    }
}

impl Handle for NewHandle {
    fn read(&self, _offset: u64, count: usize) -> Answer<Bytes> {
        let usage = || Bytes::from((self.maker.usage)(&self.open.server.state()));
        self.answer.read(count, usage)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Answer<usize> {
        if data.is_empty() {
            return Answer::Now(Ok(0));
        }
        self.answer.submit(&self.open, data.len(), self.commands(&data), |replies| {
            let numbers = replies.iter().filter_map(|reply| match reply {
                Reply::Created(number) => Some(format!("{number}\n")),
                Reply::Done | Reply::Unchanged => None,
            });
            numbers.collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_keeps_no_more_than_it_needs_and_a_long_one_is_not_copied() {
        let text = Bytes::from(vec![7; 1 << 20]);
        let is_copy = |part: &Bytes| !text.as_ptr_range().contains(&part.as_ptr());
        let (short, long) = (slice(&text, 100, 4096), slice(&text, 100, 1 << 19));
        assert_eq!((short.len(), is_copy(&short)), (4096, true));
        assert_eq!((long.len(), is_copy(&long)), (1 << 19, false));
        assert_eq!(slice(&text, 1 << 20, 4096).len(), 0);
    }
}
