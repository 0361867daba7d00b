//! Appends a write to a job's input through the content store: stage, wait for the second copy, commit.

use super::store::{FETCH_TIMEOUT, InputStore};
use blixard_engine_state::job::stored_input::{COPIES, StagedPart, StoredInput};
use blixard_engine_state::{Command, InputPart, InputStep, JobId, NodeId, Principal, State};
use blixard_text::{Code, Refusal};
use bytes::{Bytes, BytesMut};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The time for getting a second copy. It is longer than a dead node's lease and shorter than the clients' timeout.
const APPEND_TIMEOUT: Duration = Duration::from_secs(25);

impl InputStore {
    /// Appends `data` as `user`. On success the input up to its end is on this node's disk, and on that of a second
    /// node if one is up.
    pub async fn append(&self, user: &str, job: JobId, data: &[u8]) -> Result<(), Refusal> {
        let deadline = Instant::now() + APPEND_TIMEOUT;
        loop {
            match self.try_append(user, job, data, deadline).await {
                // Another writer has appended or staged meanwhile. Let it finish first.
                Err(Refusal { code: Code::Stale, .. }) if Instant::now() < deadline => {
                    let _is_free = self.wait_until(deadline, |state| staged(state, job).is_none()).await;
                }
                Err(Refusal { code: Code::Stale, .. }) => {
                    return Err(Refusal::again(format!("interrupted: others keep writing the input of job {job}")));
                }
                outcome => return outcome,
            }
        }
    }

    async fn try_append(&self, user: &str, job: JobId, data: &[u8], deadline: Instant) -> Result<(), Refusal> {
        let (start, tail_bytes, blob) = tail_with(&self.engine.state(), job, data);
        let bytes = blob.len() as u64;
        let (sha256, _pin) = self.put(blob).await?;
        let part = InputPart { start, bytes, sha256 };
        let submit =
            |step| self.engine.submit(Principal::User(user.to_owned()), vec![Command::JobInputStore { job, step }]);
        for round in 0.. {
            let target = self.choose_target(job, round)?;
            submit(InputStep::Stage { part: part.clone(), tail_bytes, target }).await?;
            let Some(target) = target else { break };
            // If the part is no longer staged, the commit fails with the reason.
            let is_settled = |state: &State| {
                let ours = staged(state, job).filter(|staged| staged.held.part == part);
                ours.is_none_or(|staged| staged.held.nodes.len() >= COPIES)
            };
            let is_down = |state: &State| !state.nodes.get(target).is_some_and(|node| node.is_live());
            let has_result = self.wait_until(deadline, |state| is_settled(state) || is_down(state)).await;
            let state = self.engine.state();
            if is_settled(&state) {
                break;
            }
            if !has_result && Instant::now() >= deadline {
                let name = state.nodes.get(target).map_or("?", |node| &node.name);
                let message = format!("cannot store a second copy of the input on node '{name}'; see that node's log");
                return Err(Refusal::new(Code::HostDown, message));
            }
        }
        submit(InputStep::Commit { part }).await.map(drop)
    }

    /// The node for the second copy. The first choice is one that took the previous part, so that a failing node delays
    /// an upload only once.
    fn choose_target(&self, job: JobId, round: usize) -> Result<Option<NodeId>, Refusal> {
        let state = self.engine.state();
        let mut candidates = state.nodes.input_holder_candidates(job);
        candidates.retain(|node| *node != self.node);
        if !candidates.is_empty() && state.nodes.get(self.node).is_some_and(|node| node.address.is_empty()) {
            let message = "other nodes cannot fetch large input from this node, which has no peer address; \
                           send it through another node";
            return Err(Refusal::new(Code::HostDown, message));
        }
        let previous = state.jobs.stored_input(job).and_then(|stored| stored.parts().next_back());
        candidates.sort_by_key(|node| !previous.is_some_and(|held| held.nodes.contains(node)));
        Ok(round.checked_rem(candidates.len()).and_then(|index| candidates.get(index)).copied())
    }

    /// Waits for a condition for as long as one fetch may take, and no later than `deadline`.
    async fn wait_until(&self, deadline: Instant, holds: impl Fn(&State) -> bool) -> bool {
        let mut changes = self.engine.changes();
        let waiting = async { changes.wait_for(|_seq| holds(&self.engine.state())).await.is_ok() };
        timeout_at(deadline.min(Instant::now() + FETCH_TIMEOUT), waiting).await.unwrap_or(false)
    }
}

fn staged(state: &State, job: JobId) -> Option<&StagedPart> {
    state.jobs.stored_input(job).and_then(StoredInput::staged)
}

/// The offset and the length of the job's tail, and its bytes followed by `data`.
fn tail_with(state: &State, job: JobId, data: &[u8]) -> (u64, u64, Bytes) {
    let mut blob = BytesMut::new();
    state.jobs.input(job).iter().flat_map(|tail| tail.chunks_from(0)).for_each(|chunk| blob.extend_from_slice(chunk));
    let tail_bytes = blob.len() as u64;
    blob.extend_from_slice(data);
    (state.jobs.stored_input_bytes(job), tail_bytes, blob.freeze())
}
