//! File behaviours: what a frontend or a client must know about a file beyond its stat.
//!
//! Each file's row in the server's tables has its [`Behaviour`]. A 9P client knows only the file's name, and asks
//! [`Behaviour::of_name`]. A unit test of the server compares that table with the rows.

/// How a file must be read and written. The properties of reads apply only while the file is a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Behaviour {
    /// `None` if a read never waits for an event.
    pub blocking: Option<BlockingKind>,
    /// `None` if the stat has the size, or if the file has no contents to copy.
    pub sizing: Option<Sizing>,
    pub resumption: Resumption,
    pub writes: Writes,
    pub format: Format,
}

/// How a stream behaves whose reads wait for an event. A frontend needs this to read ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockingKind {
    /// Each open has its own cursor. A write, if the file accepts one, sets the cursor and can safely be repeated.
    Cursor,
    /// A read may consume the data for all opens. Writes do not affect reads.
    Pipe,
    /// Reads return the replies to the writes of this open, which must never be repeated.
    Reply,
}

/// How a stream's length can be measured. Its stat has size 0, because measuring may block; the FUSE frontend asks the
/// open file with a `StreamRequest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sizing {
    /// It only grows, and can be read at any offset.
    Growing,
    /// It is generated for each open, and can only be read in order.
    Generated,
    /// It is short and takes no `StreamRequest`, so it is read whole to measure it.
    Short,
    /// Like `Short`, and it differs at every open.
    Sample,
    /// It takes no `StreamRequest` either, but reading it whole may take long.
    Long,
}

/// How a reader of a stream can go on after it has lost its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resumption {
    Never,
    /// The stream waits before its first byte, and any node can serve it. Until that byte, a read can be repeated.
    BeforeFirstByte,
    /// The stream is still of use after a gap.
    AfterGap,
}

/// What the writes to a file mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writes {
    /// Lines, such as the verbs for `ctl`, which take effect once they have ended. Read-only files have this value too.
    Lines,
    /// One request of any length and form, whose end the file finds by itself.
    Request,
    /// The file is read-only, but looks like one to edit. A refusal must say how to change the attributes in it.
    ThroughSet,
    /// Lines that replace or extend a text. The text is saved whenever a write leaves no line unfinished.
    Text,
    /// Bytes for a device of a guest.
    Device,
    /// Bytes for a command. The close ends its input.
    Input,
    /// A new value, which the close commits. The file cannot tell by itself if the value is complete.
    Upload,
    /// A disk image, which the close commits. It may have holes, and its format shows whether it is cut short.
    Disk,
    /// One document, which shows its own end.
    Document,
    /// One document, which the close commits. A truncation without a write empties the file.
    OpenEndedDocument,
}

impl Writes {
    /// Whether the server holds the written data until the close, and discards it with the connection.
    pub fn is_replaced_at_close(self) -> bool {
        matches!(self, Writes::Upload | Writes::Disk | Writes::OpenEndedDocument)
    }

    /// Whether the close has an effect. The server must then be told if the writer was killed.
    pub fn acts_at_close(self) -> bool {
        self.is_replaced_at_close() || matches!(self, Writes::Text | Writes::Input)
    }

    /// Whether the file holds back an unfinished line until a read, an fsync or the close.
    pub fn takes_lines(self) -> bool {
        matches!(self, Writes::Lines | Writes::Text)
    }

    /// Whether the file answers a write at [`CONFIRM_OFFSET`](crate::document::CONFIRM_OFFSET).
    pub fn takes_document(self) -> bool {
        matches!(self, Writes::Disk | Writes::Document | Writes::OpenEndedDocument)
    }

    /// Whether the writes are mere bytes, to which a read returns no reply.
    pub fn is_data(self) -> bool {
        matches!(self, Writes::Device | Writes::Input | Writes::Upload | Writes::Disk)
    }
}

/// The format of a file's contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Text,
    Json,
    Png,
    Binary,
}

impl Behaviour {
    /// A text, or a file that takes lines.
    pub const PLAIN: Behaviour = Behaviour {
        blocking: None,
        sizing: None,
        resumption: Resumption::Never,
        writes: Writes::Lines,
        format: Format::Text,
    };
    pub const JSON: Behaviour = Behaviour::PLAIN.in_format(Format::Json);
    pub const SPEC: Behaviour = Behaviour::PLAIN.taking(Writes::ThroughSet);

    // Streams that end without waiting for an event.
    pub const SHORT: Behaviour = Behaviour::PLAIN.sized(Sizing::Short);
    pub const SAMPLE: Behaviour = Behaviour::PLAIN.sized(Sizing::Sample);
    pub const SCREEN: Behaviour = Behaviour::SAMPLE.in_format(Format::Png);
    pub const LONG: Behaviour = Behaviour::PLAIN.sized(Sizing::Long);
    pub const LONG_JSON: Behaviour = Behaviour::LONG.in_format(Format::Json);
    pub const LOG: Behaviour = Behaviour::PLAIN.sized(Sizing::Growing);
    pub const EXPORT: Behaviour = Behaviour::PLAIN.sized(Sizing::Generated).in_format(Format::Binary);
    pub const SYNC: Behaviour = Behaviour::PLAIN.resumed(Resumption::BeforeFirstByte);

    // Streams that wait for an event.
    pub const FEED: Behaviour = Behaviour::PLAIN.blocked(BlockingKind::Cursor);
    pub const EVENTS: Behaviour = Behaviour::FEED.resumed(Resumption::AfterGap);
    pub const WAIT: Behaviour = Behaviour::FEED.resumed(Resumption::BeforeFirstByte);
    pub const JOB_ARCHIVE: Behaviour = Behaviour::WAIT.sized(Sizing::Long).in_format(Format::Binary);
    pub const PIPE: Behaviour = Behaviour::PLAIN.blocked(BlockingKind::Pipe);
    pub const JOB_OUTPUT: Behaviour = Behaviour::PIPE.sized(Sizing::Growing);
    pub const CONSOLE: Behaviour = Behaviour::PIPE.resumed(Resumption::AfterGap).taking(Writes::Device);
    pub const CALL: Behaviour = Behaviour::PLAIN.blocked(BlockingKind::Reply);

    // Files whose contents take several writes.
    pub const REQUEST: Behaviour = Behaviour::PLAIN.taking(Writes::Request);
    pub const DISPLAY: Behaviour = Behaviour::PLAIN.taking(Writes::Device);
    pub const INPUT: Behaviour = Behaviour::PLAIN.taking(Writes::Input);
    pub const RULES: Behaviour = Behaviour::PLAIN.taking(Writes::Text);
    pub const SECRET: Behaviour = Behaviour::PLAIN.taking(Writes::Upload);
    pub const IMAGE: Behaviour = Behaviour::PLAIN.taking(Writes::Disk).in_format(Format::Binary);
    pub const DISK: Behaviour = Behaviour::EXPORT.taking(Writes::Disk);
    pub const DOCUMENT: Behaviour = Behaviour::PLAIN.taking(Writes::Document);
    pub const FIRMWARE: Behaviour = Behaviour::SHORT.taking(Writes::Document).in_format(Format::Binary);
    pub const USERDATA: Behaviour = Behaviour::PLAIN.taking(Writes::OpenEndedDocument);

    /// The behaviour that a client must assume for this name. Files may share a name, so the result can have
    /// properties that a stat then rules out: the root's `err` is no stream, and a VM's `state` is read-only.
    pub fn of_name(name: &str) -> Behaviour {
        let row = BY_NAME.iter().find(|(_, names)| names.contains(&name));
        row.map_or(Behaviour::PLAIN, |(behaviour, _)| *behaviour)
    }

    /// Like [`Behaviour::of_name`], for the last name of a path.
    pub fn of_path(path: &str) -> Behaviour {
        Behaviour::of_name(path.rsplit('/').next().unwrap_or_default())
    }

    const fn blocked(self, kind: BlockingKind) -> Behaviour {
        Behaviour { blocking: Some(kind), ..self }
    }

    const fn sized(self, sizing: Sizing) -> Behaviour {
        Behaviour { sizing: Some(sizing), ..self }
    }

    const fn resumed(self, resumption: Resumption) -> Behaviour {
        Behaviour { resumption, ..self }
    }

    const fn taking(self, writes: Writes) -> Behaviour {
        Behaviour { writes, ..self }
    }

    const fn in_format(self, format: Format) -> Behaviour {
        Behaviour { format, ..self }
    }
}

/// The names of all files that are not [`Behaviour::PLAIN`]. Released clients have their own copy, so a name must keep
/// its behaviour.
pub const BY_NAME: &[(Behaviour, &[&str])] = &[
    (Behaviour::SPEC, &["spec"]),
    (Behaviour::SHORT, &["export", "tokens", "timed-log", "last-output", "update-output"]),
    (Behaviour::SAMPLE, &["metrics", "stats", "usage", "vm-usage", "local", "sessions", "denied", "requests"]),
    (Behaviour::SCREEN, &["screen"]),
    (Behaviour::LONG, &["list", "leaks", "recovery", "lost", "originals", "readers"]),
    (Behaviour::LONG_JSON, &["json"]),
    (Behaviour::LOG, &["log"]),
    (Behaviour::EXPORT, &["backup"]),
    (Behaviour::SYNC, &["sync"]),
    (Behaviour::FEED, &["work"]),
    (Behaviour::EVENTS, &["events"]),
    (Behaviour::WAIT, &["wait", "ready", "healthy"]),
    (Behaviour::JOB_ARCHIVE, &["get", "results"]),
    (Behaviour::JOB_OUTPUT, &["out", "err"]),
    (Behaviour::CONSOLE, &["console"]),
    (Behaviour::CALL, &["call"]),
    (Behaviour::REQUEST, &["apply", "upload", "query", "query.csv", "query.json"]),
    (Behaviour::DISPLAY, &["vnc"]),
    (Behaviour::INPUT, &["in"]),
    (Behaviour::RULES, &["routes"]),
    (Behaviour::SECRET, &["value"]),
    (Behaviour::DISK, &["disk", "data"]),
    (Behaviour::DOCUMENT, &["state"]),
    (Behaviour::FIRMWARE, &["efivars", "tpm"]),
    (Behaviour::USERDATA, &["userdata"]),
];
