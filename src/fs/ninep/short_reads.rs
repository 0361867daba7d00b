//! Short reads of live streams for Linux's client.
//!
//! After a short Rread, Linux at once asks for the rest of the caller's buffer, and returns from read(2) only when the
//! buffer is full or a reply is empty. So this follow-up request gets an empty reply. read(2) then returns the data,
//! and the caller sees no end of file. Other clients would see one, which is why a mount has to ask for this.

use blixard_fs_tree::{Completion, Handle};
use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use std::sync::Arc;

/// The request by which Linux would continue the last read.
#[derive(Clone, Copy)]
struct FollowUp {
    offset: u64,
    /// `None` if the last request had the largest size, which hides the size of the caller's buffer.
    count: Option<usize>,
}

/// Wraps a stream whose reads block.
pub(super) struct ShortReads {
    stream: Arc<dyn Handle>,
    iounit: usize,
    follow_up: Arc<Mutex<Option<FollowUp>>>,
}

impl ShortReads {
    pub(super) fn new(stream: Arc<dyn Handle>, iounit: usize) -> ShortReads {
        ShortReads { stream, iounit, follow_up: Arc::default() }
    }
}

impl Handle for ShortReads {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let expected = self.follow_up.lock().take();
        if expected.is_some_and(|next| next.offset == offset && next.count.is_none_or(|rest| rest == count)) {
            return Completion::Now(Ok(Bytes::new()));
        }
        let (follow_up, iounit) = (self.follow_up.clone(), self.iounit);
        let expect_follow_up = move |data: &Bytes| {
            if (1..count).contains(&data.len()) {
                let offset = offset.saturating_add(data.len() as u64);
                let count = (count < iounit).then_some(count - data.len());
                *follow_up.lock() = Some(FollowUp { offset, count });
            }
        };
        // After a reply of the largest size, a follow-up could not be told from the next read(2).
        match self.stream.read(offset, count.min(iounit.saturating_sub(1))) {
            Completion::Now(read) => Completion::Now(read.inspect(expect_follow_up)),
            Completion::Later(read) => Completion::Later(read.map(|read| read.inspect(expect_follow_up)).boxed()),
        }
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        self.stream.write(offset, data)
    }

    fn abort_upload(&self) {
        self.stream.abort_upload();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IOUNIT: usize = 16;

    /// A stream that blocks when it has no data.
    struct Pipe(Mutex<Bytes>);

    impl Handle for Pipe {
        fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
            let mut data = self.0.lock();
            match data.len() {
                0 => Completion::Later(std::future::pending().boxed()),
                length => Completion::Now(Ok(data.split_to(count.min(length)))),
            }
        }

        fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
            let length = data.len();
            *self.0.lock() = data;
            Completion::Now(Ok(length))
        }
    }

    /// read(2) as Linux performs it. `None` means that it blocks.
    fn read_like_linux(file: &ShortReads, offset: usize, size: usize) -> Option<Vec<u8>> {
        let mut buffer = Vec::new();
        while buffer.len() < size {
            let read = file.read((offset + buffer.len()) as u64, (size - buffer.len()).min(IOUNIT));
            match read.resolve().now_or_never()?.unwrap() {
                data if data.is_empty() => break,
                data => buffer.extend_from_slice(&data),
            }
        }
        Some(buffer)
    }

    #[test]
    fn all_data_arrives_at_once_and_there_is_no_false_end_of_file() {
        for (size, length) in (1..=3 * IOUNIT).flat_map(|size| (1..=3 * IOUNIT).map(move |length| (size, length))) {
            let file = ShortReads::new(Arc::new(Pipe(Mutex::default())), IOUNIT);
            let (batch, mut received): (Vec<u8>, Vec<u8>) = ((0..=u8::MAX).take(length).collect(), Vec::new());
            for batches in 1..=2 {
                file.write(0, batch.clone().into()).resolve().now_or_never().unwrap().unwrap();
                while let Some(data) = read_like_linux(&file, received.len(), size) {
                    assert!(!data.is_empty(), "end of file: {length} bytes, read by {size}");
                    received.extend(data);
                }
                assert_eq!(received, batch.repeat(batches), "{length} bytes, read by {size}");
            }
        }
    }
}
