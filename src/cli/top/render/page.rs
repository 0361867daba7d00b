//! An open file: a status, a log or a job's output.

use super::bars;
use super::format::{clip, wrap};
use super::theme::{self, BAD, MUTED, PLAIN, STRONG};
use crate::top::model::cluster::Document;
use crate::top::model::printable::{printable, without_formatting};
use crate::top::model::view::{Page, View};
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;

/// What the tabs leave of 80 columns.
const LABEL_WIDTH: usize = 44;

pub fn draw(frame: &mut Frame<'_>, area: Rect, document: &Document, page: &Page, view: &mut View) {
    let tabs = page.target.kind.files().iter().map(|file| theme::tab(file, *file == page.file));
    let label = theme::label(clip(&page.target.label, LABEL_WIDTH), STRONG);
    let block = theme::panel(Line::from_iter(tabs)).title(label.into_right_aligned_line());
    let block = block.title_bottom(theme::label(format!("$ blixard cat {}", page.path()), MUTED));
    let inner = block.inner(area);
    let placeholder = match &document.error {
        _ if document.path != page.path() => Some(("Loading…", MUTED)),
        Some(error) => Some((error.as_str(), BAD)),
        None => document.bytes.is_empty().then_some(("Nothing so far.", MUTED)),
    };
    if let Some((text, style)) = placeholder {
        return frame.render_widget(Paragraph::new(bars::notice(text, inner.width, style)).block(block), area);
    }
    let lines = lines(document, page.file, usize::from(inner.width));
    view.height = usize::from(inner.height);
    view.scroll.top_max = lines.len().saturating_sub(view.height);
    let top = view.scroll.first_line();
    let position = match view.scroll.top {
        None if page.is_output() => "following".to_owned(),
        _ => format!("{}-{} of {}", top + 1, lines.len().min(top + view.height), lines.len()),
    };
    let block = block.title_bottom(theme::label(position, MUTED).into_right_aligned_line());
    let shown = Vec::from_iter(lines.into_iter().skip(top).take(view.height));
    frame.render_widget(Paragraph::new(shown).block(block), area);
}

fn lines(document: &Document, file: &str, width: usize) -> Vec<Line<'static>> {
    let text = String::from_utf8_lossy(&document.bytes);
    if file == "status" {
        return status_lines(&text, width);
    }
    let mut lines = Vec::from_iter(document.is_truncated.then(|| Line::styled("(earlier output is omitted)", MUTED)));
    for line in text.lines() {
        let line = if file == "log" { printable(&without_formatting(line)) } else { printable(line) };
        lines.extend(wrap(&line, width).into_iter().map(|part| Line::raw(part.to_owned())));
    }
    lines
}

/// `key value` lines, with the values aligned.
fn status_lines(text: &str, width: usize) -> Vec<Line<'static>> {
    let pairs = || text.lines().map(|line| line.split_once(' ').unwrap_or((line, "")));
    let indent = pairs().map(|(key, _)| key.len() + 2).max().unwrap_or(0).min(width);
    let mut lines = Vec::new();
    for (mut key, value) in pairs() {
        let style = match key {
            "state" | "health" => theme::condition(value).1,
            _ if key.ends_with("error") => BAD,
            _ => PLAIN,
        };
        for part in wrap(&printable(value), width - indent) {
            lines.push(Span::styled(format!("{key:<indent$}"), MUTED) + Span::styled(part.to_owned(), style));
            key = "";
        }
    }
    lines
}
