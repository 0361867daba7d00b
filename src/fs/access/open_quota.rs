//! How many files each user has open, over all fronts and connections, and how much is kept for them: none takes all that there may be, or the
//! memory that they need.

use crate::fs::core::tree::Caller;
use crate::text::Refusal;
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Of one user. A stream that is open may keep some ten KiB.
const FILES_PER_USER_MAX: usize = 4096;
/// The texts of all files that one user has open, in bytes; one text may be longer.
const TEXT_BYTES_MAX: usize = 256 << 20;

/// Whoever the cluster does not know has the same name, and another uid.
type UserKey = (Option<u32>, String);

/// What a user has open.
#[derive(Debug, Default)]
struct QuotaUsage {
    files: usize,
    text_bytes: usize,
}

/// Counts of those who have some open.
#[derive(Debug, Default)]
pub(crate) struct OpenQuota(Arc<Mutex<HashMap<UserKey, QuotaUsage>>>);

/// One that is open; dropped, it is closed.
#[derive(Debug)]
pub(crate) struct QuotaGuard {
    users: Arc<Mutex<HashMap<UserKey, QuotaUsage>>>,
    key: UserKey,
    /// Of its text.
    bytes: AtomicUsize,
}

fn lock(users: &Mutex<HashMap<UserKey, QuotaUsage>>) -> MutexGuard<'_, HashMap<UserKey, QuotaUsage>> {
    users.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OpenQuota {
    /// One more.
    ///
    /// # Errors
    /// EAGAIN: there are too many.
    pub(crate) fn acquire(&self, caller: &Caller) -> Result<QuotaGuard, Refusal> {
        let key = (caller.uid, caller.user.clone());
        let mut users = lock(&self.0);
        let usage = users.entry(key.clone()).or_default();
        if usage.files >= FILES_PER_USER_MAX {
            let message =
                format!("busy: user '{}' has {FILES_PER_USER_MAX} files open, which is the most", caller.user);
            return Err(Refusal::again(message));
        }
        usage.files += 1;
        Ok(QuotaGuard { users: self.0.clone(), key, bytes: AtomicUsize::new(0) })
    }
}

impl QuotaGuard {
    /// A text of so many bytes is to be kept for it, instead of what was.
    ///
    /// # Errors
    /// EAGAIN: the user's other files keep too much.
    pub(crate) fn charge(&self, bytes: usize) -> Result<(), Refusal> {
        let mut users = lock(&self.users);
        let Some(usage) = users.get_mut(&self.key) else { return Ok(()) };
        let others = usage.text_bytes.saturating_sub(self.bytes.load(Ordering::Relaxed));
        if others > 0 && others + bytes > TEXT_BYTES_MAX {
            let (user, limit_mib) = (&self.key.1, TEXT_BYTES_MAX >> 20);
            let message =
                format!("busy: what user '{user}' has open takes {limit_mib} MiB, which is the most; close some");
            return Err(Refusal::again(message));
        }
        usage.text_bytes = others + bytes;
        self.bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for QuotaGuard {
    fn drop(&mut self) {
        let mut users = lock(&self.users);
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
        assert!(files.acquire(&user(8)).is_ok(), "somebody else");
        open.pop();
        assert!(files.acquire(&user(7)).is_ok());
        drop(open);
        assert!(lock(&files.0).is_empty());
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
