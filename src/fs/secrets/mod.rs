//! `/secrets`: values that jobs receive and nobody can read back, and the state of the cluster key.

mod render;
mod value;

use super::access::privacy::Readers;
use super::core::events;
use super::core::qid::kind;
use super::core::row;
use super::core::table::FileContent::{Ctl, Live, WriteOnly};
use super::core::table::{CallFile, CloneFile, FileDef, KindTable, ObjectMeta, RequestContext};
use super::core::verbs::{Attributes, Verb, VerbAction};
use crate::core::facts::KindFacts;
use crate::core::json;
use blixard_engine_state::{Command, KeyVerb, ObjectKind, Permission, SecretId, SecretVerb, State};
use blixard_fs_tree::{Behaviour, OpenMode, gone};
use blixard_text::comma_list;
use blixard_text::host::HostPattern;
use blixard_text::url_place::UrlPlace;
use blixard_text::{Attr, Message, Refusal, message};

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::list(1, Live(render::list), "one line per secret"),
    row::new(2, &CLONE_FILE, "write name=NAME to create a secret"),
    row::json(3, Live(|request| json::array(request, &KIND, render::json)), "all secrets as a JSON array"),
    row::events(4, events::open_all_secrets,
        "live events of all secrets and of the cluster key; write from=SEQ to resume").read_by(Readers::ANYONE),
    row::status(5, Live(render::key_status),
        "the cluster key's id, its nodes, its export and the progress of a rotation"),
    row::file(6, "ctl", Ctl(KEY_VERBS), Readers::ANYONE, "verbs for the cluster key; read it to list them"),
    KEY_CALL.numbered(7),
];

static KEY_CALL: CallFile = CallFile::immediate(KEY_VERBS);

static CLONE_FILE: CloneFile = CloneFile { right: Permission::Create, command: new, usage };

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Live(render::status), "its owner, state and version, as `key value` lines")
        .read_by(Readers::ANYONE.whole_for(Readers::USERS)),
    row::file(3, "value", WriteOnly(value::open), Readers::OWNER,
        "write up to 1 MiB and close it to replace the value; it cannot be read").behaves_as(Behaviour::SECRET),
    row::json(4, Live(render::json), "its status as a JSON object"),
    CALL.numbered(5),
];

static CALL: CallFile = CallFile::immediate(VERBS);

pub(super) static KIND: KindTable = KindTable {
    number: kind::SECRETS,
    name: "secrets",
    facts: KindFacts { keywords: &[("state", &["empty", "locked", "ready"])], ..KindFacts::of("secret") },
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: false,
    find: |state, name| state.secrets.named(name).map(|secret| secret.id.0),
    object: |state, id| {
        let secret = state.secrets.get(SecretId(id))?;
        Some(ObjectMeta {
            name: Some(secret.name.clone()),
            owner: Some(secret.owner.clone()),
            changed: secret.changed,
            changed_seq: secret.changed_seq,
        })
    },
    after: |state, after| {
        Box::new(state.secrets.after(SecretId(after)).map(|secret| (secret.id.0, Some(secret.name.as_str()))))
    },
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Secret,
    delete,
};

static VERBS: &[Verb] = &[
    Verb {
        name: "set",
        attributes: &["hosts", "query", "path"],
        help: "with hosts=NAME,... guests get a placeholder, and only their requests to these hosts get the value; \
               query=NAME or path=/PREFIX names the one place in a URL that gets it too, and an empty one removes that",
        action: VerbAction::Command(set),
    },
    Verb {
        name: "delete",
        attributes: &[],
        help: "delete the secret; running jobs keep a value that they were given, and jobs that start later fail",
        action: VerbAction::Command(|request, _| delete(request.state, request.object).ok_or_else(gone)),
    },
];

static KEY_VERBS: &[Verb] = &[
    Verb {
        name: "rotate",
        attributes: &[],
        help: "create a new cluster key and move every secret to it; `status` shows the progress",
        action: VerbAction::Command(|_, _| Ok(Command::ClusterKey { verb: KeyVerb::Rotate })),
    },
    Verb {
        name: "exported",
        attributes: &["keys"],
        help: "record that the keys in keys=ID,..., by default all, are saved outside the cluster; \
               'blixard cluster key export' does this",
        action: VerbAction::Command(exported),
    },
];

fn exported(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let mut ids = Vec::from_iter(request.state.secrets.keys.ids().map(str::to_owned));
    if let Some(given) = attributes.text("keys") {
        // Only known ids enter the log, so that a key which is pasted here by mistake does not.
        ids.retain(|id| given.split(',').any(|listed| listed == id));
    }
    Ok(Command::ClusterKey { verb: KeyVerb::Exported { ids } })
}

fn set(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let name = request.state.secrets.get(SecretId(request.object)).ok_or_else(gone)?.name.clone();
    let hosts = hosts(attributes)?;
    if attributes.text("query").is_some() || attributes.text("path").is_some() {
        return Ok(Command::Secret { name, verb: SecretVerb::SetUrlPlace { hosts, place: url_place(attributes)? } });
    }
    let hosts =
        hosts.ok_or_else(|| Refusal::invalid("invalid set: give hosts=NAME,..., query=NAME or path=/PREFIX"))?;
    Ok(Command::Secret { name, verb: SecretVerb::SetHosts { hosts } })
}

fn url_place(attributes: &Attributes<'_>) -> Result<Option<UrlPlace>, Refusal> {
    let is_given = |key| attributes.text(key).is_some_and(|text| !text.is_empty());
    match (is_given("query"), is_given("path")) {
        (true, true) => Err(Refusal::invalid("invalid secret: it has one place in a URL; give query= or path=")),
        (true, false) => attributes.parsed("query", UrlPlace::parse_query),
        (false, true) => attributes.parsed("path", UrlPlace::parse_path),
        (false, false) => Ok(None),
    }
}

fn hosts(attributes: &Attributes<'_>) -> Result<Option<Vec<HostPattern>>, Refusal> {
    attributes.parsed("hosts", |text| comma_list::parse(text, str::parse))
}

fn delete(state: &State, id: u64) -> Option<Command> {
    Some(Command::Secret { name: state.secrets.get(SecretId(id))?.name.clone(), verb: SecretVerb::Delete })
}

fn usage(_state: &State) -> String {
    "# Write attr=value here, one secret per line; then write its value to secrets/NAME/value.\n\
     # name=NAME    letters a-z, digits, '.' and '-'; required\n\
     # hosts=NAME,...  guests get a placeholder, and only their requests to these hosts get the value\n\
     # query=NAME   with hosts=, this query parameter gets the value too\n\
     # path=/PREFIX  or else the path does, directly after this prefix\n"
        .to_owned()
}

fn new(_request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let attributes = Attributes::new(attrs, &["name", "hosts", "query", "path"], "a new secret")?;
    let missing = || {
        Refusal::invalid(message!(
            "invalid secret: name= is missing; see ",
            Message::read("secrets/new"),
            " for its usage"
        ))
    };
    let name = attributes.parsed("name", |text| blixard_text::name::check(text).map(|()| text.to_owned()))?;
    let verb = match (hosts(&attributes)?, url_place(&attributes)?) {
        (None, None) => SecretVerb::Create,
        (Some(hosts), None) => SecretVerb::CreateFor { hosts },
        (Some(hosts), Some(place)) => SecretVerb::CreateForUrls { hosts, place },
        (None, Some(_)) => return Err(Refusal::invalid("invalid secret: query= and path= need hosts=NAME,...")),
    };
    Ok(Command::Secret { name: name.ok_or_else(missing)?, verb })
}
