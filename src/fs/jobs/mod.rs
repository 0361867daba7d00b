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
use super::core::table::{Asked, Content, File, Kind, Maker, Object, Whole};
use super::core::verbs::{Act, Attributes, Verb};
use crate::engine::adapters::Which;
use crate::engine::state::{Command, Conditions, JobId, JobVerb, Kind as Entity, Operation};
use crate::text::Refusal;

static FILES: &[File] = &[
    File { number: 1, name: "new", content: Content::New(&MAKER), help: "write attributes, read the new job's number" },
    File { number: 2, name: "list", content: Content::All(&render::LIST), help: "one line a job" },
    File { number: 3, name: "json", content: Content::All(&render::ALL_JSON), help: "all jobs as a JSON array" },
    File {
        number: 4,
        name: "events",
        content: Content::Stream(events::of_jobs, Some(Operation::Read)),
        help: "live: one line an event of a job",
    },
    File {
        number: 5,
        name: "routes",
        content: Content::Whole(&ROUTES),
        help: "the rules by which jobs are routed; the first match wins",
    },
    File {
        number: 6,
        name: "ctl",
        content: Content::Stream(routes::open, Some(Operation::Read)),
        help: "write `explain` and attributes, read back where such a job goes",
    },
];

static ROUTES: Whole = Whole {
    right: Operation::Administer,
    text: |state| state.routes().text().to_owned(),
    command: |text, add| Command::Routes { text, add },
};

static MAKER: Maker = Maker { right: Operation::Create, command: attrs::new, usage: attrs::usage };

static OBJECT_FILES: &[File] = &[
    File { number: 1, name: "ctl", content: Content::Ctl(VERBS), help: "verbs; reading it shows them" },
    File { number: 2, name: "status", content: Content::Text(render::status), help: "key value lines" },
    File { number: 3, name: "state", content: Content::Text(render::state), help: "its state, one word" },
    File {
        number: 4,
        name: "spec",
        content: Content::Text(render::spec),
        help: "what was asked for, as `new` takes it",
    },
    File { number: 5, name: "json", content: Content::Text(render::json), help: "spec and status as a JSON object" },
    File {
        number: 6,
        name: "events",
        content: Content::Stream(events::of_job, Some(Operation::Read)),
        help: "what has happened to it, then live",
    },
    File {
        number: 7,
        name: "wait",
        content: Content::Stream(streams::wait, None),
        help: "blocks until it has ended; then its state",
    },
    File {
        number: 8,
        name: "in",
        content: Content::Stream(streams::input, Some(Operation::Control)),
        help: "what it reads: write it; the close is its end",
    },
    File {
        number: 9,
        name: "out",
        content: Content::Stream(|asked, how| streams::output(asked, how, Which::Out), None),
        help: "what it writes to stdout, from the beginning on, until it has ended",
    },
    File {
        number: 10,
        name: "err",
        content: Content::Stream(|asked, how| streams::output(asked, how, Which::Err), None),
        help: "the same of stderr",
    },
    File {
        number: 11,
        name: "result",
        content: Content::Text(render::result),
        help: "what it came to: how it ended, where, when, what it used",
    },
    File {
        number: 12,
        name: "why",
        content: Content::Live(render::why),
        help: "what it waits for; if that is a node, what each has against it",
    },
    File {
        number: 13,
        name: "get",
        content: Content::Stream(files::get, None),
        help: "what it has left in its folder, as a tar archive, when it has ended",
    },
];

pub(super) static KIND: Kind = Kind {
    number: 6,
    name: "jobs",
    within: None,
    files: FILES,
    object_files: OBJECT_FILES,
    numbered: true,
    find: |_, _| None,
    object: |state, id| {
        let job = state.job(JobId(id))?;
        Some(Object {
            name: None,
            owner: Some(job.owner.to_string()),
            changed: job.changed,
            changed_seq: job.changed_seq,
        })
    },
    after: |state, after| Box::new(state.jobs_after(JobId(after)).map(|job| (job.id.0, None))),
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: Entity::Job,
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
        act: Act::Command(|asked, attributes| verb(asked, attributes, JobVerb::Go)),
    },
    Verb {
        name: "cancel",
        attributes: CONDITIONS,
        help: "end it: SIGTERM to all of it, SIGKILL after its grace time",
        act: Act::Command(|asked, attributes| verb(asked, attributes, JobVerb::Cancel)),
    },
    Verb {
        name: "retry",
        attributes: CONDITIONS,
        help: "begin it once more, after an end without success",
        act: Act::Command(|asked, attributes| verb(asked, attributes, JobVerb::Retry)),
    },
    Verb {
        name: "delete",
        attributes: CONDITIONS,
        help: "remove it with its output; not before its end",
        act: Act::Command(|asked, attributes| verb(asked, attributes, JobVerb::Delete)),
    },
];

fn verb(asked: &Asked<'_>, attributes: &Attributes<'_>, verb: JobVerb) -> Result<Command, Refusal> {
    Ok(Command::Job { job: JobId(asked.object), verb, conditions: attributes.conditions()? })
}
