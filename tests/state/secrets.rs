//! Secrets: permissions, staged values, limits, and the record of the cluster keys.

use crate::cluster::{Cluster, node_verb, user};
use crate::jobs::{cluster, job_spec};
use crate::reschedule::{expire_lease, submit_from, three_nodes};
use blixard::engine::keyring::{Key, KeyRing};
use blixard::engine::services::secrets::envelope::{self, ValueSealer};
use blixard::engine::state::job::spec::JobSecret;
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::rules::RULES_SHARING;
use blixard::engine::state::secret::{Secret, WrappedKey};
use blixard::engine::state::{
    Command, JobSpec, KeyVerb, NodeVerb, Principal, Reply, Role, SecretVerb, SettingsChanges,
};
use blixard::text::Code;
use blixard::text::url_place::UrlPlace;

fn secret(name: &str, verb: SecretVerb) -> Command {
    Command::Secret { name: name.to_owned(), verb }
}

fn key_verb(verb: KeyVerb) -> Command {
    Command::ClusterKey { verb }
}

fn add_key(cluster: &mut Cluster) -> Key {
    let key = Key::generate().unwrap();
    assert_eq!(cluster.submit_ok(Principal::Agent, key_verb(KeyVerb::Add { id: key.id() })), Reply::Done);
    key
}

/// The commands that stage a value of these chunks, and the one that commits it.
fn upload(cluster: &Cluster, key: &Key, name: &str, chunks: &[&[u8]]) -> (Vec<Command>, Command) {
    let (mut sealer, begin) = ValueSealer::begin(key, cluster.state.secrets.named(name).unwrap()).unwrap();
    let mut stage = vec![secret(name, begin)];
    stage.extend(chunks.iter().map(|chunk| secret(name, sealer.append(chunk).unwrap())));
    (stage, secret(name, SecretVerb::Commit { upload: sealer.upload() }))
}

fn set(cluster: &mut Cluster, by: &str, key: &Key, name: &str, chunks: &[&[u8]]) -> Result<(), Code> {
    let (mut commands, commit) = upload(cluster, key, name, chunks);
    commands.push(commit);
    cluster.submit_all(user(by), commands).map(drop).map_err(|refusal| refusal.code)
}

fn open(key: &Key, secret: &Secret) -> Option<Vec<u8>> {
    let mut ring = KeyRing::default();
    ring.insert(key.clone());
    envelope::open(&ring, secret, secret.value.as_ref()?).ok().map(|value| value.to_vec())
}

/// A cluster in which ann's secret `token` has the value `old`.
pub fn with_token() -> (Cluster, Key) {
    let mut cluster = cluster();
    let key = add_key(&mut cluster);
    cluster.submit_ok(user("ann"), secret("token", SecretVerb::Create));
    set(&mut cluster, "ann", &key, "token", &[b"o", b"ld"]).unwrap();
    (cluster, key)
}

pub fn add_secret(cluster: &mut Cluster, name: &str) {
    let key = add_key(cluster);
    for node in 2..=cluster.state.nodes.iter().count() as u64 {
        submit_from(cluster, node, key_verb(KeyVerb::Held { ids: vec![key.id()] })).unwrap();
    }
    cluster.submit_ok(user("root"), secret(name, SecretVerb::Create));
    set(cluster, "root", &key, name, &[b"value"]).unwrap();
}

fn token(cluster: &Cluster) -> &Secret {
    cluster.state.secrets.named("token").unwrap()
}

fn job_with(variable: &str, name: &str) -> Command {
    let wanted = JobSecret { variable: variable.to_owned(), name: name.to_owned(), as_file: false, place: None };
    let env = vec![("TAKEN".to_owned(), String::new())].into();
    let spec = JobSpec { secrets: vec![wanted].into(), env, ..job_spec() };
    Command::JobNew { request: Box::new(spec.into()), key: None }
}

#[test]
fn only_the_owner_names_a_place_in_urls_and_only_with_hosts() {
    let (mut cluster, _) = with_token();
    let place = UrlPlace::Query("key".to_owned());
    let name_place = |hosts| secret("token", SecretVerb::SetUrlPlace { hosts, place: Some(place.clone()) });
    assert_eq!(cluster.submit_err(user("ann"), name_place(None)).0, Code::Invalid);
    cluster.submit_ok(user("ann"), name_place(Some(vec!["api.example".parse().unwrap()])));
    assert_eq!(token(&cluster).url_place.as_ref(), Some(&place));
    assert_eq!(cluster.submit_ok(user("ann"), name_place(None)), Reply::Unchanged);
    for other in ["root", "bob"] {
        assert_eq!(cluster.submit_err(user(other), name_place(None)).0, Code::Denied);
    }
    cluster.submit_ok(user("ann"), secret("token", SecretVerb::SetUrlPlace { hosts: None, place: None }));
    assert!(token(&cluster).url_place.is_none() && !token(&cluster).hosts.is_empty());
}

#[test]
fn an_external_account_takes_only_the_admins_own_secret_and_keeps_it() {
    let (mut cluster, key) = with_token();
    cluster.submit_ok(user("root"), secret("eab", SecretVerb::Create));
    set(&mut cluster, "root", &key, "eab", &[b"key"]).unwrap();
    let bind = |text: &str| Command::SettingsSet {
        changes: SettingsChanges { acme_eab: Some(text.to_owned()), ..SettingsChanges::default() },
    };
    assert_eq!(cluster.submit_err(user("root"), bind("id:token")).0, Code::Denied);
    cluster.submit_ok(user("root"), bind("id:eab"));
    assert_eq!(cluster.submit_err(user("root"), secret("eab", SecretVerb::Delete)).0, Code::Busy);
    cluster.submit_ok(user("root"), bind(""));
    cluster.submit_ok(user("root"), secret("eab", SecretVerb::Delete));
}

#[test]
fn only_the_owner_uses_a_secret_and_admins_may_also_replace_it() {
    let (mut cluster, key) = with_token();
    assert_eq!(cluster.submit_err(user("eve"), secret("other", SecretVerb::Create)).0, Code::Denied);
    assert_eq!(cluster.submit_err(user("bob"), secret("token", SecretVerb::Create)).0, Code::Exists);
    for other in ["bob", "eve", "none"] {
        assert_eq!(set(&mut cluster, other, &key, "token", &[b"x"]), Err(Code::Denied));
        assert_eq!(cluster.submit_err(user(other), job_with("T", "token")).0, Code::Denied);
        assert_eq!(cluster.submit_err(user(other), secret("token", SecretVerb::Delete)).0, Code::Denied);
    }
    for allowed in ["ann", "root"] {
        set(&mut cluster, allowed, &key, "token", &[b"new"]).unwrap();
    }
    cluster.submit_ok(user("ann"), job_with("T", "token"));
    assert_eq!(cluster.submit_err(user("root"), job_with("T", "token")).0, Code::Denied);
    assert_eq!((token(&cluster).owner.as_str(), token(&cluster).version), ("ann", 3));
    assert_eq!(cluster.submit_err(user("ann"), key_verb(KeyVerb::Rotate)).0, Code::Denied);
    assert_eq!(cluster.submit_err(user("root"), key_verb(KeyVerb::Held { ids: Vec::new() })).0, Code::Denied);
    cluster.submit_ok(user("ann"), secret("token", SecretVerb::Delete));
    let (code, message) = cluster.submit_err(user("ann"), job_with("T", "token"));
    assert!(code == Code::NotFound && message.contains("blixard secret set token"), "{message}");
}

#[test]
fn a_job_needs_a_secret_with_a_value_and_a_free_variable() {
    let (mut cluster, _key) = with_token();
    cluster.submit_ok(user("ann"), secret("empty", SecretVerb::Create));
    for (variable, name) in [("T", "empty"), ("TAKEN", "token"), ("BLIXARD_JOB", "token"), ("../x", "token")] {
        assert_eq!(cluster.submit_err(user("ann"), job_with(variable, name)).0, Code::Invalid, "{variable}:{name}");
    }
    assert_eq!(job_with("T", "token").since(), RULES_SHARING);
}

#[test]
fn the_old_value_stays_until_the_last_writer_commits() {
    let (mut cluster, key) = with_token();
    let [(first, first_commit), (second, second_commit)] =
        [b"one", b"two"].map(|value| upload(&cluster, &key, "token", &[value]));
    cluster.submit_all(user("ann"), first).unwrap();
    cluster.submit_all(user("ann"), second).unwrap();
    assert_eq!(cluster.submit_err(user("ann"), first_commit).0, Code::Stale);
    assert_eq!(open(&key, token(&cluster)).unwrap(), b"old");
    assert_eq!(cluster.submit_ok(user("ann"), second_commit.clone()), Reply::Done);
    assert_eq!(cluster.submit_ok(user("ann"), second_commit), Reply::Unchanged);
    assert_eq!(open(&key, token(&cluster)).unwrap(), b"two");
}

#[test]
fn ciphertext_is_bound_to_its_secret_and_position() {
    let (cluster, key) = with_token();
    let mut swapped = token(&cluster).clone();
    swapped.value.as_mut().unwrap().chunks.swap(0, 1);
    assert_eq!(open(&key, &swapped), None);
    assert_eq!(open(&key, &Secret { name: "other".to_owned(), ..token(&cluster).clone() }), None);
}

#[test]
fn a_value_and_an_owners_total_are_limited() {
    let (mut cluster, key) = with_token();
    let mebibyte = vec![7; 1 << 20];
    assert_eq!(set(&mut cluster, "ann", &key, "token", &[&mebibyte, b"x"]), Err(Code::TooLong));
    let outcomes: Vec<_> = (0..16)
        .map(|index| {
            let name = format!("large-{index}");
            cluster.submit_ok(user("ann"), secret(&name, SecretVerb::Create));
            set(&mut cluster, "ann", &key, &name, &[&mebibyte])
        })
        .collect();
    assert_eq!(outcomes[14..], [Ok(()), Err(Code::NoSpace)]);
    set(&mut cluster, "ann", &key, "large-0", &[&mebibyte]).unwrap();
}

#[test]
fn a_key_protects_values_only_once_a_second_node_has_it() {
    let mut cluster = three_nodes();
    let old = add_key(&mut cluster);
    let rival = key_verb(KeyVerb::Add { id: "rival".to_owned() });
    assert_eq!(submit_from(&mut cluster, 2, rival).unwrap(), [Reply::Unchanged]);
    cluster.submit_ok(user("root"), secret("token", SecretVerb::Create));
    assert_eq!(set(&mut cluster, "root", &old, "token", &[b"x"]), Err(Code::Again));
    submit_from(&mut cluster, 3, key_verb(KeyVerb::Held { ids: vec![old.id()] })).unwrap();
    set(&mut cluster, "root", &old, "token", &[b"x"]).unwrap();

    cluster.submit_ok(user("root"), key_verb(KeyVerb::Rotate));
    assert_eq!(cluster.state.secrets.usable_key(&cluster.state.nodes,), None);
    let new = add_key(&mut cluster);
    let upload = token(&cluster).value.as_ref().unwrap().upload;
    let rewrap = |upload| {
        let data_key = WrappedKey { key_id: new.id(), sealed: Vec::new().into() };
        secret("token", SecretVerb::Rewrap { upload, data_key })
    };
    assert_eq!(cluster.submit_err(Principal::Agent, rewrap(upload)).0, Code::Again);
    submit_from(&mut cluster, 2, key_verb(KeyVerb::Held { ids: vec![old.id(), new.id()] })).unwrap();
    assert_eq!(cluster.submit_ok(Principal::Agent, rewrap(upload ^ 1)), Reply::Unchanged);
    assert_eq!(cluster.submit_ok(Principal::Agent, rewrap(upload)), Reply::Done);
}

#[test]
fn a_restore_keeps_values_and_forgets_who_has_the_keys() {
    let (mut cluster, key) = with_token();
    let (stage, _commit) = upload(&cluster, &key, "token", &[b"half"]);
    cluster.submit_all(user("ann"), stage).unwrap();
    let restored = cluster.state.restored(&FirstNode { name: "omega", address: "", release: "1", now_ms: 0 }).unwrap();
    restored.check().unwrap();
    let token = restored.secrets.named("token").unwrap();
    assert!(
        token.staged.is_none()
            && restored.secrets.is_key_lost(&restored.nodes, &key.id())
            && restored.secrets.usable_key(&restored.nodes,).is_none()
    );
    assert_eq!(open(&key, token).unwrap(), b"old");
    assert_eq!(cluster.submit_err(Principal::Agent, secret("token", SecretVerb::Delete)).0, Code::Denied);
}

/// Three nodes, of which only node 3 still has the key of the secret `token`.
fn with_one_key_holder() -> (Cluster, Key) {
    let mut cluster = three_nodes();
    let key = add_key(&mut cluster);
    submit_from(&mut cluster, 3, key_verb(KeyVerb::Held { ids: vec![key.id()] })).unwrap();
    cluster.submit_ok(user("root"), secret("token", SecretVerb::Create));
    set(&mut cluster, "root", &key, "token", &[b"x"]).unwrap();
    cluster.submit_ok(Principal::Agent, key_verb(KeyVerb::Held { ids: Vec::new() }));
    (cluster, key)
}

#[test]
fn the_only_holder_of_a_key_is_not_removed() {
    let (mut cluster, key) = with_one_key_holder();
    for verb in [NodeVerb::Remove, NodeVerb::Leave] {
        let (code, message) = cluster.submit_err(user("root"), node_verb(3, verb));
        assert!(code == Code::Busy && message.contains("only copy of the cluster key"), "{message}");
    }
    submit_from(&mut cluster, 2, key_verb(KeyVerb::Held { ids: vec![key.id()] })).unwrap();
    cluster.submit_ok(user("root"), node_verb(3, NodeVerb::Remove));
    assert!(!cluster.state.secrets.is_key_lost(&cluster.state.nodes, &key.id()));
}

#[test]
fn the_only_holder_of_a_key_can_be_forgotten() {
    let (mut cluster, key) = with_one_key_holder();
    expire_lease(&mut cluster, 3);
    cluster.submit_ok(user("root"), node_verb(3, NodeVerb::Forget));
    assert!(cluster.state.secrets.is_key_lost(&cluster.state.nodes, &key.id()));
}

#[test]
fn a_waiting_job_does_not_get_another_owners_secret_of_the_same_name() {
    let mut cluster = cluster();
    let key = add_key(&mut cluster);
    cluster.submit_ok(user("root"), secret("token", SecretVerb::Create));
    set(&mut cluster, "root", &key, "token", &[b"good"]).unwrap();
    cluster.submit_ok(user("root"), job_with("T", "token"));
    cluster.submit_ok(user("root"), secret("token", SecretVerb::Delete));
    cluster.submit_ok(user("ann"), secret("token", SecretVerb::Create));
    set(&mut cluster, "ann", &key, "token", &[b"other"]).unwrap();
    assert_eq!(cluster.state.secret_for("root", "token").unwrap_err().code, Code::Denied);
}

#[test]
fn a_users_secrets_are_deleted_with_the_user() {
    let (mut cluster, _key) = with_token();
    cluster.submit_ok(user("bob"), secret("other", SecretVerb::Create));
    cluster.submit_ok(user("root"), Command::UserDelete { name: "ann".to_owned() });
    cluster.submit_ok(user("root"), Command::UserNew { name: "ann".to_owned(), role: Role::Operator, uid: None });
    assert_eq!(cluster.submit_err(user("ann"), job_with("T", "token")).0, Code::NotFound);
    assert!(cluster.state.secrets.iter().map(|secret| secret.name.as_str()).eq(["other"]));
}

#[test]
fn an_export_counts_only_for_the_keys_that_it_has() {
    let (mut cluster, old) = with_token();
    let exported = |key: &Key| key_verb(KeyVerb::Exported { ids: vec![key.id(), "unknown".to_owned()] });
    let unexported = |cluster: &Cluster| Vec::from_iter(cluster.state.unexported_keys().into_iter().map(str::to_owned));
    assert_eq!(unexported(&cluster), [old.id()]);
    assert_eq!(cluster.submit_err(user("ann"), exported(&old)).0, Code::Denied);
    assert_eq!(cluster.submit_err(user("root"), exported(&Key::generate().unwrap())).0, Code::NotFound);

    cluster.submit_ok(user("root"), key_verb(KeyVerb::Rotate));
    let new = add_key(&mut cluster);
    cluster.submit_ok(user("root"), exported(&old));
    assert!(unexported(&cluster).is_empty(), "the new key protects nothing yet");
    set(&mut cluster, "ann", &new, "token", &[b"new"]).unwrap();
    assert_eq!(unexported(&cluster), [new.id()]);
    cluster.submit_ok(user("root"), exported(&new));
    assert!(unexported(&cluster).is_empty());
}
