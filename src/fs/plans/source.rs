//! `backups/NAME/source`: the file through which a recovery reads a plan's directory on another node.

use super::render;
use crate::core::answer::{Answer, Reading};
use crate::core::handles::OpenContext;
use crate::core::server::{Extension, Server};
use crate::core::table::RequestContext;
use crate::core::verbs::Attributes;
use blixard_engine::local::plan_query::{BackupsByVm, Query};
use blixard_engine_state::VmIdentity;
use blixard_fs_tree::{AUTH_BY_NODE, Completion, Handle, OpenMode};
use blixard_text::{Attr, Code, Refusal, attrs, comma_list};
use bytes::Bytes;
use futures::StreamExt;
use std::sync::{Arc, OnceLock};
use tokio::sync::Mutex;

const USAGE: &str = "\
# Open this for reading and writing, write one line, and read the answer. A read fails if the data is incomplete.
# vms=IDENTITY,...        the backups of these VMs, in JSON
# backup=NAME file=FILE   disk or volume/IDENTITY as a qcow2 file, efivars, or tpm
# why                     the reason why the last read has failed
";

/// A listing has about 200 bytes for each backup.
const LISTING_BYTES_MAX: usize = 64 << 20;

type Ask = dyn Fn(&str, Query) -> Answer + Send + Sync;

/// The directories of all plans, on whichever node.
#[derive(Clone)]
pub struct PlanDirectories(Arc<Ask>);

/// Empty in a tree without a daemon.
#[derive(Default)]
pub(crate) struct Connection(OnceLock<PlanDirectories>);

impl Extension for Connection {}

impl PlanDirectories {
    /// `ask` takes the name of a plan, and must give each part of its answer a deadline.
    pub fn new(ask: impl Fn(&str, Query) -> Answer + Send + Sync + 'static) -> PlanDirectories {
        PlanDirectories(Arc::new(ask))
    }

    /// Lets the tree's files use these. Only the first call has an effect.
    pub fn connect(self, server: &Server) -> Result<(), Refusal> {
        server.extension::<Connection>()?.0.get_or_init(|| self);
        Ok(())
    }

    pub(crate) fn of(server: &Server) -> Result<PlanDirectories, Refusal> {
        let connected = server.extension::<Connection>()?.0.get().cloned();
        connected.ok_or_else(|| Refusal::again("this node is still starting; try again"))
    }

    /// [`Code::Fault`] means that the directory or the backup is unusable; after any other error, a later attempt may
    /// succeed.
    pub fn ask(&self, plan: &str, query: Query) -> Answer {
        (self.0)(plan, query)
    }

    pub async fn backups(&self, plan: &str, vms: Vec<VmIdentity>) -> Result<BackupsByVm, Refusal> {
        let mut answer = self.ask(plan, Query::Backups(vms));
        let mut json = Vec::new();
        while let Some(piece) = answer.next().await {
            json.extend_from_slice(&piece?);
            if json.len() > LISTING_BYTES_MAX {
                return Err(Refusal::fault("its list of backups is too long; prune its directory"));
            }
        }
        let mut all: BackupsByVm = serde_json::from_slice(&json)
            .map_err(|error| Refusal::fault(format!("its list of backups cannot be parsed: {error}")))?;
        for backup in all.values_mut().flat_map(|found| &mut found.backups) {
            plan.clone_into(&mut backup.plan);
        }
        Ok(all)
    }
}

struct SourceHandle {
    open: OpenContext,
    can_read: bool,
    reading: Arc<Mutex<Reading>>,
}

pub(super) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let reading = Arc::new(Mutex::new(Reading::of_text(USAGE)));
    Ok(Arc::new(SourceHandle { open: OpenContext::of(request), can_read: mode.read, reading }))
}

fn parse_query(words: &[Attr]) -> Result<Query, Refusal> {
    let attributes = Attributes::new(words, &["vms", "backup", "file"], "a query")?;
    let vms = attributes.parsed("vms", |list| comma_list::parse(list, str::parse))?;
    match (vms, attributes.text("backup"), attributes.parsed("file", str::parse)?) {
        (Some(vms), None, None) => Ok(Query::Backups(vms)),
        (None, Some(backup), Some(file)) => Ok(Query::File { backup: backup.to_owned(), file }),
        _ => Err(Refusal::invalid("invalid query: give either vms=, or backup= and file=")),
    }
}

impl SourceHandle {
    fn accept(&self, data: &[u8]) -> Result<(), Refusal> {
        if !self.can_read {
            return Err(Refusal::invalid("invalid write: open it for reading too"));
        }
        let text = blixard_text::decode(data)?;
        let line = text.trim();
        let mut reading = self.reading.try_lock().map_err(|_| Refusal::busy("busy: a read is under way"))?;
        if line == "why" {
            let reason = reading.failure.take().map(|failure| failure.message + "\n").unwrap_or_default();
            *reading = Reading::of_text(reason);
            return Ok(());
        }
        let query = parse_query(&attrs::parse_line(line)?)?;
        let server = &self.open.server;
        let state = server.state();
        let plan = render::plan(&self.open.request(&state))?;
        let is_here = state.nodes.named(&plan.spec.node).is_some_and(|node| node.id == server.node());
        if !is_here && self.open.caller.authenticated_by == AUTH_BY_NODE {
            // Two nodes that disagree about the plan's node would ask each other forever.
            return Err(Refusal::new(Code::HostDown, format!("the plan has moved to node '{}'", plan.spec.node)));
        }
        *reading = Reading::of(PlanDirectories::of(server)?.ask(&plan.name, query));
        Ok(())
    }
}

impl Handle for SourceHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let open = self.open.clone();
        let reading = self.reading.clone();
        Completion::Later(Box::pin(async move {
            let read = reading.lock().await.read(count).await;
            open.record_error(read)
        }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        Completion::Now(self.open.record_error(self.accept(&data).map(|()| data.len())))
    }

    fn is_confidential(&self) -> bool {
        true
    }
}
