//! One verb for any number of VMs. All get it before the first is awaited, so that they work at once.

use super::pipeline::{IN_FLIGHT_MAX, Order, Pipeline, Reply, Target};
use blixard_client::internal::Reading;
use blixard_client::{Call, Error, Vm};
use futures::{Stream, StreamExt, stream};
use std::hash::{BuildHasher, RandomState};

/// The calls that are open at a time. A user's quota of open files is shared by all of that user's commands.
const OPEN_CALLS_MAX: usize = 256;
/// The first calls stay open until their outcome. They leave room for the verbs in flight.
const KEPT_OPEN_MAX: usize = OPEN_CALLS_MAX - IN_FLIGHT_MAX;

pub(super) struct Batch {
    pipeline: Pipeline,
    replies_seen: usize,
    accepted: Vec<(Vm, Pending)>,
}

enum Pending {
    Open(Call),
    /// The line, whose repetition waits for the same work because it has an `id=`.
    Closed(String),
}

impl Batch {
    pub(super) fn new(line: &str, targets: Vec<Target>) -> Batch {
        let first_key = RandomState::new().hash_one(line);
        let orders = targets.into_iter().enumerate().map(|(index, target)| {
            if index < KEPT_OPEN_MAX {
                return Order { target, line: line.to_owned(), reading: Reading::UntilOutcome };
            }
            // The repetition changes nothing, so only this reply has the warnings.
            let line = format!("{line} id=batch-{:016x}", first_key.wrapping_add(index as u64));
            Order { target, line, reading: Reading::UntilCommit }
        });
        Batch { pipeline: Pipeline::new(orders), replies_seen: 0, accepted: Vec::new() }
    }

    /// Whether the next VM has accepted the verb. None after the last.
    pub(super) async fn next_reply(&mut self) -> Option<Result<(), Error>> {
        let Reply { vm, line, call } = self.pipeline.next().await?;
        let stays_open = self.replies_seen < KEPT_OPEN_MAX;
        self.replies_seen += 1;
        let pending = match call {
            Ok(call) if stays_open => Pending::Open(call),
            Ok(_) => Pending::Closed(line),
            Err(error) => return Some(Err(error)),
        };
        self.accepted.push((vm, pending));
        Some(Ok(()))
    }

    /// Those that have accepted the verb.
    pub(super) fn vms(&self) -> Vec<Vm> {
        self.accepted.iter().map(|(vm, _)| vm.clone()).collect()
    }

    /// Runs `finish` on the calls concurrently. The results are in the order of [`Batch::vms`].
    pub(super) fn results<T>(self, finish: &impl AsyncFn(Vm, Result<Call, Error>) -> T) -> impl Stream<Item = T> {
        let results = stream::iter(self.accepted).map(move |(vm, pending)| async move {
            let call = match pending {
                Pending::Open(call) => Ok(call),
                Pending::Closed(line) => vm.call(&line).await,
            };
            finish(vm, call).await
        });
        results.buffered(OPEN_CALLS_MAX)
    }
}
