//! Texts with a line for each VM or job. A long one is made page by page as it is read, of one version of the state: it is as consistent as
//! one that is made at once, and neither its first line nor the memory that it takes depends on how many there are.

use crate::engine::state::State;
use crate::text::columns::Table;
use bytes::{Buf, Bytes, BytesMut};
use serde_json::Value;
use std::fmt::Write;
use std::sync::Arc;

/// A text about more objects than these takes milliseconds to make.
const PAGING_THRESHOLD: usize = 5_000;
/// Objects on a page of a long text.
const PAGE_OBJECTS: usize = 256;

/// What is shown of each object with a greater number than this, by number.
type RowsAfter<T> = fn(&State, u64) -> Box<dyn Iterator<Item = (u64, T)> + '_>;

/// All objects of a kind.
pub(crate) struct Listing {
    /// How many there are.
    pub(crate) count: fn(&State) -> usize,
    pub(crate) format: ListingFormat,
}

/// How they are shown.
pub(crate) enum ListingFormat {
    /// Under this heading. A column gets wider from the page on that needs it.
    Columns(&'static [&'static str], RowsAfter<Vec<String>>),
    /// As an array.
    Json(RowsAfter<Value>),
}

/// Where a page begins: all that is needed to make it.
#[derive(Clone, Default)]
struct PageCursor {
    /// In the text, in bytes.
    offset: u64,
    /// The number of the last object before it; 0: none.
    after: u64,
    /// Without rows, and as wide as those before it.
    table: Option<Table>,
    /// The text has ended before it.
    is_end: bool,
}

impl Listing {
    /// Is it to be read by [`PagedListing`]?
    pub(super) fn is_long(&self, state: &State) -> bool {
        (self.count)(state) > PAGING_THRESHOLD
    }

    /// All on one page.
    pub(crate) fn whole(&self, state: &State) -> String {
        self.page(state, &mut PageCursor::default(), usize::MAX)
    }

    /// The page that begins at the mark, which is moved to its end.
    fn page(&self, state: &State, cursor: &mut PageCursor, objects_max: usize) -> String {
        let mut objects = 0;
        let text = match self.format {
            ListingFormat::Columns(heading, rows) => {
                let table = cursor.table.get_or_insert_with(|| Table::new(heading));
                for (number, row) in rows(state, cursor.after).take(objects_max) {
                    table.row(row);
                    (cursor.after, objects) = (number, objects + 1);
                }
                table.flush()
            }
            ListingFormat::Json(values) => {
                let mut text = String::from(if cursor.after == 0 { "[" } else { "" });
                for (number, value) in values(state, cursor.after).take(objects_max) {
                    // Writing to a String never fails.
                    let _ = write!(text, "{}{value}", if cursor.after == 0 { "" } else { ",\n" });
                    (cursor.after, objects) = (number, objects + 1);
                }
                text + if objects < objects_max { "]\n" } else { "" }
            }
        };
        cursor.offset += text.len() as u64;
        cursor.is_end = objects < objects_max;
        text
    }
}

/// A long text that is being read.
pub(crate) struct PagedListing {
    listing: &'static Listing,
    state: Arc<State>,
    /// Of the pages before `next`, for who seeks back.
    cursors: Vec<PageCursor>,
    /// The text from where the last read began up to `next`: a shell's `read` takes a block, and comes back for its second line.
    window: BytesMut,
    next: PageCursor,
}

impl PagedListing {
    /// What one counts as among the texts that its user has open, in bytes. It is more than a read and a page take, so that nobody has many: each
    /// keeps a version of the state alive, and may keep a thread busy.
    pub(super) const QUOTA_BYTES: usize = 8 << 20;

    pub(crate) fn new(listing: &'static Listing, state: Arc<State>) -> PagedListing {
        PagedListing { listing, state, cursors: Vec::new(), window: BytesMut::new(), next: PageCursor::default() }
    }

    /// So many bytes from there; fewer only at the end.
    pub(crate) fn read(&mut self, offset: u64, count: usize) -> Bytes {
        while offset < self.window_start()
            && let Some(earlier) = self.cursors.pop()
        {
            self.window.clear();
            self.next = earlier;
        }
        loop {
            let skipped = usize::try_from(offset.saturating_sub(self.window_start())).unwrap_or(usize::MAX);
            self.window.advance(skipped.min(self.window.len()));
            if self.window.len() >= count || self.next.is_end {
                return Bytes::copy_from_slice(self.window.get(..count).unwrap_or(&self.window));
            }
            self.cursors.push(self.next.clone());
            self.window.extend_from_slice(self.listing.page(&self.state, &mut self.next, PAGE_OBJECTS).as_bytes());
        }
    }

    fn window_start(&self) -> u64 {
        self.next.offset - self.window.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const fn json<const COUNT: u64>() -> Listing {
        let format = ListingFormat::Json(|_, after| Box::new((after + 1..=COUNT).map(|n| (n, n.into()))));
        Listing { count: |_| COUNT as usize, format }
    }

    const fn columns<const COUNT: u64>() -> Listing {
        let rows: RowsAfter<_> = |_, after| Box::new((after + 1..=COUNT).map(|n| (n, vec![n.to_string(), "ä".into()])));
        Listing { count: |_| COUNT as usize, format: ListingFormat::Columns(&["id", "name"], rows) }
    }

    const FULL: u64 = 4 * PAGE_OBJECTS as u64;
    /// Empty, ending with a page, and ending within one.
    static SAMPLES: [Listing; 6] =
        [json::<0>(), json::<FULL>(), json::<1_500>(), columns::<0>(), columns::<FULL>(), columns::<1_500>()];

    fn pages(listing: &'static Listing) -> PagedListing {
        PagedListing::new(listing, Arc::new(State::new()))
    }

    #[test]
    fn paged_text_matches_whole_text_except_for_padding() {
        for listing in &SAMPLES {
            let (paged, whole) = (pages(listing).read(0, usize::MAX), listing.whole(&State::new()));
            let words = |text: &str| text.split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
            assert_eq!(words(str::from_utf8(&paged).unwrap()), words(&whole));
        }
        assert_eq!(json::<0>().whole(&State::new()), "[]\n");
        assert_eq!(json::<2>().whole(&State::new()), "[1,\n2]\n");
    }

    #[test]
    fn pages_are_rendered_lazily_and_dropped_once_passed() {
        static ENDLESS: Listing = json::<{ u64::MAX }>();
        let mut pages = pages(&ENDLESS);
        assert_eq!(pages.read(0, 6), "[1,\n2,");
        assert_eq!(pages.read(1 << 20, 100).len(), 100);
        assert!(pages.window.capacity() < 64 << 10, "{}", pages.window.capacity());
    }

    proptest! {
        #[test]
        fn reads_in_any_order_see_the_same_text(
            which in 0..SAMPLES.len(),
            reads in proptest::collection::vec((0_u64..15_000, 0_usize..4_000), 1..8),
        ) {
            let (all, mut pages) = (pages(&SAMPLES[which]).read(0, usize::MAX), pages(&SAMPLES[which]));
            for (offset, count) in reads {
                prop_assert_eq!(pages.read(offset, count), crate::fs::core::handles::slice(&all, offset, count));
            }
        }
    }
}
