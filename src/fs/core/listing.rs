//! Listings with one line per VM or job. A long listing is rendered page by page as it is read, from a single snapshot
//! of the state. It is as consistent as one rendered at once, but its time to first line and its memory use do not
//! depend on the number of objects.

use crate::access::privacy::{Reader, is_public};
use blixard_engine_state::State;
use blixard_fs_tree::Caller;
use blixard_text::columns::Table;
use bytes::{Buf, Bytes, BytesMut};
use serde::Serialize;
use std::sync::Arc;

/// Listings of more objects than this take milliseconds to render, and are paged.
const PAGING_THRESHOLD: usize = 5_000;
/// Objects per page.
pub(super) const PAGE_OBJECTS: usize = 256;

/// Yields the id and rendering of each object with an id above the given one, in id order.
type RowsAfter<T> = for<'a> fn(&'a State, Reader<'a>, u64) -> Box<dyn Iterator<Item = (u64, T)> + 'a>;

/// A listing of all objects of one kind.
pub(crate) struct Listing {
    /// The number of objects.
    pub(crate) count: fn(&State) -> usize,
    pub(crate) format: ListingFormat,
}

/// The output format.
pub(crate) enum ListingFormat {
    /// A table with this heading. A column widens from the first page that needs it.
    Columns(&'static [&'static str], RowsAfter<Vec<String>>),
    /// A JSON array.
    Json(RowsAfter<Element>),
}

/// The text of one object in a JSON array. Its only constructor redacts it.
pub(crate) struct Element(String);

impl Element {
    pub(crate) fn new(reader: Reader<'_>, view: &impl Serialize) -> Element {
        // Serializing a view cannot fail.
        if !reader.is_anonymous() {
            return Element(serde_json::to_string(view).unwrap_or_default());
        }
        let mut public = serde_json::to_value(view).unwrap_or_default();
        if let Some(object) = public.as_object_mut() {
            object.retain(|key, _| is_public(key));
        }
        Element(public.to_string())
    }
}

/// The start of a page, with all the state needed to render it.
#[derive(Clone, Default)]
struct PageCursor {
    /// The byte offset in the text.
    offset: u64,
    /// The id of the last object before the page; 0 for the first page.
    after: u64,
    /// An empty table that carries the column widths of the earlier pages.
    table: Option<Table>,
    /// There are no more pages.
    is_end: bool,
}

impl Listing {
    /// Whether the listing must be read through [`PagedListing`].
    pub(super) fn is_long(&self, state: &State) -> bool {
        (self.count)(state) > PAGING_THRESHOLD
    }

    /// Renders the whole listing as one page.
    pub(crate) fn whole(&self, state: &State, caller: &Caller) -> String {
        self.page(state, caller, &mut PageCursor::default(), usize::MAX)
    }

    /// Renders the page at the cursor and advances the cursor past it.
    fn page(&self, state: &State, caller: &Caller, cursor: &mut PageCursor, objects_max: usize) -> String {
        let (reader, mut objects) = (Reader::of(state, caller), 0);
        let text = match self.format {
            ListingFormat::Columns(heading, rows) => {
                let table = cursor.table.get_or_insert_with(|| Table::new(heading));
                for (number, row) in rows(state, reader, cursor.after).take(objects_max) {
                    let is_shown = |column: &str| !reader.is_anonymous() || is_public(column);
                    let cells = row.into_iter().zip(heading);
                    table.row(cells.map(|(cell, column)| if is_shown(column) { cell } else { String::new() }));
                    (cursor.after, objects) = (number, objects + 1);
                }
                table.flush()
            }
            ListingFormat::Json(values) => {
                let mut text = String::from(if cursor.after == 0 { "[" } else { "" });
                for (number, Element(object)) in values(state, reader, cursor.after).take(objects_max) {
                    text.extend([if cursor.after == 0 { "" } else { ",\n" }, &object]);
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

/// An open paged listing.
pub(crate) struct PagedListing {
    listing: &'static Listing,
    state: Arc<State>,
    caller: Caller,
    /// The cursors of the pages before `next`, for seeking backward.
    cursors: Vec<PageCursor>,
    /// The text from the start of the last read up to `next`. It is kept because a shell's `read` fetches a block and
    /// then seeks back to its second line.
    window: BytesMut,
    next: PageCursor,
}

impl PagedListing {
    /// The charge against the user's quota of open text. It deliberately exceeds the memory of a read and a page, so
    /// that a user can have only a few: each pins a version of the state and may keep a thread busy.
    pub(super) const QUOTA_BYTES: usize = 8 << 20;

    pub(crate) fn new(listing: &'static Listing, state: Arc<State>, caller: Caller) -> PagedListing {
        PagedListing {
            listing,
            state,
            caller,
            cursors: Vec::new(),
            window: BytesMut::new(),
            next: PageCursor::default(),
        }
    }

    /// Reads `count` bytes at `offset`; fewer only at the end. `view` gives the state from which the page after an id
    /// is rendered. If it fails, repeating the read continues with that page.
    pub(crate) fn read<E>(
        &mut self,
        offset: u64,
        count: usize,
        view: impl Fn(&Arc<State>, u64) -> Result<Arc<State>, E>,
    ) -> Result<Bytes, E> {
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
                return Ok(Bytes::copy_from_slice(self.window.get(..count).unwrap_or(&self.window)));
            }
            let view = view(&self.state, self.next.after)?;
            self.cursors.push(self.next.clone());
            let page = self.listing.page(&view, &self.caller, &mut self.next, PAGE_OBJECTS);
            self.window.extend_from_slice(page.as_bytes());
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
        let format = ListingFormat::Json(|_, reader, after| {
            Box::new((after + 1..=COUNT).map(move |n| (n, Element::new(reader, &n))))
        });
        Listing { count: |_| COUNT as usize, format }
    }

    const fn columns<const COUNT: u64>() -> Listing {
        let rows: RowsAfter<_> =
            |_, _, after| Box::new((after + 1..=COUNT).map(|n| (n, vec![n.to_string(), "ä".into()])));
        Listing { count: |_| COUNT as usize, format: ListingFormat::Columns(&["id", "name"], rows) }
    }

    const FULL: u64 = 4 * PAGE_OBJECTS as u64;
    /// Listings that are empty, end at a page boundary, and end within a page.
    static SAMPLES: [Listing; 6] =
        [json::<0>(), json::<FULL>(), json::<1_500>(), columns::<0>(), columns::<FULL>(), columns::<1_500>()];

    fn pages(listing: &'static Listing) -> PagedListing {
        PagedListing::new(listing, Arc::new(State::new()), Caller::default())
    }

    fn read(pages: &mut PagedListing, offset: u64, count: usize) -> Bytes {
        pages.read(offset, count, |state, _| Ok::<_, ()>(state.clone())).unwrap()
    }

    #[test]
    fn paged_text_matches_whole_text_except_for_padding() {
        for listing in &SAMPLES {
            let (paged, whole) =
                (read(&mut pages(listing), 0, usize::MAX), listing.whole(&State::new(), &Caller::default()));
            let words = |text: &str| text.split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
            assert_eq!(words(str::from_utf8(&paged).unwrap()), words(&whole));
        }
        assert_eq!(json::<0>().whole(&State::new(), &Caller::default()), "[]\n");
        assert_eq!(json::<2>().whole(&State::new(), &Caller::default()), "[1,\n2]\n");
    }

    #[test]
    fn pages_are_rendered_lazily_and_dropped_once_passed() {
        static ENDLESS: Listing = json::<{ u64::MAX }>();
        let mut pages = pages(&ENDLESS);
        assert_eq!(read(&mut pages, 0, 6), "[1,\n2,");
        assert_eq!(read(&mut pages, 1 << 20, 100).len(), 100);
        assert!(pages.window.capacity() < 64 << 10, "{}", pages.window.capacity());
    }

    proptest! {
        #[test]
        fn reads_in_any_order_see_the_same_text(
            which in 0..SAMPLES.len(),
            reads in proptest::collection::vec((0_u64..15_000, 0_usize..4_000), 1..8),
        ) {
            let (all, mut pages) = (read(&mut pages(&SAMPLES[which]), 0, usize::MAX), pages(&SAMPLES[which]));
            for (offset, count) in reads {
                let expected = crate::core::handles::slice(&all, offset, count);
                prop_assert_eq!(read(&mut pages, offset, count), expected);
            }
        }
    }
}
