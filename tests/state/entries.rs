//! Log entries: which are accepted, and that their commands apply atomically.

use super::cluster::{Cluster, NODE, START_MS, image, new_vm, spec, user, verb};
use blixard::engine::state::{Command, Conditions, Entry, NodeId, Principal, Reply, VmId, VmVerb};
use blixard::text::Code;
use blixard::util::clock::HybridTime;

fn init() -> Command {
    let text = str::to_owned;
    Command::Init {
        cluster: text("c"),
        node: text("alpha"),
        admin: text("root"),
        admin_uid: 0,
        rules: Some(blixard::engine::state::ENTRY_FORMAT),
    }
}

#[test]
fn cluster_is_bootstrapped_once() {
    let mut cluster = Cluster::empty();
    assert_eq!(cluster.submit_err(Principal::Agent, Command::NodeDown).0, Code::Denied, "there are no members yet");
    assert_eq!(cluster.submit(Principal::Agent, init()), Ok(Reply::Created(1)));
    assert_eq!(cluster.state.cluster(), Some("c"));
    assert_eq!(cluster.state.users.with_uid(0).unwrap().name, "root");
    let pool = cluster.state.ipam.pool("default").unwrap();
    assert_eq!(
        (pool.network().to_string().as_str(), pool.gateway().unwrap().to_string().as_str()),
        ("10.42.0.0/16", "10.42.0.1")
    );
    assert_eq!(cluster.submit_err(Principal::Agent, init()).0, Code::Exists);
    assert_eq!(cluster.submit_err(user("root"), init()).0, Code::Exists);
}

#[test]
fn invalid_bootstrap_changes_nothing() {
    for (name, node, admin) in [("", "a", "r"), ("c", "1", "r"), ("c", "a", "none"), ("c", "a", "R")] {
        let mut cluster = Cluster::empty();
        let text = str::to_owned;
        let init = Command::Init {
            cluster: text(name),
            node: text(node),
            admin: text(admin),
            admin_uid: 0,
            rules: Some(blixard::engine::state::ENTRY_FORMAT),
        };
        assert_eq!(cluster.submit_err(Principal::Agent, init).0, Code::Invalid);
        assert_eq!(
            (cluster.state.cluster(), cluster.state.nodes.iter().len(), cluster.state.users.iter().len()),
            (None, 0, 0)
        );
    }
    let mut cluster = Cluster::empty();
    let mut entry = cluster.entry(Principal::Agent, vec![init()]);
    entry.id.node = NodeId(2);
    assert_eq!(cluster.apply(entry).unwrap_err().code, Code::Invalid);
}

#[test]
fn entry_from_a_non_member_is_rejected() {
    let mut cluster = Cluster::new();
    let mut entry = cluster.entry(Principal::Agent, vec![Command::NodeDown]);
    entry.id.node = NodeId(2);
    let hash = cluster.state.hash();
    assert_eq!(cluster.apply(entry).unwrap_err().code, Code::Denied);
    assert_eq!(cluster.state.hash(), hash);
}

#[test]
fn entry_applies_once_and_a_new_boot_supersedes_older_ones() {
    let mut cluster = Cluster::new();
    let first = cluster.entry(user("root"), vec![new_vm(Some("web"), spec())]);
    let second = cluster.entry(user("root"), vec![new_vm(Some("db"), spec())]);
    // Gaps in entry numbers are legal: an entry may have been rejected before it reached the log.
    cluster.apply(second.clone()).unwrap();
    let accepted = |cluster: &mut Cluster, entry: &Entry| {
        let (hash, seq) = (cluster.state.hash(), cluster.state.seq());
        let accepted = cluster.apply(entry.clone()).is_ok();
        assert_eq!(cluster.state.seq(), seq + 1, "every entry advances the sequence number");
        assert_eq!(accepted, cluster.state.hash() != hash, "a rejected entry changes nothing");
        accepted
    };
    assert!(!accepted(&mut cluster, &second), "a duplicate");
    assert!(!accepted(&mut cluster, &first), "an older entry of the same boot");
    let mut of_boot_2 = cluster.entry(Principal::Agent, vec![Command::NodeDown]);
    (of_boot_2.id.boot, of_boot_2.id.n) = (2, 1);
    assert!(accepted(&mut cluster, &of_boot_2));
    let late = cluster.entry(Principal::Agent, vec![Command::NodeDown]);
    assert!(!accepted(&mut cluster, &late), "boot 1 is superseded");
    assert_eq!(cluster.state.nodes.last_entry_of(NODE), Some((2, 1)));
}

#[test]
fn timestamps_of_a_node_never_decrease() {
    let mut cluster = Cluster::new();
    cluster.now_ms += 5_000;
    cluster.submit_ok(Principal::Agent, Command::NodeDown);
    let mut entry = cluster.entry(Principal::Agent, vec![image("other")]);
    entry.at = HybridTime::from_millis(START_MS + 4_999);
    assert_eq!(cluster.apply(entry).unwrap_err().code, Code::Invalid);
    assert!(cluster.state.images.named("other").is_none());
    assert_eq!(cluster.state.now(), HybridTime::from_millis(START_MS + 5_000));
    cluster.submit_ok(Principal::Agent, image("other"));
}

#[test]
fn an_entry_has_a_bounded_number_of_commands() {
    let mut cluster = Cluster::new();
    assert_eq!(
        cluster.submit_all(Principal::Agent, vec![]).unwrap_err().code,
        Code::TimedOut,
        "an empty entry is an abort record"
    );
    let max = Entry::COMMANDS_MAX;
    assert_eq!(cluster.submit_all(Principal::Agent, vec![Command::NodeDown; max + 1]).unwrap_err().code, Code::Invalid);
    assert_eq!(cluster.submit_all(Principal::Agent, vec![Command::NodeDown; max]).unwrap().len(), max);
}

#[test]
fn failing_last_command_rolls_back_the_entry() {
    let mut cluster = Cluster::new();
    let entry = cluster.entry(Principal::Agent, vec![Command::NodeDown]);
    cluster.apply(entry).unwrap();
    let before = cluster.state.clone();
    let mut commands: Vec<_> = (1..2_000).map(|n| new_vm(Some(&format!("vm{n}")), spec())).collect();
    commands.push(new_vm(Some("vm7"), spec()));
    let refusal = cluster.submit_all(user("root"), commands.clone()).unwrap_err();
    assert_eq!(refusal.code, Code::Exists);
    assert!(refusal.index == Some(1_999) && refusal.message.contains("used by VM 7"), "{refusal}");
    assert_eq!(cluster.state.vms.iter().len(), 0);
    assert_eq!(cluster.state.ipam, before.ipam);
    commands.pop();
    assert_eq!(cluster.submit_all(user("root"), commands).unwrap(), (1..2_000).map(Reply::Created).collect::<Vec<_>>());
}

#[test]
fn command_sees_earlier_commands_of_its_entry() {
    let mut cluster = Cluster::new();
    let replies = cluster.submit_all(
        user("root"),
        vec![new_vm(Some("web"), spec()), verb(1, VmVerb::Start), verb(1, VmVerb::Start), verb(1, VmVerb::Kill)],
    );
    assert_eq!(replies.unwrap(), [Reply::Created(1), Reply::Done, Reply::Unchanged, Reply::Done]);
}

#[test]
fn version_mismatch_reports_both_versions() {
    let mut cluster = Cluster::new();
    let vm = cluster.create_vm(spec());
    let start = |version| Command::Vm {
        vm: VmId(vm),
        verb: VmVerb::Start,
        conditions: Conditions { version: Some(version), key: None },
    };
    let (code, message) = cluster.submit_err(user("root"), start(7));
    assert_eq!(code, Code::Stale);
    assert!(message.contains("version=7") && message.ends_with("is now at version 1"), "{message}");
    cluster.submit_ok(user("root"), start(1));
    assert_eq!(cluster.submit_err(user("root"), start(1)).0, Code::Stale);
    assert_eq!(cluster.submit_ok(user("root"), start(2)), Reply::Unchanged);
}

#[test]
fn idempotency_key_replays_the_first_reply_for_a_day() {
    let mut cluster = Cluster::new();
    let vm = cluster.running_vm(spec());
    let keyed = |key: &str| Some(key.to_owned());
    let restart = |key: &str| Command::Vm {
        vm: VmId(vm),
        verb: VmVerb::Restart,
        conditions: Conditions { version: None, key: keyed(key) },
    };
    let new = |name: &str| Command::VmNew { name: keyed(name), spec: spec(), key: keyed("new") };
    for _ in 0..3 {
        assert_eq!(cluster.submit_ok(user("root"), restart("once")), Reply::Done);
        assert_eq!(cluster.expect_vm(vm).power.generation(), 2);
        assert_eq!(cluster.submit_ok(user("root"), new("web")), Reply::Created(vm + 1));
    }
    let (code, message) = cluster.submit_err(user("root"), new("db"));
    assert_eq!((code, message.contains("a different command")), (Code::Exists, true), "{message}");
    // Idempotency keys are per user.
    assert_eq!(cluster.submit_ok(user("ann"), new("db")), Reply::Created(vm + 2));
    // A rejected command does not record its key.
    assert_eq!(cluster.submit_err(user("bob"), new("db")).0, Code::Exists);
    cluster.submit_ok(user("root"), verb(vm + 2, VmVerb::Delete));
    assert_eq!(cluster.submit_ok(user("bob"), new("db")), Reply::Created(vm + 3));
    cluster.now_ms += 86_400_000;
    assert_eq!(cluster.submit_ok(user("root"), restart("once")), Reply::Done);
    assert_eq!(cluster.expect_vm(vm).power.generation(), 3);
    for invalid in ["", "a\nb", &"x".repeat(129)] {
        assert_eq!(cluster.submit_err(user("root"), restart(invalid)).0, Code::Invalid, "{invalid:?}");
    }
}
