//! `/jobs`: commands that run to completion.

pub(super) mod adapters;
mod array_files;
mod array_output;
mod attempt_output;
mod attempts;
mod attrs;
mod evicted;
pub(super) mod explain;
mod files;
mod input;
mod killed;
mod output;
pub(super) mod queues;
mod render;
mod route_text;
mod routes;
mod streams;
mod tar_prefix;

pub(super) use routes::USAGE as CTL_USAGE;

use super::access::privacy::Readers;
use super::core::events;
use super::core::qid::kind;
use super::core::table::{
    CallFile, CloneFile, FileContent, FileDef, KindTable, ObjectMeta, ReplaceableFile, RequestContext,
};
use super::core::verbs::{Attributes, Verb, VerbAction};
use crate::core::facts::KindFacts;
use crate::denied;
use blixard_engine_adapters::OutputStream;
use blixard_engine_state::{Command, Conditions, JobId, JobSummary, JobVerb, ObjectKind, Permission};
use blixard_engine_state::{JobSpec, JobState};
use blixard_fs_tree::Behaviour;
use blixard_text::{Refusal, yes_no};

static FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "new",
        content: FileContent::New(&CLONE_FILE),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE.and_guests(),
        help: "write attributes, read the new job's number",
    },
    FileDef {
        number: 2,
        name: "list",
        content: FileContent::Listing(&render::LIST),
        behaviour: Behaviour::LONG,
        readers: Readers::ANYONE.whole_for(Readers::USERS),
        help: "one line per job",
    },
    FileDef {
        number: 3,
        name: "json",
        content: FileContent::Listing(&render::ALL_JSON),
        behaviour: Behaviour::LONG_JSON,
        readers: Readers::ANYONE.whole_for(Readers::ADMINS),
        help: "all jobs as a JSON array",
    },
    FileDef {
        number: 4,
        name: "events",
        content: FileContent::Stream(events::open_all_jobs, Some(Permission::Read)),
        behaviour: Behaviour::EVENTS,
        readers: Readers::ANYONE.whole_for(Readers::ADMINS).and_guests(),
        help: "live events of all jobs; write from=SEQ to resume",
    },
    FileDef {
        number: 5,
        name: "routes",
        content: FileContent::Replaceable(&ROUTES),
        behaviour: Behaviour::RULES,
        readers: Readers::USERS,
        help: "the job routing rules; the first match wins",
    },
    FileDef {
        number: 6,
        name: "ctl",
        content: FileContent::Stream(routes::open, Some(Permission::Read)),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "write `explain` and attributes, then read where such a job would be routed",
    },
    FileDef {
        number: 7,
        name: "evicted",
        content: FileContent::AdminOnly(evicted::open, true),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ADMINS,
        help: "internal: gives workers the ended jobs that have left memory",
    },
];

static ROUTES: ReplaceableFile = ReplaceableFile {
    right: Permission::Administer,
    path: "jobs/routes",
    text: |state| state.routes.text().to_owned(),
    normalize: route_text::normalize,
    command: |text, add| Command::Routes { text, add },
};

static CLONE_FILE: CloneFile = CloneFile { right: Permission::Create, command: attrs::new, usage: attrs::usage };

static OBJECT_FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "ctl",
        content: FileContent::Ctl(VERBS),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE.and_guests(),
        help: "control verbs; read it to list them",
    },
    FileDef {
        number: 2,
        name: "status",
        content: FileContent::Text(render::status),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE.whole_for(Readers::OWNER).and_guests(),
        help: "its state, node and other details, as `key value` lines",
    },
    FileDef {
        number: 3,
        name: "state",
        content: FileContent::Text(render::state),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE.and_guests(),
        help: "its state, one word",
    },
    FileDef {
        number: 4,
        name: "spec",
        content: FileContent::Text(render::spec),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS.whole_for(Readers::OWNER).and_guests(),
        help: "the job's attributes, in the syntax of `new`",
    },
    FileDef {
        number: 5,
        name: "json",
        content: FileContent::Text(render::json),
        behaviour: Behaviour::JSON,
        readers: Readers::USERS.whole_for(Readers::OWNER).and_guests(),
        help: "spec and status as a JSON object",
    },
    FileDef {
        number: 6,
        name: "events",
        content: FileContent::Stream(events::open_job, Some(Permission::Read)),
        behaviour: Behaviour::EVENTS,
        readers: Readers::ANYONE.whole_for(Readers::OWNER).and_guests(),
        help: "its past events, then live ones",
    },
    FileDef {
        number: 7,
        name: "wait",
        content: FileContent::Stream(streams::wait, None),
        behaviour: Behaviour::WAIT,
        readers: Readers::ANYONE.and_guests(),
        help: "blocks until the job has ended, then gives its state",
    },
    FileDef {
        number: 8,
        name: "in",
        content: FileContent::Stream(input::open, Some(Permission::Control)),
        behaviour: Behaviour::INPUT,
        readers: Readers::OWNER.and_ancestors(),
        help: "its stdin; closing the file ends the input",
    },
    FileDef {
        number: 9,
        name: "out",
        content: FileContent::Stream(|request, mode| streams::output(request, mode, OutputStream::Out), None),
        behaviour: Behaviour::JOB_OUTPUT,
        readers: Readers::OWNER.and_ancestors(),
        help: "its latest attempt's stdout, or its members'; ESTALE if a retry follows",
    },
    FileDef {
        number: 10,
        name: "err",
        content: FileContent::Stream(|request, mode| streams::output(request, mode, OutputStream::Err), None),
        behaviour: Behaviour::JOB_OUTPUT,
        readers: Readers::OWNER.and_ancestors(),
        help: "like out, for stderr",
    },
    FileDef {
        number: 11,
        name: "result",
        content: FileContent::Text(render::result),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS.whole_for(Readers::OWNER).and_ancestors(),
        help: "the outcome: exit status, node, times and resource usage",
    },
    FileDef {
        number: 12,
        name: "why",
        content: FileContent::Live(render::why),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "explains what it is waiting for, and why each node is unsuitable",
    },
    FileDef {
        number: 13,
        name: "get",
        content: FileContent::Stream(files::get, None),
        behaviour: Behaviour::JOB_ARCHIVE,
        readers: Readers::OWNER.and_ancestors(),
        help: "a tar archive of its working directory, or its members', once it has ended",
    },
    FileDef {
        number: 14,
        name: "denied",
        content: FileContent::Stream(denied::open_job, None),
        behaviour: Behaviour::SAMPLE,
        readers: Readers::OWNER.and_guests(),
        help: denied::HELP,
    },
    CALL.numbered(18).and_guests(),
    FileDef {
        number: 19,
        name: "results",
        content: FileContent::Stream(files::results, None),
        behaviour: Behaviour::JOB_ARCHIVE,
        readers: Readers::OWNER.and_ancestors(),
        help: "like get, with only the files that it has created or changed",
    },
    FileDef {
        number: 20,
        name: "members",
        content: FileContent::Live(render::members),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "one line per member of an array: its index, state, node and results",
    },
];

static CALL: CallFile = CallFile::immediate(VERBS);

pub(super) static KIND: KindTable = KindTable {
    number: kind::JOBS,
    name: "jobs",
    facts: KindFacts {
        attributes: Some(|| JobSpec::ATTRIBUTES.docs()),
        keywords: &[("state", JobState::WORDS)],
        ..KindFacts::of("job")
    },
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[&attempts::DIRECTORY],
    numbered: true,
    find: |_, _| None,
    object: |state, id| {
        let JobSummary { changed, changed_seq, .. } = state.jobs.summary(JobId(id))?;
        Some(ObjectMeta { name: None, owner: state.jobs.owner_of(JobId(id)).map(str::to_owned), changed, changed_seq })
    },
    after: |state, after| Box::new(state.jobs.ids_after(JobId(after)).map(|id| (id.0, None))),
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
        help: "mark its input as complete",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, JobVerb::Go)),
    },
    Verb {
        name: "cancel",
        attributes: CONDITIONS,
        help: "stop it: SIGTERM to all its processes, SIGKILL after the grace period",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, JobVerb::Cancel)),
    },
    Verb {
        name: "retry",
        attributes: &["dependents", "lost", "version", "id"],
        help: "run it again after it has ended unsuccessfully; dependents=yes also revives its cancelled dependents; \
               lost=yes instead runs what has its results on a lost node",
        action: VerbAction::Command(retry),
    },
    Verb {
        name: "delete",
        attributes: CONDITIONS,
        help: "remove the job and its output; it must have ended",
        action: VerbAction::Command(|request, attributes| verb(request, attributes, JobVerb::Delete)),
    },
];

fn retry(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let with_dependents = attributes.parsed("dependents", yes_no::parse)?.unwrap_or(false);
    let only_lost = attributes.parsed("lost", yes_no::parse)?.unwrap_or(false);
    match (with_dependents, only_lost) {
        (false, false) => verb(request, attributes, JobVerb::Retry),
        (true, false) => verb(request, attributes, JobVerb::RetryWithDependents),
        (false, true) => verb(request, attributes, JobVerb::RetryLost),
        (true, true) => Err(Refusal::invalid("invalid retry: give dependents=yes or lost=yes, not both")),
    }
}

fn verb(request: &RequestContext<'_>, attributes: &Attributes<'_>, verb: JobVerb) -> Result<Command, Refusal> {
    Ok(Command::Job { job: JobId(request.object), verb, conditions: attributes.conditions()? })
}
