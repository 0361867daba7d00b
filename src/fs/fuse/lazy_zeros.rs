//! An allocator adapter that leaves large zeroed blocks untouched, so that they take no memory until they are used.
//!
//! fuser gives each request thread a zeroed buffer of 16 MiB, of which a request fills at most 68 KiB. mimalloc clears
//! a whole block if any part of it was used before, which would make those buffers half of an idle node's memory.

use rustix::mm::{Advice, madvise};
use std::alloc::{GlobalAlloc, Layout};

/// Smaller blocks are usually filled at once, and clearing them is cheaper than their page faults.
const LAZY_BYTES_MIN: usize = 16 << 20;
/// A multiple of the page size on every platform.
const PAGE_BYTES_MAX: usize = 64 << 10;

/// Wraps a global allocator.
pub struct LazyZeros<A>(A);

#[allow(unsafe_code)]
impl<A> LazyZeros<A> {
    /// # Safety
    /// The allocator's memory must be private and anonymous. Only such pages read as zeros after `MADV_DONTNEED`.
    pub const unsafe fn new(allocator: A) -> LazyZeros<A> {
        LazyZeros(allocator)
    }
}

// SAFETY: every block comes from the inner allocator and returns to it, with the caller's layout.
#[allow(unsafe_code)]
unsafe impl<A: GlobalAlloc> GlobalAlloc for LazyZeros<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { self.0.alloc(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { self.0.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        unsafe { self.0.realloc(block, layout, new_size) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if layout.size() < LAZY_BYTES_MIN {
            return unsafe { self.0.alloc_zeroed(layout) };
        }
        let block = unsafe { self.0.alloc(layout) };
        if block.is_null() {
            return block;
        }
        // The first and the last page may be shared with other blocks.
        let head = block.addr().next_multiple_of(PAGE_BYTES_MAX) - block.addr();
        let tail = (block.addr() + layout.size()) % PAGE_BYTES_MAX;
        let whole_pages = layout.size() - head - tail;
        // SAFETY: the three ranges are within the new block, which nothing else refers to.
        unsafe {
            block.write_bytes(0, head);
            block.add(head + whole_pages).write_bytes(0, tail);
            if madvise(block.add(head).cast(), whole_pages, Advice::LinuxDontNeed).is_err() {
                // Locked pages cannot be discarded.
                block.add(head).write_bytes(0, whole_pages);
            }
        }
        block
    }
}

#[cfg(test)]
#[allow(unsafe_code)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    /// Hands out the same used memory every time.
    struct Used(*mut u8);

    unsafe impl GlobalAlloc for Used {
        unsafe fn alloc(&self, _layout: Layout) -> *mut u8 {
            self.0
        }

        unsafe fn dealloc(&self, _block: *mut u8, _layout: Layout) {}
    }

    fn is_resident(address: usize) -> bool {
        let mut entry = [0; 8];
        let offset = address / rustix::param::page_size() * entry.len();
        std::fs::File::open("/proc/self/pagemap").unwrap().read_exact_at(&mut entry, offset as u64).unwrap();
        u64::from_le_bytes(entry) >> 63 == 1
    }

    #[test]
    fn a_large_block_is_zeroed_without_taking_memory_or_touching_its_neighbours() {
        for (offset, extra, has_locked_page) in [(0, 0, false), (1, 0, false), (100, 5000, false), (100, 5000, true)] {
            let mut memory = vec![7_u8; LAZY_BYTES_MIN + 4 * PAGE_BYTES_MAX];
            let start = memory.as_ptr().align_offset(PAGE_BYTES_MAX) + offset;
            let layout = Layout::array::<u8>(LAZY_BYTES_MIN + extra).unwrap();
            let middle = unsafe { memory.as_mut_ptr().add(LAZY_BYTES_MIN / 2) };
            if has_locked_page {
                unsafe { rustix::mm::mlock(middle.cast(), 1) }.unwrap();
            }
            unsafe { LazyZeros::new(Used(memory.as_mut_ptr().add(start))).alloc_zeroed(layout) };
            assert_eq!(is_resident(middle.addr()), has_locked_page);
            let expected = [vec![7; start], vec![0; layout.size()], vec![7; memory.len() - start - layout.size()]];
            assert!(memory == expected.concat(), "{extra} more bytes at {offset}");
        }
    }
}
