//! The kinds of object in a spec file: how each is printed, and which commands make it match a line.

use super::line::{Commands, Line, unexpected};
use super::{hostdev, storage, vm};
use crate::core::table::{KindTable, RequestContext};
use crate::{hooks, ipam, jobs, users, vms};
use blixard_engine_state::hook::HookChanges;
use blixard_engine_state::queue::settings::QueueSettings;
use blixard_engine_state::{
    AccessTarget, ActualState, Command, Declaration, HookId, ObjectKind, Permission, QueueChanges, QueueVerb,
    QuotaChanges, QuotaResource, Role, State, UserId, VmId,
};
use blixard_fs_tree::OpenMode;
use blixard_ipam::{Ipam, Pool};
use blixard_text::{Code, Refusal, attrs::quote};

/// An export is held in memory, and repeats the files that VMs share. The tree allows a user's open files this much.
const EXPORT_BYTES_MAX: usize = 256 << 20;

pub(super) struct Kind {
    pub(super) table: &'static KindTable,
    /// An object's attributes, but for its name, in their canonical form.
    print: fn(&State, u64) -> Option<String>,
    /// The commands that create or change a line's object. They may change nothing.
    pub(super) commands: fn(&RequestContext<'_>, &Line) -> Result<Commands, Refusal>,
}

/// In the order of their creation.
pub(super) static KINDS: [Kind; 9] = [
    Kind { table: &users::KIND, print: print_user, commands: user },
    Kind { table: &ipam::KIND, print: |state, id| ipam::by_id(state, id).map(ipam::spec), commands: pool },
    Kind { table: &jobs::queues::KIND, print: print_queue, commands: queue },
    Kind { table: &crate::storage::KIND, print: storage::print_storage, commands: storage::storage },
    Kind { table: &crate::volumes::KIND, print: storage::print_volume, commands: storage::volume },
    Kind { table: &crate::hostdevs::KIND, print: hostdev::print, commands: hostdev::commands },
    Kind { table: &vms::KIND, print: vm::print, commands: vm::commands },
    Kind { table: &crate::plans::KIND, print: storage::print_plan, commands: storage::plan },
    Kind { table: &hooks::KIND, print: print_hook, commands: hook },
];

impl Kind {
    pub(super) fn attributes(&self, state: &State, name: &str) -> Option<String> {
        (self.print)(state, (self.table.find)(state, name)?)
    }

    pub(super) fn word(&self) -> &'static str {
        self.table.facts.noun
    }

    /// The ids and names of the objects that the user may change, in the order of their names.
    pub(super) fn objects<'s>(&self, state: &'s State, user: &str) -> Vec<(u64, Option<&'s str>)> {
        let target = |id| match self.table.entity {
            ObjectKind::Vm => AccessTarget::Vm(VmId(id)),
            ObjectKind::Hook => AccessTarget::Hook(HookId(id)),
            ObjectKind::Volume => AccessTarget::Volume(blixard_engine_state::VolumeId(id)),
            _ => AccessTarget::Cluster,
        };
        let all = (self.table.after)(state, 0);
        let mut objects = Vec::from_iter(all.filter(|(id, _)| state.may(user, target(*id), Permission::Control)));
        objects.sort_by_key(|(_, name)| *name);
        objects
    }
}

pub(super) fn export(state: &State, user: &str) -> Result<String, Refusal> {
    let mut text = String::new();
    for kind in &KINDS {
        let objects = kind.objects(state, user);
        if kind.table.entity == ObjectKind::Hook && !objects.is_empty() {
            text += "# A hook's URL may hold a token. Check that before you share this file.\n";
        }
        for (id, name) in objects {
            let Some(name) = name else {
                text += &format!("# {}/{id} is left out, because it has no name.\n", kind.table.name);
                continue;
            };
            // A built-in object has no line.
            if let Some(attributes) = (kind.print)(state, id) {
                text += &format!("{} name={name} {attributes}\n", kind.word());
            }
            if text.len() > EXPORT_BYTES_MAX {
                let limit_mib = EXPORT_BYTES_MAX >> 20;
                let message = format!("the export is too long: the limit is {limit_mib} MiB; read each VM's spec");
                return Err(Refusal::new(Code::TooLong, message));
            }
        }
    }
    Ok(text)
}

fn print_hook(state: &State, id: u64) -> Option<String> {
    let hook = state.hooks.get(HookId(id))?;
    let others = HookChanges { url: None, ..HookChanges::from(&*hook.spec) };
    Some(format!("url={}{others} owner={}", quote(&hook.spec.url), hook.owner))
}

fn hook(request: &RequestContext<'_>, line: &Line) -> Result<Commands, Refusal> {
    let new = hooks::attrs::new(request, &line.without("owner"), OpenMode::default())?;
    let Command::HookNew { changes, .. } = new else { return unexpected(&new) };
    let owner = line.value("owner").map(str::to_owned);
    Ok(Command::Declare(Declaration::Hook { name: line.name.clone(), owner, changes }).into())
}

fn pool(request: &RequestContext<'_>, line: &Line) -> Result<Commands, Refusal> {
    let new = ipam::new(request, &line.attrs, OpenMode::default())?;
    let Some(old) = request.state.ipam.pool(&line.name) else { return Ok(new.into()) };
    let Command::PoolNew { name, network, gateway, reserved, mut settings } = new.clone() else {
        return unexpected(&new);
    };
    let mut wanted = Ipam::default();
    wanted.new_pool(&name, network, gateway, &reserved, request.state.now(), 0)?;
    let addresses = |pool: &Pool| (pool.network(), pool.gateway(), pool.reserved().to_vec());
    if wanted.pool(&name).map(addresses) == Some(addresses(old)) {
        settings.overlay = settings.overlay.or(old.settings().overlay.filter(|_| settings.bridge.is_none()));
        return Ok(Command::Declare(Declaration::Pool { name, settings }).into());
    }
    if old.leases().len() > 0 {
        return Err(Refusal::busy(format!(
            "pool '{name}' is busy: its network, gateway and reserved addresses cannot change while it has VMs"
        )));
    }
    Ok(Commands { first: vec![Command::PoolDelete { name }, new], ..Commands::default() })
}

fn print_queue(state: &State, id: u64) -> Option<String> {
    let settings = state.queues.settings(&state.queues.get(id)?.name);
    Some(QueueChanges::from(settings).to_string().trim_start().to_owned())
}

fn queue(_request: &RequestContext<'_>, line: &Line) -> Result<Commands, Refusal> {
    let attrs = line.without("name");
    let given = if attrs.is_empty() { QueueChanges::default() } else { QueueChanges::parse(&attrs)? };
    let verb = QueueVerb::Set(QueueSettings::default().with_changes(&given).into());
    Ok(Command::Queue { name: line.name.clone(), verb }.into())
}

fn print_user(state: &State, id: u64) -> Option<String> {
    let user = state.users.get(UserId(id))?;
    let uid = user.uid.map(|uid| format!(" uid={uid}")).unwrap_or_default();
    let within = state.users.confined_vms(&user.name).map(|within| {
        let vms =
            within.iter().filter_map(|id| state.vms.get(*id)).filter(|vm| vm.power.actual() != ActualState::Deleting);
        let mut paths =
            Vec::from_iter(vms.map(|vm| format!("vms/{}", vm.name.as_deref().unwrap_or(&vm.id.to_string()))));
        // An empty list would lift the confinement.
        if paths.is_empty() {
            paths.push(format!("vms/{}", Declaration::NO_VM));
        }
        paths.sort_unstable();
        format!(" within={}", paths.join(","))
    });
    let limits = QuotaResource::ALL.iter().filter_map(|resource| Some((*resource, Some(user.quota.limit(*resource)?))));
    Some(format!("role={}{uid}{}{}", user.role, within.unwrap_or_default(), QuotaChanges(limits.collect())))
}

fn inheritance_warning(state: &State, user: &str) -> Option<String> {
    let inherited = blixard_risks::inheritance::describe(state, user)?;
    Some(format!("user {user} inherits {inherited} of a deleted user with that name"))
}

/// Users and VMs name each other. So a user is created first, and gets a role only together with the confinement.
fn user(request: &RequestContext<'_>, line: &Line) -> Result<Commands, Refusal> {
    let (role, uid, mut quota) = match users::new(request, &line.without("within"), OpenMode::default())? {
        Command::UserNew { role, uid, .. } => (role, uid, QuotaChanges::default()),
        Command::UserNewWithin { role, uid, quota, .. } => (role, uid, quota),
        other => return unexpected(&other),
    };
    for resource in QuotaResource::ALL {
        quota.0.entry(*resource).or_default();
    }
    let name = || line.name.clone();
    let set_quota = Command::UserChange { name: name(), role: None, uid: None, within: None, quota };
    let mut commands = match request.state.users.named(&line.name) {
        Some(_) => Commands::from(set_quota),
        None => Commands {
            first: vec![Command::UserNew { name: name(), role: Role::Viewer, uid: None }],
            last: vec![set_quota],
            warnings: Vec::from_iter(inheritance_warning(request.state, &line.name)),
            ..Commands::default()
        },
    };
    if let Some(old) = request.state.users.named(&line.name).filter(|old| old.uid != uid) {
        commands.releases.push(Command::UserSet { name: name(), role: old.role, uid: None });
    }
    let vms: Vec<String> =
        users::vm_names(line.value("within").unwrap_or_default())?.into_iter().map(str::to_owned).collect();
    if vms.is_empty() {
        commands.last.push(Command::UserSetWithin { name: name(), role, uid, within: Vec::new() });
    } else {
        commands.last.push(Command::UserSet { name: name(), role, uid });
        commands.last.push(Command::Declare(Declaration::Confinement { user: name(), vms }));
    }
    Ok(commands)
}
