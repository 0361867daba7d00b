//! `/hooks`: webhooks, which post events to HTTP receivers.

pub(super) mod attrs;
mod render;

use super::access::privacy::Readers;
use super::core::events;
use super::core::qid::kind;
use super::core::row;
use super::core::table::FileContent::Live;
use super::core::table::{CallFile, CloneFile, FileDef, KindTable, ObjectMeta, RequestContext};
use super::core::verbs::{Verb, VerbAction};
use crate::core::facts::KindFacts;
use blixard_engine_state::{Command, HookId, HookVerb, ObjectKind, Permission};
use blixard_fs_tree::Behaviour;

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::list(1, Live(render::list), "one line per hook"),
    row::new(2, &CLONE_FILE, "write url=URL and other attributes to create a hook; read its id back"),
    row::json(3, Live(render::all_json), "all hooks as a JSON array"),
    row::events(4, events::open_all_hooks, "live events of all hooks; write from=SEQ to resume")
        .read_by(Readers::ANYONE),
];

static CLONE_FILE: CloneFile = CloneFile { right: Permission::Create, command: attrs::new, usage: attrs::usage };

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Live(render::status), "its state, backlog and last error, as `key value` lines")
        .read_by(Readers::ANYONE.whole_for(Readers::USERS)),
    row::file(3, "spec", Live(render::spec), Readers::USERS,
        "its attributes, as a line for hooks/new; the URL is private").behaves_as(Behaviour::SPEC),
    row::json(4, Live(render::json), "its status and attributes as JSON"),
    row::events(5, events::open_hook, "live events of the hook itself; write from=SEQ to resume")
        .read_by(Readers::ANYONE),
    row::file(6, "dead", Live(render::dead), Readers::OWNER,
        "one line per message that was given up; `retry` sends them again"),
    CALL.numbered(7),
];

static CALL: CallFile = CallFile::immediate(VERBS);

pub(super) static KIND: KindTable = KindTable {
    number: kind::HOOKS,
    name: "hooks",
    facts: KindFacts { keywords: &[("state", &["active", "failing", "paused"])], ..KindFacts::of("hook") },
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: true,
    find: |state, name| state.hooks.named(name).map(|hook| hook.id.0),
    object: |state, id| {
        let hook = state.hooks.get(HookId(id))?;
        Some(ObjectMeta {
            name: hook.name.clone(),
            owner: Some(hook.owner.to_string()),
            changed: hook.changed,
            changed_seq: hook.changed_seq,
        })
    },
    after: |state, after| Box::new(state.hooks.after(HookId(after)).map(|hook| (hook.id.0, hook.name.as_deref()))),
    linked_after: |state, after| {
        let named = state.hooks.after(HookId(after)).filter(|hook| hook.name.is_some());
        Box::new(named.map(|hook| (hook.id.0, hook.name.as_deref())))
    },
    entity: ObjectKind::Hook,
    delete: |_, id| Some(Command::Hook { hook: HookId(id), verb: HookVerb::Delete }),
};

static VERBS: &[Verb] = &[
    Verb {
        name: "set",
        attributes: attrs::OF_SET,
        help: "change attributes; the backlog is sent with the new ones; only an admin can give owner=",
        action: VerbAction::Command(|request, given| Ok(command(request, attrs::set(request, given)?))),
    },
    Verb {
        name: "test",
        attributes: &[],
        help: "send a message of the type hook.test, after the backlog",
        action: VerbAction::Command(|request, _| Ok(command(request, HookVerb::Test))),
    },
    Verb {
        name: "retry",
        attributes: &[],
        help: "try again now instead of after the backoff, and append the dead messages to the backlog",
        action: VerbAction::Command(|request, _| Ok(command(request, HookVerb::Retry))),
    },
    Verb {
        name: "pause",
        attributes: &[],
        help: "stop sending; events are still spooled",
        action: VerbAction::Command(|request, _| Ok(command(request, HookVerb::Pause))),
    },
    Verb {
        name: "resume",
        attributes: &[],
        help: "send again, starting with the backlog",
        action: VerbAction::Command(|request, _| Ok(command(request, HookVerb::Resume))),
    },
    Verb {
        name: "purge",
        attributes: &[],
        help: "discard the backlog and the dead messages",
        action: VerbAction::Command(|request, _| Ok(command(request, HookVerb::Purge))),
    },
    Verb {
        name: "delete",
        attributes: &[],
        help: "delete the hook and its backlog",
        action: VerbAction::Command(|request, _| Ok(command(request, HookVerb::Delete))),
    },
];

fn command(request: &RequestContext<'_>, verb: HookVerb) -> Command {
    Command::Hook { hook: HookId(request.object), verb }
}
