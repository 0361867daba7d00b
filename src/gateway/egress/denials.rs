//! The destinations that a guest was refused. Pure.

use blixard_text::columns::Table;
use blixard_text::one_line;
use blixard_text::time::rfc3339;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The one that was tried longest ago makes room.
const ENTRIES_MAX: usize = 100;
const TEXT_CHARS_MAX: usize = 300;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Denial {
    destination: String,
    reason: String,
    count: u64,
    first_ms: u64,
    last_ms: u64,
}

/// In the order of their last attempts.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Denials(VecDeque<Denial>);

impl Denials {
    pub(super) fn record(&mut self, destination: &str, reason: &str, now_ms: u64) {
        let harmless = |c: char| if c.is_ascii_alphanumeric() || "-_.:[]".contains(c) { c } else { '?' };
        let destination = destination.chars().take(TEXT_CHARS_MAX).map(harmless).collect();
        // It may quote a server's certificate.
        let reason = one_line(reason).chars().take(TEXT_CHARS_MAX).collect();
        self.add(Denial { destination, reason, count: 1, first_ms: now_ms, last_ms: now_ms });
    }

    pub fn append(&mut self, later: Denials) {
        later.0.into_iter().for_each(|denial| self.add(denial));
    }

    fn add(&mut self, mut denial: Denial) {
        let position = self.0.iter().position(|known| known.destination == denial.destination);
        if let Some(known) = position.and_then(|position| self.0.remove(position)) {
            denial.count = denial.count.saturating_add(known.count);
            denial.first_ms = known.first_ms;
        }
        if self.0.len() >= ENTRIES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(denial);
    }

    /// The text of the file `denied`.
    pub fn print(self) -> String {
        let mut table = Table::new(&["destination", "count", "first", "last", "reason"]);
        for Denial { destination, reason, count, first_ms, last_ms } in self.0 {
            table.row([destination, count.to_string(), rfc3339(first_ms), rfc3339(last_ms), reason]);
        }
        table.print()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_is_bounded_and_a_name_stays_one_word() {
        let mut denials = Denials::default();
        for number in 0..1_000 {
            denials.record(&format!("{number}.example"), "why", number);
            denials.record("a b\n\x1b<i>", "why", number);
        }
        let text = denials.print();
        assert_eq!(text.lines().count(), 1 + ENTRIES_MAX);
        let last = Vec::from_iter(text.lines().last().unwrap().split_whitespace());
        assert_eq!(last, ["a?b???i?", "1000", &rfc3339(0), &rfc3339(999), "why"]);
    }
}
