//! Tells whoever is interested how far the work on a disk is.

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    Verifying,
    Copying,
}

/// Gets the bytes that are done, and the disk's size.
pub type Listener = Box<dyn Fn(Work, u64, u64) + Send>;

#[derive(Default)]
pub(super) struct Reporter(pub(super) Option<Listener>);

impl Reporter {
    pub(super) fn verified(&self, done_bytes: u64, total_bytes: u64) {
        self.report(Work::Verifying, done_bytes, total_bytes);
    }

    pub(super) fn copied(&self, done_bytes: u64, total_bytes: u64) {
        self.report(Work::Copying, done_bytes, total_bytes);
    }

    fn report(&self, work: Work, done_bytes: u64, total_bytes: u64) {
        if let Some(listener) = &self.0 {
            listener(work, done_bytes, total_bytes);
        }
    }
}
