//! Test fixture: a state with a clock and an entry counter, driven one command at a time.

use blixard::engine::state::{
    ArchiveRecord, Command, Conditions, Entry, EntryId, Event, NodeId, NodeVerb, Outcome, Principal, Reply, Role,
    State, Vm, VmId, VmReport, VmSpec, VmVerb,
};
use blixard::text::{Code, Refusal};
use blixard::util::clock::HybridTime;

pub const NODE: NodeId = NodeId(1);
/// The total memory available to the VMs of a node.
pub const VM_MEMORY_BYTES: u64 = 4 << 30;
/// The VMs' memory plus 1/128 for their page tables.
pub const NODE_MEMORY_BYTES: u64 = VM_MEMORY_BYTES + VM_MEMORY_BYTES / 128;
/// 2026-01-01.
pub const START_MS: u64 = 1_767_225_600_000;

#[derive(Clone)]
pub struct Cluster {
    pub state: State,
    pub log: Vec<Entry>,
    pub events: Vec<Event>,
    pub archive: Vec<ArchiveRecord>,
    pub now_ms: u64,
    last_entry: u64,
}

pub fn user(name: &str) -> Principal {
    Principal::User(name.to_owned())
}

pub fn spec() -> VmSpec {
    VmSpec { memory_bytes: 256 << 20, ..VmSpec::default() }
}

pub fn new_vm(name: Option<&str>, spec: VmSpec) -> Command {
    Command::VmNew { name: name.map(str::to_owned), spec, key: None }
}

pub fn verb(vm: u64, verb: VmVerb) -> Command {
    Command::Vm { vm: VmId(vm), verb, conditions: Conditions::default() }
}

pub fn node_up(host_boot: &str) -> Command {
    Command::NodeUp {
        host_boot: host_boot.to_owned(),
        hypervisor: "simulated".to_owned(),
        memory_bytes: NODE_MEMORY_BYTES,
        cpus: 4,
        vcpus_max: None,
        arch: "x86_64".to_owned(),
        disk_bytes: 0,
    }
}

pub fn node_verb(node: u64, verb: NodeVerb) -> Command {
    Command::Node { node: NodeId(node), verb, conditions: Conditions::default() }
}

pub fn image(name: &str) -> Command {
    Command::ImageRegister { name: name.to_owned(), size_bytes: 1, sha256: "0".repeat(64) }
}

impl Cluster {
    /// A state that is not bootstrapped yet.
    pub fn empty() -> Cluster {
        Cluster {
            state: State::new(),
            log: Vec::new(),
            events: Vec::new(),
            archive: Vec::new(),
            now_ms: START_MS,
            last_entry: 0,
        }
    }

    /// One node that is up, the image `tiny`, the admin root, the operators ann and bob, the viewer eve.
    pub fn new() -> Cluster {
        Cluster::under_rules(blixard::engine::state::ENTRY_FORMAT)
    }

    pub fn under_rules(rules: u8) -> Cluster {
        let mut cluster = Cluster::empty();
        let text = str::to_owned;
        let init = Command::Init {
            cluster: text("c"),
            node: text("alpha"),
            admin: text("root"),
            admin_uid: 0,
            rules: Some(rules),
        };
        cluster.submit_ok(Principal::Agent, init);
        cluster.submit_ok(Principal::Agent, node_up("boot-1"));
        cluster.submit_ok(Principal::Agent, image("tiny"));
        for (name, role, uid) in [("ann", Role::Operator, 1), ("bob", Role::Operator, 2), ("eve", Role::Viewer, 3)] {
            cluster.submit_ok(user("root"), Command::UserSet { name: text(name), role, uid: Some(uid) });
        }
        cluster
    }

    /// Builds the next entry without applying it.
    pub fn entry(&mut self, by: Principal, commands: Vec<Command>) -> Entry {
        self.last_entry += 1;
        let id = EntryId { node: NODE, boot: 1, n: self.last_entry };
        Entry { id, at: HybridTime::from_millis(self.now_ms), by, commands }
    }

    pub fn apply(&mut self, entry: Entry) -> Outcome {
        let (next, outcome, events, archive) = self.state.apply_archiving(self.state.seq() + 1, &entry);
        assert_eq!(next.check(), Ok(()), "after {entry:?}");
        crate::archive::check_records(&self.state, &next, &events, &archive);
        self.state = next;
        self.archive.extend(archive);
        self.events.extend(events);
        self.log.push(entry);
        outcome
    }

    pub fn submit_all(&mut self, by: Principal, commands: Vec<Command>) -> Outcome {
        let entry = self.entry(by, commands);
        self.apply(entry)
    }

    pub fn submit(&mut self, by: Principal, command: Command) -> Result<Reply, Refusal> {
        self.submit_all(by, vec![command]).map(|replies| {
            assert_eq!(replies.len(), 1);
            replies[0].clone()
        })
    }

    pub fn submit_ok(&mut self, by: Principal, command: Command) -> Reply {
        let description = format!("{command}");
        self.submit(by, command).unwrap_or_else(|refusal| panic!("{description}: {refusal}"))
    }

    pub fn submit_err(&mut self, by: Principal, command: Command) -> (Code, String) {
        let description = format!("{command}");
        match self.submit(by, command) {
            Err(refusal) => (refusal.code, refusal.message),
            Ok(reply) => panic!("{description}: {reply:?}"),
        }
    }

    /// Creates a VM owned by root and returns its id.
    pub fn create_vm(&mut self, spec: VmSpec) -> u64 {
        match self.submit_ok(user("root"), new_vm(None, spec)) {
            Reply::Created(id) => id,
            other => panic!("{other:?}"),
        }
    }

    pub fn verb(&mut self, vm: u64, vm_verb: VmVerb) -> Result<Reply, Refusal> {
        self.submit(user("root"), verb(vm, vm_verb))
    }

    /// Submits a report about the VM's current generation.
    pub fn report(&mut self, vm: u64, report: VmReport) -> Result<Reply, Refusal> {
        let generation = self.find_vm(vm).map_or(0, |vm| vm.power.generation());
        self.submit(Principal::Agent, Command::VmReport { vm: VmId(vm), generation, report })
    }

    pub fn find_vm(&self, vm: u64) -> Option<&Vm> {
        self.state.vms.get(VmId(vm)).map(|vm| &**vm)
    }

    pub fn expect_vm(&self, vm: u64) -> &Vm {
        self.find_vm(vm).unwrap()
    }

    /// Creates a VM and brings it to `running`.
    pub fn running_vm(&mut self, spec: VmSpec) -> u64 {
        let vm = self.create_vm(spec);
        self.verb(vm, VmVerb::Start).unwrap();
        self.report(vm, VmReport::Started { pid: 100 }).unwrap();
        vm
    }
}
