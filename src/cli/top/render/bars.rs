//! The lines above and below the panels: title, alert, message and key hints.

use super::format::wrap;
use super::theme::{self, ACCENT, ALERT, BAD, GOOD, MUTED, PLAIN, SELECTED, STRONG, WARNING};
use crate::top::model::cluster::{Cluster, Link};
use crate::top::model::printable::printable;
use crate::top::model::row::Kind;
use crate::top::model::view::{Message, Mode, View};
use blixard_text::kv;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::{Line, Span, Text};

const NOTICE_LINES_MAX: usize = 5;

pub fn draw_title(frame: &mut Frame<'_>, area: Rect, cluster: &Cluster, now: &jiff::ZonedDateTime) {
    let mut left = Line::from(theme::label("blixard", SELECTED));
    left.spans.extend(cluster.status("cluster").map(|name| theme::label(name, STRONG)));
    left.push_span(match cluster.link {
        _ if cluster.me.is_empty() => theme::label("connecting…", MUTED),
        Link::Up if cluster.is_quorum_lost => theme::label("✗ no quorum", BAD),
        Link::Up => theme::label("● quorum", GOOD),
        Link::Silent | Link::Lost(_) => theme::label("✗ offline", BAD),
    });
    let me = |key| kv::value(&cluster.me, key).unwrap_or("-");
    let right = Line::from(vec![
        Span::raw(me("user")),
        theme::label(format!("({})", me("role")), MUTED),
        theme::label(now.strftime("%H:%M:%S"), PLAIN),
    ]);
    let fits = |left: &Line<'_>, more: usize| left.width() + more + right.width() < usize::from(area.width);
    for key in ["node", "leader"] {
        if let Some(name) = cluster.status(key).filter(|name| fits(&left, key.len() + name.len() + 3)) {
            left.spans.extend([theme::label(key, MUTED), Span::raw(format!("{name} "))]);
        }
    }
    if fits(&left, 0) {
        frame.render_widget(right.right_aligned(), area);
    }
    frame.render_widget(left, area);
}

/// Empty while all is well.
pub fn alert(cluster: &Cluster, width: u16) -> Text<'static> {
    let text = match (&cluster.link, cluster.status("disk-full")) {
        (Link::Lost(reason), _) => format!("CONNECTION LOST, reconnecting: {reason}"),
        (Link::Silent, _) => "NO ANSWER from the node: this view may be out of date".to_owned(),
        _ if cluster.is_quorum_lost => "NO QUORUM: changes are refused, and this view may be out of date".to_owned(),
        (Link::Up, Some(reason)) => format!("DISK FULL: {reason}"),
        (Link::Up, None) => return health_reason(cluster, width),
    };
    notice(&text, width, ALERT)
}

fn health_reason(cluster: &Cluster, width: u16) -> Text<'static> {
    let Some(reason) = cluster.status("health-reason") else { return Text::default() };
    let health = cluster.status("health").unwrap_or_default().to_uppercase();
    notice(&format!("{health}: {reason}"), width, WARNING)
}

pub fn message(view: &View, width: u16) -> Text<'static> {
    match &view.message {
        Some(Message::Note(text)) => notice(text, width, GOOD),
        Some(Message::Error(text)) => notice(&format!("✗ {text}"), width, BAD),
        None => Text::default(),
    }
}

pub fn notice(text: &str, width: u16, style: Style) -> Text<'static> {
    let text = printable(&text.replace('\n', " "));
    let lines = wrap(&text, usize::from(width.saturating_sub(2))).into_iter().take(NOTICE_LINES_MAX);
    Text::from_iter(lines.map(|line| format!(" {line}"))).style(style)
}

pub fn hints(view: &View) -> Line<'static> {
    if matches!(view.mode, Mode::Filter) {
        let typed = Span::raw(format!("{}█ ", view.lists.get(view.tab).filter));
        let prompt = [theme::label("filter:", ACCENT), typed];
        return Line::from_iter(prompt.into_iter().chain(keys(&[("enter", "keep"), ("esc", "clear")])));
    }
    let specific: &[(&str, &str)] = match (view.kind(), view.page.is_some()) {
        (Kind::Vms, false) => &[("↵", "open"), ("l", "log"), ("c", "console"), ("s", "start"), ("x", "stop")],
        (Kind::Vms, true) => &[("c", "console"), ("s", "start"), ("x", "stop")],
        (Kind::Jobs, false) => &[("↵", "open"), ("l", "output")],
        (_, false) => &[("↵", "open")],
        (_, true) => &[],
    };
    let general: &[(&str, &str)] = match view.page {
        Some(_) => &[("tab", "next file"), ("↑↓", "scroll"), ("?", "help"), ("esc", "back")],
        None => &[("/", "filter"), ("<>", "sort"), ("?", "help"), ("q", "quit")],
    };
    Line::from(keys(&[specific, general].concat()))
}

pub fn keys(hints: &[(&str, &str)]) -> Vec<Span<'static>> {
    hints.iter().flat_map(|(key, action)| [theme::label(key, ACCENT), Span::raw(format!("{action} "))]).collect()
}
