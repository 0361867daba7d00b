//! Compact text for figures, and the fitting of text to a width.

use crate::top::model::usage::Metric;
use ratatui::text::Span;

const BARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// At most five characters.
pub fn figure(metric: Metric, value: Option<f64>) -> String {
    let Some(mut value) = value else { return "-".to_owned() };
    let mut unit = if metric == Metric::Cpu { '%' } else { 'B' };
    for larger in "KMGTPE".chars() {
        if metric == Metric::Memory && value >= 1000.0 {
            (value, unit) = (value / 1024.0, larger);
        }
    }
    format!("{value:.*}{unit}", usize::from(value < 9.95))
}

pub fn age(seconds: i64) -> String {
    match seconds.max(0) {
        seconds @ ..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..172_800 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// One cell, counted from the bottom, of a bar that fills a share of `height` cells. Zero is still visible.
pub fn bar(share: f64, level: u16, height: u16) -> char {
    let eighths = (share * f64::from(height) * 8.0).round().max(1.0) as usize;
    BARS.get(eighths.saturating_sub(usize::from(level) * 8)).copied().unwrap_or('█')
}

/// Cuts a text to a width, and marks the cut.
pub fn clip(text: &str, width: usize) -> String {
    match split(text, width) {
        (whole, "") => whole.to_owned(),
        _ => format!("{}…", split(text, width.saturating_sub(1)).0),
    }
}

/// Breaks a text into lines, after a space where possible.
pub fn wrap(mut text: &str, width: usize) -> Vec<&str> {
    let mut lines = Vec::new();
    loop {
        let (line, rest) = split(text, width);
        let at_space = line.rfind(' ').filter(|space| !rest.is_empty() && *space > line.len() / 2);
        let (line, rest) = at_space.map_or((line, rest), |space| text.split_at(space + 1));
        lines.push(line);
        if rest.is_empty() {
            return lines;
        }
        text = rest;
    }
}

/// Splits off what fits in `width` cells, and at least one character.
fn split(text: &str, width: usize) -> (&str, &str) {
    let mut used = 0;
    let overflow = text.char_indices().find(|(index, character)| {
        used += if character.is_ascii() { 1 } else { Span::raw(&*character.encode_utf8(&mut [0; 4])).width() };
        used > width && *index > 0
    });
    text.split_at(overflow.map_or(text.len(), |(index, _)| index))
}
