//! Files that take one whole document, which only their writer can tell to have ended.

/// An empty write at this offset fails if the data that was written so far would not be saved. The file stays open for
/// more.
pub const CONFIRM_OFFSET: u64 = 0xB5 << 56;
