//! The help and the confirmation, which are drawn over everything else.

use super::bars;
use super::theme::{self, ACCENT, MUTED, PLAIN, STRONG, WARNING};
use crate::top::model::bindings::HELP;
use crate::top::model::view::Mode;
use ratatui::Frame;
use ratatui::layout::Constraint::Length;
use ratatui::style::{Color, Modifier};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Clear, Padding, Paragraph};

pub fn draw(frame: &mut Frame<'_>, mode: &Mode) {
    let (title, border, text) = match mode {
        Mode::Browse | Mode::Filter => return,
        Mode::Help => {
            let lines =
                HELP.iter().map(|(keys, action)| Span::styled(format!("{keys:<10}"), ACCENT) + Span::raw(*action));
            ("Keys", PLAIN.fg(Color::Cyan), Text::from_iter(lines))
        }
        Mode::Confirm(verb, vm) => {
            let lines = vec![
                Line::from(theme::label(format!("Really {verb} {}?", vm.label), STRONG)),
                Line::from(theme::label(format!("$ blixard {verb} {}", vm.id), MUTED)),
                Line::default(),
                Line::from(bars::keys(&[("y", verb), ("any other key", "cancel")])),
            ];
            ("Confirm", WARNING, Text::from(lines))
        }
    };
    let screen = frame.area();
    let area = screen.centered(Length(text.width() as u16 + 6), Length(text.height() as u16 + 4));
    let block = theme::panel(theme::label(title, STRONG)).border_style(border).padding(Padding::symmetric(2, 1));
    frame.buffer_mut().set_style(screen, Modifier::DIM);
    frame.render_widget(Clear, area);
    frame.render_widget(Paragraph::new(text).block(block), area);
}
