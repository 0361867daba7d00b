//! A naive model of the state machine: hash maps, no indexes, and the transition table as written.

use super::cluster::{NODE_MEMORY_BYTES, START_MS};
use super::table::{Cells, sections};
use blixard::engine::state::{
    Command, ExternalId, ExternalLogin, ExternalVerb, Principal, Reply, RestartPolicy, Role, UserVerb, VmId, VmReport,
    VmSpec, VmVerb,
};
use blixard::text::name::RESERVED;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;

/// A reply, or the errno of a rejection.
type ModelResult = Result<Reply, &'static str>;

#[derive(Clone, Debug, PartialEq)]
pub struct ModelVm {
    pub name: Option<String>,
    pub spec: VmSpec,
    pub owner: String,
    pub row: String,
    pub generation: u64,
    pub version: u64,
    pub ip: IpAddr,
    pub allocated_bytes: u64,
    pub placed: bool,
    pub failures: u32,
    pub ready: bool,
    pub started_ms: Option<u64>,
    pub stop_grace_ms: u64,
}

#[derive(Clone, Default)]
struct ModelPool {
    first: u32,
    last: u32,
    leases: HashMap<u32, u64>,
    quarantine: HashMap<u32, u64>,
}

#[derive(Clone)]
pub struct Model {
    table: Rc<BTreeMap<String, Cells>>,
    now_ms: u64,
    users: HashMap<String, (Role, Option<u32>)>,
    /// The VMs that each confined user may access.
    pub within: HashMap<String, Vec<u64>>,
    pub revoked: HashMap<String, Vec<String>>,
    /// The user of each account at a provider, and the number of its logins.
    pub bound: BTreeMap<ExternalId, (String, usize)>,
    deleted_users: BTreeSet<String>,
    disabled_users: BTreeSet<String>,
    /// The former uids of confined and disabled users.
    locked_uids: BTreeSet<u32>,
    /// Each image's hash, and whether the node has it.
    images: HashMap<String, (String, bool)>,
    pools: HashMap<String, ModelPool>,
    pub vms: HashMap<u64, ModelVm>,
    keys: HashMap<(String, String), (u64, Command, Reply)>,
    last_ids: HashMap<&'static str, u64>,
    up: bool,
    boot: String,
    memory_bytes: u64,
}

impl Model {
    /// The model of [`Cluster::new`].
    pub fn new() -> Model {
        let pool = |net: [u8; 4], last: u32| {
            let net = u32::from(Ipv4Addr::from(net));
            ModelPool { first: net + 2, last: net + last, ..ModelPool::default() }
        };
        let users = [
            ("root", Role::Admin, 0),
            ("ann", Role::Operator, 1),
            ("bob", Role::Operator, 2),
            ("eve", Role::Viewer, 3),
        ];
        Model {
            table: Rc::new(sections()),
            now_ms: START_MS,
            users: users.into_iter().map(|(name, role, uid)| (name.to_owned(), (role, Some(uid)))).collect(),
            within: HashMap::new(),
            revoked: HashMap::new(),
            bound: BTreeMap::new(),
            deleted_users: BTreeSet::new(),
            disabled_users: BTreeSet::new(),
            locked_uids: BTreeSet::new(),
            images: HashMap::from([("tiny".to_owned(), ("0".repeat(64), true))]),
            pools: HashMap::from([("default".to_owned(), pool([10, 42, 0, 0], 65_534))]),
            vms: HashMap::new(),
            keys: HashMap::new(),
            last_ids: HashMap::from([("vm", 0), ("image", 1), ("pool", 1), ("user", 4)]),
            up: true,
            boot: "boot-1".to_owned(),
            memory_bytes: NODE_MEMORY_BYTES,
        }
    }

    pub fn apply_all(&mut self, now_ms: u64, by: &Principal, commands: &[Command]) -> Result<Vec<Reply>, &'static str> {
        self.now_ms = now_ms;
        self.keys.retain(|_, (at_ms, ..)| *at_ms + 86_400_000 > now_ms);
        let before = self.clone();
        let results: Result<Vec<Reply>, _> = commands.iter().map(|command| self.apply_keyed(by, command)).collect();
        match results {
            Ok(_) => self.start_waiting(),
            Err(_) => *self = before,
        }
        results
    }

    /// Starts the waiting VMs that fit, in priority order.
    fn start_waiting(&mut self) {
        let mut waiting: Vec<(u8, u64)> = self
            .vms
            .iter()
            .filter(|(_, vm)| vm.row.ends_with("/waiting"))
            .map(|(id, vm)| (9 - vm.spec.priority, *id))
            .collect();
        waiting.sort_unstable();
        for (_, id) in waiting {
            let vm = self.vms[&id].clone();
            if self.fits(id, &vm) {
                let cell = format!("{}/starting+", &vm.row[..1]);
                self.transition(id, vm, &cell, true).unwrap();
            }
        }
    }

    fn fits(&self, id: u64, vm: &ModelVm) -> bool {
        let others: u64 = self.vms.iter().filter(|(other, _)| **other != id).map(|(_, vm)| vm.allocated_bytes).sum();
        let has_image = self.images.get(&vm.spec.image).is_some_and(|(_, here)| *here);
        // The host needs 1/128 more than the guests have, counted in whole MiB.
        let for_vms = (self.memory_bytes * 128 / 129) >> 20 << 20;
        self.up && has_image && for_vms.saturating_sub(others) >= vm.spec.memory_bytes
    }

    fn apply_keyed(&mut self, by: &Principal, command: &Command) -> ModelResult {
        let key = match command {
            Command::VmNew { key, .. } => key.clone(),
            Command::Vm { conditions, .. } => conditions.key.clone(),
            _ => None,
        };
        let Some(key) = key else { return self.apply_one(by, command) };
        let name = (Self::name_of(by), key);
        match self.keys.get(&name) {
            Some((_, known, reply)) if known == command => Ok(reply.clone()),
            Some(_) => Err("EEXIST"),
            None => {
                let reply = self.apply_one(by, command)?;
                self.keys.insert(name, (self.now_ms, command.clone(), reply.clone()));
                Ok(reply)
            }
        }
    }

    fn name_of(by: &Principal) -> String {
        match by {
            Principal::User(name) => name.clone(),
            Principal::Agent => "none".to_owned(),
        }
    }

    fn role(&self, by: &Principal) -> Option<Role> {
        let name = Self::name_of(by);
        self.users.get(&name).filter(|_| !self.disabled_users.contains(&name)).map(|(role, _)| *role)
    }

    fn require_role(&self, by: &Principal, role: Role) -> Result<(), &'static str> {
        let confined = self.within.contains_key(&Self::name_of(by));
        if self.role(by) >= Some(role) && !confined { Ok(()) } else { Err("EACCES") }
    }

    fn next_id(&mut self, kind: &'static str) -> Reply {
        let last = self.last_ids.get_mut(kind).unwrap();
        *last += 1;
        Reply::Created(*last)
    }

    fn apply_one(&mut self, by: &Principal, command: &Command) -> ModelResult {
        let agent = if *by == Principal::Agent { Ok(()) } else { Err("EACCES") };
        match command {
            Command::Init { .. } => Err("EEXIST"),
            Command::InviteNew { .. }
            | Command::NodeJoin { .. }
            | Command::NodeRaftNew { .. }
            | Command::NodeReach { .. }
            | Command::Node { .. }
            | Command::NodeSet { .. }
            | Command::LeaseRenew { .. }
            | Command::LeaseExpire { .. }
            | Command::SettingsSet { .. }
            | Command::PoolSet { .. }
            | Command::Catalogue { .. }
            | Command::ImageImport { .. }
            | Command::ImageSetSize { .. }
            | Command::ImageReport { .. }
            | Command::ImageCopy { .. }
            | Command::Votes { .. } => panic!("the model has only one node; multi-node commands have their own tests"),
            Command::ImagePrune { .. } => panic!("updates of images have their own model"),
            Command::ImageSetUsers { .. } | Command::Declare(_) => panic!("sharing and specs have their own tests"),
            Command::Storage { .. } | Command::Plan { .. } => panic!("storages and plans have their own tests"),
            Command::Hostdev { .. } | Command::HostDevices { .. } => panic!("hostdevs have their own model"),
            Command::VolumeNew { .. } | Command::Volume { .. } | Command::VolumeReport { .. } => {
                panic!("volumes have their own model")
            }
            Command::Risk { .. } => panic!("accepted risks have their own tests"),
            Command::RaiseRules { .. } => panic!("upgrades have their own tests"),
            Command::Upload { .. } => panic!("uploads have their own tests"),
            Command::Call => panic!("calls have their own model"),
            Command::Recover { .. } | Command::RecoveryReport { .. } | Command::NodeShuttingDown => {
                panic!("recoveries have their own model")
            }
            Command::Ingress(_) => panic!("names have their own tests"),
            Command::VmSession { .. } => panic!("sessions have their own tests"),
            Command::Token { .. } => panic!("tokens have their own tests"),
            Command::External(ExternalVerb::Bind { user, id }) => {
                self.require_role(by, Role::Admin)?;
                self.bind(user, id.as_ref())
            }
            Command::External(ExternalVerb::LogIn(login)) => agent.and_then(|()| self.log_in(login)),
            Command::External(ExternalVerb::EndLogins(id)) => {
                agent?;
                let Some((_, logins)) = self.bound.get_mut(id) else { return Ok(Reply::Unchanged) };
                *logins = 0;
                Ok(Reply::Done)
            }
            Command::JobNew { .. }
            | Command::Job { .. }
            | Command::JobInput { .. }
            | Command::JobInputStore { .. }
            | Command::JobReport { .. }
            | Command::JobsDue
            | Command::RecallJob(_)
            | Command::RecallMembers { .. }
            | Command::JobRuns { .. }
            | Command::Routes { .. }
            | Command::Queue { .. }
            | Command::NodeAdapters { .. }
            | Command::Adapter { .. } => panic!("the model has no jobs; job commands have their own tests"),
            Command::HookNew { .. } | Command::Hook { .. } => panic!("hooks have their own tests"),
            Command::Tofu { .. } => panic!("workspaces have their own tests"),
            Command::NodeHealth { .. } | Command::NodeClock(_) => panic!("health has its own tests"),
            Command::NodePlatform(_) | Command::OperationNew(_) | Command::Operation { .. } => {
                panic!("migration has its own model")
            }
            Command::HistoryPrune { .. } => panic!("the history has its own tests"),
            Command::Secret { .. } | Command::ClusterKey { .. } => panic!("secrets have their own tests"),
            Command::NodeUp { host_boot, memory_bytes, .. } => agent.map(|()| self.node_up(host_boot, *memory_bytes)),
            Command::NodeDown => agent.map(|()| {
                self.up = false;
                Reply::Done
            }),
            Command::VmNew { name, spec, .. } => self.vm_new(by, name.as_deref(), spec),
            Command::Vm { vm, verb, conditions } => self.vm_verb(by, vm.0, verb, conditions.version),
            Command::VmReport { vm, generation, report } => {
                agent.and_then(|()| self.vm_report(vm.0, *generation, report))
            }
            Command::ImageRegister { name, sha256, .. } => {
                agent.or_else(|_| self.require_role(by, Role::Admin))?;
                let now = (sha256.clone(), true);
                Ok(match self.images.insert(name.clone(), now.clone()) {
                    None => self.next_id("image"),
                    Some(before) if before == now => Reply::Unchanged,
                    Some(_) => Reply::Done,
                })
            }
            Command::ImageForget { name } => {
                agent.or_else(|_| self.require_role(by, Role::Admin))?;
                let is_used = self.vms.values().any(|vm| vm.spec.image == *name);
                match self.images.get_mut(name) {
                    None => return Err("ENOENT"),
                    Some((_, here)) if *by == Principal::Agent && !*here => return Ok(Reply::Unchanged),
                    Some((_, here)) if *by == Principal::Agent && is_used => {
                        *here = false;
                        return Ok(Reply::Done);
                    }
                    Some(_) if is_used => return Err("EBUSY"),
                    Some(_) => {}
                }
                self.images.remove(name);
                Ok(Reply::Done)
            }
            Command::PoolNew { name, network, .. } => {
                self.require_role(by, Role::Admin)?;
                if self.pools.contains_key(name) {
                    return Err("EEXIST");
                }
                let (ipnetwork::IpNetwork::V4(network), ..) = (network,) else {
                    panic!("the model only supports IPv4")
                };
                let (first, last) = (u32::from(network.network()) + 2, u32::from(network.broadcast()) - 1);
                self.pools.insert(name.clone(), ModelPool { first, last, ..ModelPool::default() });
                Ok(self.next_id("pool"))
            }
            Command::PoolDelete { name } => {
                self.require_role(by, Role::Admin)?;
                if !self.pools.get(name).ok_or("ENOENT")?.leases.is_empty() {
                    return Err("EBUSY");
                }
                self.pools.remove(name);
                Ok(Reply::Done)
            }
            Command::UserSet { name, role, uid } => {
                self.require_role(by, Role::Admin)?;
                self.user_set(name, *role, *uid)
            }
            Command::UserNew { name, role, uid } => {
                self.require_role(by, Role::Admin)?;
                match self.users.contains_key(name) {
                    true => Err("EEXIST"),
                    false => self.user_set(name, *role, *uid),
                }
            }
            Command::UserNewWithin { name, role, uid, within, .. } => {
                self.user_confined(by, name, (*role, *uid), within, true)
            }
            Command::UserSetWithin { name, role, uid, within } => {
                self.user_confined(by, name, (*role, *uid), within, false)
            }
            Command::UserChange { name, role, uid, within, .. } => {
                self.require_role(by, Role::Admin)?;
                let (old_role, old_uid) = *self.users.get(name).ok_or("ENOENT")?;
                let (role, uid) = (role.unwrap_or(old_role), uid.or(old_uid));
                match within {
                    Some(within) => self.user_confined(by, name, (role, uid), within, false),
                    None => self.user_set(name, role, uid),
                }
            }
            Command::UserDelete { name } => {
                self.require_role(by, Role::Admin)?;
                self.users.get(name).ok_or("ENOENT")?;
                if self.is_last_admin(name) {
                    return Err("EBUSY");
                }
                self.release_uid(name);
                self.users.remove(name);
                self.disabled_users.remove(name);
                self.within.remove(name);
                self.revoked.remove(name);
                self.bound.retain(|_, (user, _)| user != name);
                self.deleted_users.insert(name.clone());
                Ok(Reply::Done)
            }
            Command::User { name, verb } => {
                self.require_role(by, Role::Admin)?;
                self.user_verb(name, *verb)
            }
            Command::CertificateRevoke { name, serial } => {
                self.require_role(by, Role::Admin)?;
                self.users.get(name).ok_or("ENOENT")?;
                let revoked = self.revoked.entry(name.clone()).or_default();
                if revoked.contains(serial) {
                    return Ok(Reply::Unchanged);
                }
                revoked.push(serial.clone());
                Ok(Reply::Done)
            }
        }
    }

    fn user_verb(&mut self, name: &str, verb: UserVerb) -> ModelResult {
        let (_, uid) = *self.users.get(name).ok_or("ENOENT")?;
        let has_changed = match verb {
            UserVerb::Disable if uid == Some(0) || self.is_last_admin(name) => return Err("EBUSY"),
            UserVerb::Disable => self.disabled_users.insert(name.to_owned()),
            UserVerb::Enable => self.disabled_users.remove(name),
            UserVerb::RevokeCertificates { .. } => {
                self.bound.values_mut().filter(|(user, _)| user == name).for_each(|(_, logins)| *logins = 0);
                true
            }
        };
        Ok(if has_changed { Reply::Done } else { Reply::Unchanged })
    }

    fn release_uid(&mut self, name: &str) {
        if self.within.contains_key(name) || self.disabled_users.contains(name) {
            self.locked_uids.extend(self.users.get(name).and_then(|(_, uid)| *uid).filter(|uid| *uid != 0));
        }
    }

    pub fn is_locked_out(&self, uid: u32) -> bool {
        match self.users.iter().find(|(_, (_, theirs))| *theirs == Some(uid)) {
            Some((name, _)) => self.disabled_users.contains(name),
            None => self.locked_uids.contains(&uid),
        }
    }

    fn user_set(&mut self, name: &str, role: Role, uid: Option<u32>) -> ModelResult {
        if uid.is_some() && self.users.iter().any(|(other, (_, theirs))| other != name && *theirs == uid) {
            return Err("EEXIST");
        }
        let known = self.users.get(name).copied();
        if known == Some((role, uid)) {
            return Ok(Reply::Unchanged);
        }
        if (role != Role::Admin || uid.is_none()) && self.is_last_admin(name) {
            return Err("EBUSY");
        }
        if role == Role::Admin && self.within.contains_key(name) {
            return Err("EINVAL");
        }
        if uid == Some(0) && self.disabled_users.contains(name) {
            return Err("EBUSY");
        }
        self.release_uid(name);
        self.locked_uids.retain(|locked| Some(*locked) != uid);
        self.users.insert(name.to_owned(), (role, uid));
        Ok(if known.is_some() { Reply::Done } else { self.next_id("user") })
    }

    fn bind(&mut self, name: &str, id: Option<&ExternalId>) -> ModelResult {
        self.users.get(name).ok_or("ENOENT")?;
        let current = self.bound.iter().find(|(_, (user, _))| user == name).map(|(id, _)| id);
        if current == id {
            return Ok(Reply::Unchanged);
        }
        if id.is_some_and(|id| self.bound.contains_key(id)) {
            return Err("EEXIST");
        }
        self.bound.retain(|_, (user, _)| user != name);
        self.bound.extend(id.map(|id| (id.clone(), (name.to_owned(), 0))));
        Ok(Reply::Done)
    }

    fn log_in(&mut self, ExternalLogin { id, name, role, .. }: &ExternalLogin) -> ModelResult {
        let (name, logins) = match self.bound.get(id) {
            Some((name, _)) if self.disabled_users.contains(name) => return Err("EACCES"),
            Some(known) => known.clone(),
            None if self.users.contains_key(name) || self.deleted_users.contains(name) => return Err("EACCES"),
            None => (name.clone(), 0),
        };
        let role = if self.within.contains_key(&name) { Role::Operator.min(*role) } else { *role };
        self.user_set(&name, role, self.users.get(&name).and_then(|(_, uid)| *uid))?;
        self.bound.insert(id.clone(), (name, logins + 1));
        Ok(Reply::Done)
    }

    fn is_last_admin(&self, name: &str) -> bool {
        let enabled = self.users.iter().filter(|(user, _)| !self.disabled_users.contains(*user));
        let mut admins = enabled.filter(|(_, (role, uid))| *role == Role::Admin && uid.is_some());
        admins.next().is_some_and(|(first, _)| first == name) && admins.next().is_none()
    }

    fn user_confined(
        &mut self,
        by: &Principal,
        name: &str,
        (role, uid): (Role, Option<u32>),
        within: &[VmId],
        is_new: bool,
    ) -> ModelResult {
        self.require_role(by, Role::Admin)?;
        let within: BTreeSet<u64> = within.iter().map(|id| id.0).collect();
        if !within.iter().all(|id| self.vms.contains_key(id)) {
            return Err("ENOENT");
        }
        if role == Role::Admin && !within.is_empty() {
            return Err("EINVAL");
        }
        if is_new && self.users.contains_key(name) {
            return Err("EEXIST");
        }
        let before = self.within.remove(name).unwrap_or_default();
        let within: Vec<u64> = within.into_iter().collect();
        if !within.is_empty() {
            self.within.insert(name.to_owned(), within.clone());
        }
        match self.user_set(name, role, uid)? {
            Reply::Unchanged if before != within => Ok(Reply::Done),
            reply => Ok(reply),
        }
    }

    fn node_up(&mut self, boot: &str, memory_bytes: u64) -> Reply {
        (self.up, self.memory_bytes) = (true, memory_bytes);
        if self.boot != boot {
            boot.clone_into(&mut self.boot);
            let mut ids: Vec<u64> = self.vms.keys().copied().collect();
            ids.sort_unstable();
            let cells = ids.into_iter().map(|id| (id, self.cell(&self.vms[&id], "host-reboot")));
            // Stop VMs first, so that the restarting ones can use their memory.
            let (restarting, end): (Vec<_>, Vec<_>) = cells.partition(|(_, cell)| cell.ends_with('+'));
            for (id, cell) in end.into_iter().chain(restarting) {
                let mut vm = self.vms[&id].clone();
                if cell.ends_with('+') && vm.row.ends_with("/failed") {
                    vm.failures = 0;
                }
                self.transition(id, vm, &cell, true).unwrap();
            }
        }
        Reply::Done
    }

    fn name_is_free(&self, name: &str, id: u64) -> Result<(), &'static str> {
        if RESERVED.contains(&name) || name.bytes().all(|b| b.is_ascii_digit()) {
            return Err("EINVAL");
        }
        let taken = self.vms.iter().any(|(other, vm)| *other != id && vm.name.as_deref() == Some(name));
        if taken { Err("EEXIST") } else { Ok(()) }
    }

    fn vm_new(&mut self, by: &Principal, name: Option<&str>, spec: &VmSpec) -> ModelResult {
        self.require_role(by, Role::Operator)?;
        name.map_or(Ok(()), |name| self.name_is_free(name, 0))?;
        if !self.images.contains_key(&spec.image) {
            return Err("ENOENT");
        }
        let id = self.last_ids["vm"] + 1;
        let ip = self.lease(id, spec)?;
        let vm = ModelVm {
            name: name.map(str::to_owned),
            spec: VmSpec { hardware: spec.hardware.or(Some(3)), ..spec.clone() },
            owner: Self::name_of(by),
            row: "S/defined".to_owned(),
            generation: 0,
            version: 1,
            ip,
            allocated_bytes: 0,
            placed: false,
            failures: 0,
            ready: false,
            started_ms: None,
            stop_grace_ms: spec.grace_ms,
        };
        self.vms.insert(id, vm);
        Ok(self.next_id("vm"))
    }

    fn release(&mut self, id: u64, spec: &VmSpec) {
        let pool = self.pools.get_mut(spec.pool.as_deref().unwrap_or("default")).unwrap();
        let until_ms = self.now_ms + 60_000;
        let held: Vec<u32> = pool.leases.iter().filter(|(_, holder)| **holder == id).map(|(ip, _)| *ip).collect();
        for ip in held {
            pool.leases.remove(&ip);
            pool.quarantine.insert(ip, until_ms);
        }
    }

    fn lease(&mut self, id: u64, spec: &VmSpec) -> Result<IpAddr, &'static str> {
        let now_ms = self.now_ms;
        let pool = self.pools.get_mut(spec.pool.as_deref().unwrap_or("default")).ok_or("ENOENT")?;
        pool.quarantine.retain(|_, until_ms| *until_ms > now_ms);
        let wanted = spec.ip.map(|ip| match ip {
            IpAddr::V4(v4) => u32::from(v4),
            IpAddr::V6(_) => panic!("the model only supports IPv4"),
        });
        let address = match wanted {
            Some(ip) if pool.leases.contains_key(&ip) => return Err("EEXIST"),
            Some(ip) if !(pool.first..=pool.last).contains(&ip) => return Err("EINVAL"),
            Some(ip) => ip,
            None => {
                let free = |ip: &u32| !pool.leases.contains_key(ip) && !pool.quarantine.contains_key(ip);
                (pool.first..=pool.last).find(free).ok_or("ENOSPC")?
            }
        };
        pool.quarantine.remove(&address);
        pool.leases.insert(address, id);
        Ok(IpAddr::V4(address.into()))
    }

    /// The table cell for this VM, taking its restart policy into account.
    fn cell(&self, vm: &ModelVm, column: &str) -> String {
        let ran_ms = vm.started_ms.map_or(0, |at| self.now_ms - at);
        let column = if column == "powered-off" && vm.spec.restart == RestartPolicy::Always && ran_ms >= 10_000 {
            "powered-off-later"
        } else {
            column
        };
        let at = (vm.row.clone(), column.to_owned());
        let policy = vm.spec.restart.to_string();
        let general = if self.table["verbs"].contains_key(&at) { "verbs" } else { "reports" };
        let special = self.table.get(&policy).and_then(|cells| cells.get(&at));
        special
            .or_else(|| self.table[general].get(&at))
            .or_else(|| {
                let at = (vm.row.clone(), "powered-off".to_owned());
                self.table["reports"].get(&at)
            })
            .unwrap()
            .clone()
    }

    fn vm_verb(&mut self, by: &Principal, id: u64, verb: &VmVerb, version: Option<u64>) -> ModelResult {
        let mut vm = self.vms.get(&id).cloned().ok_or("ENOENT")?;
        let role = self.role(by);
        if !(role == Some(Role::Admin) || role == Some(Role::Operator) && vm.owner == Self::name_of(by)) {
            return Err("EACCES");
        }
        if self.within.get(&Self::name_of(by)).is_some_and(|within| !within.contains(&id)) {
            return Err("EACCES");
        }
        if version.is_some_and(|version| version != vm.version) {
            return Err("ESTALE");
        }
        let column = match verb {
            VmVerb::Start => "start",
            VmVerb::Stop { .. } => "stop",
            VmVerb::Kill => "kill",
            VmVerb::Restart => "restart",
            VmVerb::Pause => "pause",
            VmVerb::Resume => "resume",
            VmVerb::Delete => "delete",
            VmVerb::Set { .. } => "set",
            VmVerb::Address { .. } => "address",
            VmVerb::ShutDown { .. } | VmVerb::ForceDelete { .. } => panic!("calls have their own model"),
            VmVerb::Update { .. } | VmVerb::Rollback => panic!("updates have their own model"),
            VmVerb::AwaitShare { .. } | VmVerb::ForgetShare { .. } => panic!("shares have their own model"),
            VmVerb::UndoRecovery { .. } => panic!("recoveries have their own model"),
            VmVerb::Device(_) | VmVerb::Move { .. } => panic!("devices have their own tests"),
            VmVerb::Userdata { .. } | VmVerb::PlaceDisk => panic!("the model has no disk images"),
            VmVerb::Migrate { .. } | VmVerb::MigrateCancel | VmVerb::BlankDisk => panic!("migration has its own model"),
            VmVerb::Snapshot { .. }
            | VmVerb::Revert { .. }
            | VmVerb::RemoveSnapshot { .. }
            | VmVerb::Clone { .. }
            | VmVerb::CloneCurrent { .. }
            | VmVerb::Suspend
            | VmVerb::SnapshotMemory { .. }
            | VmVerb::DeleteWithVolumes
            | VmVerb::Fork { .. } => {
                panic!("snapshots have their own tests")
            }
        };
        let mut cell = self.cell(&vm, column);
        let stopping = vm.row.ends_with("stopping");
        match verb {
            VmVerb::Stop { .. } | VmVerb::Kill
                if ["starting", "running", "stopping"].iter().any(|row| vm.row.contains(row))
                    || vm.row.ends_with("paused") =>
            {
                let grace_ms = match verb {
                    VmVerb::Stop { grace_ms } => grace_ms.unwrap_or(vm.spec.grace_ms),
                    _ => 0,
                };
                let shorter = !stopping || grace_ms < vm.stop_grace_ms;
                cell = if shorter || vm.row != "S/stopping" { "S/stopping" } else { "=" }.to_owned();
                vm.stop_grace_ms = if stopping { grace_ms.min(vm.stop_grace_ms) } else { grace_ms };
            }
            VmVerb::Start if cell.ends_with('+') => vm.failures = 0,
            VmVerb::Restart => vm.failures = 0,
            // The VM has no data on any node.
            VmVerb::Delete if cell == "D/deleting" && !vm.placed => cell = "gone".to_owned(),
            VmVerb::Delete => vm.name = None,
            VmVerb::Set { name, changes } => {
                if let Some(name) = name.as_deref().filter(|name| !name.is_empty()) {
                    self.name_is_free(name, id)?;
                }
                if changes.image.as_ref().is_some_and(|image| !self.images.contains_key(image)) {
                    return Err("ENOENT");
                }
                let before = vm.clone();
                if let Some(name) = name {
                    vm.name = Some(name.clone()).filter(|name| !name.is_empty());
                }
                vm.spec = vm.spec.with_changes(changes);
                if cell != "ENOENT" && vm == before {
                    cell = "=".to_owned();
                } else if vm.spec.restart == RestartPolicy::Never {
                    cell = cell.trim_end_matches('*').to_owned();
                }
            }
            // The VM already has the requested pool and address.
            VmVerb::Address { pool, ip }
                if (pool.is_some() || ip.is_some())
                    && pool.as_deref().is_none_or(|pool| pool == vm.spec.pool())
                    && ip.is_none_or(|ip| ip == vm.ip)
                    && vm.row != "D/deleting" =>
            {
                let is_unchanged = ip.is_none() || *ip == vm.spec.ip;
                vm.spec.ip = ip.or(vm.spec.ip);
                cell = if is_unchanged { "=".to_owned() } else { vm.row.clone() };
            }
            VmVerb::Address { pool, ip } if cell.contains('/') => {
                let pool = pool.clone().or_else(|| vm.spec.pool.clone());
                let spec = VmSpec { pool, ip: *ip, ..vm.spec.clone() };
                let before = self.pools.clone();
                self.release(id, &vm.spec);
                vm.ip = self.lease(id, &spec).inspect_err(|_| self.pools = before)?;
                vm.spec = spec;
            }
            _ => {}
        }
        self.transition(id, vm, &cell, false)
    }

    fn vm_report(&mut self, id: u64, generation: u64, report: &VmReport) -> ModelResult {
        let mut vm = self.vms.get(&id).cloned().ok_or("ENOENT")?;
        if !vm.placed {
            return Err("EACCES");
        }
        if vm.generation != generation {
            return Err("ESTALE");
        }
        let column = match report {
            VmReport::Started { .. } => "started",
            VmReport::GuestReady => "ready",
            VmReport::GuestReset => "guest-reset",
            VmReport::DiskLate { .. } => "disk-late",
            VmReport::DiskHere { .. } => "disk-here",
            VmReport::Device { .. } | VmReport::StorageMove { .. } => panic!("devices have their own tests"),
            VmReport::CloudInit(_) | VmReport::DiskGrown { .. } | VmReport::DiskWrite(_) | VmReport::SshKeys { .. } => {
                panic!("the model has no disk images")
            }
            VmReport::HostdevProblems(_) => panic!("hostdevs have their own model"),
            VmReport::FileSystems(_)
            | VmReport::EarlierProcessExited
            | VmReport::UnmountedData(_)
            | VmReport::ShareForgotten { .. } => {
                panic!("services have their own tests")
            }
            VmReport::QemuGaReady | VmReport::GuestAddresses(_) => panic!("foreign guests have their own tests"),
            VmReport::GrowFailed { .. } => panic!("calls have their own model"),
            VmReport::EarlyCheckFailure { .. } => panic!("health has its own tests"),
            VmReport::Idle | VmReport::Wake | VmReport::KeptAwake { .. } => panic!("sleep has its own model"),
            VmReport::Health { .. } | VmReport::RestartUnhealthy => panic!("health has its own tests"),
            VmReport::Hardware(_)
            | VmReport::Irreversible { .. }
            | VmReport::VolumeSearched { .. }
            | VmReport::VolumeMissing { .. }
            | VmReport::SnapshotsFound { .. }
            | VmReport::Migration { .. } => panic!("migration has its own model"),
            VmReport::DiskJob { .. } | VmReport::SnapshotDue { .. } | VmReport::ExpiryDue | VmReport::Service(_) => {
                panic!("snapshots have their own tests")
            }
            VmReport::Paused => "paused",
            VmReport::Resumed => "resumed",
            VmReport::Failed { may_retry: true, .. } => "failed",
            VmReport::Failed { may_retry: false, .. } => "failed-for-good",
            VmReport::PoweredOff => "powered-off",
            VmReport::Ended => "ended",
            VmReport::Fenced => "fenced",
            VmReport::RetryDue => "retry-due",
            VmReport::Removed => "removed",
            VmReport::Trouble { .. } | VmReport::Condition { .. } => "trouble",
        };
        let mut cell = self.cell(&vm, column);
        if *report == VmReport::GuestReady {
            if vm.ready || vm.started_ms.is_none() {
                cell = "=".to_owned();
            } else if cell != "=" {
                vm.ready = true;
            }
        }
        let has_process = ["running", "paused", "stopping"].iter().any(|state| vm.row.ends_with(state));
        if *report == VmReport::GuestReset && vm.ready && has_process {
            (vm.ready, cell) = (false, vm.row.clone());
        }
        self.transition(id, vm, &cell, true)
    }

    /// Applies the transition in a table cell.
    fn transition(&mut self, id: u64, mut vm: ModelVm, cell: &str, by_agent: bool) -> ModelResult {
        match cell {
            "=" => return Ok(Reply::Unchanged),
            "gone" => {
                self.release(id, &vm.spec);
                self.vms.remove(&id);
                return Ok(Reply::Done);
            }
            errno if !errno.contains('/') => {
                let known = ["EBUSY", "ENOENT", "EACCES", "EINVAL"].into_iter().find(|known| *known == errno);
                return Err(known.unwrap());
            }
            _ => {}
        }
        let mut next = cell.trim_end_matches('+').to_owned();
        vm.version += 1;
        if cell.ends_with('+') {
            if vm.started_ms.is_some_and(|at_ms| self.now_ms - at_ms >= 600_000) {
                vm.failures = 0;
            }
            if self.fits(id, &vm) {
                vm.generation += 1;
                (vm.allocated_bytes, vm.placed) = (vm.spec.memory_bytes, true);
                (vm.ready, vm.started_ms, vm.stop_grace_ms) = (false, None, vm.spec.grace_ms);
            } else if by_agent {
                next = format!("{}/waiting", &next[..1]);
                (vm.ready, vm.started_ms, vm.placed) = (false, None, false);
            } else {
                return Err("ENOSPC");
            }
        } else if next.contains("/failed") && !vm.row.contains("/failed") {
            self.record_failure(&mut vm, &mut next);
        }
        if next.ends_with("/running") && vm.row.ends_with("/starting") {
            vm.started_ms = Some(self.now_ms);
        }
        if next.ends_with("/stopped") {
            (vm.ready, vm.started_ms) = (false, None);
        }
        if ["/stopped", "/failed", "/deleting", "/waiting"].iter().any(|end| next.ends_with(end)) {
            vm.allocated_bytes = 0;
        }
        vm.row = next;
        self.vms.insert(id, vm);
        Ok(Reply::Done)
    }

    fn record_failure(&self, vm: &mut ModelVm, next: &mut String) {
        if vm.started_ms.is_some_and(|at| self.now_ms - at >= 600_000) {
            vm.failures = 0;
        }
        vm.failures += 1;
        (vm.ready, vm.started_ms) = (false, None);
        if vm.failures >= 10 && vm.spec.restart != RestartPolicy::Always {
            *next = next.trim_end_matches('*').to_owned();
        }
    }
}
