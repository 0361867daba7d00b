//! Hooks: which events are spooled, the limits of the spool, permissions, and the sender's reports.

use crate::cluster::{Cluster, spec, user, verb};
use blixard::engine::state::hook::{
    Content, Failure, FailureAction, Gap, Hook, HookBlock, HookChanges, Message, SPOOL_MAX,
};
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::{
    Command, Event, EventKind, HookId, HookVerb, JobId, Principal, Reply, Role, State, Subject, UserVerb, VmId, VmVerb,
};
use blixard::text::Code;

const URL: &str = "https://chat.example/token";

fn url(url: &str) -> HookChanges {
    HookChanges { url: Some(url.to_owned()), ..HookChanges::default() }
}

fn new_hook(changes: HookChanges) -> Command {
    Command::HookNew { name: None, changes, key: None }
}

fn on_hook(verb: HookVerb) -> Command {
    Command::Hook { hook: HookId(1), verb }
}

/// A cluster in which ann has hook 1.
fn with_hook(patterns: &[&str]) -> Cluster {
    let mut cluster = Cluster::new();
    let events = Some(patterns.iter().map(ToString::to_string).collect());
    assert_eq!(cluster.submit_ok(user("ann"), new_hook(HookChanges { events, ..url(URL) })), Reply::Created(1));
    cluster
}

fn hook(state: &State) -> &Hook {
    state.hooks.get(HookId(1)).unwrap()
}

fn backlog(state: &State) -> Vec<&Message> {
    let spool = &hook(state).spool;
    (spool.cursor() + 1..).map_while(|position| spool.get(position)).map(|message| &**message).collect()
}

fn types(state: &State) -> Vec<String> {
    backlog(state).iter().map(|message| message.content.event_type().to_string()).collect()
}

/// Causes twice this many events of the type `user.set`.
fn toggle_role(cluster: &mut Cluster, times: usize) {
    let set = |role| Command::UserSet { name: "eve".to_owned(), role, uid: Some(3) };
    let commands = (0..times).flat_map(|_| [set(Role::Operator), set(Role::Viewer)]).collect();
    cluster.submit_all(user("root"), commands).unwrap();
}

fn failed(cluster: &Cluster, position: u64, action: FailureAction) -> Command {
    let failure = Failure { position, error: format!("cannot reach {URL}"), is_breaker_open: false };
    on_hook(HookVerb::Failed { epoch: hook(&cluster.state).epoch, failure, action })
}

#[test]
fn matching_events_are_spooled_until_they_are_delivered() {
    let mut cluster = with_hook(&["vm.created", "*.created", "user.*"]);
    let vm = cluster.create_vm(spec());
    cluster.submit_ok(user("root"), verb(vm, VmVerb::Start));
    cluster.submit_ok(user("ann"), new_hook(url(URL)));
    toggle_role(&mut cluster, 1);
    assert_eq!(types(&cluster.state), ["vm.created", "user.set", "user.set"]);
    assert_eq!(State::decode(&cluster.state.encode()).unwrap(), cluster.state);

    let delivered = on_hook(HookVerb::Delivered { position: 2 });
    assert_eq!(cluster.submit_err(user("root"), delivered.clone()).0, Code::Denied);
    assert_eq!(cluster.submit_ok(Principal::Agent, delivered.clone()), Reply::Done);
    assert_eq!(cluster.submit_ok(Principal::Agent, delivered), Reply::Unchanged);
    assert_eq!((hook(&cluster.state).backlog(), hook(&cluster.state).spool.delivered()), (1, 2));
    assert_eq!(cluster.state.hooks.get(HookId(2)).unwrap().backlog(), 2, "progress is no event");
}

#[test]
fn an_overflow_becomes_one_gap_in_the_place_of_the_dropped_events() {
    let mut cluster = with_hook(&["*"]);
    (0..SPOOL_MAX / 16_384).for_each(|_| toggle_role(&mut cluster, 8_192));
    toggle_role(&mut cluster, 2);
    let first_seq = cluster.state.seq();
    cluster.submit_ok(Principal::Agent, on_hook(HookVerb::Delivered { position: 10 }));
    toggle_role(&mut cluster, 1);
    let gap = Gap { count: 6, first_seq, last_seq: cluster.state.seq() };
    assert_eq!(cluster.submit_err(user("ann"), on_hook(HookVerb::Test)).0, Code::NoSpace);

    cluster.submit_ok(Principal::Agent, on_hook(HookVerb::Delivered { position: SPOOL_MAX as u64 - 1 }));
    cluster.submit_ok(user("ann"), on_hook(HookVerb::Test));
    assert_eq!(types(&cluster.state), ["user.set", "hook.gap", "hook.test"]);
    assert_eq!(backlog(&cluster.state)[1].content, Content::Gap(gap));
    assert_eq!(hook(&cluster.state).spool.dropped(), 6);
}

#[test]
fn failures_mark_the_hook_and_a_dead_message_can_be_retried() {
    let mut cluster = with_hook(&["user.set"]);
    toggle_role(&mut cluster, 2);
    let second = backlog(&cluster.state)[1].clone();
    let summary = |state: &State| (hook(state).state_name(), hook(state).backlog(), hook(state).dead_count());
    let [retry, give_up] = [FailureAction::Retry, FailureAction::GiveUp].map(|action| failed(&cluster, 2, action));
    cluster.submit_ok(Principal::Agent, retry);
    assert_eq!(summary(&cluster.state), ("failing", 3, 0));
    assert!(!hook(&cluster.state).has_only_failed(), "its first message has arrived");
    cluster.submit_ok(Principal::Agent, give_up.clone());
    assert_eq!(cluster.submit_ok(Principal::Agent, give_up), Reply::Unchanged);
    cluster.submit_ok(Principal::Agent, on_hook(HookVerb::Delivered { position: 3 }));
    assert_eq!(summary(&cluster.state), ("active", 1, 1));

    let outdated = failed(&cluster, 4, FailureAction::Pause);
    cluster.submit_ok(user("ann"), on_hook(HookVerb::Retry));
    cluster.submit_ok(Principal::Agent, outdated);
    assert_eq!(summary(&cluster.state), ("active", 2, 0));
    assert_eq!(*backlog(&cluster.state)[1], second);

    cluster.submit_ok(user("ann"), on_hook(HookVerb::Purge));
    assert_eq!((hook(&cluster.state).spool.cursor(), summary(&cluster.state)), (5, ("active", 0, 0)));
    let commands = cluster.log.iter().flat_map(|entry| &entry.commands).map(ToString::to_string);
    let mut public_texts = commands.chain(cluster.events.iter().map(ToString::to_string));
    assert_eq!(public_texts.find(|text| text.contains("chat.example")), None);
}

#[test]
fn an_admin_allows_one_private_url() {
    let mut cluster = with_hook(&["*"]);
    let allow = |is_allowed| HookChanges { allow_private: Some(is_allowed), ..HookChanges::default() };
    let set = |changes| on_hook(HookVerb::Set(changes));
    let private = HookChanges { allow_private: Some(true), ..url(URL) };
    for (by, command) in [
        ("eve", new_hook(url(URL))),
        ("ann", new_hook(private)),
        ("ann", set(allow(true))),
        ("bob", set(url("https://other.example/"))),
        ("bob", on_hook(HookVerb::Delete)),
    ] {
        assert_eq!(cluster.submit_err(user(by), command).0, Code::Denied, "{by}");
    }
    cluster.submit_ok(user("root"), set(allow(true)));
    cluster.submit_ok(user("ann"), set(HookChanges { attempts: Some(3), ..HookChanges::default() }));
    assert_eq!(cluster.submit_err(user("ann"), set(url("https://other.example/"))).0, Code::Denied);
    cluster.submit_ok(user("ann"), set(HookChanges { url: Some("https://other.example/".into()), ..allow(false) }));
}

#[test]
fn a_hook_follows_the_rights_of_its_owner() {
    let mut cluster = with_hook(&["vm.set", "vm.deleting", "vm.removed", "user.*"]);
    let [own, other] = [0, 1].map(|_| cluster.create_vm(spec()));
    let within = Some(vec![VmId(own)]);
    let confine = Command::UserChange { name: "ann".into(), role: None, uid: None, within, quota: Default::default() };
    cluster.submit_ok(user("root"), confine);
    cluster.submit_ok(user("root"), verb(other, VmVerb::Delete));
    assert_eq!(hook(&cluster.state).backlog(), 0);
    cluster.submit_ok(user("root"), verb(own, VmVerb::Delete));
    assert!(hook(&cluster.state).backlog() > 0);
    cluster.submit_ok(user("root"), Command::UserDelete { name: "ann".to_owned() });
    assert!(cluster.state.hooks.is_empty());
}

#[test]
fn the_reason_of_a_failed_job_is_for_its_owner_and_admins() {
    let state = Cluster::new().state;
    let kind = EventKind::Failed("a reason".into());
    let event = Event { seq: 1, at: state.now(), subject: Subject::Job(JobId(1)), kind };
    let content = Content::Event { event, name: None, owner: Some("ann".into()) };
    let descriptions = ["root", "ann", "bob", "eve"].map(|reader| content.description_for(&state, reader));
    assert_eq!(descriptions, ["failed a reason", "failed a reason", "failed", "failed"]);
}

#[test]
fn a_restore_pauses_hooks_and_keeps_their_backlog() {
    let mut cluster = with_hook(&["*"]);
    toggle_role(&mut cluster, 1);
    let restored = cluster.state.restored(&FirstNode { name: "copy", address: "", release: "1", now_ms: 0 }).unwrap();
    assert_eq!((hook(&restored).state_name(), hook(&restored).backlog()), ("paused", 2));
}

#[test]
fn a_user_has_a_limited_number_of_hooks() {
    let mut cluster = Cluster::new();
    cluster.submit_all(user("ann"), vec![new_hook(url(URL)); 32]).unwrap();
    assert_eq!(cluster.submit_err(user("ann"), new_hook(url(URL))).0, Code::NoSpace);
    cluster.submit_ok(user("bob"), new_hook(url(URL)));
}

#[test]
fn the_first_failure_of_a_hook_is_recorded() {
    let mut cluster = with_hook(&["*"]);
    cluster.submit_ok(user("ann"), on_hook(HookVerb::Test));
    assert!(!hook(&cluster.state).has_only_failed());
    cluster.submit_ok(Principal::Agent, failed(&cluster, 1, FailureAction::Retry));
    assert!(hook(&cluster.state).has_only_failed());
}

#[test]
fn an_admin_gives_the_hook_of_a_disabled_user_to_another() {
    let (mut cluster, _) = crate::secrets::with_token();
    let secret = |name: &str| HookChanges { secret: Some(name.to_owned()), ..url(URL) };
    let give = |owner: &str, changes| on_hook(HookVerb::SetOwner { owner: owner.to_owned(), changes });
    cluster.submit_ok(user("ann"), new_hook(secret("token")));
    assert_eq!(cluster.submit_err(user("ann"), give("bob", secret(""))).0, Code::Denied);
    cluster.submit_ok(user("root"), Command::User { name: "ann".to_owned(), verb: UserVerb::Disable });
    toggle_role(&mut cluster, 1);
    assert_eq!(cluster.state.hook_block(hook(&cluster.state)), Some(HookBlock::OwnerDisabled));
    assert_eq!(hook(&cluster.state).backlog(), 0);

    for (owner, changes, code) in
        [("nobody", secret(""), Code::NotFound), ("eve", secret(""), Code::Invalid), ("bob", url(URL), Code::Invalid)]
    {
        assert_eq!(cluster.submit_err(user("root"), give(owner, changes)).0, code, "{owner}");
    }
    cluster.submit_ok(user("root"), give("bob", secret("")));
    toggle_role(&mut cluster, 1);
    assert_eq!((cluster.state.hook_block(hook(&cluster.state)), hook(&cluster.state).backlog()), (None, 2));
}
