//! `/users`: the users and their permissions.

use super::core::qid::kind;
use super::core::table::{CloneFile, FileContent, FileDef, KindTable, ObjectMeta, RequestContext};
use super::core::tree::OpenMode;
use super::core::verbs::{Attributes, Verb, VerbAction};
use crate::engine::state::{Command, ObjectKind, Operation, Role, State, User, UserId, VmId};
use crate::text::{Attr, Refusal, attrs::shown, columns::Table, kv::KeyValues, name, time::rfc3339};

static FILES: &[FileDef] = &[
    FileDef { number: 1, name: "list", content: FileContent::Text(list), help: "one line per user" },
    FileDef {
        number: 2,
        name: "new",
        content: FileContent::New(&CLONE_FILE),
        help: "write attributes, read the new user's number",
    },
];

static CLONE_FILE: CloneFile = CloneFile { right: Operation::Administer, command: new, usage };

static OBJECT_FILES: &[FileDef] = &[
    FileDef { number: 1, name: "ctl", content: FileContent::Ctl(VERBS), help: "control verbs; read it to list them" },
    FileDef {
        number: 2,
        name: "status",
        content: FileContent::Text(status),
        help: "the user's role, uid and confinement, as `key value` lines",
    },
];

pub(super) static KIND: KindTable = KindTable {
    number: kind::USERS,
    name: "users",
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: false,
    find: |state, name| state.users.named(name).map(|u| u.id.0),
    object: |state, id| {
        let user = state.users.get(UserId(id))?;
        Some(ObjectMeta {
            name: Some(user.name.clone()),
            owner: None,
            changed: user.changed,
            changed_seq: user.changed_seq,
        })
    },
    after: |state, after| {
        let named = |id: UserId| (id.0, state.users.get(id).map(|user| user.name.as_str()));
        Box::new(state.users.ids_after(UserId(after)).map(named))
    },
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::User,
    delete: |state, id| state.users.get(UserId(id)).map(|u| Command::UserDelete { name: u.name.clone() }),
};

static VERBS: &[Verb] = &[
    Verb {
        name: "set",
        attributes: &["role", "uid", "within"],
        help: "change the role, the uid, or the VMs that the user is confined to: within=vms/1,vms/2, or within='' for \
             none",
        action: VerbAction::Command(|request, attributes| {
            let name = user(request)?.name.clone();
            let (role, uid) = (attributes.parsed("role", str::parse)?, attributes.number("uid")?);
            let within = attributes.parsed("within", |text| parse_within(request.state, text))?;
            if role.is_none() && uid.is_none() && within.is_none() {
                return Err(Refusal::invalid("invalid set: give at least one of role, uid and within"));
            }
            Ok(Command::UserChange { name, role, uid, within })
        }),
    },
    Verb {
        name: "revoke",
        attributes: &["cert"],
        help: "revoke the certificate cert=SERIAL and close the connections that use it",
        action: VerbAction::Command(|request, attributes| {
            let missing =
                || Refusal::invalid("invalid revoke: cert= is missing; 'blixard ca list' shows the serial numbers");
            let serial = attributes.text("cert").ok_or_else(missing)?.to_lowercase();
            Ok(Command::CertificateRevoke { name: user(request)?.name.clone(), serial })
        }),
    },
    Verb {
        name: "delete",
        attributes: &[],
        help: "delete the user and close their connections; their objects pass to the next user with this name",
        action: VerbAction::Command(|request, _| Ok(Command::UserDelete { name: user(request)?.name.clone() })),
    },
];

/// Parses `within=`: a list of VM directories, by id or name.
fn parse_within(state: &State, text: &str) -> Result<Vec<VmId>, Refusal> {
    let resolve_vm = |path: &str| {
        let name = path.trim_matches('/').strip_prefix("vms/").ok_or_else(|| {
            Refusal::invalid(format!("invalid path '{}': within= takes VMs, such as vms/1,vms/web", shown(path)))
        })?;
        let numbered = name.parse().ok().map(VmId).filter(|id| state.vms.get(*id).is_some());
        let found = numbered.or_else(|| state.vms.named(name).map(|vm| vm.id));
        found.ok_or_else(|| Refusal::not_found(format!("'{}' was not found", shown(path))))
    };
    text.split(',').filter(|path| !path.is_empty()).map(resolve_vm).collect()
}

/// The user's VMs in the syntax of `within=`; `None` if the user is not confined.
pub(super) fn within(state: &State, user: &str) -> Option<String> {
    let paths = |within: &[VmId]| within.iter().map(|id| format!("vms/{id}")).collect::<Vec<_>>().join(",");
    state.users.confined_vms(user).map(paths)
}

fn user<'a>(request: &'a RequestContext<'_>) -> Result<&'a User, Refusal> {
    request.state.users.get(UserId(request.object)).ok_or_else(super::core::tree::gone)
}

fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let user = user(request)?;
    let revoked =
        request.state.users.access(&user.name).map(|access| access.revoked.join(",")).filter(|all| !all.is_empty());
    let text = KeyValues::new()
        .line("id", user.id)
        .line("name", &user.name)
        .line("role", user.role)
        .optional_line("uid", user.uid)
        .optional_line("within", within(request.state, &user.name))
        .optional_line("revoked", revoked)
        .line("changed", rfc3339(user.changed.millis()));
    Ok(text.print())
}

fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "id", "role", "uid", "within"]);
    for user in request.state.users.iter() {
        let uid = user.uid.map(|u| u.to_string()).unwrap_or_default();
        let within = within(request.state, &user.name).unwrap_or_default();
        table.row([user.name.clone(), user.id.to_string(), user.role.to_string(), uid, within]);
    }
    Ok(table.print())
}

fn usage(_state: &State) -> String {
    "# Write attr=value here, one user per line; read the number back from the same open file.\n\
     # name=NAME    letters a-z, digits, '.' and '-'; required\n\
     # role=viewer  viewer (reads), operator (creates objects and changes their own), admin (everything)\n\
     # uid=UID      the user's Unix uid on the nodes; default: none\n\
     # within=VMS   confine the user to these VMs, such as vms/1,vms/2; default: not confined\n"
        .to_owned()
}

fn new(request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let attributes = Attributes::new(attrs, &["name", "role", "uid", "within"], "users/new")?;
    let parse_name = |text: &str| name::check(text).map(|()| text.to_owned());
    let missing = || Refusal::invalid("invalid user: name= is missing; read users/new for its usage");
    let name = attributes.parsed("name", parse_name)?.ok_or_else(missing)?;
    let role = attributes.parsed("role", str::parse)?.unwrap_or(Role::Viewer);
    let uid = attributes.number("uid")?;
    Ok(
        match attributes.parsed("within", |text| parse_within(request.state, text))?.filter(|within| !within.is_empty())
        {
            Some(within) => Command::UserNewWithin { name, role, uid, within },
            None => Command::UserNew { name, role, uid },
        },
    )
}
