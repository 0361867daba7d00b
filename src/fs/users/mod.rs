//! `/users`: the users, their permissions, quotas and tokens.

pub(super) mod tokens;

use crate::access::privacy::Readers;
use crate::core::facts::KindFacts;
use crate::core::json;
use crate::core::qid::kind;
use crate::core::row;
use crate::core::table::FileContent::{Live, Stream, Text};
use crate::core::table::{CallFile, CloneFile, FileDef, KindTable, ObjectMeta, RequestContext};
use crate::core::verbs::{Attributes, Verb, VerbAction};
use crate::core::views::{build, cell, keyword};
use blixard_api::view;
use blixard_engine_state::{
    Command, ExternalId, ExternalVerb, ObjectKind, Permission, Quota, QuotaChanges, QuotaResource, Role, State, User,
    UserId, UserVerb, VmId,
};
use blixard_fs_tree::{Behaviour, OpenMode};
use blixard_text::attrs::{self, shown};
use blixard_text::{
    Attr, Message, Refusal, columns::Table, comma_list, kv::KeyValues, message, name, size, time::rfc3339, yes_no,
};
use blixard_util::clock::system_millis;

/// The attributes of `set`.
const SETTABLE: &[&str] =
    &["role", "uid", "within", "vms-max", "cpus-max", "memory-max", "disk-max", "images-max", "queued-jobs-max"];

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::list(1, Text(list), "one line per user"),
    row::new(2, &CLONE_FILE, "write attributes, read the new user's number"),
    row::json(3, Live(|request| json::array(request, &KIND, one_json)), "all users as a JSON array"),
];

static CLONE_FILE: CloneFile = CloneFile { right: Permission::Administer, command: new, usage };

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Live(status), "the user's role, uid, confinement, usage and quota, as `key value` lines"),
    row::json(3, Live(one_json), "the same as a JSON object"),
    row::file(4, "tokens", Stream(tokens::open, Some(Permission::Administer)), Readers::ADMINS,
        "the user's tokens for HTTP; write `issue` or `revoke token=ID`").behaves_as(Behaviour::SHORT),
    CALL.numbered(5),
];

static CALL: CallFile = CallFile::immediate(VERBS);

pub(super) static KIND: KindTable = KindTable {
    number: kind::USERS,
    name: "users",
    facts: KindFacts { keywords: &[("role", Role::WORDS)], ..KindFacts::of("user") },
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
        attributes: SETTABLE,
        help: "change the role, the uid, the VMs that the user is confined to (within=vms/1,vms/2, or within='' for \
             none), or a limit of the quota (memory-max=8G, or memory-max=none for no limit)",
        action: VerbAction::Command(|request, attributes| {
            let name = user(request)?.name.clone();
            let (role, uid) = (attributes.parsed("role", str::parse)?, attributes.number("uid")?);
            let within = attributes.parsed("within", |text| parse_within(request.state, text))?;
            let quota = parse_quota(attributes)?;
            if role.is_none() && uid.is_none() && within.is_none() && quota.is_empty() {
                return Err(Refusal::invalid("invalid set: give at least one of role, uid and within, or a limit"));
            }
            Ok(Command::UserChange { name, role, uid, within, quota })
        }),
    },
    Verb {
        name: "revoke",
        attributes: &["cert"],
        help: "revoke the certificate cert=SERIAL, or cert=all from every voter, and close their connections",
        action: VerbAction::Command(|request, attributes| {
            let missing =
                || Refusal::invalid("invalid revoke: cert= is missing; 'blixard ca list' shows the serial numbers");
            let serial = attributes.text("cert").ok_or_else(missing)?.to_lowercase();
            if serial == "all" {
                let before_ms = system_millis().map_err(|error| Refusal::fault(error.to_string()))?;
                return user_verb(request, UserVerb::RevokeCertificates { before_ms });
            }
            Ok(Command::CertificateRevoke { name: user(request)?.name.clone(), serial })
        }),
    },
    Verb {
        name: "bind",
        attributes: &["issuer", "subject"],
        help: "let the account subject=ID of the OpenID provider issuer=URL log in as this user",
        action: VerbAction::Command(|request, attributes| {
            let (Some(issuer), Some(subject)) = (attributes.text("issuer"), attributes.text("subject")) else {
                return Err(Refusal::invalid("invalid bind: give issuer= and subject=, which a refused login shows"));
            };
            let id = Some(ExternalId { issuer: issuer.to_owned(), subject: subject.to_owned() });
            Ok(Command::External(ExternalVerb::Bind { user: user(request)?.name.clone(), id }))
        }),
    },
    Verb {
        name: "unbind",
        attributes: &[],
        help: "remove the binding to an OpenID account, and end its logins",
        action: VerbAction::Command(|request, _| {
            Ok(Command::External(ExternalVerb::Bind { user: user(request)?.name.clone(), id: None }))
        }),
    },
    Verb {
        name: "disable",
        attributes: &[],
        help: "end all of the user's access at once, and keep their objects",
        action: VerbAction::Command(|request, _| user_verb(request, UserVerb::Disable)),
    },
    Verb {
        name: "enable",
        attributes: &[],
        help: "give a disabled user their access back, with the certificates, tokens and logins that are still valid",
        action: VerbAction::Command(|request, _| user_verb(request, UserVerb::Enable)),
    },
    Verb {
        name: "delete",
        attributes: &[],
        help: "delete the user, their secrets, hooks and connections; other objects pass to the next user of this name",
        action: VerbAction::Command(|request, _| Ok(Command::UserDelete { name: user(request)?.name.clone() })),
    },
];

fn user_verb(request: &RequestContext<'_>, verb: UserVerb) -> Result<Command, Refusal> {
    Ok(Command::User { name: user(request)?.name.clone(), verb })
}

/// Parses `within=`: a list of VM directories, by id or name.
fn parse_within(state: &State, text: &str) -> Result<Vec<VmId>, Refusal> {
    let resolve_vm = |name: &str| {
        let numbered = name.parse().ok().map(VmId).filter(|id| state.vms.get(*id).is_some());
        let found = numbered.or_else(|| state.vms.named(name).map(|vm| vm.id));
        found.ok_or_else(|| Refusal::not_found(format!("'vms/{}' was not found", shown(name))))
    };
    vm_names(text)?.into_iter().map(resolve_vm).collect()
}

/// The names or numbers in a value of `within=`.
pub(super) fn vm_names(text: &str) -> Result<Vec<&str>, Refusal> {
    let invalid =
        |path| Refusal::invalid(format!("invalid path '{}': within= takes VMs, such as vms/1,vms/web", shown(path)));
    let paths = text.split(',').filter(|path| !path.is_empty());
    paths.map(|path| path.trim_matches('/').strip_prefix("vms/").ok_or_else(|| invalid(path))).collect()
}

/// Parses the attributes `RESOURCE-max=`.
fn parse_quota(attributes: &Attributes<'_>) -> Result<QuotaChanges, Refusal> {
    let mut changes = QuotaChanges::default();
    for resource in QuotaResource::ALL {
        let key = format!("{resource}-max");
        if let Some(text) = attributes.text(&key) {
            let limit = match text {
                "none" => None,
                _ if resource.is_size() => attributes.parsed(&key, parse_size_limit)?,
                _ => attributes.number(&key).map_err(|refusal| Refusal::invalid(format!("{refusal}, or none")))?,
            };
            changes.0.insert(*resource, limit);
        }
    }
    Ok(changes)
}

/// Parses limits that are separated by commas or spaces. `none` and an empty text mean no limits.
pub(super) fn parse_default_quota(text: &str) -> Result<Quota, Refusal> {
    if text == "none" {
        return Ok(Quota::default());
    }
    let words = attrs::parse_line(&text.replace(',', " "))?;
    let limits = Vec::from_iter(SETTABLE.iter().copied().filter(|key| key.ends_with("-max")));
    let changes = parse_quota(&Attributes::new(&words, &limits, "default-quota")?)?;
    Ok(Quota::default().with_changes(&changes))
}

/// A bare number below 1M is refused, because it is almost certainly not meant as bytes.
fn parse_size_limit(text: &str) -> Result<u64, Refusal> {
    match size::missing_unit(text, &((1 << 20)..=u64::MAX)) {
        Some(reason) => Err(Refusal::invalid(format!("invalid size '{}': {reason}", shown(text)))),
        None => size::parse(text),
    }
}

/// The user's VMs in the syntax of `within=`; `None` if the user is not confined.
pub(super) fn within(state: &State, user: &str) -> Option<String> {
    let paths = |within: &[VmId]| within.iter().map(|id| format!("vms/{id}")).collect::<Vec<_>>().join(",");
    state.users.confined_vms(user).map(paths)
}

fn user<'a>(request: &'a RequestContext<'_>) -> Result<&'a User, Refusal> {
    request.state.users.get(UserId(request.object)).ok_or_else(blixard_fs_tree::gone)
}

fn view(state: &State, user: &User) -> view::User {
    let access = state.users.access(&user.name).cloned().unwrap_or_default();
    let usage = state.usage_of(&user.name);
    build!(view::User {
        id: user.id.0,
        name: user.name.clone(),
        role: keyword(user.role),
        uid: user.uid,
        within: access.within.iter().map(|vm| vm.0).collect(),
        revoked: access.revoked,
        issuer: user.external.as_ref().map(|id| id.issuer.clone()),
        subject: user.external.as_ref().map(|id| id.subject.clone()),
        changed: rfc3339(user.changed.millis()),
        usage: resources(|resource| usage.get(resource)),
        quota: resources(|resource| user.quota.limit(resource)),
        disabled: user.is_disabled,
        revoked_before: (access.revoked_before_ms > 0).then(|| rfc3339(access.revoked_before_ms)),
        inherited: blixard_risks::inheritance::describe(state, &user.name),
    })
}

fn resources<T: Default>(value: impl Fn(QuotaResource) -> T) -> view::Resources<T> {
    build!(view::Resources {
        vms: value(QuotaResource::Vms),
        cpus: value(QuotaResource::Cpus),
        memory: value(QuotaResource::Memory),
        disk: value(QuotaResource::Disk),
        images: value(QuotaResource::Images),
        queued_jobs: value(QuotaResource::QueuedJobs),
    })
}

fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let view = view(request.state, user(request)?);
    let text = KeyValues::new()
        .line("id", view.id)
        .line("name", &view.name)
        .line("role", view.role)
        .optional_line("uid", view.uid)
        .optional_line("within", within(request.state, &view.name))
        .optional_line("revoked", comma_list::print_any(&view.revoked))
        .optional_line("issuer", view.issuer)
        .optional_line("subject", view.subject)
        .line("changed", view.changed)
        .line("vms", view.usage.vms)
        .optional_line("vms-max", view.quota.vms)
        .line("cpus", view.usage.cpus)
        .optional_line("cpus-max", view.quota.cpus)
        .line("memory", size::print(view.usage.memory))
        .optional_line("memory-max", view.quota.memory.map(size::print))
        .line("disk", size::print(view.usage.disk))
        .optional_line("disk-max", view.quota.disk.map(size::print))
        .line("images", view.usage.images)
        .optional_line("images-max", view.quota.images)
        .line("queued-jobs", view.usage.queued_jobs)
        .optional_line("queued-jobs-max", view.quota.queued_jobs)
        .optional_line("disabled", view.disabled.then_some(yes_no::print(true)))
        .optional_line("revoked-before", view.revoked_before)
        .optional_line("inherited", view.inherited);
    Ok(text.print())
}

fn one_json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print(&view(request.state, user(request)?)))
}

fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "id", "role", "uid", "within", "disabled"]);
    for user in request.state.users.iter() {
        table.row([
            user.name.clone(),
            user.id.to_string(),
            user.role.to_string(),
            cell(user.uid),
            cell(within(request.state, &user.name)),
            cell(user.is_disabled.then_some(yes_no::print(true))),
        ]);
    }
    Ok(table.print())
}

fn usage(_state: &State) -> String {
    "# Write attr=value here, one user per line; read the number back from the same open file.\n\
     # name=NAME          letters a-z, digits, '.' and '-'; required\n\
     # role=viewer        viewer (reads), operator (creates objects and changes their own), admin (everything)\n\
     # uid=UID            the user's Unix uid on the nodes; default: none\n\
     # within=VMS         confine the user to these VMs, such as vms/1,vms/2; default: not confined\n\
     # vms-max=N          the most VMs; none means no limit; default: the cluster's default-quota, as below\n\
     # cpus-max=N         the most CPUs of running VMs and jobs\n\
     # memory-max=SIZE    the most memory of running VMs and jobs\n\
     # disk-max=SIZE      the most space for disks, snapshots, saved memory and imported images\n\
     # images-max=N       the most imported images\n\
     # queued-jobs-max=N  the most jobs that are pending or ready\n"
        .to_owned()
}

pub(super) fn new(request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let attributes = Attributes::new(attrs, &[["name"].as_slice(), SETTABLE].concat(), "a new user")?;
    let parse_name = |text: &str| name::check(text).map(|()| text.to_owned());
    let missing = || {
        Refusal::invalid(message!("invalid user: name= is missing; see ", Message::read("users/new"), " for its usage"))
    };
    let name = attributes.parsed("name", parse_name)?.ok_or_else(missing)?;
    let role = attributes.parsed("role", str::parse)?.unwrap_or(Role::Viewer);
    let uid = attributes.number("uid")?;
    let within = attributes.parsed("within", |text| parse_within(request.state, text))?.unwrap_or_default();
    let quota = parse_quota(&attributes)?;
    if within.is_empty() && quota.is_empty() {
        return Ok(Command::UserNew { name, role, uid });
    }
    Ok(Command::UserNewWithin { name, role, uid, within, quota })
}
