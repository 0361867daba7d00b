//! The lists of VMs, nodes, jobs and events.

use super::theme::{self, ACCENT, BAD, FRAME, GOOD, MUTED, PLAIN, SELECTED, STRONG, WARNING};
use super::{bars, format, summary};
use crate::top::model::cluster::{Cluster, Table};
use crate::top::model::columns::{self, Column, Content};
use crate::top::model::list::List;
use crate::top::model::printable::printable;
use crate::top::model::row::{Field, Kind, Row};
use crate::top::model::view::View;
use jiff::{Timestamp, ZonedDateTime};
use ratatui::Frame;
use ratatui::layout::{Constraint, Rect};
use ratatui::style::Modifier;
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::Block;

const COLUMN_GAP: u16 = 2;
/// The width of the figure beside a sparkline or a meter.
const FIGURE_WIDTH: u16 = 5;

/// The columns that are shown, each with its area.
type Placement = Vec<(&'static Column, Rect)>;

pub fn draw_list(frame: &mut Frame<'_>, area: Rect, cluster: &Cluster, view: &mut View, now: &ZonedDateTime) {
    let inner = theme::panel("").inner(area);
    view.height = usize::from(inner.height.saturating_sub(1));
    view.arrange(cluster);
    let (kind, list, table) = (view.tab, view.lists.get(view.tab), cluster.tables.get(view.tab));
    frame.render_widget(border(kind, list, table), area);
    if list.order.is_empty() {
        let text = placeholder(kind, table, inner.width).centered();
        let middle = inner.centered_vertically(Constraint::Length(text.height() as u16));
        return frame.render_widget(text, middle);
    }
    let placement = place(kind, area.width, inner);
    for (column, area) in &placement {
        frame.render_widget(aligned(column, heading(kind, list, column).into()), *area);
    }
    for (row, line) in list.window(view.height).filter_map(|id| cluster.row(kind, id)).zip(inner.rows().skip(1)) {
        draw_row(frame, line, &placement, cluster, row, now);
        if list.selected() == Some(row.id) {
            highlight(frame, line);
        }
    }
}

pub fn draw_recent_events(frame: &mut Frame<'_>, area: Rect, cluster: &Cluster, now: &ZonedDateTime) {
    let block = theme::panel(theme::label("Recent events", STRONG));
    let inner = block.inner(area);
    frame.render_widget(block, area);
    let placement = place(Kind::Events, area.width, inner);
    for (event, line) in cluster.tables.events.rows.values().rev().zip(inner.rows()) {
        draw_row(frame, line, &placement, cluster, event, now);
    }
}

fn border(kind: Kind, list: &List, table: &Table) -> Block<'static> {
    let tabs =
        (1..).zip(Kind::ALL).map(|(key, tab): (u8, _)| theme::tab(format!("{key} {}", tab.title()), tab == kind));
    let mut block = theme::panel(Line::from_iter(tabs));
    if !list.filter.is_empty() {
        let filter = format!("/{}", format::clip(&list.filter, 30));
        block = block.title(theme::label(filter, WARNING).into_right_aligned_line());
    }
    if list.order.is_empty() {
        return block;
    }
    if let Some(error) = &table.error {
        block = block.title_bottom(theme::label(format!("out of date: {error}"), BAD));
    } else if table.is_truncated {
        block = block.title_bottom(theme::label("older jobs are omitted", MUTED));
    }
    let position = format!("{} of {}", list.cursor + 1, list.order.len());
    block.title_bottom(theme::label(position, MUTED).into_right_aligned_line())
}

fn placeholder(kind: Kind, table: &Table, width: u16) -> Text<'static> {
    let text = match (kind, &table.error) {
        (_, Some(error)) => return bars::notice(error, width, WARNING),
        _ if !table.is_loaded => "Loading…",
        _ if !table.rows.is_empty() => "Nothing matches the filter. Esc clears it.",
        (Kind::Vms, _) => "No VMs yet. To create one, see: blixard launch --help",
        (Kind::Jobs, _) => "No jobs yet. Try: blixard run 'uname -a'",
        (Kind::Nodes, _) => "No nodes.",
        (Kind::Events, _) => "No recent events. New ones appear here.",
    };
    bars::notice(text, width, MUTED)
}

fn place(kind: Kind, screen_width: u16, inner: Rect) -> Placement {
    let shown = || columns::all(kind).iter().filter(move |column| column.shown_from <= screen_width);
    let needed: u16 = shown().map(|column| column.width + COLUMN_GAP).sum();
    let mut spare = (inner.width + COLUMN_GAP).saturating_sub(needed);
    let (mut x, mut growth) = (inner.x, shown().map(|column| column.growth).sum::<u16>());
    let place_next = |column: &'static Column| {
        let extra = spare.saturating_mul(column.growth).checked_div(growth).unwrap_or(0);
        let area = Rect { x, width: column.width + extra, ..inner };
        (x, spare, growth) = (area.right().saturating_add(COLUMN_GAP), spare - extra, growth - column.growth);
        (column, area.intersection(inner))
    };
    shown().map(place_next).collect()
}

fn heading(kind: Kind, list: &List, column: &Column) -> Span<'static> {
    if columns::all(kind).get(list.sort_column).is_none_or(|sorted| sorted.content != column.content) {
        return Span::styled(column.title, STRONG);
    }
    let arrow = if column.content.descends(kind) == list.is_reversed { '↑' } else { '↓' };
    Span::styled(format!("{}{arrow}", column.title), ACCENT)
}

fn aligned<'a>(column: &Column, line: Line<'a>) -> Line<'a> {
    match column.content {
        Content::Number(_) | Content::Age | Content::Usage(_) | Content::Allocated => line.right_aligned(),
        _ => line,
    }
}

fn draw_row(
    frame: &mut Frame<'_>,
    line: Rect,
    placement: &Placement,
    cluster: &Cluster,
    row: &Row,
    now: &ZonedDateTime,
) {
    for (column, area) in placement {
        let content = cell(column.content, area.width, cluster, row, now);
        frame.render_widget(aligned(column, content), area.intersection(line));
    }
}

/// Marks the selected row, including the panel's padding.
fn highlight(frame: &mut Frame<'_>, line: Rect) {
    let padded = Rect { x: line.x.saturating_sub(1), width: line.width + 2, ..line }.intersection(frame.area());
    frame.render_widget("▸", padded);
    frame.buffer_mut().set_style(padded, SELECTED.remove_modifier(Modifier::BOLD));
}

fn cell(content: Content, width: u16, cluster: &Cluster, row: &Row, now: &ZonedDateTime) -> Line<'static> {
    let time = || row.text(Field::Time).parse::<Timestamp>().ok();
    let graphic_width = width.saturating_sub(FIGURE_WIDTH);
    let (text, style) = match content {
        Content::Number(Field::Id) => (Some(row.id.to_string()), MUTED),
        Content::Text(Field::Name) => (Some(row.text(Field::Name).into_owned()), STRONG),
        Content::Text(field) | Content::Number(field) => (Some(row.text(field).into_owned()), PLAIN),
        Content::Condition(field) => (Some(row.text(field).into_owned()), theme::condition(&row.text(field)).1),
        Content::State => return theme::state(columns::state(row)).into(),
        Content::Age => (time().map(|at| format::age(now.timestamp().as_second() - at.as_second())), MUTED),
        Content::Time => {
            (time().map(|at| at.to_zoned_datetime(now.time_zone().clone()).strftime("%H:%M:%S").to_string()), MUTED)
        }
        Content::Subject => {
            let name = cluster.subject(row).and_then(|subject| subject.vm()?.name.as_deref()).unwrap_or_default();
            (Some(format!("{} {name}", row.text(Field::Object))), PLAIN)
        }
        Content::Usage(metric) => match cluster.current(row, metric) {
            None => (None, MUTED),
            value => {
                let sparkline = summary::chart_line(metric, cluster.history(row), graphic_width, 0, 1);
                return sparkline + Span::raw(format!("{:>5}", format::figure(metric, value)));
            }
        },
        Content::Allocated => match columns::allocated_share(row) {
            None => (None, MUTED),
            Some(share) => return meter(share, graphic_width),
        },
    };
    match text.filter(|text| !text.is_empty()) {
        Some(text) => Span::styled(format::clip(&printable(&text), usize::from(width)), style).into(),
        None => Span::styled("-", MUTED).into(),
    }
}

fn meter(share: f64, width: u16) -> Line<'static> {
    let filled = (share.min(1.0) * f64::from(width)).round() as usize;
    Line::from(vec![
        Span::styled("■".repeat(filled), theme::load(share, GOOD)),
        Span::styled("·".repeat(usize::from(width).saturating_sub(filled)), FRAME),
        Span::raw(format!("{:>4.0}%", share * 100.0)),
    ])
}
