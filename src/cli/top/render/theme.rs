//! Styles. They use the terminal's own palette, so they suit light and dark themes, and colour is never the only cue.

use crate::top::model::usage::Metric;
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, BorderType, Padding};

pub const PLAIN: Style = Style::new();
pub const STRONG: Style = PLAIN.add_modifier(Modifier::BOLD);
pub const MUTED: Style = PLAIN.add_modifier(Modifier::DIM);
pub const ACCENT: Style = STRONG.fg(Color::Cyan);
pub const SELECTED: Style = ACCENT.add_modifier(Modifier::REVERSED).remove_modifier(Modifier::DIM);
pub const GOOD: Style = PLAIN.fg(Color::Green);
pub const WARNING: Style = PLAIN.fg(Color::Yellow);
pub const BAD: Style = STRONG.fg(Color::Red);
pub const ALERT: Style = BAD.add_modifier(Modifier::REVERSED);
pub const FRAME: Style = PLAIN.fg(Color::DarkGray);

pub fn metric(metric: Metric) -> Style {
    PLAIN.fg(if metric == Metric::Cpu { Color::Green } else { Color::Magenta })
}

/// The style for a resource of which this share is in use.
pub fn load(share: f64, normal: Style) -> Style {
    match share {
        0.9.. => PLAIN.fg(Color::Red),
        0.7.. => WARNING,
        _ => normal,
    }
}

/// The symbol and style of a state, a health or an event.
pub fn condition(text: &str) -> (&'static str, Style) {
    match text.split([' ', ':']).next().unwrap_or_default() {
        "running" | "up" | "healthy" | "back" | "migrated" | "recovered" => ("●", GOOD),
        "succeeded" => ("✓", GOOD),
        "failed" | "dead" | "lost" | "node-lost" | "down" | "unhealthy" | "timed" | "timed-out"
        | "migration-failed" | "recover-failed" => ("✗", BAD),
        "degraded" | "restarting" | "unknown" | "cordoned" | "drained" | "paused" => ("▲", WARNING),
        "starting" | "stopping" | "waiting" | "assigned" | "draining" | "leaving" | "deleting" | "recovering" => {
            ("◐", WARNING)
        }
        "stopped" | "cancelled" | "removed" => ("○", MUTED),
        _ => ("○", PLAIN),
    }
}

pub fn state(text: &str) -> Span<'static> {
    let (symbol, style) = condition(text);
    Span::styled(format!("{symbol} {text}"), style)
}

pub fn panel<'a>(title: impl Into<Line<'a>>) -> Block<'a> {
    let block = Block::bordered().border_type(BorderType::Rounded).border_style(FRAME);
    block.title_style(PLAIN.fg(Color::Reset)).title(title.into()).padding(Padding::horizontal(1))
}

/// A text with a space on each side, as in a border.
pub fn label(text: impl std::fmt::Display, style: Style) -> Span<'static> {
    Span::styled(format!(" {text} "), style)
}

pub fn tab(text: impl std::fmt::Display, is_current: bool) -> Span<'static> {
    label(text, if is_current { SELECTED } else { PLAIN })
}
