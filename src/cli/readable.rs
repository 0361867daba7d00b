//! Prints `list` and `status` files, on a terminal with rounded sizes.

use blixard_client::Cluster;
use blixard_command::failure::{Failure, at};
use blixard_command::output::print;
use blixard_command::text::cat;
use blixard_ninep::linux::open;
use blixard_text::size;
use std::io::{self, IsTerminal};

/// The last words of the keys and columns that have sizes.
const SIZES: [&str; 10] =
    ["size", "memory", "disk", "stored", "promised", "bytes", "used", "free", "received", "total"];

pub(super) async fn print_file(client: &Cluster, path: &str) -> Result<(), Failure> {
    if !io::stdout().is_terminal() {
        return cat(client, &[path.to_owned()]).await;
    }
    let file = client.ninep().open(path, open::READ_ONLY).await.map_err(at(path))?;
    let mut rounder = Rounder::new(path);
    let mut pending = Vec::new();
    let mut offset = 0;
    while let part @ [_, ..] = &*file.read(offset).await.map_err(at(path))? {
        offset += part.len() as u64;
        pending.extend_from_slice(part);
        let rest = pending.split_off(pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        rounder.print(&String::from_utf8_lossy(&std::mem::replace(&mut pending, rest)))?;
    }
    print(&pending)
}

pub(super) struct Rounder {
    is_table: bool,
    heading: Option<String>,
}

impl Rounder {
    pub(super) fn new(path: &str) -> Rounder {
        Rounder { is_table: path.ends_with("list"), heading: None }
    }

    pub(super) fn print(&mut self, lines: &str) -> Result<(), Failure> {
        if !io::stdout().is_terminal() {
            return print(lines.as_bytes());
        }
        print(String::from_iter(lines.lines().map(|line| self.line(line) + "\n")).as_bytes())
    }

    /// Each cell keeps its width.
    fn line(&mut self, line: &str) -> String {
        if !self.is_table {
            let (key, value) = line.split_once(' ').unwrap_or_default();
            return rounded(key, value).map_or_else(|| line.to_owned(), |value| format!("{key} {value}"));
        }
        let mut columns = self.heading.get_or_insert_with(|| line.to_owned()).split_whitespace();
        let cells = line.split(' ').map(|cell| {
            let column = if cell.is_empty() { None } else { columns.next() };
            let text = rounded(column.unwrap_or_default(), cell);
            format!("{:1$}", text.as_deref().unwrap_or(cell), cell.chars().count())
        });
        Vec::from_iter(cells).join(" ").trim_end().to_owned()
    }
}

fn rounded(key: &str, value: &str) -> Option<String> {
    let is_size = SIZES.contains(&key.rsplit('-').next()?) && !key.contains("cpus") && !key.starts_with("vms");
    let text = size::readable(size::parse_strict(value).ok().filter(|_| is_size)?);
    (text.len() <= value.len()).then_some(text)
}
