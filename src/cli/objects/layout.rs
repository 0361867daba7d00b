//! The flags of every list: `--columns`, `--sort`, `--quiet` and `--no-header`.

use crate::readable::Rounder;
use blixard_command::failure::Failure;
use blixard_command::output::print;
use blixard_text::columns::Table;
use blixard_text::size;
use clap::Args;
use std::net::IpAddr;

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Layout {
    /// Print only these columns, or after a '+' these too. VMs also have id, image, ports, url and created
    #[arg(long, value_name = "[+]COLUMN,...", value_delimiter = ',', conflicts_with = "json")]
    columns: Vec<String>,
    /// Sort by these columns; -COLUMN puts the largest first
    #[arg(long, value_name = "[-]COLUMN,...", value_delimiter = ',', conflicts_with = "json")]
    #[arg(allow_hyphen_values = true)]
    sort: Vec<String>,
    /// Print only the names or numbers, one per line
    #[arg(short, long, conflicts_with = "json")]
    quiet: bool,
    /// Leave out the heading
    #[arg(long, conflicts_with = "json")]
    no_header: bool,
}

/// Orders `2G` after `512M`, `100%` after `97%`, `10.0.0.10` after `10.0.0.9`, and `web10` after `web2`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortKey {
    Empty,
    Amount(u64),
    Address(IpAddr),
    /// Each number, with the text before it.
    Text(Vec<(String, Option<u128>)>),
}

impl SortKey {
    fn of(cell: &str) -> SortKey {
        if matches!(cell, "" | "-") {
            return SortKey::Empty;
        }
        if let Some(amount) = cell.trim_end_matches('%').parse().ok().or_else(|| size::parse_strict(cell).ok()) {
            return SortKey::Amount(amount);
        }
        cell.parse().map_or_else(|_| SortKey::Text(split_at_numbers(cell)), SortKey::Address)
    }
}

fn split_at_numbers(mut text: &str) -> Vec<(String, Option<u128>)> {
    let mut parts = Vec::new();
    while !text.is_empty() {
        let (letters, rest) = text.split_at(text.find(|c: char| c.is_ascii_digit()).unwrap_or(text.len()));
        let (digits, rest) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
        parts.push((letters.to_owned(), digits.parse().ok()));
        text = rest;
    }
    parts
}

impl Layout {
    pub(crate) fn is_given(&self) -> bool {
        !self.columns.is_empty() || !self.sort.is_empty() || self.quiet || self.no_header
    }

    /// Prints a `list` file, whose last column may contain spaces.
    pub(crate) fn print_file(&self, text: &str) -> Result<(), Failure> {
        if !self.is_given() {
            return Rounder::new("list").print(text);
        }
        let (heading, rows) = parse_table(text);
        self.print(&heading, heading.len(), rows)
    }

    /// Only the first `usual_count` columns are printed unless others are asked for.
    pub(crate) fn print(&self, heading: &[&str], usual_count: usize, rows: Vec<Vec<String>>) -> Result<(), Failure> {
        let table = self.table(heading, if self.quiet { 1 } else { usual_count }, rows)?;
        if self.quiet || self.no_header {
            return print(table.split_once('\n').unwrap_or_default().1.as_bytes());
        }
        Rounder::new("list").print(&table)
    }

    fn table(&self, heading: &[&str], usual_count: usize, mut rows: Vec<Vec<String>>) -> Result<String, Failure> {
        // The sort is stable, so the last pass decides most.
        for name in self.sort.iter().rev() {
            let column = position(heading, name.trim_start_matches('-'))?;
            let key = |row: &Vec<String>| SortKey::of(row.get(column).map_or("", String::as_str));
            if name.starts_with('-') {
                rows.sort_by_cached_key(|row| std::cmp::Reverse(key(row)));
            } else {
                rows.sort_by_cached_key(key);
            }
        }
        let keeps_usual = self.columns.first().is_none_or(|name| name.starts_with('+'));
        let mut shown = if keeps_usual { Vec::from_iter(0..usual_count) } else { Vec::new() };
        for name in &self.columns {
            shown.push(position(heading, name.trim_start_matches('+'))?);
        }
        let mut table = Table::new(&Vec::from_iter(shown.iter().filter_map(|column| heading.get(*column).copied())));
        for row in rows {
            table.row(shown.iter().map(|column| row.get(*column).cloned().unwrap_or_default()));
        }
        Ok(table.print())
    }
}

fn position(heading: &[&str], name: &str) -> Result<usize, Failure> {
    let find = |name: &str| heading.iter().position(|column| column.eq_ignore_ascii_case(name));
    // A VM's attribute and its status call the address `ip`.
    let found = if name == "ip" { find(name).or(find("address")) } else { find(name) };
    found.ok_or_else(|| Failure::Object(blixard_text::unknown("column", name, heading).message))
}

/// The heading and the rows of a `list` file.
pub(crate) fn parse_table(text: &str) -> (Vec<&str>, Vec<Vec<String>>) {
    let mut lines = text.lines();
    let heading = Vec::from_iter(lines.next().unwrap_or_default().split_whitespace());
    let rows = lines.map(|line| split_cells(line, heading.len())).collect();
    (heading, rows)
}

fn split_cells(line: &str, count: usize) -> Vec<String> {
    let mut cells = Vec::new();
    let mut rest = line;
    while cells.len() + 1 < count
        && let Some((cell, after)) = rest.split_once(' ')
    {
        cells.push(cell.to_owned());
        rest = after.trim_start_matches(' ');
    }
    cells.push(rest.to_owned());
    cells
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(columns: &str, sort: &str) -> Result<String, Failure> {
        let words = |list: &str| list.split_terminator(',').map(str::to_owned).collect();
        let rows = ["a  2G    10.0.0.10  x  y", "b  512M  10.0.0.9   -", "c  2G    -          z"];
        let rows = rows.iter().map(|line| split_cells(line, 4)).collect();
        Layout { columns: words(columns), sort: words(sort), ..Layout::default() }.table(
            &["name", "size", "ip", "note"],
            2,
            rows,
        )
    }

    #[test]
    fn cells_are_sorted_by_their_values() {
        assert_eq!(table("name", "size").unwrap(), "name\nb\na\nc\n");
        assert_eq!(table("name", "ip").unwrap(), "name\nc\nb\na\n");
        assert_eq!(table("name", "-size,-name").unwrap(), "name\nc\na\nb\n");
        assert!(SortKey::of("97%") < SortKey::of("100%"));
        assert!(["db", "web", "web2", "web2-a", "web10", "webs"].map(SortKey::of).is_sorted());
    }

    #[test]
    fn columns_are_chosen_or_added() {
        assert!(table("", "").unwrap().starts_with("name  size\na     2G\n"));
        assert!(table("+note", "").unwrap().starts_with("name  size  note\na     2G    x  y\n"));
        assert!(table("IP,name", "").unwrap().starts_with("ip         name\n"));
        assert!(table("", "sise").unwrap_err().to_string().contains("did you mean 'size'?"));
    }
}
