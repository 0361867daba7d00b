//! Generator of random, mostly sensible steps. It uses few names and ids so that commands interact.

use super::cluster::{Cluster, NODE_MEMORY_BYTES, VM_MEMORY_BYTES, image, new_vm, node_up};
use super::transitions::failed;
use blixard::engine::state::{
    ActualState, Command, Conditions, DesiredState, ExternalId, ExternalLogin, ExternalVerb, Principal, RestartPolicy,
    Role, SpecChanges, UserVerb, VmId, VmReport, VmSpec, VmVerb,
};
use proptest::prelude::*;
use proptest::sample::select;
use std::net::IpAddr;

/// One transaction.
#[derive(Debug, Clone)]
pub struct Step {
    pub wait_ms: u64,
    pub by: Principal,
    actions: Vec<Action>,
}

#[derive(Debug, Clone)]
enum Action {
    Command(Command),
    /// A verb on an existing VM.
    Verb {
        vm: VmSelector,
        verb: VmVerb,
        conditions: Conditions,
    },
    /// A report whose generation differs from the VM's by `off`.
    Report {
        vm: VmSelector,
        off: i8,
        report: VmReport,
    },
    /// The report that a working agent would send next.
    AgentStep {
        vm: VmSelector,
    },
}

/// Selects an existing VM, counting from the newest.
type VmSelector = u64;

fn select_vm(cluster: &Cluster, pick: VmSelector) -> u64 {
    let count = u64::try_from(cluster.state.vms.iter().len()).unwrap();
    let index = usize::try_from(pick.min(count.saturating_sub(1))).unwrap();
    // High values are used as ids, of a VM that may be deleted or may never have existed.
    if pick >= 12 { pick - 11 } else { cluster.state.vms.iter().rev().nth(index).map_or(1, |vm| vm.id.0) }
}

/// The report that the VM's state calls for.
fn next_report(cluster: &Cluster, vm: u64) -> VmReport {
    let Some(vm) = cluster.find_vm(vm) else { return VmReport::Ended };
    match (vm.power.actual(), vm.power.desired()) {
        (ActualState::Starting, _) => VmReport::Started { pid: 7 },
        (ActualState::Running, DesiredState::Paused) => VmReport::Paused,
        (ActualState::Paused, DesiredState::Running) => VmReport::Resumed,
        (ActualState::Running | ActualState::Paused, _) => VmReport::GuestReady,
        (ActualState::Stopping, _) => VmReport::Ended,
        (ActualState::Failed, _) => VmReport::RetryDue,
        (ActualState::Deleting, _) => VmReport::Removed,
        (ActualState::Defined | ActualState::Stopped | ActualState::Waiting, _) => failed(true),
    }
}

impl Step {
    /// The step's commands, resolved against the current VMs.
    pub fn commands(&self, cluster: &Cluster) -> Vec<Command> {
        let report = |vm: u64, off: i8, report: VmReport| {
            let generation =
                cluster.find_vm(vm).map_or(0, |vm| vm.power.generation()).saturating_add_signed(off.into());
            Command::VmReport { vm: VmId(vm), generation, report }
        };
        let command = |action: &Action| match action {
            Action::Command(command) => command.clone(),
            // There is no VM to act on yet.
            Action::Verb { .. } if cluster.state.vms.iter().len() == 0 => new_vm(None, VmSpec::default()),
            Action::Verb { vm, verb, conditions } => {
                let (vm, verb) = (VmId(select_vm(cluster, *vm)), verb.clone());
                Command::Vm { vm, verb, conditions: conditions.clone() }
            }
            Action::Report { vm, off, report: kind } => report(select_vm(cluster, *vm), *off, kind.clone()),
            Action::AgentStep { vm } => {
                report(select_vm(cluster, *vm), 0, next_report(cluster, select_vm(cluster, *vm)))
            }
        };
        self.actions.iter().map(command).collect()
    }
}

impl Arbitrary for Step {
    type Parameters = ();
    type Strategy = BoxedStrategy<Step>;
    fn arbitrary_with((): ()) -> BoxedStrategy<Step> {
        let user = prop_oneof![16 => Just("root"), 4 => Just("ann"), 1 => select(vec!["bob", "eve", "none"])]
            .prop_map(|name| Principal::User(name.to_owned()));
        let wait_ms = prop_oneof![6 => 0_u64..50, 3 => 500_u64..20_000, 1 => select(vec![60_000, 600_000, 86_400_000])];
        let actions = prop_oneof![
            12 => (user.clone(), several(user_action())),
            12 => (Just(Principal::Agent), several(agent_action())),
            1 => (user, several(agent_action())),
            1 => (Just(Principal::Agent), several(user_action())),
        ];
        (wait_ms, actions).prop_map(|(wait_ms, (by, actions))| Step { wait_ms, by, actions }).boxed()
    }
}

fn several(action: impl Strategy<Value = Action> + 'static) -> impl Strategy<Value = Vec<Action>> {
    let action = action.boxed();
    prop_oneof![6 => action.clone().prop_map(|action| vec![action]), 1 => proptest::collection::vec(action, 2..5)]
}

fn vm() -> impl Strategy<Value = VmSelector> {
    prop_oneof![6 => 0_u64..2, 3 => 0_u64..5, 1 => 12_u64..16]
}

fn key() -> impl Strategy<Value = Option<String>> {
    proptest::option::weighted(0.1, select(vec!["k1", "k2"]).prop_map(str::to_owned))
}

fn image_name() -> impl Strategy<Value = String> {
    prop_oneof![12 => Just("tiny"), 2 => Just("other"), 1 => Just("missing")].prop_map(str::to_owned)
}

fn restart() -> impl Strategy<Value = RestartPolicy> {
    select(RestartPolicy::ALL)
}

fn memory_bytes() -> impl Strategy<Value = u64> {
    let part = |n| VM_MEMORY_BYTES / n;
    prop_oneof![8 => Just(part(16)), 2 => Just(part(4)), 2 => Just(part(2)), 1 => Just(VM_MEMORY_BYTES * 2)]
}

fn ip() -> impl Strategy<Value = Option<IpAddr>> {
    let some = select(vec!["10.9.0.3", "10.9.0.1", "10.42.0.2"]).prop_map(|ip| Some(ip.parse().unwrap()));
    prop_oneof![12 => Just(None), 1 => some]
}

fn spec() -> impl Strategy<Value = VmSpec> {
    let pool = prop_oneof![8 => Just(None), 4 => Just(Some("lab")), 1 => Just(Some("nowhere"))];
    (image_name(), memory_bytes(), pool, ip(), restart(), 0_u64..40_000).prop_map(
        |(image, memory_bytes, pool, ip, restart, grace_ms)| VmSpec {
            image,
            memory_bytes,
            pool: pool.map(str::to_owned),
            ip,
            restart,
            grace_ms,
            ..VmSpec::default()
        },
    )
}

fn verb() -> impl Strategy<Value = VmVerb> {
    let name = select(vec![None, None, Some("web"), Some("db"), Some(""), Some("list")]);
    let changes =
        (proptest::option::of(image_name()), proptest::option::of(memory_bytes()), proptest::option::of(restart()));
    let set = (name, changes).prop_map(|(name, (image, memory_bytes, restart))| VmVerb::Set {
        name: name.map(str::to_owned),
        changes: SpecChanges { image, memory_bytes, restart, ..SpecChanges::default() },
    });
    prop_oneof![
        8 => Just(VmVerb::Start),
        2 => proptest::option::of(0_u64..40_000).prop_map(|grace_ms| VmVerb::Stop { grace_ms }),
        1 => Just(VmVerb::Kill),
        1 => Just(VmVerb::Restart),
        2 => Just(VmVerb::Pause),
        1 => Just(VmVerb::Resume),
        2 => Just(VmVerb::Delete),
        1 => set,
        1 => (select(vec![None, None, Some("lab"), Some("default")]), ip()).prop_map(|(pool, ip)| VmVerb::Address {
            pool: pool.map(str::to_owned),
            ip,
        }),
    ]
}

fn account() -> impl Strategy<Value = ExternalId> {
    (0_u8..2).prop_map(|number| ExternalId { issuer: "https://id.invalid".to_owned(), subject: number.to_string() })
}

fn binding() -> impl Strategy<Value = ExternalVerb> {
    (select(vec!["ann", "zoe", "root"]), proptest::option::weighted(0.8, account()))
        .prop_map(|(user, id)| ExternalVerb::Bind { user: user.to_owned(), id })
}

fn login() -> impl Strategy<Value = ExternalVerb> {
    let parts = (account(), select(vec!["ann", "zoe"]), select(Role::ALL), any::<[u8; 32]>().no_shrink());
    let log_in = parts.prop_map(|(id, name, role, sha256)| {
        ExternalVerb::LogIn(ExternalLogin { id, name: name.to_owned(), role, sha256, valid_ms: u64::MAX })
    });
    prop_oneof![4 => log_in, 1 => account().prop_map(ExternalVerb::EndLogins)]
}

fn user_action() -> impl Strategy<Value = Action> {
    let name = prop_oneof![
        8 => Just(None),
        4 => select(vec!["web", "db"]).prop_map(Some),
        1 => select(vec!["42", "json"]).prop_map(Some),
    ];
    let new =
        (name, spec(), key()).prop_map(|(name, spec, key)| Command::VmNew { name: name.map(str::to_owned), spec, key });
    let version = proptest::option::weighted(0.1, 1_u64..6);
    let verb = (vm(), verb(), version, key()).prop_map(|(vm, verb, version, key)| Action::Verb {
        vm,
        verb,
        conditions: Conditions { version, key },
    });
    let lab = || "lab".to_owned();
    let pool = Command::PoolNew {
        name: lab(),
        network: "10.9.0.0/29".parse().unwrap(),
        gateway: None,
        reserved: vec![],
        settings: Default::default(),
    };
    let user = (select(vec!["ann", "bob", "zoe", "zoe", "root"]), select(Role::ALL), proptest::option::of(0_u32..4));
    let within = proptest::collection::vec((1_u64..4).prop_map(VmId), 0..3);
    let user = (user, within, 0..14).prop_map(|((name, role, uid), within, kind)| {
        let name = name.to_owned();
        match kind {
            0 | 1 => Command::UserNew { name, role, uid },
            2 | 3 => Command::UserSet { name, role, uid },
            4 => Command::UserNewWithin { name, role, uid, within, quota: Default::default() },
            5 => Command::UserSetWithin { name, role, uid, within },
            6 => Command::UserDelete { name },
            7 => Command::UserChange {
                name,
                role: Some(role),
                uid: None,
                within: Some(within),
                quota: Default::default(),
            },
            8 => Command::UserChange { name, role: None, uid, within: None, quota: Default::default() },
            9 => Command::User { name, verb: UserVerb::Disable },
            10 | 11 => Command::User { name, verb: UserVerb::Enable },
            12 => Command::User { name, verb: UserVerb::RevokeCertificates { before_ms: 1 } },
            _ => Command::CertificateRevoke { name, serial: format!("{:x}", within.len()) },
        }
    });
    prop_oneof![
        8 => new.prop_map(Action::Command),
        24 => verb,
        1 => Just(Action::Command(pool)),
        1 => Just(Action::Command(Command::PoolDelete { name: lab() })),
        1 => image_name().prop_map(|name| Action::Command(Command::ImageForget { name })),
        2 => user.prop_map(Action::Command),
        1 => binding().prop_map(|verb| Action::Command(Command::External(verb))),
    ]
}

fn agent_action() -> impl Strategy<Value = Action> {
    let report = prop_oneof![
        8 => Just(VmReport::Started { pid: 7 }),
        2 => Just(VmReport::GuestReady),
        1 => Just(VmReport::GuestReset),
        1 => Just(VmReport::DiskHere { copy: 1 }),
        3 => Just(VmReport::Paused),
        2 => Just(VmReport::Resumed),
        3 => any::<bool>().prop_map(failed),
        2 => Just(VmReport::PoweredOff),
        3 => Just(VmReport::Ended),
        3 => Just(VmReport::RetryDue),
        2 => Just(VmReport::Removed),
        1 => Just(VmReport::Trouble { message: "the disk is slow".to_owned() }),
    ];
    let off = prop_oneof![12 => Just(0_i8), 1 => Just(-1), 1 => Just(1)];
    let node = (select(vec!["boot-1", "boot-1", "boot-2"]), 1_u64..3).prop_map(|(boot, factor)| match node_up(boot) {
        Command::NodeUp { host_boot, hypervisor, cpus, vcpus_max, arch, disk_bytes, .. } => {
            let memory_bytes = NODE_MEMORY_BYTES / factor;
            Command::NodeUp { host_boot, hypervisor, memory_bytes, cpus, vcpus_max, arch, disk_bytes }
        }
        other => other,
    });
    prop_oneof![
        20 => vm().prop_map(|vm| Action::AgentStep { vm }),
        20 => (vm(), off, report).prop_map(|(vm, off, report)| Action::Report { vm, off, report }),
        3 => node.prop_map(Action::Command),
        2 => login().prop_map(|verb| Action::Command(Command::External(verb))),
        1 => Just(Action::Command(Command::NodeDown)),
        1 => image_name().prop_map(|name| Action::Command(image(&name))),
    ]
}
