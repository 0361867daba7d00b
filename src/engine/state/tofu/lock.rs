//! The lock of a workspace, which has at most one holder.
//!
//! ```text
//!   free ── acquire ──▶ held ── release, force ──▶ free
//!                       │  ▲
//!                       └──┘ acquire by the holder, or by another client after the lease
//! ```
//!
//! The client chooses the id and sends it again in every retry, so a request can arrive long after its retry has
//! succeeded. An id is therefore good for one tenure only: otherwise a late `lock` would leave a lock that no client
//! releases, or return a broken lock to a writer that has missed another's write.

use super::TofuEvent;
use super::limits::{LOCK_INFO_BYTES_MAX, check_identifier};
use blixard_text::attrs::{quote, shown};
use blixard_text::time::rfc3339;
use blixard_text::{Code, Refusal, size};
use blixard_util::clock::HybridTime;
use blixard_util::mutants::{Mutant, injected};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// How many former holders are remembered. A request is in flight for seconds, and a tenure is a run of OpenTofu.
const FORMER_MAX: usize = 64;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    holder: Option<LockHolder>,
    /// Oldest first.
    former: Vec<FormerHolder>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockHolder {
    pub id: Arc<str>,
    /// The client's LockInfo, byte for byte.
    pub info: Bytes,
    pub user: Arc<str>,
    pub since: HybridTime,
    /// The holder's last lock or write, from which the lease runs.
    pub renewed: HybridTime,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FormerHolder {
    id: Arc<str>,
    /// False if the lock was forced or taken over.
    is_released: bool,
}

impl LockHolder {
    /// When another client can take the lock over. None without a lease.
    pub fn lease_end_ms(&self, lease_ms: u64) -> Option<u64> {
        (lease_ms > 0).then(|| self.renewed.millis().saturating_add(lease_ms))
    }

    /// The id is no secret, so the user must match too.
    fn is(&self, id: &str, user: &str) -> bool {
        *self.id == *id && *self.user == *user
    }

    fn busy(&self) -> Refusal {
        let id = quote(&self.id);
        Refusal::busy(format!("the workspace is busy: {self}; wait, or write 'unlock lock={id}' to its ctl file"))
    }

    fn mismatch(&self, id: &str) -> Refusal {
        Refusal::stale(format!("lock '{}' is not held: {self}", shown(id)))
    }

    fn broken_by(&self, user: &str) -> TofuEvent {
        TofuEvent::LockBroken { lock: self.id.clone(), holder: self.user.clone(), user: user.into() }
    }
}

impl fmt::Display for LockHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "user '{}' has held lock '{}' since {}", self.user, self.id, rfc3339(self.since.millis()))
    }
}

impl Lock {
    pub fn holder(&self) -> Option<&LockHolder> {
        self.holder.as_ref()
    }

    /// Takes the lock, or renews it for its holder. Returns the events, of which a renewal has none.
    pub(super) fn acquire(&mut self, new: LockHolder, lease_ms: u64) -> Result<Vec<TofuEvent>, Refusal> {
        check_request(&new)?;
        let has_lapsed = |old: &LockHolder| old.lease_end_ms(lease_ms).is_some_and(|end| end <= new.since.millis());
        match &self.holder {
            Some(holder) if holder.is(&new.id, &new.user) => {
                self.renew(new.since);
                return Ok(Vec::new());
            }
            Some(holder) if holder.id == new.id || !has_lapsed(holder) => return Err(holder.busy()),
            _ => {}
        }
        if self.former(&new.id).is_some() && !injected(Mutant::TofuLockReused) {
            return Err(Refusal::stale(format!("lock '{}' has ended; each lock needs a new id", new.id)));
        }
        let broken = self.force(&new.user);
        let locked = TofuEvent::Locked { lock: new.id.clone(), user: new.user.clone() };
        self.holder = Some(new);
        Ok(broken.into_iter().chain([locked]).collect())
    }

    /// Ends the lock with this id, for any user. None if it has ended already.
    pub(super) fn release(&mut self, id: &str, user: &str) -> Result<Option<TofuEvent>, Refusal> {
        let Some(holder) = &self.holder else { return Ok(None) };
        if *holder.id != *id {
            let is_retry = self.former(id).is_some_and(|former| former.is_released);
            return if is_retry { Ok(None) } else { Err(holder.mismatch(id)) };
        }
        let unlocked = TofuEvent::Unlocked { lock: holder.id.clone(), user: user.into() };
        let event = if holder.is(id, user) { unlocked } else { holder.broken_by(user) };
        self.end(true);
        Ok(Some(event))
    }

    /// Ends whichever lock is held.
    pub(super) fn force(&mut self, user: &str) -> Option<TofuEvent> {
        self.end(false).map(|holder| holder.broken_by(user))
    }

    pub(super) fn renew(&mut self, now: HybridTime) {
        if let Some(holder) = &mut self.holder {
            holder.renewed = now;
        }
    }

    /// Fails with EBUSY if the lock is held.
    pub(super) fn check_free(&self) -> Result<(), Refusal> {
        self.holder.as_ref().map_or(Ok(()), |holder| Err(holder.busy()))
    }

    /// Fails with ESTALE unless the user holds the lock with this id.
    pub(super) fn check_held(&self, id: &str, user: &str) -> Result<(), Refusal> {
        match &self.holder {
            Some(holder) if holder.is(id, user) => Ok(()),
            Some(holder) => Err(holder.mismatch(id)),
            None if injected(Mutant::TofuLockLost) => Ok(()),
            None => Err(Refusal::stale(format!(
                "lock '{}' is not held: it was released or broken, and the state may have changed since",
                shown(id)
            ))),
        }
    }

    pub(super) fn end(&mut self, is_released: bool) -> Option<LockHolder> {
        let holder = self.holder.take()?;
        if self.former.len() >= FORMER_MAX {
            self.former.remove(0);
        }
        self.former.push(FormerHolder { id: holder.id.clone(), is_released });
        Some(holder)
    }

    fn former(&self, id: &str) -> Option<&FormerHolder> {
        self.former.iter().find(|former| *former.id == *id)
    }
}

fn check_request(holder: &LockHolder) -> Result<(), Refusal> {
    if holder.id.is_empty() {
        return Err(Refusal::invalid("invalid lock id: it is empty"));
    }
    if holder.info.len() > LOCK_INFO_BYTES_MAX {
        let limit = size::print(LOCK_INFO_BYTES_MAX as u64);
        return Err(Refusal::new(Code::TooLong, format!("the lock's description exceeds the limit of {limit}")));
    }
    check_identifier("lock id", &holder.id)
}
