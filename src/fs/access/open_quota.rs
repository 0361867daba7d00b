//! Per-user quotas on open files and on the text buffered for them, across all frontends and connections. No user can
//! exhaust the file slots or the memory.

use blixard_engine_state::Guest;
use blixard_fs_tree::Caller;
use blixard_text::Refusal;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Open files per user. An open stream may buffer a few tens of KiB.
const FILES_PER_USER_MAX: usize = 4096;
/// Total text buffered for one user's open files. A single text may exceed it.
const TEXT_BYTES_MAX: usize = 256 << 20;

/// A guest gets this fraction of both limits, because it can have many children.
const GUEST_DIVISOR: usize = 16;

fn limit_of(user: &str, limit: usize) -> usize {
    if Guest::named(user).is_some() { limit / GUEST_DIVISOR } else { limit }
}

/// Anonymous users share one name and differ by uid.
type UserKey = (Option<u32>, String);

#[derive(Debug, Default)]
struct QuotaUsage {
    files: usize,
    text_bytes: usize,
}

/// The usage of each user who has open files.
#[derive(Debug, Default)]
pub(crate) struct OpenQuota(Arc<Mutex<HashMap<UserKey, QuotaUsage>>>);

/// One open file's share of the quota, released on drop.
#[derive(Debug)]
pub(crate) struct QuotaGuard {
    users: Arc<Mutex<HashMap<UserKey, QuotaUsage>>>,
    key: UserKey,
    /// The size of its buffered text.
    bytes: AtomicUsize,
}

impl OpenQuota {
    /// Counts one more open file. Fails with EAGAIN at the limit.
    pub(crate) fn acquire(&self, caller: &Caller) -> Result<QuotaGuard, Refusal> {
        let key = (caller.uid, caller.user.clone());
        let mut users = self.0.lock();
        let usage = users.entry(key.clone()).or_default();
        let limit = limit_of(&caller.user, FILES_PER_USER_MAX);
        if usage.files >= limit {
            let message = format!("busy: user '{}' has reached the limit of {limit} open files", caller.user);
            return Err(Refusal::again(message));
        }
        usage.files += 1;
        Ok(QuotaGuard { users: self.0.clone(), key, bytes: AtomicUsize::new(0) })
    }
}

impl QuotaGuard {
    /// Sets the size of this file's buffered text. Fails with EAGAIN if, together with the user's other files, it
    /// exceeds the limit.
    pub(crate) fn charge(&self, bytes: usize) -> Result<(), Refusal> {
        let mut users = self.users.lock();
        let Some(usage) = users.get_mut(&self.key) else { return Ok(()) };
        let others = usage.text_bytes.saturating_sub(self.bytes.load(Ordering::Relaxed));
        let limit = limit_of(&self.key.1, TEXT_BYTES_MAX);
        if others > 0 && others + bytes > limit {
            let (user, limit_mib) = (&self.key.1, limit >> 20);
            let message =
                format!("busy: the open files of user '{user}' exceed the limit of {limit_mib} MiB; close some");
            return Err(Refusal::again(message));
        }
        usage.text_bytes = others + bytes;
        self.bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for QuotaGuard {
    fn drop(&mut self) {
        let mut users = self.users.lock();
        if let Some(usage) = users.get_mut(&self.key) {
            usage.files -= 1;
            usage.text_bytes = usage.text_bytes.saturating_sub(self.bytes.load(Ordering::Relaxed));
            if usage.files == 0 {
                users.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_files_are_limited_per_user_and_released_on_close() {
        let files = OpenQuota::default();
        let user = |uid| Caller { uid: Some(uid), user: "none".into(), ..Caller::default() };
        let mut open: Vec<QuotaGuard> = (0..FILES_PER_USER_MAX).map(|_| files.acquire(&user(7)).unwrap()).collect();
        assert!(files.acquire(&user(7)).is_err());
        assert!(files.acquire(&user(8)).is_ok(), "another user");
        open.pop();
        assert!(files.acquire(&user(7)).is_ok());
        drop(open);
        assert!(files.0.lock().is_empty());
    }

    #[test]
    fn buffered_text_is_limited_except_for_a_single_file() {
        let files = OpenQuota::default();
        let user = |uid| Caller { uid: Some(uid), user: "none".into(), ..Caller::default() };
        let (one, other, of_other_user) =
            (files.acquire(&user(7)).unwrap(), files.acquire(&user(7)).unwrap(), files.acquire(&user(8)).unwrap());
        one.charge(TEXT_BYTES_MAX * 2).unwrap();
        assert!(other.charge(1).is_err());
        of_other_user.charge(1).unwrap();
        one.charge(TEXT_BYTES_MAX - 1).unwrap();
        other.charge(1).unwrap();
        assert!(other.charge(2).is_err());
        drop(one);
        other.charge(TEXT_BYTES_MAX * 2).unwrap();
    }
}
