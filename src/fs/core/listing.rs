//! Texts with a line for each VM or job. A long one is made page by page as it is read, of one version of the state: it is as consistent as
//! one that is made at once, and neither its first line nor the memory that it takes depends on how many there are.

use crate::engine::state::State;
use crate::text::columns::Table;
use bytes::{Buf, Bytes, BytesMut};
use serde_json::Value;
use std::fmt::Write;
use std::sync::Arc;

/// A text about more objects than these takes milliseconds to make.
const MANY: usize = 5_000;
/// Objects on a page of a long text.
const PAGE_OBJECTS: usize = 256;

/// What is shown of each object with a greater number than this, by number.
type After<T> = fn(&State, u64) -> Box<dyn Iterator<Item = (u64, T)> + '_>;

/// All objects of a kind.
pub(crate) struct Listing {
    /// How many there are.
    pub(crate) count: fn(&State) -> usize,
    pub(crate) form: Form,
}

/// How they are shown.
pub(crate) enum Form {
    /// Under this heading. A column gets wider from the page on that needs it.
    Columns(&'static [&'static str], After<Vec<String>>),
    /// As an array.
    Json(After<Value>),
}

/// Where a page begins: all that is needed to make it.
#[derive(Clone, Default)]
struct Mark {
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
    /// Is it to be read by [`Pages`]?
    pub(super) fn is_long(&self, state: &State) -> bool {
        (self.count)(state) > MANY
    }

    /// All on one page.
    pub(crate) fn whole(&self, state: &State) -> String {
        self.page(state, &mut Mark::default(), usize::MAX)
    }

    /// The page that begins at the mark, which is moved to its end.
    fn page(&self, state: &State, mark: &mut Mark, objects_max: usize) -> String {
        let mut objects = 0;
        let text = match self.form {
            Form::Columns(heading, rows) => {
                let table = mark.table.get_or_insert_with(|| Table::new(heading));
                for (number, row) in rows(state, mark.after).take(objects_max) {
                    table.row(row);
                    (mark.after, objects) = (number, objects + 1);
                }
                table.flush()
            }
            Form::Json(values) => {
                let mut text = String::from(if mark.after == 0 { "[" } else { "" });
                for (number, value) in values(state, mark.after).take(objects_max) {
                    // Writing to a String never fails.
                    let _ = write!(text, "{}{value}", if mark.after == 0 { "" } else { ",\n" });
                    (mark.after, objects) = (number, objects + 1);
                }
                text + if objects < objects_max { "]\n" } else { "" }
            }
        };
        mark.offset += text.len() as u64;
        mark.is_end = objects < objects_max;
        text
    }
}

/// A long text that is being read.
pub(crate) struct Pages {
    listing: &'static Listing,
    state: Arc<State>,
    /// Of the pages before `next`, for who seeks back.
    marks: Vec<Mark>,
    /// The text from where the last read began up to `next`: a shell's `read` takes a block, and comes back for its second line.
    window: BytesMut,
    next: Mark,
}

impl Pages {
    /// What one counts as among the texts that its user has open, in bytes. It is more than a read and a page take, so that nobody has many: each
    /// keeps a version of the state alive, and may keep a thread busy.
    pub(super) const COUNTS_AS_BYTES: usize = 8 << 20;

    pub(crate) fn new(listing: &'static Listing, state: Arc<State>) -> Pages {
        Pages { listing, state, marks: Vec::new(), window: BytesMut::new(), next: Mark::default() }
    }

    /// So many bytes from there; fewer only at the end.
    pub(crate) fn read(&mut self, offset: u64, count: usize) -> Bytes {
        while offset < self.window_begins()
            && let Some(earlier) = self.marks.pop()
        {
            self.window.clear();
            self.next = earlier;
        }
        loop {
            let passed = usize::try_from(offset.saturating_sub(self.window_begins())).unwrap_or(usize::MAX);
            self.window.advance(passed.min(self.window.len()));
            if self.window.len() >= count || self.next.is_end {
                return Bytes::copy_from_slice(self.window.get(..count).unwrap_or(&self.window));
            }
            self.marks.push(self.next.clone());
            self.window.extend_from_slice(self.listing.page(&self.state, &mut self.next, PAGE_OBJECTS).as_bytes());
        }
    }

    fn window_begins(&self) -> u64 {
        self.next.offset - self.window.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const fn json<const COUNT: u64>() -> Listing {
        let form = Form::Json(|_, after| Box::new((after + 1..=COUNT).map(|n| (n, n.into()))));
        Listing { count: |_| COUNT as usize, form }
    }

    const fn columns<const COUNT: u64>() -> Listing {
        let rows: After<_> = |_, after| Box::new((after + 1..=COUNT).map(|n| (n, vec![n.to_string(), "ä".into()])));
        Listing { count: |_| COUNT as usize, form: Form::Columns(&["id", "name"], rows) }
    }

    const FULL: u64 = 4 * PAGE_OBJECTS as u64;
    /// Empty, ending with a page, and ending within one.
    static SOME: [Listing; 6] =
        [json::<0>(), json::<FULL>(), json::<1_500>(), columns::<0>(), columns::<FULL>(), columns::<1_500>()];

    fn pages(listing: &'static Listing) -> Pages {
        Pages::new(listing, Arc::new(State::new()))
    }

    #[test]
    fn pages_have_the_words_of_the_whole() {
        for listing in &SOME {
            let (paged, whole) = (pages(listing).read(0, usize::MAX), listing.whole(&State::new()));
            let words = |text: &str| text.split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
            assert_eq!(words(str::from_utf8(&paged).unwrap()), words(&whole));
        }
        assert_eq!(json::<0>().whole(&State::new()), "[]\n");
        assert_eq!(json::<2>().whole(&State::new()), "[1,\n2]\n");
    }

    #[test]
    fn no_more_is_made_than_is_read_and_what_was_passed_is_not_kept() {
        static ENDLESS: Listing = json::<{ u64::MAX }>();
        let mut pages = pages(&ENDLESS);
        assert_eq!(pages.read(0, 6), "[1,\n2,");
        assert_eq!(pages.read(1 << 20, 100).len(), 100);
        assert!(pages.window.capacity() < 64 << 10, "{}", pages.window.capacity());
    }

    proptest! {
        #[test]
        fn it_is_one_text_in_whatever_order_it_is_read(
            which in 0..SOME.len(),
            reads in proptest::collection::vec((0_u64..15_000, 0_usize..4_000), 1..8),
        ) {
            let (all, mut pages) = (pages(&SOME[which]).read(0, usize::MAX), pages(&SOME[which]));
            for (offset, count) in reads {
                prop_assert_eq!(pages.read(offset, count), crate::fs::core::handles::slice(&all, offset, count));
            }
        }
    }
}
