//! The parts of files that the mount of `blixard dump` has fetched, until the kernel has asked for them.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use tokio::sync::OnceCell;

/// A request costs as much as a few hundred kilobytes, so it asks for more than the kernel does.
pub(super) const BLOCK_BYTES: u64 = 1 << 20;
const CACHE_BYTES_MAX: u64 = 64 << 20;
/// What the cache itself needs for a block.
const OVERHEAD_BYTES: u64 = 256;

/// A file's inode, and the block's offset.
type Key = (u64, u64);

#[derive(Default)]
pub(super) struct Blocks(Mutex<Table>);

#[derive(Default)]
struct Table {
    cells: HashMap<Key, Arc<OnceCell<Bytes>>>,
    /// The oldest is first. Each has its size.
    order: VecDeque<(Key, u64)>,
    bytes: u64,
}

impl Blocks {
    /// Those who need the block at the same time share its cell, and so one request.
    pub(super) fn cell(&self, inode: u64, offset: u64, length: u64) -> Arc<OnceCell<Bytes>> {
        let table = &mut *self.0.lock();
        if let Some(cell) = table.cells.get(&(inode, offset)) {
            return cell.clone();
        }
        while table.bytes > CACHE_BYTES_MAX
            && let Some((oldest, bytes)) = table.order.pop_front()
        {
            table.cells.remove(&oldest);
            table.bytes -= bytes;
        }
        table.bytes += length + OVERHEAD_BYTES;
        table.order.push_back(((inode, offset), length + OVERHEAD_BYTES));
        table.cells.entry((inode, offset)).or_default().clone()
    }
}
