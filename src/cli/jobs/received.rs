//! Counts the bytes of a job's output that were printed, to detect that the node did not keep all of it.

use std::cell::{Cell, RefCell};

/// Enough for the line that a node appends to a truncated output.
const TAIL_BYTES: usize = 64;

/// The part of one output stream that has been printed.
#[derive(Debug, Default)]
pub(super) struct Received {
    bytes: Cell<u64>,
    tail: RefCell<Vec<u8>>,
}

impl Received {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    pub(super) fn ends_mid_line(&self) -> bool {
        self.tail.borrow().last().is_some_and(|byte| *byte != b'\n')
    }

    pub(super) fn record(&self, chunk: &[u8]) {
        self.bytes.set(self.bytes() + chunk.len() as u64);
        let mut tail = self.tail.borrow_mut();
        tail.extend_from_slice(chunk.get(chunk.len().saturating_sub(TAIL_BYTES)..).unwrap_or_default());
        let excess = tail.len().saturating_sub(TAIL_BYTES);
        tail.drain(..excess);
    }

    /// How many of the `written` bytes of the job are missing. The truncation marker counts only if its number adds up,
    /// because a job can print the same text.
    pub(super) fn missing(&self, written: u64) -> u64 {
        let marked = self.marker().filter(|(kept, cut)| kept.checked_add(*cut) == Some(written));
        marked.map_or(written.saturating_sub(self.bytes()), |(_, cut)| cut)
    }

    /// If the stream ends with a truncation marker: the number of bytes before it, and the number in it.
    fn marker(&self) -> Option<(u64, u64)> {
        const START: &str = "\n# cut: ";
        let tail = String::from_utf8_lossy(&self.tail.borrow()).into_owned();
        let (_, rest) = tail.rsplit_once(START)?;
        let cut = rest.strip_suffix(" bytes more\n")?.parse().ok()?;
        Some((self.bytes().checked_sub((START.len() + rest.len()) as u64)?, cut))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing(text: &str, written: u64) -> u64 {
        let received = Received::default();
        text.as_bytes().chunks(7).for_each(|chunk| received.record(chunk));
        received.missing(written)
    }

    #[test]
    fn missing_bytes_are_counted_exactly() {
        let kept = "x".repeat(100);
        assert_eq!(missing(&kept, 100), 0);
        assert_eq!(missing(&kept, 150), 50, "a full disk loses the marker too");
        for cut in [1, 22, 5_000] {
            assert_eq!(missing(&format!("{kept}\n# cut: {cut} bytes more\n"), 100 + cut), cut);
        }
        let quoted = format!("{kept}\n# cut: 5 bytes more\n");
        assert_eq!(missing(&quoted, quoted.len() as u64), 0, "the job printed the marker itself");
    }
}
