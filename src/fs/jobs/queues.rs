//! `/jobs/queues`: the job queues.

use crate::access::privacy::Readers;
use crate::core::facts::KindFacts;
use crate::core::json;
use crate::core::qid::kind;
use crate::core::row;
use crate::core::table::FileContent::Live;
use crate::core::table::{CallFile, CloneFile, FileDef, KindTable, ObjectMeta, RequestContext};
use crate::core::verbs::{Attributes, Verb, VerbAction};
use crate::core::views::{build, cell, strings};
use blixard_api::view;
use blixard_engine_state::queue::settings::SETTABLE;
use blixard_engine_state::{Command, ObjectKind, Permission, QueueChanges, QueueVerb, State};
use blixard_fs_tree::{OpenMode, gone};
use blixard_text::{Attr, Message, Refusal, columns::Table, comma_list, kv::KeyValues, message, name, time::rfc3339};

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::list(1, Live(list), "one line per queue"),
    row::new(2, &CLONE_FILE, "write name= and the attributes of `set`; a job also creates its queue"),
    row::json(3, Live(|request| json::array(request, &KIND, one_json)), "all queues as a JSON array"),
];

static CLONE_FILE: CloneFile = CloneFile { right: Permission::Administer, command: new, usage };

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Live(status), "its limits and waiting jobs, as `key value` lines"),
    row::file(3, "dead", Live(dead), Readers::USERS, "one line per job that failed despite retries, newest first"),
    row::json(4, Live(one_json), "its status as a JSON object"),
    CALL.numbered(5),
];

static CALL: CallFile = CallFile::immediate(VERBS);

pub(crate) static KIND: KindTable = KindTable {
    number: kind::QUEUES,
    name: "queues",
    facts: KindFacts::of("queue"),
    parent: Some(kind::JOBS),
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: false,
    find: |state, name| state.queues.id_of(name),
    object: |state, number| {
        let record = state.queues.get(number)?;
        let (changed, changed_seq) = (record.changed, record.changed_seq);
        Some(ObjectMeta { name: Some(record.name.to_string()), owner: None, changed, changed_seq })
    },
    after: |state, after| Box::new(state.queues.after(after).map(|(number, record)| (number, Some(&*record.name)))),
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Queue,
    delete: |state, number| {
        state.queues.get(number).map(|record| Command::Queue { name: record.name.to_string(), verb: QueueVerb::Delete })
    },
};

static VERBS: &[Verb] = &[
    Verb {
        name: "set",
        attributes: SETTABLE,
        help: "set its limits (none: no limit) and its weight relative to other queues",
        action: VerbAction::Command(|request, attributes| {
            verb(request, QueueVerb::Set(QueueChanges::parse(attributes.all())?))
        }),
    },
    Verb {
        name: "pause",
        attributes: &[],
        help: "stop starting its jobs; running jobs continue",
        action: VerbAction::Command(|request, _| verb(request, QueueVerb::Pause)),
    },
    Verb {
        name: "resume",
        attributes: &[],
        help: "allow its jobs to start again",
        action: VerbAction::Command(|request, _| verb(request, QueueVerb::Resume)),
    },
    Verb {
        name: "purge",
        attributes: &[],
        help: "cancel its ready jobs, 16384 at a time",
        action: VerbAction::Command(|request, _| verb(request, QueueVerb::Purge)),
    },
    Verb {
        name: "retry",
        attributes: &[],
        help: "rerun its dead jobs and those whose every attempt timed out, 16384 at a time",
        action: VerbAction::Command(|request, _| verb(request, QueueVerb::Retry)),
    },
    Verb {
        name: "delete",
        attributes: &[],
        help: "delete the queue if it has no jobs left",
        action: VerbAction::Command(|request, _| verb(request, QueueVerb::Delete)),
    },
];

fn queue_name(request: &RequestContext<'_>) -> Result<String, Refusal> {
    request.state.queues.get(request.object).map(|record| record.name.to_string()).ok_or_else(gone)
}

fn verb(request: &RequestContext<'_>, verb: QueueVerb) -> Result<Command, Refusal> {
    Ok(Command::Queue { name: queue_name(request)?, verb })
}

/// Parses a line written to `new`.
fn new(request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let (named, set): (Vec<Attr>, Vec<Attr>) = attrs.iter().cloned().partition(|attr| attr.key == "name");
    let attributes = Attributes::new(&named, &["name"], "a new queue")?;
    let parse_name = |text: &str| name::check(text).map(|()| text.to_owned());
    let missing = || {
        Refusal::invalid(message!(
            "invalid queue: name= is missing; see ",
            Message::read("jobs/queues/new"),
            " for its usage"
        ))
    };
    let name = attributes.parsed("name", parse_name)?.ok_or_else(missing)?;
    if request.state.queues.id_of(&name).is_some() {
        return Err(Refusal::exists(format!(
            "the queue '{name}' already exists: change it through jobs/queues/{name}/ctl"
        )));
    }
    let changes = if set.is_empty() { QueueChanges::default() } else { QueueChanges::parse(&set)? };
    Ok(Command::Queue { name, verb: QueueVerb::Set(changes) })
}

fn usage(_state: &State) -> String {
    "# Write attr=value here, one queue per line.\n\
     # name=NAME        letters a-z, digits, '.' and '-'; naming a queue in a job also creates it\n\
     # running-max=N    how many of its jobs may run at once; none: no limit\n\
     # per-user-max=N   the same for each user; none: no limit\n\
     # per-second=N     how many jobs may start per second; none: no limit\n\
     # weight=1         1 to 1000: its share of the starts, relative to other queues with waiting jobs\n\
     # allow-isolation=vm,pool  the isolations that its jobs may use; none: any\n\
     # waiting-max=100000  how many jobs may wait; more fail with ENOSPC, but each user may always have 1% of this\n"
        .to_owned()
}

fn view(state: &State, name: &str) -> view::Queue {
    let (waiting, running) = state.queues.counts(name);
    let settings = state.queues.settings(name);
    build!(view::Queue {
        name: name.to_owned(),
        state: if settings.paused { view::QueueState::Paused } else { view::QueueState::Open },
        waiting: waiting,
        running: running,
        running_max: settings.running_max,
        per_user_max: settings.per_user_max,
        per_second: settings.per_second,
        weight: settings.weight,
        waiting_max: settings.waiting_max,
        allow_isolation: strings(cell(settings.allowed).split_terminator(',')),
        dead: state.jobs.count_dead_letters(name) as u64,
    })
}

fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let view = view(request.state, &queue_name(request)?);
    let text = KeyValues::new()
        .line("state", view.state)
        .line("waiting", view.waiting)
        .line("running", view.running)
        .optional_line("running-max", view.running_max)
        .optional_line("per-user-max", view.per_user_max)
        .optional_line("per-second", view.per_second)
        .line("weight", view.weight)
        .line("waiting-max", view.waiting_max)
        .optional_line("allow-isolation", comma_list::print_any(&view.allow_isolation))
        .line("dead", view.dead);
    Ok(text.print())
}

/// Maximum number of dead jobs listed. `jobs/list` has them all.
const DEAD_LISTED_MAX: usize = 1_000;

fn dead(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["id", "owner", "failures", "ended", "command"]);
    for job in request.state.jobs.dead_letters(&queue_name(request)?).take(DEAD_LISTED_MAX) {
        table.row([
            job.id.to_string(),
            job.owner.to_string(),
            job.failures.to_string(),
            rfc3339(job.ended().millis()),
            super::render::command(job),
        ]);
    }
    Ok(table.print())
}

fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "waiting", "running"]);
    for (_, record) in request.state.queues.after(0) {
        let view = view(request.state, &record.name);
        table.row([view.name, view.waiting.to_string(), view.running.to_string()]);
    }
    Ok(table.print())
}

fn one_json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print_escaped(&view(request.state, &queue_name(request)?)))
}
