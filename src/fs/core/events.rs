//! Event streams: the `events` files of the cluster, of each kind and of each object, and the audit trail `/log`.

use super::evicted;
use super::log_index::{self, Trail};
use super::streams::{StreamChunk, StreamHandle, StreamPosition};
use super::table::RequestContext;
use crate::access::privacy::{Clearance, Reader};
use blixard_engine::{AuditLines, Engine, Events};
use blixard_engine_state::{AccessTarget, Event, EventKind, HookId, JobId, NodeId, State, Subject, VmId};
use blixard_fs_tree::{Caller, Handle, OpenMode};
use blixard_text::{Refusal, escaped, time::rfc3339};
use futures::future::BoxFuture;
use std::borrow::Borrow;
use std::sync::Arc;

/// Events rendered per batch.
const BATCH_MAX: usize = 256;
/// A chunk of `/log` exceeds this by at most one line. Each open file may buffer one chunk.
const CHUNK_BYTES: usize = 16 << 10;
/// Audit lines fetched per chunk: about as many as fit.
const CHUNK_LINES: usize = 64;

/// Which events a stream shows.
#[derive(Clone, Copy)]
enum EventFilter {
    All,
    Vms,
    Vm(VmId),
    Node(NodeId),
    Jobs,
    Job(JobId),
    /// All secrets and the cluster key.
    Secrets,
    Hooks,
    Hook(HookId),
    Volumes,
}

impl EventFilter {
    fn matches(self, event: &Event) -> bool {
        match (self, &event.subject) {
            (EventFilter::All, _) | (EventFilter::Vms, Subject::Vm(_)) | (EventFilter::Jobs, Subject::Job(_)) => true,
            (EventFilter::Vm(id), Subject::Vm(vm)) => id == *vm,
            (EventFilter::Node(id), Subject::Node(node, _)) => id == *node,
            (EventFilter::Job(id), Subject::Job(job)) => id == *job,
            (EventFilter::Volumes, Subject::Volume(_)) => true,
            (EventFilter::Hooks, Subject::Hook(_)) => true,
            (EventFilter::Hook(id), Subject::Hook(hook)) => id == *hook,
            (EventFilter::Secrets, Subject::Secret(_)) => true,
            (EventFilter::Secrets, _) => event.kind == EventKind::KeyChanged,
            _ => false,
        }
    }

    /// Whether the event ends the stream: a removed object has no further events.
    fn ends_with(self, event: &Event) -> bool {
        matches!(self, EventFilter::Vm(_) | EventFilter::Job(_) | EventFilter::Hook(_))
            && self.matches(event)
            && event.kind == EventKind::Removed
    }
}

/// The reader of an event stream.
struct Subscriber {
    caller: Caller,
    /// The owner of the one job that the stream is about. The job may be gone before its last events are read.
    job_owner: Option<String>,
}

impl Subscriber {
    /// Renders events as lines. Anonymous readers get no messages, and a job's are for its owner and admins.
    fn render<E: Borrow<Event>>(&self, state: &State, events: impl Iterator<Item = E>) -> String {
        let reader = Reader::of(state, &self.caller);
        let line = |event: E| {
            let event: &Event = event.borrow();
            let is_whole = match event.subject {
                Subject::Job(id) => {
                    let owner = self.job_owner.as_deref().or_else(|| state.owner_of(AccessTarget::Job(id)));
                    reader.clearance(owner) >= Clearance::Owner
                }
                _ => !reader.is_anonymous(),
            };
            let line = if is_whole {
                event.seen_by(state, &self.caller.user).to_string()
            } else {
                line_without_message(event)
            };
            format!("{}\n", escaped(&line))
        };
        let is_visible = |event: &E| state.is_visible_to(&self.caller.user, (&event.borrow().subject).into());
        events.filter(is_visible).map(line).collect()
    }
}

fn line_without_message(event: &Event) -> String {
    use EventKind::{DiskFound, Migrated, Migrating, Moving, Tofu};
    let has_details = matches!(event.kind, Moving(_) | Migrating(_) | Migrated(_) | DiskFound(_) | Tofu(_));
    if *event.kind.without_message() == event.kind && !has_details {
        return event.to_string();
    }
    let description = event.kind.to_string();
    let word = description.split(' ').next().unwrap_or_default();
    format!("{} {} {} {word}", event.seq, rfc3339(event.at.millis()), event.subject)
}

/// `/events`.
pub(crate) fn open_all(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(events(request, mode, EventFilter::All, std::iter::empty::<Event>()))
}

/// `/vms/events`.
pub(crate) fn open_all_vms(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(events(request, mode, EventFilter::Vms, std::iter::empty::<Event>()))
}

/// `/vms/ID/events`: the VM's history, then live events until it is removed.
pub(crate) fn open_vm(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let id = VmId(request.object);
    let history = request.state.vms.get(id).into_iter().flat_map(|vm| vm.events());
    Ok(events(request, mode, EventFilter::Vm(id), history))
}

/// `/jobs/events`.
pub(crate) fn open_all_jobs(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(events(request, mode, EventFilter::Jobs, std::iter::empty::<Event>()))
}

/// `/jobs/ID/events`: the job's history, then live events until it is removed.
pub(crate) fn open_job(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    evicted::open_with_job(request, mode, |request, mode| {
        let id = JobId(request.object);
        let history = request.state.jobs.get(id).into_iter().flat_map(|job| job.events());
        // A job that had to be loaded may be newer than the open, and the stream delivers those events.
        Ok(events(request, mode, EventFilter::Job(id), history.filter(|event| event.seq <= request.state.seq())))
    })
}

/// `/secrets/events`.
pub(crate) fn open_all_secrets(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(events(request, mode, EventFilter::Secrets, std::iter::empty::<Event>()))
}

/// `/hooks/events`.
pub(crate) fn open_all_hooks(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(events(request, mode, EventFilter::Hooks, std::iter::empty::<Event>()))
}

/// `/volumes/events`.
pub(crate) fn open_all_volumes(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(events(request, mode, EventFilter::Volumes, std::iter::empty::<Event>()))
}

/// `/hooks/ID/events`: live events until the hook is removed.
pub(crate) fn open_hook(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(events(request, mode, EventFilter::Hook(HookId(request.object)), std::iter::empty::<Event>()))
}

/// `/nodes/NAME/events`: the node's history, then live events.
pub(crate) fn open_node(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let id = NodeId(request.object);
    let history = request.state.nodes.get(id).into_iter().flat_map(|node| node.events());
    Ok(events(request, mode, EventFilter::Node(id), history))
}

/// A stream of the history, and then of live events.
fn events(
    request: &RequestContext<'_>,
    mode: OpenMode,
    filter: EventFilter,
    history: impl Iterator<Item = impl Borrow<Event>>,
) -> Arc<dyn Handle> {
    let job_owner = match filter {
        EventFilter::Job(id) => request.state.owner_of(AccessTarget::Job(id)).map(str::to_owned),
        _ => None,
    };
    let subscriber = Subscriber { caller: request.caller.clone(), job_owner };
    let history = subscriber.render(request.state, history);
    let engine = request.server.engine().clone();
    let source = Box::new(move |range: StreamPosition| -> BoxFuture<'static, _> {
        Box::pin(std::future::ready(Ok(events_after(&engine, range, filter, &subscriber))))
    });
    Arc::new(StreamHandle::new(request, mode, request.state.seq(), source).resumable().with_prefix(history))
}

fn events_after(engine: &Engine, range: StreamPosition, filter: EventFilter, subscriber: &Subscriber) -> StreamChunk {
    match engine.events_after(range.after, BATCH_MAX) {
        Events::Lost { oldest } => {
            let (from, lost) = (oldest + 1, range.after + 1);
            let text = format!(
                "# lost: the events from {lost} to {oldest} are no longer on this node; resume with from={from}, or \
                 see /log\n"
            );
            StreamChunk { text: text.into(), upto: range.after, part: 0, end: true }
        }
        Events::Some(events) => {
            let upto = events.last().map_or(range.after, |last| last.seq);
            let text = subscriber.render(&engine.state(), events.iter().filter(|e| filter.matches(e)));
            StreamChunk { text: text.into(), upto, part: 0, end: events.iter().any(|e| filter.ends_with(e)) }
        }
    }
}

/// `/log`: the audit trail, up to the newest entry at the time of the open or of the last `from=` write.
pub(crate) fn open_log(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let trail = Trail::of(request);
    let source = Box::new(move |range: StreamPosition| -> BoxFuture<'static, _> {
        let trail = trail.clone();
        Box::pin(async move { lines_after(&trail, range).await })
    });
    log_index::with_offsets(request, StreamHandle::new(request, mode, 0, source).resumable())
}

async fn lines_after(trail: &Trail, range: StreamPosition) -> Result<StreamChunk, Refusal> {
    let found = trail.after(range.after, CHUNK_LINES).await?;
    let (mut text, mut upto) = (String::new(), range.after);
    if range.after + 1 < found.first_seq {
        text.push_str(&log_index::heading(found.first_seq));
    }
    for line in &found.lines {
        // The next chunk continues from here.
        if text.len() > CHUNK_BYTES {
            break;
        }
        upto = AuditLines::last_seq_of(line).unwrap_or(upto);
        if upto <= range.newest {
            text.push_str(line);
            text.push('\n');
        }
    }
    Ok(StreamChunk { text: text.into(), upto, part: 0, end: upto <= range.after || upto >= range.newest })
}
