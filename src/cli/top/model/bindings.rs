//! What each key does.

use super::cluster::Cluster;
use super::columns::{self, Content};
use super::keys::Key;
use super::row::Kind;
use super::usage::Metric;
use super::view::{Message, Mode, Page, Target, View};

/// Enough for the longest name.
const FILTER_BYTES_MAX: usize = 64;

pub const HELP: &[(&str, &str)] = &[
    ("1 2 3 4", "VMs, nodes, jobs, events"),
    ("tab ← →", "another list, or another file of the object"),
    ("↑ ↓ j k", "move; also PgUp, PgDn, Home (g) and End (G)"),
    ("/", "filter: keep the rows that have every word"),
    ("< >", "sort by the previous or the next column"),
    ("P M", "sort by CPU or by memory"),
    ("r", "reverse the order"),
    ("enter", "open the status"),
    ("l", "open a VM's log or a job's output"),
    ("c", "attach to a VM's console; Ctrl-] detaches"),
    ("s x", "start or stop a VM, after confirmation"),
    ("esc", "go back, or clear the filter"),
    ("q", "go back, or quit"),
    ("^C ^Z ^L", "quit, suspend, repaint"),
];

/// What a key asks for beyond a change of the view.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    Quit,
    Suspend,
    Repaint,
    /// Send a verb to a VM.
    Send(&'static str, Target),
    Console(Target),
}

pub fn press(view: &mut View, cluster: &Cluster, key: Key) -> Option<Effect> {
    match key {
        Key::Ctrl('c') => return Some(Effect::Quit),
        Key::Ctrl('z') => return Some(Effect::Suspend),
        Key::Ctrl('l') => return Some(Effect::Repaint),
        Key::Pasted(_) if !matches!(view.mode, Mode::Filter) => return None,
        _ => view.message = None,
    }
    let effect = match std::mem::take(&mut view.mode) {
        Mode::Browse => browse(view, cluster, key),
        Mode::Filter => {
            edit_filter(view, key);
            None
        }
        Mode::Confirm(verb, vm) if matches!(key, Key::Char('y' | 'Y')) => {
            view.message = Some(Message::Note(format!("{}: sending {verb}…", vm.label)));
            Some(Effect::Send(verb, vm))
        }
        Mode::Confirm(..) | Mode::Help => None,
    };
    // The next key may come before the next frame.
    view.arrange(cluster);
    effect
}

fn browse(view: &mut View, cluster: &Cluster, key: Key) -> Option<Effect> {
    let pick_vm = |view: &mut View| view.pick(cluster).filter(|target| target.kind == Kind::Vms);
    match key {
        Key::Char('?' | 'h') => view.mode = Mode::Help,
        Key::Char(digit @ '1'..='4') => (view.tab, view.page) = (*Kind::ALL.get(digit as usize - '1' as usize)?, None),
        Key::Tab | Key::Right => switch(view, 1)?,
        Key::BackTab | Key::Left => switch(view, -1)?,
        Key::Enter => view.pick(cluster).map(|target| view.open(target, "status"))?,
        Key::Char('l') => {
            let target = view.pick(cluster)?;
            let file = target.kind.files().iter().find(|file| matches!(**file, "log" | "out"))?;
            view.open(target, file);
        }
        Key::Char('c') => return pick_vm(view).map(Effect::Console),
        Key::Char('s') => view.mode = Mode::Confirm("start", pick_vm(view)?),
        Key::Char('x') => view.mode = Mode::Confirm("stop", pick_vm(view)?),
        Key::Escape | Key::Char('q') if view.page.is_some() => view.page = None,
        Key::Char('q') => return Some(Effect::Quit),
        _ if view.page.is_some() => view.scroll.move_by(distance(key, view.height)?),
        Key::Char('/') => view.mode = Mode::Filter,
        _ => change_list(view, key)?,
    }
    None
}

/// Moves to a neighbouring list, or to a neighbouring file of the open object.
fn switch(view: &mut View, step: isize) -> Option<()> {
    match view.page.clone() {
        Some(Page { target, file }) => neighbour(target.kind.files(), file, step).map(|file| view.open(target, file)),
        None => neighbour(&Kind::ALL, view.tab, step).map(|tab| view.tab = tab),
    }
}

fn change_list(view: &mut View, key: Key) -> Option<()> {
    let (columns, width, height) = (columns::all(view.tab), view.width, view.height);
    let shown = columns.iter().enumerate().filter(|(_, column)| column.shown_from <= width);
    let shown: Vec<usize> = shown.map(|(index, _)| index).collect();
    let column_of = |metric| columns.iter().position(|column| column.content == Content::Usage(metric));
    let list = view.list();
    match key {
        Key::Escape => list.filter.clear(),
        Key::Char('>' | '.') => list.sort_by(neighbour(&shown, list.sort_column, 1)?, false),
        Key::Char('<' | ',') => list.sort_by(neighbour(&shown, list.sort_column, -1)?, false),
        Key::Char('P') => list.sort_by(column_of(Metric::Cpu)?, false),
        Key::Char('M') => list.sort_by(column_of(Metric::Memory)?, false),
        Key::Char('r') => list.sort_by(list.sort_column, !list.is_reversed),
        Key::Home | Key::Char('g') => list.rewind(),
        _ => list.move_by(distance(key, height)?),
    }
    Some(())
}

fn edit_filter(view: &mut View, key: Key) {
    let list = view.list();
    match key {
        Key::Enter | Key::Up | Key::Down => return,
        Key::Escape => return list.filter.clear(),
        Key::Ctrl('u') => list.filter.clear(),
        Key::Backspace => _ = list.filter.pop(),
        Key::Char(typed) | Key::Pasted(typed) if list.filter.len() < FILTER_BYTES_MAX => list.filter.push(typed),
        _ => {}
    }
    list.rewind();
    view.mode = Mode::Filter;
}

/// The number of rows by which a key moves.
fn distance(key: Key, height: usize) -> Option<isize> {
    Some(match key {
        Key::Up | Key::Char('k') => -1,
        Key::Down | Key::Char('j') => 1,
        Key::PageUp => -height.cast_signed(),
        Key::PageDown | Key::Char(' ') => height.cast_signed(),
        Key::Home | Key::Char('g') => isize::MIN,
        Key::End | Key::Char('G') => isize::MAX,
        _ => return None,
    })
}

/// The item `step` places from the current one, wrapping around.
fn neighbour<T: Copy + PartialEq>(items: &[T], current: T, step: isize) -> Option<T> {
    let index = items.iter().position(|item| *item == current).unwrap_or(0);
    items.iter().copied().cycle().nth((index + items.len()).saturating_add_signed(step))
}

#[cfg(test)]
mod tests {
    use super::super::{keys::Decoder, row::Row};
    use super::*;

    fn cluster(vms: &[(u64, &str)]) -> Cluster {
        let mut cluster = Cluster::default();
        let rows = vms.iter().filter_map(|(id, name)| Row::from_status(Kind::Vms, &format!("id {id}\nname {name}")));
        cluster.tables.vms.extend(Kind::Vms, rows);
        cluster
    }

    fn type_keys(view: &mut View, cluster: &Cluster, keys: &str) -> Vec<Effect> {
        view.arrange(cluster);
        Decoder::default().decode(keys.as_bytes()).into_iter().filter_map(|key| press(view, cluster, key)).collect()
    }

    #[test]
    fn a_confirmation_is_for_the_vm_that_it_named() {
        let mut view = View::default();
        assert_eq!(type_keys(&mut view, &cluster(&[(1, "a"), (2, "b")]), "jx\rxn\x1b[200~xy\x1b[201~x"), []);
        let effects = type_keys(&mut view, &cluster(&[(1, "a"), (3, "b")]), "y");
        assert!(matches!(effects[..], [Effect::Send("stop", Target { id: 2, .. })]), "{effects:?}");
    }

    #[test]
    fn the_cursor_follows_its_row_in_a_sorted_and_filtered_list() {
        let mut view = View::default();
        type_keys(&mut view, &cluster(&[(1, "web10"), (2, "db"), (3, "web2")]), ">/WEB\rj");
        assert_eq!(view.list().order, [3, 1]);
        view.arrange(&cluster(&[(1, "web10"), (3, "web2"), (4, "web1")]));
        assert_eq!((view.list().cursor, view.list().selected()), (2, Some(1)));
    }
}
