//! How many files each user has open, over all fronts and connections, and how much is kept for them: none takes all that there may be, or the
//! memory that they need.

use crate::fs::core::tree::Caller;
use crate::text::Refusal;
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Of one user. A stream that is open may keep some ten KiB.
const OF_USER_MAX: usize = 4096;
/// The texts of all files that one user has open, in bytes; one text may be longer.
const TEXT_BYTES_MAX: usize = 256 << 20;

/// Whoever the cluster does not know has the same name, and another uid.
type Who = (Option<u32>, String);

/// What a user has open.
#[derive(Debug, Default)]
struct Used {
    files: usize,
    text_bytes: usize,
}

/// Counts of those who have some open.
#[derive(Debug, Default)]
pub(crate) struct OpenFiles(Arc<Mutex<HashMap<Who, Used>>>);

/// One that is open; dropped, it is closed.
#[derive(Debug)]
pub(crate) struct Counted {
    users: Arc<Mutex<HashMap<Who, Used>>>,
    who: Who,
    /// Of its text.
    bytes: AtomicUsize,
}

fn lock(users: &Mutex<HashMap<Who, Used>>) -> MutexGuard<'_, HashMap<Who, Used>> {
    users.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OpenFiles {
    /// One more.
    ///
    /// # Errors
    /// EAGAIN: there are too many.
    pub(crate) fn count(&self, who: &Caller) -> Result<Counted, Refusal> {
        let key = (who.uid, who.user.clone());
        let mut users = lock(&self.0);
        let used = users.entry(key.clone()).or_default();
        if used.files >= OF_USER_MAX {
            let sentence = format!("busy: user '{}' has {OF_USER_MAX} files open, which is the most", who.user);
            return Err(Refusal::again(sentence));
        }
        used.files += 1;
        Ok(Counted { users: self.0.clone(), who: key, bytes: AtomicUsize::new(0) })
    }
}

impl Counted {
    /// A text of so many bytes is to be kept for it, instead of what was.
    ///
    /// # Errors
    /// EAGAIN: the user's other files keep too much.
    pub(crate) fn keep(&self, bytes: usize) -> Result<(), Refusal> {
        let mut users = lock(&self.users);
        let Some(used) = users.get_mut(&self.who) else { return Ok(()) };
        let others = used.text_bytes.saturating_sub(self.bytes.load(Ordering::Relaxed));
        if others > 0 && others + bytes > TEXT_BYTES_MAX {
            let (user, most) = (&self.who.1, TEXT_BYTES_MAX >> 20);
            let sentence = format!("busy: what user '{user}' has open takes {most} MiB, which is the most; close some");
            return Err(Refusal::again(sentence));
        }
        used.text_bytes = others + bytes;
        self.bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut users = lock(&self.users);
        if let Some(used) = users.get_mut(&self.who) {
            used.files -= 1;
            used.text_bytes = used.text_bytes.saturating_sub(self.bytes.load(Ordering::Relaxed));
            if used.files == 0 {
                users.remove(&self.who);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_has_more_than_their_share_and_a_close_gives_it_back() {
        let files = OpenFiles::default();
        let user = |uid| Caller { uid: Some(uid), user: "none".into(), ..Caller::default() };
        let mut open: Vec<Counted> = (0..OF_USER_MAX).map(|_| files.count(&user(7)).unwrap()).collect();
        assert!(files.count(&user(7)).is_err());
        assert!(files.count(&user(8)).is_ok(), "somebody else");
        open.pop();
        assert!(files.count(&user(7)).is_ok());
        drop(open);
        assert!(lock(&files.0).is_empty());
    }

    #[test]
    fn what_is_kept_for_a_user_is_limited_and_one_long_text_is_not() {
        let files = OpenFiles::default();
        let user = |uid| Caller { uid: Some(uid), user: "none".into(), ..Caller::default() };
        let (one, other, else_) =
            (files.count(&user(7)).unwrap(), files.count(&user(7)).unwrap(), files.count(&user(8)).unwrap());
        one.keep(TEXT_BYTES_MAX * 2).unwrap();
        assert!(other.keep(1).is_err());
        else_.keep(1).unwrap();
        one.keep(TEXT_BYTES_MAX - 1).unwrap();
        other.keep(1).unwrap();
        assert!(other.keep(2).is_err());
        drop(one);
        other.keep(TEXT_BYTES_MAX * 2).unwrap();
    }
}
