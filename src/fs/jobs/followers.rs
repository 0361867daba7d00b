//! Compatibility with `blixard run --follow` and `logs --follow` of the releases before rules 27.
//!
//! Those commands read `out` once for each attempt, and would give up at the error that announces a retry. They learn
//! of the retry from the job's `events`, which they keep open and do not read while they read `out`. A 9P connection
//! that does so gets a plain end of file.

use crate::core::events;
use crate::core::server::Extension;
use crate::core::table::RequestContext;
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::Refusal;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A job, a user and the user's connection.
type Key = (u64, String, String);

/// For the newest open of each job's `events` by each connection: whether a read is waiting.
#[derive(Default)]
pub(crate) struct Followers(Mutex<HashMap<Key, Arc<AtomicBool>>>);

impl Extension for Followers {}

fn key(request: &RequestContext<'_>) -> Key {
    (request.object, request.caller.user.clone(), request.caller.from.clone())
}

/// True if the caller has the job's `events` open, and is not reading them now.
pub(super) fn is_follower(request: &RequestContext<'_>) -> Result<bool, Refusal> {
    let followers = request.server.extension::<Followers>()?;
    Ok(followers.0.lock().get(&key(request)).is_some_and(|is_reading| !is_reading.load(Ordering::Relaxed)))
}

pub(super) fn open_events(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let events = events::open_job(request, mode)?;
    if !request.caller.dialect.starts_with("9P") {
        return Ok(events);
    }
    let (followers, is_reading) = (request.server.extension::<Followers>()?, Arc::<AtomicBool>::default());
    followers.0.lock().insert(key(request), is_reading.clone());
    Ok(Arc::new(FollowedEvents { events, followers, key: key(request), is_reading }))
}

struct FollowedEvents {
    events: Arc<dyn Handle>,
    followers: Arc<Followers>,
    key: Key,
    is_reading: Arc<AtomicBool>,
}

impl Handle for FollowedEvents {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let is_reading = self.is_reading.clone();
        is_reading.store(true, Ordering::Relaxed);
        self.events.read(offset, count).map(move |lines| {
            is_reading.store(false, Ordering::Relaxed);
            lines
        })
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        self.events.write(offset, data)
    }
}

impl Drop for FollowedEvents {
    fn drop(&mut self) {
        let mut all = self.followers.0.lock();
        if all.get(&self.key).is_some_and(|newest| Arc::ptr_eq(newest, &self.is_reading)) {
            all.remove(&self.key);
        }
    }
}
