//! To whom an append goes: to this node's own Raft if it leads, else to the node that does, which is asked anew as soon as Raft has another leader.

use super::types::Records;
use super::{RaftLog, errors, members};
use crate::engine::log::AppendError;
use crate::engine::log::forward::{Answered, Forwarded, Whose};
use crate::util::clock::system_millis;
use openraft::ReadPolicy;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long it is waited for a leader before an append is refused: some elections.
const LEADER_WITHIN: Duration = Duration::from_secs(5);
/// The pause before whoever leads is asked again, when that one has said that it does not.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(20);
/// How long a commit may take before its outcome counts as unknown.
const COMMITTED_WITHIN: Duration = Duration::from_secs(3);

impl RaftLog {
    /// Asks whoever leads, as often as it takes to find one that does.
    pub(super) async fn ask_leader(&self, question: Forwarded, whose: Whose) -> Result<u64, AppendError> {
        let deadline = Instant::now() + LEADER_WITHIN;
        loop {
            let answer = match self.leader() {
                Some(leader) if leader == self.own => self.answer(&question).await,
                Some(leader) => match &self.forward {
                    Some(forward) => forward.forward(leader, &question, whose).await,
                    None => Err(AppendError::NotDone("there is no way to the node that leads".to_owned())),
                },
                None => Err(AppendError::NotDone("no quorum: there is no leader".to_owned())),
            };
            match answer.and_then(Answered::into_result) {
                Err(AppendError::NotDone(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(ASK_AGAIN_AFTER).await;
                }
                done => return done,
            }
        }
    }

    fn leader(&self) -> Option<u64> {
        use openraft::async_runtime::watch::WatchReceiver;
        self.raft.metrics().borrow_watched().current_leader
    }

    /// Does it, if this node leads.
    async fn answer(&self, question: &Forwarded) -> Result<Answered, AppendError> {
        if self.leader() != Some(self.own) {
            return Ok(Answered::NotDone("this node does not lead".to_owned()));
        }
        match question {
            Forwarded::Append(records) => self.append_here(records).await.map(|()| Answered::Appended),
            Forwarded::Newest => self.newest_here().await.map(Answered::Newest),
            Forwarded::Clock => own_clock().map(Answered::Clock),
            Forwarded::Enter(raft) if members::counts(&members::metrics(&self.raft), *raft) => Ok(Answered::Appended),
            Forwarded::Enter(raft) => {
                members::change(&self.raft, super::MemberChange::Add(*raft)).await.map(|()| Answered::Appended)
            }
            Forwarded::Relayed(_) => Ok(Answered::NotDone("this is asked of the leader itself".to_owned())),
        }
    }

    /// Appends to this node's own Raft.
    async fn append_here(&self, records: &[bytes::Bytes]) -> Result<(), AppendError> {
        if records.is_empty() {
            return Ok(());
        }
        let too_long = || AppendError::NotDone("a record is too long".to_owned());
        let records = Records::join(records).ok_or_else(too_long)?;
        match timeout(COMMITTED_WITHIN, self.raft.client_write(records)).await {
            Ok(written) => written.map(drop).map_err(errors::of_write),
            Err(_late) => Err(AppendError::Unknown(format!("no majority within {} s", COMMITTED_WITHIN.as_secs()))),
        }
    }

    /// The number of the newest record, once a majority has said after this that this node leads, and everything from before is applied here.
    async fn newest_here(&self) -> Result<u64, AppendError> {
        match timeout(COMMITTED_WITHIN, self.raft.ensure_linearizable(ReadPolicy::ReadIndex)).await {
            Ok(read) => read.map(|_| self.shared.numbers().newest()).map_err(errors::of_read),
            Err(_late) => Err(AppendError::NotDone("no majority of the cluster has answered".to_owned())),
        }
    }

    /// Answers another node.
    pub async fn take(&self, question: Forwarded) -> Answered {
        let answer = match question {
            Forwarded::Relayed(question) => match *question {
                question @ (Forwarded::Append(_) | Forwarded::Enter(_)) => {
                    self.ask_leader(question, Whose::Relayed).await.map(|_| Answered::Appended)
                }
                Forwarded::Newest => self.newest_shared().await.map(Answered::Newest),
                Forwarded::Clock => match self.other_clock().await {
                    Ok(None) => own_clock().map(Answered::Clock),
                    Ok(Some(millis)) => Ok(Answered::Clock(millis)),
                    Err(error) => Err(error),
                },
                // It would be carried round and round.
                Forwarded::Relayed(_) => Ok(Answered::NotDone("a question is relayed once".to_owned())),
            },
            question => self.answer(&question).await,
        };
        answer.unwrap_or_else(Answered::from)
    }

    /// The leader's clock, if that is another node. Asked once: a measurement that took long is of no use.
    pub(super) async fn other_clock(&self) -> Result<Option<u64>, AppendError> {
        let no_leader = || AppendError::NotDone("no quorum: there is no leader".to_owned());
        let leader = self.leader().ok_or_else(no_leader)?;
        match &self.forward {
            Some(forward) if leader != self.own => {
                forward.forward(leader, &Forwarded::Clock, Whose::Own).await.and_then(Answered::into_result).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// One question for all who come while one is on its way: theirs must begin after they came, because only then its answer counts
    /// what was committed before that. One at a time: with two, each is shared by fewer (docs/decisions.md has figures).
    pub(super) async fn newest_shared(&self) -> Result<u64, AppendError> {
        let came = self.reads_begun.load(Ordering::SeqCst);
        let mut last = self.last_read.lock().await;
        if let (number, read) = &*last
            && *number > came
        {
            return read.clone();
        }
        let number = self.reads_begun.fetch_add(1, Ordering::SeqCst) + 1;
        let read = self.ask_leader(Forwarded::Newest, Whose::Own).await;
        *last = (number, read.clone());
        read
    }
}

fn own_clock() -> Result<u64, AppendError> {
    system_millis().map_err(|error| AppendError::NotDone(error.to_string()))
}
