//! The shares with `--keep` that stay mounted while their clients are away.
//!
//! A new mount would not do. Working directories, open files and bind mounts would stay in the old one, and what a
//! service saved through them would be lost.

use parking_lot::Mutex;

use super::Share;
use crate::protocol::Start;

#[derive(Default)]
pub(super) struct LostShares(Mutex<State>);

#[derive(Default)]
struct State {
    shares: Vec<Share>,
    /// The guest is shutting down.
    is_closed: bool,
}

impl LostShares {
    /// Returns when a client has taken the share, or at its end.
    pub(super) fn hold(&self, share: Share) {
        let link = share.link.clone();
        let mut state = self.0.lock();
        if state.is_closed {
            drop(state);
            return drop(share);
        }
        state.shares.push(share);
        drop(state);
        link.wait_while_lost();
        // Another thread may hold it by now, after a second loss.
        let ended = Vec::from_iter(self.0.lock().shares.extract_if(.., |share| !share.link.is_serving()));
        ended.into_iter().for_each(Share::abandon);
    }

    /// The share that this client had mounted in the same way.
    pub(super) fn take(&self, start: &Start) -> Option<Share> {
        let shares = &mut self.0.lock().shares;
        let index = shares.iter().position(|share| share.start.is_same_share(start) && share.link.is_lost())?;
        Some(shares.swap_remove(index))
    }

    pub(super) fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        for share in &state.shares {
            share.link.begin_end();
        }
    }
}
