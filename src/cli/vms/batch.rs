//! One verb for any number of VMs. All get it before the first is awaited, so that they work at once.

use blixard_client::{Call, Error, Vm};
use futures::{Stream, StreamExt, stream};
use std::hash::{BuildHasher, RandomState};

/// The calls that are open at a time. A user's quota of open files is shared by all of that user's commands.
const OPEN_CALLS_MAX: usize = 256;

pub(super) struct Batch {
    line: String,
    /// The last `id=`. They count up from a random number.
    key: u64,
    accepted: Vec<(Vm, Pending)>,
}

enum Pending {
    Open(Call),
    /// The line, whose repetition waits for the same work because it has an `id=`.
    Closed(String),
}

impl Batch {
    pub(super) fn new(line: &str) -> Batch {
        Batch { line: line.to_owned(), key: RandomState::new().hash_one(line), accepted: Vec::new() }
    }

    pub(super) async fn send(&mut self, vm: Vm) -> Result<(), Error> {
        let pending = if self.accepted.len() < OPEN_CALLS_MAX {
            Pending::Open(vm.call(&self.line).await?)
        } else {
            // A write that has timed out may have used its key.
            self.key = self.key.wrapping_add(1);
            let line = format!("{} id=batch-{:016x}", self.line, self.key);
            vm.call(&line).await?;
            Pending::Closed(line)
        };
        self.accepted.push((vm, pending));
        Ok(())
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
