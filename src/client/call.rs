//! The client of a `call` file: one write, and its outcome.

use crate::file::{File, LineReader, terminated};
use crate::{Cluster, Code, Error, Vm};
use blixard_api::call::{Line, Outcome, REPLY_ATTRIBUTE};
use blixard_ninep::client::ClientError;
use blixard_ninep::linux::open;
use blixard_text::Attr;
use blixard_text::attrs::quote;
use std::fmt;

/// A verb that the cluster has accepted. Dropping it cancels nothing.
///
/// A call holds one open file until its outcome is known, and a user may have 4,096 on a node.
pub struct Call {
    source: Source,
    created: Vec<String>,
    warnings: Vec<String>,
    has_operation: bool,
}

enum Source {
    File(Box<LineReader>),
    Ended(Outcome),
}

/// How much of its reply the writer of a call wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reading {
    /// All of it.
    UntilOutcome,
    /// Only the lines that the commit has given. The call has them at once, and cannot be awaited.
    UntilCommit,
}

impl Reading {
    fn flags(self) -> u32 {
        match self {
            Reading::UntilOutcome => open::READ_WRITE,
            Reading::UntilCommit => open::READ_WRITE | open::NONBLOCK,
        }
    }
}

impl Call {
    fn new(source: Source) -> Call {
        Call { source, created: Vec::new(), warnings: Vec::new(), has_operation: false }
    }

    /// Creates objects with `reply=call`, and does not wait until they are ready.
    pub(crate) async fn create(cluster: &Cluster, kind: &str, lines: &str) -> Result<Call, Error> {
        let reading = Reading::UntilCommit;
        let file = File::open(cluster, &format!("{kind}/new"), reading.flags()).await?;
        CallFile { file, reading }.write(&format!("{REPLY_ATTRIBUTE}=call {lines}")).await
    }

    /// Waits until this call's own work has taken effect. After a timeout, it can be called again.
    ///
    /// # Errors
    /// [`Error::Failed`] or [`Error::Unknown`], unless the connection fails.
    pub async fn wait(&mut self) -> Result<(), Error> {
        loop {
            if let Source::Ended(outcome) = &self.source {
                return match outcome.clone() {
                    Outcome::Done => Ok(()),
                    Outcome::Failed { code, message } => Err(Error::Failed { code, message }),
                    Outcome::Unknown { message } => Err(Error::Unknown { message }),
                };
            }
            self.receive().await?;
        }
    }

    /// The names of the snapshots, or the numbers of the VMs, that the verb has created. They are known before the
    /// outcome. For a verb that creates nothing, this waits for the outcome.
    pub async fn created(&mut self) -> Result<Vec<String>, Error> {
        while self.created.is_empty() && !matches!(self.source, Source::Ended(_)) {
            self.receive().await?;
        }
        Ok(self.created.clone())
    }

    /// Messages for the user, such as that a change needs a restart. They are complete after [`Call::wait`].
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// True if the verb has begun or joined an operation. It is known after [`Call::wait`].
    pub fn has_operation(&self) -> bool {
        self.has_operation
    }

    /// Waits for more of the reply. Returns false if it is complete already.
    #[doc(hidden)]
    pub async fn advance(&mut self) -> Result<bool, Error> {
        if matches!(self.source, Source::Ended(_)) {
            return Ok(false);
        }
        self.receive().await.map(|()| true)
    }

    async fn receive(&mut self) -> Result<(), Error> {
        let Source::File(reader) = &mut self.source else { return Ok(()) };
        let Some(text) = reader.next_lines().await? else {
            return Err(Error::malformed(&reader.file.path, "it has no outcome"));
        };
        self.record(&text);
        Ok(())
    }

    /// Reads a file that does not block, until it has no more. A failure of that does not undo the write, which may
    /// itself have closed the connection, as a revocation does.
    async fn read_available(file: File) -> Call {
        let unknown = |message| Source::Ended(Outcome::Unknown { message });
        let mut call = Call::new(unknown("the outcome was not awaited".to_owned()));
        let mut reader = LineReader::new(file);
        loop {
            match reader.next_lines().await {
                Ok(Some(text)) => {
                    call.record(&text);
                    if Outcome::of_reply(&text).is_some() {
                        return call;
                    }
                }
                Ok(None) => return call,
                Err(error) => return Call { source: unknown(error.to_string()), ..call },
            }
        }
    }

    fn record(&mut self, text: &str) {
        for line in text.lines().filter_map(Line::parse) {
            match line {
                Line::Created(path) => self.created.extend(path.rsplit('/').next().map(str::to_owned)),
                Line::Warning(message) => self.warnings.push(message),
                Line::Operation(_) => self.has_operation = true,
                Line::Outcome(outcome) => self.source = Source::Ended(outcome),
                _ => {}
            }
        }
    }
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").field("created", &self.created).field("warnings", &self.warnings).finish_non_exhaustive()
    }
}

/// An open `call` file. The message of its refusal comes from the file itself, so many can be written at once.
pub struct CallFile {
    file: File,
    reading: Reading,
}

impl CallFile {
    pub(crate) async fn of_object(cluster: &Cluster, directory: &str, reading: Reading) -> Result<CallFile, Error> {
        let file = File::open(cluster, &format!("{directory}/call"), reading.flags()).await?;
        Ok(CallFile { file, reading })
    }

    /// Fails with [`Error::NoVm`] if there is no such VM.
    pub async fn open(vm: &Vm, reading: Reading) -> Result<CallFile, Error> {
        match CallFile::of_object(&vm.cluster, &vm.directory()?, reading).await {
            // ENOTDIR means that the name is that of a file, such as `list`.
            Err(error) if matches!(error.code(), Some(Code::NotFound | Code::NotDirectory)) => {
                Err(Error::NoVm(vm.name.clone()))
            }
            opened => opened,
        }
    }

    /// Sends lines in the syntax of `ctl`. The first poll sends them, unless the connection is out of tags.
    pub async fn write(self, lines: &str) -> Result<Call, Error> {
        let CallFile { file, reading } = self;
        if let Err(error) = file.raw.write(0, terminated(lines).as_bytes()).await {
            return Err(refusal(&file, error).await);
        }
        match reading {
            Reading::UntilOutcome => Ok(Call::new(Source::File(Box::new(LineReader::new(file))))),
            Reading::UntilCommit => Ok(Call::read_available(file).await),
        }
    }
}

/// Adds the message, which the same descriptor has.
pub(crate) async fn refusal(file: &File, error: ClientError) -> Error {
    let ClientError::Refused { errno } = error else { return file.error(error) };
    let reply = file.raw.read_all().await.unwrap_or_default();
    match Outcome::of_reply(&String::from_utf8_lossy(&reply)) {
        Some(Outcome::Failed { message, .. } | Outcome::Unknown { message }) => file.refusal(errno, message).await,
        _ => file.error(error),
    }
}

/// The verb, which may be empty, and the quoted attributes.
pub fn line(verb: &str, attributes: &[impl AsRef<str>]) -> String {
    let mut line = verb.to_owned();
    for word in attributes {
        if !line.is_empty() {
            line.push(' ');
        }
        line += &quote_attribute(word.as_ref());
    }
    line
}

/// A parsed word, in the tree's syntax again.
pub(crate) fn print_attribute(attr: &Attr) -> String {
    let mark = if attr.secret { "!" } else { "" };
    match &attr.value {
        Some(value) => format!("{mark}{}={}", quote(&attr.key), quote(value)),
        None => format!("{mark}{}", quote(&attr.key)),
    }
}

/// Quotes `attr=value` in the tree's syntax.
pub fn quote_attribute(word: &str) -> String {
    match word.split_once('=') {
        Some((attr, value)) => format!("{attr}={}", quote(value)),
        None => quote(word).into_owned(),
    }
}
