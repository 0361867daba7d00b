//! Applies the commands of secrets.

use super::{
    CHUNK_OVERHEAD_BYTES, CHUNKS_MAX, SealedValue, Secret, SecretVerb, VALUE_BYTES_MAX, WrappedKey, value_too_long,
};
use crate::transaction::Transaction;
use crate::{AccessTarget, ActualState, EventKind, ObjectKind, Permission, Reply, SecretId, Subject};
use blixard_text::host::{HTTP_PORT, HostPattern};
use blixard_text::url_place::UrlPlace;
use blixard_text::{Refusal, message, name, size};
use bytes::Bytes;
use std::sync::Arc;

/// Every node keeps all secrets in memory, so their number and total size are limited, in the cluster and per owner.
const SECRETS_MAX: usize = 8_192;
const OWNER_SECRETS_MAX: usize = 1_024;
const STORED_BYTES_MAX: usize = 128 << 20;
const OWNER_BYTES_MAX: usize = 16 << 20;
const HOSTS_MAX: usize = 16;

pub(crate) fn secret_verb(tx: &mut Transaction<'_>, name: &str, verb: &SecretVerb) -> Result<Reply, Refusal> {
    match verb {
        SecretVerb::Create => create(tx, name),
        SecretVerb::CreateFor { hosts } => {
            let created = create(tx, name)?;
            set_hosts(tx, name, hosts).map(|_| created)
        }
        SecretVerb::SetHosts { hosts } => set_hosts(tx, name, hosts),
        SecretVerb::CreateForUrls { hosts, place } => {
            let created = create(tx, name)?;
            set_url_place(tx, name, Some(hosts), Some(place)).map(|_| created)
        }
        SecretVerb::SetUrlPlace { hosts, place } => set_url_place(tx, name, hosts.as_deref(), place.as_ref()),
        SecretVerb::Begin { id, upload, data_key } => {
            let mut secret = controlled(tx, name)?;
            if secret.id != *id {
                return Err(superseded(name));
            }
            tx.state.secrets.check_key_replicated(&tx.state.nodes, &data_key.key_id)?;
            let (upload, data_key) = (*upload, data_key.clone());
            secret.staged = Some(SealedValue { upload, data_key, chunks: Vec::new(), bytes: 0 });
            Ok(store(tx, secret, None))
        }
        SecretVerb::Append { upload, index, chunk } => append(tx, name, (*upload, *index), chunk),
        SecretVerb::Commit { upload } => {
            let mut secret = controlled(tx, name)?;
            if secret.value.as_ref().is_some_and(|value| value.upload == *upload) {
                return Ok(Reply::Unchanged);
            }
            secret.value = Some(take_staged(&mut secret, *upload)?);
            secret.version += 1;
            Ok(store(tx, secret, Some(EventKind::Set)))
        }
        SecretVerb::Abort { upload } => {
            let mut secret = controlled(tx, name)?;
            Ok(take_staged(&mut secret, *upload).map_or(Reply::Unchanged, |_staged| store(tx, secret, None)))
        }
        SecretVerb::Rewrap { upload, data_key } => rewrap(tx, name, *upload, data_key),
        SecretVerb::Delete => {
            let secret = controlled(tx, name)?;
            check_unused(tx, name)?;
            check_no_vm_needs(tx, name)?;
            remove(tx, &secret);
            Ok(Reply::Done)
        }
    }
}

fn set_hosts(tx: &mut Transaction<'_>, name: &str, hosts: &[HostPattern]) -> Result<Reply, Refusal> {
    let mut secret = controlled(tx, name)?;
    // An admin could otherwise have it sent to a server of their own.
    if secret.owner != tx.user() {
        return Err(Refusal::denied(format!("no permission: only the owner of secret '{name}' may set its hosts")));
    }
    if hosts.is_empty() {
        return Err(Refusal::invalid(
            "invalid hosts=: without any, its guests would get the value; create another secret for that",
        ));
    }
    if hosts.len() > HOSTS_MAX || hosts.iter().any(|host| host.port == Some(HTTP_PORT)) {
        return Err(Refusal::invalid(format!("invalid hosts=: give up to {HOSTS_MAX} hosts that use HTTPS")));
    }
    if secret.hosts == hosts {
        return Ok(Reply::Unchanged);
    }
    if secret.hosts.is_empty() {
        // Those guests may have the value already, and depend on that.
        check_no_vm_needs(tx, name)?;
    }
    secret.hosts = hosts.to_vec();
    Ok(store(tx, secret, Some(EventKind::Set)))
}

fn set_url_place(
    tx: &mut Transaction<'_>,
    name: &str,
    hosts: Option<&[HostPattern]>,
    place: Option<&UrlPlace>,
) -> Result<Reply, Refusal> {
    let reply = match hosts {
        Some(hosts) => set_hosts(tx, name, hosts)?,
        None => Reply::Unchanged,
    };
    let mut secret = controlled(tx, name)?;
    // An admin could otherwise name a parameter that the host repeats.
    if secret.owner != tx.user() {
        return Err(Refusal::denied(format!(
            "no permission: only the owner of secret '{name}' may set its query= or path="
        )));
    }
    if secret.url_place.as_ref() == place {
        return Ok(reply);
    }
    if secret.hosts.is_empty() {
        return Err(Refusal::invalid("invalid secret: query= and path= apply only to its hosts; add hosts=NAME,..."));
    }
    secret.url_place = place.cloned();
    Ok(store(tx, secret, Some(EventKind::Set)))
}

/// Deletes the secrets of a deleted user, which a new user of that name would otherwise inherit.
pub(crate) fn delete_secrets_of(tx: &mut Transaction<'_>, owner: &str) -> Result<(), Refusal> {
    let owned: Vec<Arc<Secret>> = tx.state.secrets.iter().filter(|secret| secret.owner == owner).cloned().collect();
    for secret in owned {
        check_unused(tx, &secret.name)?;
        remove(tx, &secret);
    }
    Ok(())
}

/// Without its key, a storage would block every start and failover.
fn check_unused(tx: &Transaction<'_>, name: &str) -> Result<(), Refusal> {
    if tx.state.settings().acme_eab.as_ref().is_some_and(|binding| binding.secret == name) {
        return Err(Refusal::busy(format!(
            "secret '{name}' is busy: the cluster's acme-eab= uses it; change that first"
        )));
    }
    let storage = tx.state.storages.iter().find(|storage| storage.spec.secret == name);
    let plan = tx.state.plans.iter().find(|plan| plan.spec.password == name || plan.spec.credentials == name);
    let user = storage
        .map(|storage| Subject::Storage(storage.name.clone()))
        .or(plan.map(|plan| Subject::Plan(plan.name.clone())));
    user.map_or(Ok(()), |user| {
        Err(Refusal::busy(format!("secret '{name}' is busy: {user} uses it; set another there")))
    })
}

/// It would fail at its next start, which may be a failover.
fn check_no_vm_needs(tx: &Transaction<'_>, name: &str) -> Result<(), Refusal> {
    for vm in tx.state.vms.iter().filter(|vm| vm.power.actual != ActualState::Deleting) {
        if vm.spec.service.secrets.iter().any(|secret| secret.name == name)
            && tx.state.secret_for(&vm.owner, name).is_ok()
        {
            return Err(Refusal::busy(message!(
                "secret '{name}' is busy: vm ",
                vm.id,
                " uses it; change its secret= first"
            )));
        }
    }
    Ok(())
}

fn remove(tx: &mut Transaction<'_>, secret: &Secret) {
    tx.state.secrets.all.remove(&secret.id);
    tx.state.secrets.names.remove(&secret.name);
    emit(tx, secret, EventKind::Removed);
}

fn emit(tx: &mut Transaction<'_>, secret: &Secret, event: EventKind) {
    tx.cx.owned_event(Subject::Secret(secret.name.as_str().into()), event, Some(secret.owner.as_str().into()), None);
}

/// A copy of the secret, if the user may change it.
fn controlled(tx: &Transaction<'_>, name: &str) -> Result<Secret, Refusal> {
    let secret = tx.state.secrets.existing(name)?;
    tx.check_permission(AccessTarget::Secret(secret.id), Permission::Control, format_args!("secret '{name}'"))?;
    Ok(Secret::clone(secret))
}

fn store(tx: &mut Transaction<'_>, mut secret: Secret, event: Option<EventKind>) -> Reply {
    let has_authority =
        secret.authority_key.as_ref().is_some_and(|id| !tx.state.secrets.is_key_lost(&tx.state.nodes, id));
    if !secret.hosts.is_empty() && !has_authority {
        secret.authority_key =
            secret.staged.as_ref().or(secret.value.as_ref()).map(|value| value.data_key.key_id.clone());
    }
    match event {
        Some(event) => emit(tx, &secret, event),
        None => tx.cx.touch(ObjectKind::Secret),
    }
    let secret = Secret { changed: tx.cx.now, changed_seq: tx.cx.seq, ..secret };
    tx.state.secrets.all.insert(secret.id, Arc::new(secret));
    Reply::Done
}

fn create(tx: &mut Transaction<'_>, name: &str) -> Result<Reply, Refusal> {
    tx.check_permission(AccessTarget::Cluster, Permission::Create, "secrets/new")?;
    name::check(name)?;
    let (owner, secrets) = (tx.user(), &mut tx.state.secrets);
    if secrets.names.contains_key(name) {
        return Err(Refusal::exists(format!(
            "secret '{name}' exists already; write secrets/{name}/value to change it"
        )));
    }
    let owned = secrets.all.values().filter(|secret| secret.owner == owner).count();
    if secrets.all.len() >= SECRETS_MAX || owned >= OWNER_SECRETS_MAX {
        return Err(Refusal::no_space(format!(
            "no capacity: the limits are {OWNER_SECRETS_MAX} secrets per user and {SECRETS_MAX} in all; delete some"
        )));
    }
    secrets.last_id += 1;
    let id = SecretId(secrets.last_id);
    secrets.names.insert(name.to_owned(), id);
    let (name, owner, changed, changed_seq) = (name.to_owned(), owner.to_owned(), tx.cx.now, tx.cx.seq);
    let secret = Secret {
        id,
        name,
        owner,
        version: 0,
        value: None,
        staged: None,
        changed,
        changed_seq,
        hosts: Vec::new(),
        authority_key: None,
        url_place: None,
    };
    store(tx, secret, Some(EventKind::Created));
    Ok(Reply::Created(id.0))
}

fn superseded(name: &str) -> Refusal {
    Refusal::stale(format!("the value of secret '{name}' was not saved: another writer has started a new one"))
}

fn take_staged(secret: &mut Secret, upload: u64) -> Result<SealedValue, Refusal> {
    secret.staged.take_if(|staged| staged.upload == upload).ok_or_else(|| superseded(&secret.name))
}

fn append(
    tx: &mut Transaction<'_>,
    name: &str,
    (upload, index): (u64, usize),
    chunk: &Bytes,
) -> Result<Reply, Refusal> {
    let mut secret = controlled(tx, name)?;
    let mut staged = take_staged(&mut secret, upload)?;
    if index != staged.chunks.len() || index >= CHUNKS_MAX {
        return Err(Refusal::invalid(format!(
            "invalid write to secret '{name}': a value takes at most {CHUNKS_MAX} writes, in order; use larger ones"
        )));
    }
    staged.chunks.push(chunk.clone());
    staged.bytes += chunk.len();
    if staged.bytes > VALUE_BYTES_MAX + staged.chunks.len() * CHUNK_OVERHEAD_BYTES {
        return Err(value_too_long(name));
    }
    // The secret's own old value does not count, so that it can be replaced at the limit.
    let others = || tx.state.secrets.all.values().filter(|other| other.id != secret.id);
    let all: usize = others().map(|other| other.stored_bytes()).sum();
    let owned: usize = others().filter(|other| other.owner == secret.owner).map(|other| other.stored_bytes()).sum();
    if all + staged.bytes > STORED_BYTES_MAX || owned + staged.bytes > OWNER_BYTES_MAX {
        let [per_user, in_all] = [OWNER_BYTES_MAX, STORED_BYTES_MAX].map(|bytes| size::print(bytes as u64));
        return Err(Refusal::no_space(format!(
            "no capacity: secrets may take {per_user} per user and {in_all} in all; delete some"
        )));
    }
    secret.staged = Some(staged);
    Ok(store(tx, secret, None))
}

/// Has no effect if the value or the current key has changed since the agent read them.
fn rewrap(tx: &mut Transaction<'_>, name: &str, upload: u64, data_key: &WrappedKey) -> Result<Reply, Refusal> {
    tx.require_agent()?;
    let is_current = tx.state.secrets.keys.current() == Some(data_key.key_id.as_str());
    let Some(mut secret) = tx.state.secrets.named(name).map(|secret| Secret::clone(secret)) else {
        return Ok(Reply::Unchanged);
    };
    let Some(value) = secret.value.as_mut().filter(|value| is_current && value.upload == upload) else {
        return Ok(Reply::Unchanged);
    };
    tx.state.secrets.check_key_replicated(&tx.state.nodes, &data_key.key_id)?;
    value.data_key = data_key.clone();
    Ok(store(tx, secret, Some(EventKind::KeyChanged)))
}
