//! `/hooks`: webhooks, which post events to HTTP receivers.

pub(super) mod attrs;
mod render;

use super::access::privacy::Readers;
use super::core::events;
use super::core::qid::kind;
use super::core::table::{CallFile, CloneFile, FileContent, FileDef, KindTable, ObjectMeta, RequestContext};
use super::core::verbs::{Verb, VerbAction};
use crate::core::facts::KindFacts;
use blixard_engine_state::{Command, HookId, HookVerb, ObjectKind, Permission};
use blixard_fs_tree::Behaviour;

static FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "list",
        content: FileContent::Live(render::list),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "one line per hook",
    },
    FileDef {
        number: 2,
        name: "new",
        content: FileContent::New(&CLONE_FILE),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE,
        help: "write url=URL and other attributes to create a hook; read its id back",
    },
    FileDef {
        number: 3,
        name: "json",
        content: FileContent::Live(render::all_json),
        behaviour: Behaviour::JSON,
        readers: Readers::USERS,
        help: "all hooks as a JSON array",
    },
    FileDef {
        number: 4,
        name: "events",
        content: FileContent::Stream(events::open_all_hooks, Some(Permission::Read)),
        behaviour: Behaviour::EVENTS,
        readers: Readers::ANYONE,
        help: "live events of all hooks; write from=SEQ to resume",
    },
];

static CLONE_FILE: CloneFile = CloneFile { right: Permission::Create, command: attrs::new, usage: attrs::usage };

static OBJECT_FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "ctl",
        content: FileContent::Ctl(VERBS),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE,
        help: "control verbs; read it to list them",
    },
    FileDef {
        number: 2,
        name: "status",
        content: FileContent::Live(render::status),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE.whole_for(Readers::USERS),
        help: "its state, backlog and last error, as `key value` lines",
    },
    FileDef {
        number: 3,
        name: "spec",
        content: FileContent::Live(render::spec),
        behaviour: Behaviour::SPEC,
        readers: Readers::USERS,
        help: "its attributes, as a line for hooks/new; the URL is private",
    },
    FileDef {
        number: 4,
        name: "json",
        content: FileContent::Live(render::json),
        behaviour: Behaviour::JSON,
        readers: Readers::USERS,
        help: "its status and attributes as JSON",
    },
    FileDef {
        number: 5,
        name: "events",
        content: FileContent::Stream(events::open_hook, Some(Permission::Read)),
        behaviour: Behaviour::EVENTS,
        readers: Readers::ANYONE,
        help: "live events of the hook itself; write from=SEQ to resume",
    },
    FileDef {
        number: 6,
        name: "dead",
        content: FileContent::Live(render::dead),
        behaviour: Behaviour::PLAIN,
        readers: Readers::OWNER,
        help: "one line per message that was given up; `retry` sends them again",
    },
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
