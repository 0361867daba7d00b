//! Applies the verbs of queues, and describes a queue's status.

use super::bulk::{QueueBulkOp, start_bulk_op};
use super::settings::QueueSettings;
use crate::transaction::Transaction;
use crate::{EventKind, QueueVerb, Queues, Reply, RouteQuery, Routes, Subject};
use blixard_text::Refusal;
use blixard_text::attrs::shown;

pub(crate) fn queue_verb(tx: &mut Transaction<'_>, queue_name: &str, verb: &QueueVerb) -> Result<Reply, Refusal> {
    let is_new = tx.state.queues.id_of(queue_name).is_none();
    let number = tx.state.queues.ensure(tx.cx, queue_name)?;
    let now_ms = tx.cx.now.millis();
    let queue = tx.state.queues.ready_mut();
    let before = queue.settings(queue_name);
    match verb {
        QueueVerb::Set(changes) => queue.set(queue_name, changes, now_ms),
        QueueVerb::Pause => queue.pause(queue_name, true, now_ms),
        QueueVerb::Resume => queue.pause(queue_name, false, now_ms),
        QueueVerb::Purge => return start_bulk_op(tx, queue_name, QueueBulkOp::Purge),
        QueueVerb::Retry => return start_bulk_op(tx, queue_name, QueueBulkOp::Retry),
        QueueVerb::Delete if is_new => {
            return Err(Refusal::not_found(format!("queue '{}' was not found", shown(queue_name))));
        }
        QueueVerb::Delete => return tx.state.queues.delete(tx.cx, queue_name, number),
    }
    if tx.state.queues.ready().settings(queue_name) == before && !is_new {
        return Ok(Reply::Unchanged);
    }
    if let Some(record) = tx.state.queues.all.get_mut(&number) {
        (record.changed, record.changed_seq) = (tx.cx.now, tx.cx.seq);
    }
    tx.cx.event(Subject::Queue(queue_name.into()), if is_new { EventKind::Created } else { EventKind::Set });
    Ok(if is_new { Reply::Created(number) } else { Reply::Done })
}

impl Queues {
    pub fn settings(&self, name: &str) -> QueueSettings {
        self.ready().settings(name)
    }
}

impl Routes {
    /// Explains in `key value` lines how a job would be routed, and whether its queue would reject it.
    pub fn explain_with_queues(&self, queues: &Queues, query: &RouteQuery) -> String {
        let text = self.explain(query);
        let refused = self.route(query).into_result().ok().and_then(|route| {
            queues.ready().settings(&route.queue).check_isolation(&route.queue, route.isolation).err()
        });
        refused.map_or(text.clone(), |refusal| format!("{text}rejected {}\n", refusal.message))
    }
}
