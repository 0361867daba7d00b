//! A file whose open descriptor holds an operation while the client moves its data.
//!
//! The first write starts the operation, a read describes it, and `finish` ends it. This node renews it meanwhile, and
//! cancels it at the close, so a client that is killed leaves nothing behind.

use crate::core::handles::{OpenContext, submit};
use crate::core::table::RequestContext;
use crate::core::verbs::{ParsedLine, Verb, parse_verb, usage};
use blixard_engine_state::operation::CLIENT_TIMEOUT_MS;
use blixard_engine_state::storage::name_of;
use blixard_engine_state::vm::SavedContainer;
use blixard_engine_state::volume::named::SavedVolume;
use blixard_engine_state::{Command, NamedVolume, OperationId, OperationVerb, Principal, Reply, Snapshot, State, Work};
use blixard_fs_tree::{Completion, Handle, Lines, gone};
use blixard_text::{Refusal, attrs};
use blixard_util::task::TaskKind;
use bytes::Bytes;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, oneshot};

static RENEWAL: TaskKind = TaskKind::new("operation-renewal");

/// Several renewals in a row may fail, as during an election.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(CLIENT_TIMEOUT_MS / 6);

struct DrivenHandle(Arc<Mutex<Session>>);

struct Session {
    open: OpenContext,
    verbs: &'static [Verb],
    /// Dropping the sender ends the renewal.
    operation: Option<(OperationId, oneshot::Sender<()>)>,
    unread: Bytes,
}

/// `verbs` are the requests that start an operation.
pub(crate) fn open(request: &RequestContext<'_>, verbs: &'static [Verb]) -> Arc<dyn Handle> {
    let session = Session { open: OpenContext::of(request), verbs, operation: None, unread: usage(verbs) };
    Arc::new(DrivenHandle(Arc::new(Mutex::new(session))))
}

impl Session {
    async fn write(&mut self, data: &[u8]) -> Result<(), Refusal> {
        match self.operation {
            None => self.start(data).await,
            Some((id, _)) if data.trim_ascii() == b"finish" => self.finish(id).await,
            Some(_) => {
                self.open.record_error(Err(Refusal::invalid("invalid line: write finish, or close the file to cancel")))
            }
        }
    }

    async fn parse(&self, data: &[u8]) -> Result<Command, Refusal> {
        if let [line] = attrs::parse_lines(data)?.as_slice()
            && let ParsedLine::Command(command) =
                parse_verb(self.verbs, &self.open.request(&self.open.server.state()), &line.attrs)?
        {
            return Ok(command);
        }
        Err(Refusal::invalid("invalid text: write one line; read the file for its form"))
    }

    async fn start(&mut self, data: &[u8]) -> Result<(), Refusal> {
        let command = self.open.record_error(self.parse(data).await)?;
        let replies = submit(&self.open, vec![(1, command)]).await?;
        let Some(&Reply::Created(id)) = replies.first() else { return Err(Refusal::fault("no operation was started")) };
        let id = OperationId(id);
        let (close, closed) = oneshot::channel();
        RENEWAL.spawn(renew_until_closed(self.open.clone(), id, closed)).detach();
        self.operation = Some((id, close));
        self.unread = format!("{}\n", describe(&self.open.server.state(), id).ok_or_else(gone)?).into();
        Ok(())
    }

    async fn finish(&self, operation: OperationId) -> Result<(), Refusal> {
        let error = || self.open.server.state().operations.get(operation).and_then(|record| record.error.clone());
        if error().is_none() {
            submit(&self.open, vec![(1, Command::Operation { operation, verb: OperationVerb::Finish })]).await?;
        }
        let failed = |error| Err(Refusal::fault(format!("operation {operation} has failed: {error}")));
        self.open.record_error(error().map_or(Ok(()), failed))
    }
}

/// Where the client finds the data.
fn describe(state: &State, id: OperationId) -> Option<Value> {
    let vm = state.vms.get(state.operations.get(id)?.vm)?;
    let snapshot = match vm.operations.numbered(id).map(|operation| &operation.work) {
        Some(Work::Backup(snapshot)) => vm.volume.snapshot(*snapshot),
        _ => None,
    };
    let is_included = |volume: &&NamedVolume| {
        vm.operations.restore().map_or(!volume.settings.skips_backups, |restore| restore.volumes.contains(&volume.id))
    };
    let saved = |NamedVolume { id, name, settings, shared_storage, .. }: &NamedVolume| {
        let serial = vm.devices.plug_of(*id)?.name().to_owned();
        Some(SavedVolume {
            name: name.to_string(),
            serial,
            size: settings.bytes,
            iops: settings.iops,
            bandwidth: settings.bandwidth,
            storage: (shared_storage.as_ref() != vm.volume.shared_storage())
                .then(|| name_of(shared_storage.as_deref()).to_owned()),
        })
    };
    let volumes = Vec::from_iter(state.volumes.attached_to(vm).filter(is_included).filter_map(saved));
    let identities = Value::from_iter(state.volumes.attached_to(vm).map(|volume| (&*volume.name, volume.identity())));
    let keeps_disk = vm.operations.restore().is_some_and(|restore| restore.keeps_disk);
    // Names and ids can be used again, after a restore of the cluster too.
    let version = |snapshot: &Snapshot| format!("{}-{}-{}", vm.identity(), snapshot.id, snapshot.created.0);
    let base = snapshot.and_then(|snapshot| vm.volume.base_for(snapshot));
    let container = snapshot.and_then(|snapshot| SavedContainer::of(state, vm, snapshot));
    Some(json!({
        "operation": id.0, "vm": vm.id.0, "volumes": volumes, "keeps_disk": keeps_disk,
        "snapshot": snapshot.map(|snapshot| &snapshot.name), "version": snapshot.map(version),
        "base": base.map(|base| &base.name), "base_version": base.map(version), "identities": identities,
        "container": container,
    }))
}

/// If the cancel fails, the operation expires.
async fn renew_until_closed(open: OpenContext, operation: OperationId, mut closed: oneshot::Receiver<()>) {
    let mut verb = OperationVerb::Renew;
    while verb == OperationVerb::Renew {
        if tokio::time::timeout(RENEWAL_INTERVAL, &mut closed).await.is_ok() {
            verb = OperationVerb::Abandon;
        }
        if open.server.state().operations.get(operation).is_none_or(|record| record.ended.is_some()) {
            return;
        }
        let by = Principal::User(open.caller.user.clone());
        if let Err(refusal) = open.server.engine().submit(by, vec![Command::Operation { operation, verb }]).await {
            blixard_util::warn!(%operation, %verb, %refusal, "cannot update the operation of a client");
        }
    }
}

impl Handle for DrivenHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let session = self.0.clone();
        Completion::Later(Box::pin(async move {
            let unread = &mut session.lock().await.unread;
            Ok(unread.split_to(count.min(unread.len())))
        }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let session = self.0.clone();
        Completion::Later(Box::pin(async move { session.lock().await.write(&data).await.map(|()| data.len()) }))
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        let session = self.0.clone();
        Completion::Later(Box::pin(async move {
            let session = session.lock().await;
            match session.operation {
                None => session.parse(&line.text).await.map(drop),
                Some(_) => Ok(()),
            }
        }))
    }
}
