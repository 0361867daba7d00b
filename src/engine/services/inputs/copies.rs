//! The reconciler of input parts. It copies the staged parts that writers wait for, replaces the copies of nodes that
//! are down or leaving, reports lost files and collects garbage.

use super::store::InputStore;
use blixard_engine::{EngineStopped, report};
use blixard_engine_state::job::stored_input::HeldPart;
use blixard_engine_state::{Command, InputStep, JobId, NodeId, State};
use blixard_text::Refusal;
use blixard_util::backoff::Backoff;
use blixard_util::blocking;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// Staged parts that a node fetches at once. Each is in memory meanwhile.
const FETCHES_MAX: usize = 8;
/// Parts that are repaired, or reported lost, in one pass.
const BATCH_MAX: usize = 256;
/// The pause after a pass over all parts. An upload changes them many times a second.
const PASS_INTERVAL: Duration = Duration::from_millis(500);
const REPAIR_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

impl InputStore {
    /// Reconciles until `stop`. Call it once the state is current, because it removes what the state does not mention.
    ///
    /// # Errors
    /// The engine has ended.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) -> Result<(), EngineStopped> {
        tokio::select! {
            () = stop.cancelled() => Ok(()),
            ended = self.copy_staged_parts() => ended,
            ended = self.maintain() => ended,
        }
    }

    /// Tries each staged part once. After a failure the writer stages it again, for this node or another.
    async fn copy_staged_parts(&self) -> Result<(), EngineStopped> {
        let mut changes = self.engine.coalesced_changes();
        let (mut fetches, mut tried) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            changes.mark_seen();
            let wanted = self.staged_for_this_node();
            tried.retain(|key| wanted.iter().any(|(wanted, _)| wanted == key));
            for (key @ (job, _), held) in wanted {
                if fetches.len() < FETCHES_MAX && tried.insert(key) {
                    fetches.push(async move { self.copy(job, &held).await });
                }
            }
            tokio::select! {
                changed = changes.changed() => changed?,
                Some(_is_copied) = fetches.next() => {}
            }
        }
    }

    /// Each with its job and the entry that staged it.
    fn staged_for_this_node(&self) -> Vec<((JobId, u64), HeldPart)> {
        let state = self.engine.state();
        let staged = state.jobs.stored_inputs().filter_map(|(job, stored)| Some((job, stored.staged()?)));
        staged
            .filter(|(_, staged)| staged.target == Some(self.node) && !staged.held.nodes.contains(&self.node))
            .map(|(job, staged)| ((job, staged.seq), staged.held.clone()))
            .collect()
    }

    /// Fetches, stores and reports a part. Returns false after a failure, which it logs.
    async fn copy(&self, job: JobId, held: &HeldPart) -> bool {
        let copy = async {
            let (sha256, _pin) = self.put(self.read_part(job, held).await?).await?;
            self.report_copies(job, vec![sha256], true).await
        };
        copy.await
            .inspect_err(|refusal| blixard_util::warn!(%job, %refusal, "cannot copy a part of a job's input"))
            .is_ok()
    }

    async fn report_copies(&self, job: JobId, hashes: Vec<String>, present: bool) -> Result<(), Refusal> {
        report(&self.engine, &[Command::JobInputStore { job, step: InputStep::Copies { hashes, present } }]).await
    }

    async fn maintain(self: &Arc<Self>) -> Result<(), EngineStopped> {
        let (mut changes, mut backoff) = (self.engine.coalesced_changes(), REPAIR_BACKOFF);
        loop {
            let mut seen = self.engine.state();
            self.sweep().await;
            let retry_at = if self.repair().await {
                backoff.reset();
                None
            } else {
                Some(Instant::now() + backoff.next_delay())
            };
            sleep(PASS_INTERVAL).await;
            loop {
                changes.mark_seen();
                let state = self.engine.state();
                if needs_pass(&seen, &state) {
                    break;
                }
                // An old state would hold on to the memory of deleted objects.
                seen = state;
                tokio::select! {
                    changed = changes.changed() => changed?,
                    () = self.sweep_needed.notified() => break,
                    () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => break,
                }
            }
        }
    }

    /// Fetches parts that have too few copies. Returns false if that must be tried again.
    async fn repair(&self) -> bool {
        let mut is_done = true;
        for (job, parts) in self.parts_to_repair() {
            for held in &parts {
                // The other parts of the job are probably on the same nodes.
                if !self.copy(job, held).await {
                    is_done = false;
                    break;
                }
            }
        }
        is_done
    }

    fn parts_to_repair(&self) -> Vec<(JobId, Vec<HeldPart>)> {
        let (state, mut repairs) = (self.engine.state(), Vec::new());
        for (job, stored) in state.jobs.stored_inputs() {
            let (candidates, mut hashes) = (state.nodes.input_holder_candidates(job), BTreeSet::new());
            let wanted =
                stored.parts().filter(|held| state.nodes.input_copy_targets(held, &candidates).contains(&self.node));
            let distinct = wanted.filter(|held| hashes.insert(held.part.sha256.clone()));
            repairs.push((job, distinct.take(BATCH_MAX).cloned().collect()));
        }
        repairs
    }

    /// Removes the blobs that no job refers to, and reports copies whose files are gone.
    async fn sweep(self: &Arc<Self>) {
        let store = self.clone();
        let lost = blocking::run(move || {
            if let Err(error) = store.blobs.collect(|| store.engine.state().jobs.input_hashes()) {
                blixard_util::warn!(%error, "cannot remove unused job input");
            }
            store.lost_copies()
        });
        for (job, hashes) in lost.await.unwrap_or_default() {
            blixard_util::warn!(%job, parts = hashes.len(), "files of a job's input are missing");
            if let Err(refusal) = self.report_copies(job, hashes, false).await {
                blixard_util::debug!(%refusal, "the job has changed meanwhile");
            }
        }
    }

    fn lost_copies(&self) -> Vec<(JobId, Vec<String>)> {
        let is_lost = |held: &&HeldPart| {
            held.nodes.contains(&self.node) && self.blobs.path(&held.part.sha256).try_exists().is_ok_and(|found| !found)
        };
        let (state, mut lost) = (self.engine.state(), Vec::new());
        for (job, stored) in state.jobs.stored_inputs() {
            let hashes: Vec<String> =
                stored.parts().filter(is_lost).take(BATCH_MAX).map(|held| held.part.sha256.clone()).collect();
            lost.extend((!hashes.is_empty()).then_some((job, hashes)));
        }
        lost
    }
}

/// True if the stored inputs have changed, or the nodes that can supply or hold them.
fn needs_pass(before: &State, now: &State) -> bool {
    let nodes = |state: &State| {
        let live: Vec<NodeId> = state.nodes.iter().filter(|node| node.is_live()).map(|node| node.id).collect();
        (live, state.nodes.input_holder_candidates(JobId(0)))
    };
    !now.jobs.has_same_stored_inputs(&before.jobs)
        || (now.jobs.stored_inputs().next().is_some() && nodes(before) != nodes(now))
}
