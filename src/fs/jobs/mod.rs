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
use super::core::row;
use super::core::table::FileContent::{AdminOnly, Listing, Live, Replaceable, Stream, Text};
use super::core::table::{CallFile, CloneFile, FileDef, KindTable, ObjectMeta, ReplaceableFile, RequestContext};
use super::core::verbs::{Attributes, Verb, VerbAction};
use crate::core::facts::KindFacts;
use crate::denied;
use blixard_engine_adapters::OutputStream;
use blixard_engine_state::{Command, Conditions, JobId, JobSummary, JobVerb, ObjectKind, Permission};
use blixard_engine_state::{JobSpec, JobState};
use blixard_fs_tree::Behaviour;
use blixard_text::{Refusal, yes_no};

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::new(1, &CLONE_FILE, "write attributes, read the new job's number").and_guests(),
    row::list(2, Listing(&render::LIST), "one line per job").behaves_as(Behaviour::LONG)
        .read_by(Readers::ANYONE.whole_for(Readers::USERS)),
    row::json(3, Listing(&render::ALL_JSON), "all jobs as a JSON array").behaves_as(Behaviour::LONG_JSON)
        .read_by(Readers::ANYONE.whole_for(Readers::ADMINS)),
    row::events(4, events::open_all_jobs, "live events of all jobs; write from=SEQ to resume")
        .read_by(Readers::ANYONE.whole_for(Readers::ADMINS).and_guests()),
    row::file(5, "routes", Replaceable(&ROUTES), Readers::USERS, "the job routing rules; the first match wins")
        .behaves_as(Behaviour::RULES),
    row::file(6, "ctl", Stream(routes::open, Some(Permission::Read)), Readers::USERS,
        "write `explain` and attributes, then read where such a job would be routed"),
    row::file(7, "evicted", AdminOnly(evicted::open, true), Readers::ADMINS,
        "internal: gives workers the ended jobs that have left memory"),
];

static ROUTES: ReplaceableFile = ReplaceableFile {
    right: Permission::Administer,
    path: "jobs/routes",
    text: |state| state.routes.text().to_owned(),
    normalize: route_text::normalize,
    command: |text, add| Command::Routes { text, add },
};

static CLONE_FILE: CloneFile = CloneFile { right: Permission::Create, command: attrs::new, usage: attrs::usage };

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS).and_guests(),
    row::status(2, Text(render::status), "its state, node and other details, as `key value` lines")
        .read_by(Readers::ANYONE.whole_for(Readers::OWNER).and_guests()),
    row::file(3, "state", Text(render::state), Readers::ANYONE.and_guests(), "its state, one word"),
    row::file(4, "spec", Text(render::spec), Readers::USERS.whole_for(Readers::OWNER).and_guests(),
        "the job's attributes, in the syntax of `new`"),
    row::json(5, Text(render::json), "spec and status as a JSON object")
        .read_by(Readers::USERS.whole_for(Readers::OWNER).and_guests()),
    row::events(6, events::open_job, "its past events, then live ones")
        .read_by(Readers::ANYONE.whole_for(Readers::OWNER).and_guests()),
    row::wait(7, streams::wait, "blocks until the job has ended, then gives its state")
        .read_by(Readers::ANYONE.and_guests()),
    row::file(8, "in", Stream(input::open, Some(Permission::Control)), Readers::OWNER.and_ancestors(),
        "its stdin; closing the file ends the input").behaves_as(Behaviour::INPUT),
    row::file(9, "out", Stream(|request, mode| streams::output(request, mode, OutputStream::Out), None),
        Readers::OWNER.and_ancestors(), "its latest attempt's stdout, or its members'; ESTALE if a retry follows")
        .behaves_as(Behaviour::JOB_OUTPUT),
    row::file(10, "err", Stream(|request, mode| streams::output(request, mode, OutputStream::Err), None),
        Readers::OWNER.and_ancestors(), "like out, for stderr").behaves_as(Behaviour::JOB_OUTPUT),
    row::file(11, "result", Text(render::result), Readers::USERS.whole_for(Readers::OWNER).and_ancestors(),
        "the outcome: exit status, node, times and resource usage"),
    row::file(12, "why", Live(render::why), Readers::USERS,
        "explains what it is waiting for, and why each node is unsuitable"),
    row::file(13, "get", Stream(files::get, None), Readers::OWNER.and_ancestors(),
        "a tar archive of its working directory, or its members', once it has ended")
        .behaves_as(Behaviour::JOB_ARCHIVE),
    row::file(14, "denied", Stream(denied::open_job, None), Readers::OWNER.and_guests(), denied::HELP)
        .behaves_as(Behaviour::SAMPLE),
    CALL.numbered(18).and_guests(),
    row::file(19, "results", Stream(files::results, None), Readers::OWNER.and_ancestors(),
        "like get, with only the files that it has created or changed").behaves_as(Behaviour::JOB_ARCHIVE),
    row::file(20, "members", Live(render::members), Readers::USERS,
        "one line per member of an array: its index, state, node and results"),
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
