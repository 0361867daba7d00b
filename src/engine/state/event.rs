//! What happened: events, compact as they are kept, and as the line that `events` shows.

use super::{CloudInitStatus, JobId, NodeId, ObjectKind, VmId};
use crate::util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

/// The longest sentence that an event carries, in bytes; the object's `error` has more of it.
pub const EVENT_MESSAGE_BYTES_MAX: usize = 240;

/// Something that happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The entry that made it so.
    pub seq: u64,
    /// When, by the cluster's time.
    pub at: HybridTime,
    /// To what.
    pub subject: Subject,
    /// What.
    #[serde(rename = "what")]
    pub kind: EventKind,
}

/// What an event is about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    /// The cluster itself.
    Cluster,
    /// A VM.
    Vm(VmId),
    /// A node, by number and name.
    Node(NodeId, Arc<str>),
    /// An image, by name.
    Image(Arc<str>),
    /// A pool, by name.
    Pool(Arc<str>),
    /// A user, by name.
    User(Arc<str>),
    /// A job.
    Job(JobId),
    /// The rules by which jobs are routed.
    Routes,
    /// A queue of jobs, by name.
    Queue(Arc<str>),
    /// What jobs are run with, by name.
    Adapter(Arc<str>),
}

/// What happened to it. The order of variants is part of the format: add at the end only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    /// It was made.
    Created,
    /// Attributes changed.
    Set,
    /// Its agent has begun to start it.
    Starting {
        /// Which start.
        generation: u64,
    },
    /// It runs.
    Running {
        /// Which start.
        generation: u64,
    },
    /// The guest has answered.
    GuestReady {
        /// Which start.
        generation: u64,
    },
    /// Its CPUs are to be stopped, or to run again.
    Pausing,
    /// See [`EventKind::Pausing`].
    Resuming,
    /// Its CPUs are stopped.
    Paused,
    /// Its CPUs run again.
    Resumed,
    /// Its agent has begun to end it.
    Stopping,
    /// It was ended, or powered itself off.
    Stopped,
    /// It could not be started, or crashed.
    Failed(Arc<str>),
    /// Something is wrong, but its state is as it was. Empty: it is over.
    Trouble(Arc<str>),
    /// Its agent has begun to clear up what is left of it.
    Deleting,
    /// It is no more.
    Removed,
    /// A node's process has started, or ended cleanly.
    Up,
    /// See [`EventKind::Up`].
    Down,
    /// It is to be started again when its agent has ended it.
    StartingAgain,
    /// A node begins with a fresh store.
    NewStore,
    /// A node has not renewed its lease in time.
    Lost,
    /// A node that was lost is there again.
    Back,
    /// A VM is to run, and no node has room for it: why.
    Waiting(Arc<str>),
    /// A VM ends where it is, to begin on this node.
    Moving(Arc<str>),
    /// A VM that does not run is on no node any more.
    #[serde(rename = "TakenOff")]
    Unassigned,
    /// A node takes no more VMs.
    Cordoned,
    /// And is to be empty.
    Draining,
    /// A node has become empty.
    Drained,
    /// A node takes VMs again.
    Undrained,
    /// A node is to be empty, and then no member any more.
    Leaving,
    /// A job waits for its turn and a node.
    Ready,
    /// A job has ended with code 0.
    Succeeded,
    /// A job was ended by somebody, or because of one that it waited for.
    Cancelled,
    /// A job took too long.
    TimedOut,
    /// A job has failed as often as it may.
    Dead(Arc<str>),
    /// The guest has reset itself, and boots anew.
    GuestReset {
        /// Which start.
        generation: u64,
    },
    /// A VM's node has its disk, which was on another one.
    DiskMoved,
    /// Every node supports these rules, and they are now in force.
    RulesRaised(u8),
    /// The guest reported how far cloud-init got.
    CloudInit(CloudInitStatus),
    /// The root disk of a running VM has grown.
    DiskGrown,
    /// A write to a VM's disk has started or ended.
    DiskWrite(super::DiskWriteStatus),
}

impl EventKind {
    pub(super) fn failed(message: &str) -> EventKind {
        EventKind::Failed(truncate_message(message, EVENT_MESSAGE_BYTES_MAX))
    }

    pub(super) fn trouble(message: &str) -> EventKind {
        EventKind::Trouble(truncate_message(message, EVENT_MESSAGE_BYTES_MAX))
    }

    pub(super) fn waiting(message: &str) -> EventKind {
        EventKind::Waiting(truncate_message(message, EVENT_MESSAGE_BYTES_MAX))
    }

    pub(super) fn dead(message: &str) -> EventKind {
        EventKind::Dead(truncate_message(message, EVENT_MESSAGE_BYTES_MAX))
    }

    /// The same without the sentence for people, if it has one; names stay.
    pub fn without_message(&self) -> Cow<'_, EventKind> {
        match self {
            EventKind::Failed(_) => Cow::Owned(EventKind::Failed(Arc::default())),
            EventKind::Trouble(_) => Cow::Owned(EventKind::Trouble(Arc::default())),
            EventKind::Waiting(_) => Cow::Owned(EventKind::Waiting(Arc::default())),
            EventKind::Dead(_) => Cow::Owned(EventKind::Dead(Arc::default())),
            // Each by its name: of a new one it is to be said which it is.
            EventKind::Created
            | EventKind::Set
            | EventKind::Starting { .. }
            | EventKind::Running { .. }
            | EventKind::GuestReady { .. }
            | EventKind::GuestReset { .. }
            | EventKind::Pausing
            | EventKind::Resuming
            | EventKind::Paused
            | EventKind::Resumed
            | EventKind::Stopping
            | EventKind::Stopped
            | EventKind::Deleting
            | EventKind::Removed
            | EventKind::Up
            | EventKind::Down
            | EventKind::StartingAgain
            | EventKind::NewStore
            | EventKind::Lost
            | EventKind::Back
            | EventKind::Moving(_)
            | EventKind::Unassigned
            | EventKind::DiskMoved
            | EventKind::DiskGrown
            | EventKind::DiskWrite(_)
            | EventKind::RulesRaised(_)
            | EventKind::CloudInit(_)
            | EventKind::Cordoned
            | EventKind::Draining
            | EventKind::Drained
            | EventKind::Undrained
            | EventKind::Leaving
            | EventKind::Ready
            | EventKind::Succeeded
            | EventKind::Cancelled
            | EventKind::TimedOut => Cow::Borrowed(self),
        }
    }
}

/// At most so many bytes of a sentence, cut between letters, as one line.
pub(super) fn truncate_message(message: &str, bytes_max: usize) -> Arc<str> {
    let end = message.floor_char_boundary(bytes_max);
    message.get(..end).unwrap_or(message).replace(['\n', '\r'], " ").into()
}

impl Subject {
    /// The kind of object, if it is one of many.
    pub fn kind(&self) -> Option<ObjectKind> {
        match self {
            Subject::Cluster | Subject::Routes => None,
            Subject::Vm(_) => Some(ObjectKind::Vm),
            Subject::Node(..) => Some(ObjectKind::Node),
            Subject::Image(_) => Some(ObjectKind::Image),
            Subject::Pool(_) => Some(ObjectKind::Pool),
            Subject::User(_) => Some(ObjectKind::User),
            Subject::Job(_) => Some(ObjectKind::Job),
            Subject::Queue(_) => Some(ObjectKind::Queue),
            Subject::Adapter(_) => Some(ObjectKind::Adapter),
        }
    }
}

/// Its path in the tree.
impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Cluster => f.write_str("cluster"),
            Subject::Vm(id) => write!(f, "vms/{id}"),
            Subject::Node(_, name) => write!(f, "nodes/{name}"),
            Subject::Image(name) => write!(f, "images/{name}"),
            Subject::Pool(name) => write!(f, "ipam/{name}"),
            Subject::User(name) => write!(f, "users/{name}"),
            Subject::Job(id) => write!(f, "jobs/{id}"),
            Subject::Routes => f.write_str("jobs/routes"),
            Subject::Queue(name) => write!(f, "jobs/queues/{name}"),
            Subject::Adapter(name) => write!(f, "adapters/{name}"),
        }
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EventKind::Created => f.write_str("created"),
            EventKind::Set => f.write_str("set"),
            EventKind::Starting { generation } => write!(f, "starting generation {generation}"),
            EventKind::Running { generation } => write!(f, "running generation {generation}"),
            EventKind::GuestReady { generation } => write!(f, "guest ready generation {generation}"),
            EventKind::GuestReset { generation } => write!(f, "guest reset generation {generation}"),
            EventKind::Pausing => f.write_str("pausing"),
            EventKind::Resuming => f.write_str("resuming"),
            EventKind::Paused => f.write_str("paused"),
            EventKind::DiskGrown => f.write_str("disk grown"),
            EventKind::DiskWrite(status) => write!(f, "disk write {status}"),
            EventKind::Resumed => f.write_str("resumed"),
            EventKind::Stopping => f.write_str("stopping"),
            EventKind::Stopped => f.write_str("stopped"),
            EventKind::Failed(message) => write!(f, "failed {message}"),
            EventKind::Trouble(message) if message.is_empty() => f.write_str("trouble is over"),
            EventKind::Trouble(message) => write!(f, "trouble {message}"),
            EventKind::Deleting => f.write_str("deleting"),
            EventKind::Removed => f.write_str("removed"),
            EventKind::Up => f.write_str("up"),
            EventKind::Down => f.write_str("down"),
            EventKind::StartingAgain => f.write_str("starting again"),
            EventKind::NewStore => f.write_str("new store"),
            EventKind::Lost => f.write_str("lost"),
            EventKind::Back => f.write_str("back"),
            EventKind::Waiting(reason) => write!(f, "waiting {reason}"),
            EventKind::Moving(node) => write!(f, "moving to {node}"),
            EventKind::Unassigned => f.write_str("taken off its node"),
            EventKind::DiskMoved => f.write_str("disk moved"),
            EventKind::RulesRaised(rules) => write!(f, "rules {rules}"),
            EventKind::CloudInit(status) => write!(f, "cloud-init {status}"),
            EventKind::Cordoned => f.write_str("cordoned"),
            EventKind::Draining => f.write_str("draining"),
            EventKind::Drained => f.write_str("drained"),
            EventKind::Undrained => f.write_str("undrained"),
            EventKind::Leaving => f.write_str("leaving"),
            EventKind::Ready => f.write_str("ready"),
            EventKind::Succeeded => f.write_str("succeeded"),
            EventKind::Cancelled => f.write_str("cancelled"),
            EventKind::TimedOut => f.write_str("timed out"),
            EventKind::Dead(message) => write!(f, "dead {message}"),
        }
    }
}

/// `SEQ TIME SUBJECT WHAT`, without a newline.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} {}", self.seq, crate::text::time::rfc3339(self.at.millis()), self.subject, self.kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_one_line() {
        let format_event = |subject: Subject, kind: EventKind| {
            Event { seq: 7, at: HybridTime::from_millis(1_767_225_600_000), subject, kind }.to_string()
        };
        let vm = || Subject::Vm(VmId(42));
        for (kind, line) in [
            (EventKind::Created, "created"),
            (EventKind::Starting { generation: 3 }, "starting generation 3"),
            (EventKind::Running { generation: 3 }, "running generation 3"),
            (EventKind::GuestReady { generation: 3 }, "guest ready generation 3"),
            (EventKind::StartingAgain, "starting again"),
            (EventKind::failed("it broke\nbadly\r\n"), "failed it broke badly  "),
            (EventKind::trouble("the disk is slow"), "trouble the disk is slow"),
        ] {
            assert_eq!(format_event(vm(), kind), format!("7 2026-01-01T00:00:00.000Z vms/42 {line}"));
        }
        assert!(format_event(Subject::Node(NodeId(1), "alpha".into()), EventKind::Up).ends_with(" nodes/alpha up"));
        assert!(format_event(Subject::Pool("lab".into()), EventKind::Removed).ends_with(" ipam/lab removed"));
        assert!(format_event(Subject::Cluster, EventKind::Created).ends_with(" cluster created"));
    }

    #[test]
    fn messages_are_truncated_at_character_boundaries() {
        assert_eq!(&*truncate_message("aäb", 2), "a");
        assert_eq!(&*truncate_message("aäb", 3), "aä");
        assert_eq!(&*truncate_message("aäb", 9), "aäb");
    }
}
