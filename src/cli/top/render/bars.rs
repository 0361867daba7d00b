//! The lines above and below the panels: title, alert, message and key hints.

use super::format::wrap;
use super::theme::{self, ACCENT, ALERT, BAD, GOOD, MUTED, PLAIN, SELECTED, STRONG, WARNING};
use crate::top::model::cluster::{Cluster, Link};
use crate::top::model::printable::printable;
use crate::top::model::row::Kind;
use crate::top::model::view::{Message, Mode, View};
use blixard_api::view::ClusterStatus;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::{Line, Span, Text};

const NOTICE_LINES_MAX: usize = 5;

pub fn draw_title(frame: &mut Frame<'_>, area: Rect, cluster: &Cluster, now: &jiff::ZonedDateTime) {
    let mut left = Line::from(theme::label("blixard", SELECTED));
    let status = cluster.status.as_ref();
    left.spans.extend(status.and_then(|status| status.cluster.as_ref()).map(|name| theme::label(name, STRONG)));
    left.push_span(match cluster.link {
        _ if cluster.me.is_none() => theme::label("connecting…", MUTED),
        Link::Up if cluster.is_quorum_lost => theme::label("✗ no quorum", BAD),
        Link::Up => theme::label("● quorum", GOOD),
        Link::Silent | Link::Lost(_) => theme::label("✗ offline", BAD),
    });
    let (user, role) = cluster.me.as_ref().map_or(("-", "-"), |me| (&me.user, me.role.as_str()));
    let right = Line::from(vec![
        Span::raw(user),
        theme::label(format!("({role})"), MUTED),
        theme::label(now.strftime("%H:%M:%S"), PLAIN),
    ]);
    let fits = |left: &Line<'_>, more: usize| left.width() + more + right.width() < usize::from(area.width);
    let node = status.and_then(|status| status.node.as_deref());
    let leader = status.map(|status| status.leader.as_deref().unwrap_or("-"));
    for (key, name) in [("node", node), ("leader", leader)] {
        if let Some(name) = name.filter(|name| fits(&left, key.len() + name.len() + 3)) {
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
    let text = match (&cluster.link, cluster.status.as_ref().and_then(|status| status.disk_full.as_ref())) {
        (Link::Lost(reason), _) => format!("CONNECTION LOST, reconnecting: {reason}"),
        (Link::Silent, _) => "NO ANSWER from the node: this view may be out of date".to_owned(),
        _ if cluster.is_quorum_lost => "NO QUORUM: changes are refused, and this view may be out of date".to_owned(),
        (Link::Up, Some(reason)) => format!("DISK FULL: {reason}"),
        (Link::Up, None) => return health_reason(cluster, width),
    };
    notice(&text, width, ALERT)
}

fn health_reason(cluster: &Cluster, width: u16) -> Text<'static> {
    let Some(ClusterStatus { health, health_reason: Some(reason), .. }) = &cluster.status else {
        return Text::default();
    };
    let health = health.as_str().to_uppercase();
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
