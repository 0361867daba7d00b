//! The order, filter and cursor of a list.

use super::cluster::Cluster;
use super::columns;
use super::row::{Kind, Row};

#[derive(Debug, Default)]
pub struct List {
    pub filter: String,
    /// An index into all columns of the kind.
    pub sort_column: usize,
    pub is_reversed: bool,
    /// The ids of the matching rows, as last arranged.
    pub order: Vec<u64>,
    pub cursor: usize,
    /// The index of the first row on the screen.
    pub top: usize,
    /// Whether the cursor follows its row. Until the user picks one, it stays at the top.
    pub is_pinned: bool,
}

impl List {
    /// Filters and sorts the rows, and scrolls the cursor into a window of `height` rows.
    pub fn arrange(&mut self, cluster: &Cluster, kind: Kind, height: usize) {
        let (pinned, filter) = (self.selected().filter(|_| self.is_pinned), self.filter.to_lowercase());
        let columns = columns::all(kind);
        let has_word = |row: &Row, word: &str| columns.iter().any(|column| column.content.contains(cluster, row, word));
        let all = cluster.tables.get(kind).rows.values();
        let mut rows: Vec<&Row> = all.filter(|row| filter.split_whitespace().all(|word| has_word(row, word))).collect();
        if let Some(column) = columns.get(self.sort_column) {
            rows.sort_by_cached_key(|row| column.content.sort_key(cluster, row));
            if column.content.descends(kind) != self.is_reversed {
                rows.reverse();
            }
        }
        self.order = rows.iter().map(|row| row.id).collect();
        let followed = pinned.and_then(|pinned| self.order.iter().position(|id| *id == pinned));
        self.cursor = followed.unwrap_or(self.cursor).min(rows.len().saturating_sub(1));
        let least_top = self.cursor.saturating_sub(height.saturating_sub(1));
        self.top = self.top.min(rows.len().saturating_sub(height)).clamp(least_top, self.cursor);
    }

    pub fn selected(&self) -> Option<u64> {
        self.order.get(self.cursor).copied()
    }

    pub fn window(&self, height: usize) -> impl Iterator<Item = u64> {
        self.order.iter().copied().skip(self.top).take(height)
    }

    pub fn move_by(&mut self, rows: isize) {
        self.cursor = self.cursor.saturating_add_signed(rows).min(self.order.len().saturating_sub(1));
        self.is_pinned = true;
    }

    pub fn rewind(&mut self) {
        (self.cursor, self.is_pinned) = (0, false);
    }

    pub fn sort_by(&mut self, column: usize, is_reversed: bool) {
        (self.sort_column, self.is_reversed) = (column, is_reversed);
        self.rewind();
    }
}
