//! `/jobs`: commands that run once.

pub(super) mod adapters;
mod attrs;
pub(super) mod explain;
mod files;
pub(super) mod queues;
mod render;
mod routes;
mod streams;

use super::core::events;
use super::core::table::{CloneFile, FileContent, FileDef, KindTable, ObjectMeta, ReplaceableFile, RequestContext};
use super::core::verbs::{Attributes, Verb, VerbAction};
use crate::engine::adapters::OutputStream;
use crate::engine::state::{Command, Conditions, JobId, JobVerb, ObjectKind, Operation};
use crate::text::Refusal;

static FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "new",
        content: FileContent::New(&CLONE_FILE),
        help: "write attributes, read the new job's number",
    },
    FileDef { number: 2, name: "list", content: FileContent::Listing(&render::LIST), help: "one line a job" },
    FileDef {
        number: 3,
        name: "json",
        content: FileContent::Listing(&render::ALL_JSON),
        help: "all jobs as a JSON array",
    },
    FileDef {
        number: 4,
        name: "events",
        content: FileContent::Stream(events::open_all_jobs, Some(Operation::Read)),
        help: "live: one line an event of a job",
    },
    FileDef {
        number: 5,
        name: "routes",
        content: FileContent::Replaceable(&ROUTES),
        help: "the rules by which jobs are routed; the first match wins",
    },
    FileDef {
        number: 6,
        name: "ctl",
        content: FileContent::Stream(routes::open, Some(Operation::Read)),
        help: "write `explain` and attributes, read back where such a job goes",
    },
];

static ROUTES: ReplaceableFile = ReplaceableFile {
    right: Operation::Administer,
    text: |state| state.routes().text().to_owned(),
    command: |text, add| Command::Routes { text, add },
};

static CLONE_FILE: CloneFile = CloneFile { right: Operation::Create, command: attrs::new, usage: attrs::usage };

static OBJECT_FILES: &[FileDef] = &[
    FileDef { number: 1, name: "ctl", content: FileContent::Ctl(VERBS), help: "verbs; reading it shows them" },
    FileDef { number: 2, name: "status", content: FileContent::Text(render::status), help: "key value lines" },
    FileDef { number: 3, name: "state", content: FileContent::Text(render::state), help: "its state, one word" },
    FileDef {
        number: 4,
        name: "spec",
        content: FileContent::Text(render::spec),
        help: "what was asked for, as `new` takes it",
    },
    FileDef {
        number: 5,
        name: "json",
        content: FileContent::Text(render::json),
        help: "spec and status as a JSON object",
    },
    FileDef {
        number: 6,
        name: "events",
        content: FileContent::Stream(events::open_job, Some(Operation::Read)),
        help: "what has happened to it, then live",
    },
    FileDef {
        number: 7,
        name: "wait",
        content: FileContent::Stream(streams::wait, None),
        help: "blocks until it has ended; then its state",
    },
    FileDef {
        number: 8,
        name: "in",
        content: FileContent::Stream(streams::input, Some(Operation::Control)),
        help: "what it reads: write it; the close is its end",
    },
    FileDef {
        number: 9,
        name: "out",
        content: FileContent::Stream(|asked, how| streams::output(asked, how, OutputStream::Out), None),
        help: "what it writes to stdout, from the beginning on, until it has ended",
    },
    FileDef {
        number: 10,
        name: "err",
        content: FileContent::Stream(|asked, how| streams::output(asked, how, OutputStream::Err), None),
        help: "the same of stderr",
    },
    FileDef {
        number: 11,
        name: "result",
        content: FileContent::Text(render::result),
        help: "what it came to: how it ended, where, when, what it used",
    },
    FileDef {
        number: 12,
        name: "why",
        content: FileContent::Live(render::why),
        help: "what it waits for; if that is a node, what each has against it",
    },
    FileDef {
        number: 13,
        name: "get",
        content: FileContent::Stream(files::get, None),
        help: "what it has left in its folder, as a tar archive, when it has ended",
    },
];

pub(super) static KIND: KindTable = KindTable {
    number: 6,
    name: "jobs",
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    numbered: true,
    find: |_, _| None,
    object: |state, id| {
        let job = state.job(JobId(id))?;
        Some(ObjectMeta {
            name: None,
            owner: Some(job.owner.to_string()),
            changed: job.changed,
            changed_seq: job.changed_seq,
        })
    },
    after: |state, after| Box::new(state.jobs_after(JobId(after)).map(|job| (job.id.0, None))),
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Job,
    delete: |_, id| {
        let (job, verb, conditions) = (JobId(id), JobVerb::Delete, Conditions::default());
        Some(Command::Job { job, verb, conditions })
    },
};

/// Attributes that every verb takes.
const CONDITIONS: &[&str] = &["version", "id"];

static VERBS: &[Verb] = &[
    Verb {
        name: "go",
        attributes: CONDITIONS,
        help: "its input is complete: what it reads ends here",
        action: VerbAction::Command(|asked, attributes| verb(asked, attributes, JobVerb::Go)),
    },
    Verb {
        name: "cancel",
        attributes: CONDITIONS,
        help: "end it: SIGTERM to all of it, SIGKILL after its grace time",
        action: VerbAction::Command(|asked, attributes| verb(asked, attributes, JobVerb::Cancel)),
    },
    Verb {
        name: "retry",
        attributes: CONDITIONS,
        help: "begin it once more, after an end without success",
        action: VerbAction::Command(|asked, attributes| verb(asked, attributes, JobVerb::Retry)),
    },
    Verb {
        name: "delete",
        attributes: CONDITIONS,
        help: "remove it with its output; not before its end",
        action: VerbAction::Command(|asked, attributes| verb(asked, attributes, JobVerb::Delete)),
    },
];

fn verb(request: &RequestContext<'_>, attributes: &Attributes<'_>, verb: JobVerb) -> Result<Command, Refusal> {
    Ok(Command::Job { job: JobId(request.object), verb, conditions: attributes.conditions()? })
}
