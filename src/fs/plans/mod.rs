//! `/backups`: backup plans, and the backups in their directories.

pub(crate) mod background;
pub(crate) mod chunks;
mod render;
mod requests;
pub(crate) mod source;

pub(crate) use requests::{RESTORE_USAGE, SAVE_USAGE};

use crate::access::privacy::Readers;
use crate::core::facts::KindFacts;
use crate::core::qid::kind;
use crate::core::row;
use crate::core::table::FileContent::{AdminOnly, Live, Stream};
use crate::core::table::{CallFile, CloneFile, FileDef, KindTable, ObjectMeta, RequestContext};
use crate::core::verbs::{Attributes, Verb, VerbAction};
use crate::core::{json, streams};
use crate::vms::attrs::parse_name;
use blixard_engine_state::attr_table::Names;
use blixard_engine_state::backup::{PlanChanges, PlanSpec, Task};
use blixard_engine_state::schedule::parse_every;
use blixard_engine_state::{Command, ObjectKind, Permission, PlanId, PlanVerb, State};
use blixard_fs_tree::{Behaviour, OpenMode};
use blixard_text::attrs::AttrLine;
use blixard_text::time::canonical_zone;
use blixard_text::{Attr, Refusal};

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::new(1, &CloneFile { right: Permission::Administer, command: new, usage },
        "write attributes to add a backup plan"),
    row::list(2, Live(render::list), "one line per backup plan"),
    row::json(3, Live(|request| json::array(request, &KIND, render::json)), "the same as a JSON array"),
];

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Live(render::status), "its state, last runs and attributes, as `key value` lines"),
    row::json(3, Live(render::json), "its status as a JSON object"),
    row::wait(4, |request, mode| streams::one_line(request, mode, render::outcome),
        "blocks until it has no run, then gives ok or failed"),
    row::list(5, Stream(requests::open_list, None), "the backups in its directory: your own, or all for an admin")
        .behaves_as(Behaviour::LONG),
    row::file(6, "restore", Stream(requests::open_restore, Some(Permission::Create)), Readers::USERS,
        "restores one of those; read it for the request"),
    row::file(7, "save", Stream(requests::open_save, Some(Permission::Create)), Readers::USERS,
        "backs up one of your VMs; read it for the request"),
    row::file(8, "vms", Live(render::vms), Readers::USERS, "the numbers of the VMs that it covers now, one per line"),
    row::file(9, "originals", Stream(requests::open_originals, None), Readers::USERS,
        "the VM or volume that each of your backups is of, if it still exists").behaves_as(Behaviour::LONG),
    CALL.numbered(10),
    row::file(11, "requests", Stream(requests::open_requests, Some(Permission::Create)), Readers::USERS,
        "your saves and restores with background=yes; cancel=NUMBER ends one").behaves_as(Behaviour::SAMPLE),
    row::file(12, "source", AdminOnly(source::open, true), Readers::ADMINS,
        "internal: its backups and their disks, for a node's `recover`"),
    row::file(13, "chunks", Stream(chunks::open, Some(Permission::Create)), Readers::USERS,
        "the disks of your backups, for /dump; read it for its requests"),
];

/// Whoever says where or when a plan runs is told all of its risks, and not only the new ones.
fn repeats_risks(state: &State, lines: &[AttrLine]) -> bool {
    // With one node, every choice of VMs has the same risk, and repeating it would tell nothing.
    let has_other_nodes = state.nodes.iter().count() > 1;
    lines.iter().flat_map(|line| &line.attrs).any(|attr| match attr.key.as_str() {
        "dir" | "every" | "upkeep-every" => true,
        "node" | "tag" | "vms" | "volumes" => has_other_nodes,
        _ => false,
    })
}

static CALL: CallFile = CallFile { repeats_risks, ..CallFile::of(VERBS) };

pub(super) static KIND: KindTable = KindTable {
    number: kind::PLANS,
    name: "backups",
    facts: KindFacts {
        attributes: Some(|| PlanSpec::ATTRIBUTES.docs()),
        keywords: &[("state", &["ok", "failed", "waiting", "running", "verifying", "overdue"])],
        ..KindFacts::of("plan")
    },
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: false,
    find: |state, name| Some(state.plans.named(name).ok()?.id.0),
    object: |state, id| {
        let plan = state.plans.get(PlanId(id))?;
        Some(ObjectMeta {
            name: Some(plan.name.to_string()),
            owner: None,
            changed: plan.changed,
            changed_seq: plan.changed_seq,
        })
    },
    after: |state, after| {
        Box::new(state.plans.iter().filter(move |plan| plan.id.0 > after).map(|plan| (plan.id.0, Some(&*plan.name))))
    },
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Plan,
    delete: |state, id| {
        Some(Command::Plan { name: state.plans.get(PlanId(id))?.name.to_string(), verb: PlanVerb::Delete })
    },
};

static SETTABLE: Names = PlanSpec::ATTRIBUTES.settable_names();

static VERBS: &[Verb] = &[
    Verb {
        name: "run",
        attributes: &[],
        help: "back up, prune and copy off-site now",
        action: VerbAction::Command(|request, _| verb(request, PlanVerb::Start(Task::Backup))),
    },
    Verb {
        name: "verify",
        attributes: &[],
        help: "check every chunk in its directory and its off-site copy now",
        action: VerbAction::Command(|request, _| verb(request, PlanVerb::Start(Task::Verify))),
    },
    Verb {
        name: "cancel",
        attributes: &[],
        help: "end its runs; the backups that are complete stay",
        action: VerbAction::Command(|request, _| verb(request, PlanVerb::Cancel)),
    },
    Verb {
        name: "pause",
        attributes: &[],
        help: "stop following its schedules",
        action: VerbAction::Command(|request, _| verb(request, PlanVerb::Pause)),
    },
    Verb {
        name: "resume",
        attributes: &[],
        help: "follow them again, with one run for all that were missed",
        action: VerbAction::Command(|request, _| verb(request, PlanVerb::Resume)),
    },
    Verb {
        name: "set",
        attributes: SETTABLE.as_slice(),
        help: "change attributes; an empty value removes one",
        action: VerbAction::Command(|request, line| verb(request, PlanVerb::Set(changes(request, line)?))),
    },
    Verb {
        name: "delete",
        attributes: &[],
        help: "remove the plan; its backups stay",
        action: VerbAction::Command(|request, _| verb(request, PlanVerb::Delete)),
    },
];

fn usage(_state: &State) -> String {
    "# Creates a backup plan. A run also saves the cluster's own state.\n".to_owned() + &PlanSpec::ATTRIBUTES.usage()
}

pub(crate) fn new(request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let attributes = Attributes::new(attrs, PlanSpec::ATTRIBUTES.names().as_slice(), "a backup plan")?;
    let name =
        attributes.parsed("name", parse_name)?.ok_or_else(|| Refusal::invalid("invalid plan: name= is missing"))?;
    Ok(Command::Plan { name, verb: PlanVerb::New(changes(request, &attributes)?) })
}

fn changes(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Box<PlanChanges>, Refusal> {
    let mut changes = PlanChanges::default();
    PlanSpec::ATTRIBUTES.parse_given(&mut changes, attributes.all())?;
    for schedule in [&changes.every, &changes.verify_every, &changes.upkeep_every]
        .into_iter()
        .flatten()
        .filter(|schedule| !schedule.is_empty())
    {
        parse_every(schedule, request.state.wall_ms())?;
    }
    if let Some(zone) = changes.keep_zone.as_mut().filter(|zone| !zone.is_empty()) {
        *zone = canonical_zone(zone)?;
    }
    Ok(changes.into())
}

fn verb(request: &RequestContext<'_>, verb: PlanVerb) -> Result<Command, Refusal> {
    Ok(Command::Plan { name: render::plan(request)?.name.to_string(), verb })
}
