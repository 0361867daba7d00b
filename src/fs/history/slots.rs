//! The limit on concurrent queries. Each may keep a core busy and use all the memory that a query is allowed.

use crate::core::server::Extension;
use blixard_text::Refusal;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// The queries that a node runs at once.
const RUNNING_MAX: usize = 3;
/// One user's share of them, so that a user with many queries does not keep the others waiting.
const RUNNING_PER_USER_MAX: usize = 2;
/// How long a query waits for a slot. The quota on open files bounds the number that wait.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct QuerySlots {
    node: Arc<Semaphore>,
    /// The users who have a query running or waiting.
    users: Mutex<HashMap<String, Weak<Semaphore>>>,
}

/// The right to run one query, until it is dropped.
pub(super) struct Slot {
    _permits: [OwnedSemaphorePermit; 2],
}

impl Default for QuerySlots {
    fn default() -> QuerySlots {
        QuerySlots { node: Arc::new(Semaphore::new(RUNNING_MAX)), users: Mutex::default() }
    }
}

impl Extension for QuerySlots {}

impl QuerySlots {
    /// Waits for a slot, in order of arrival.
    pub(super) async fn acquire(&self, user: &str) -> Result<Slot, Refusal> {
        let acquire = async {
            let of_user = self.share_of(user).acquire_owned().await?;
            Ok::<_, AcquireError>(Slot { _permits: [of_user, self.node.clone().acquire_owned().await?] })
        };
        timeout(WAIT_TIMEOUT, acquire).await.ok().and_then(Result::ok).ok_or_else(|| {
            Refusal::again(format!(
                "busy: a node runs {RUNNING_MAX} queries at once, {RUNNING_PER_USER_MAX} per user, and this one got no \
                 turn within {} s; try again",
                WAIT_TIMEOUT.as_secs()
            ))
        })
    }

    fn share_of(&self, user: &str) -> Arc<Semaphore> {
        let mut users = self.users.lock();
        users.retain(|_, share| share.strong_count() > 0);
        users.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            let share = Arc::new(Semaphore::new(RUNNING_PER_USER_MAX));
            users.insert(user.to_owned(), Arc::downgrade(&share));
            share
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_text::Code;

    #[tokio::test(start_paused = true)]
    async fn a_user_cannot_take_every_slot() {
        let slots = QuerySlots::default();
        let refusal = async |user: &str| slots.acquire(user).await.err().map(|refusal| refusal.code);
        let of_ann = [slots.acquire("ann").await.unwrap(), slots.acquire("ann").await.unwrap()];
        assert_eq!(refusal("ann").await, Some(Code::Again));
        let _of_bob = slots.acquire("bob").await.unwrap();
        assert_eq!(refusal("cy").await, Some(Code::Again));
        let (waited, ()) = tokio::join!(refusal("cy"), async { drop(of_ann) });
        assert_eq!(waited, None);
    }
}
