//! Draws the model, from top to bottom: title, alert, summary, a list or a page, message and key hints.

mod bars;
mod dialogs;
mod format;
mod page;
mod summary;
mod table;
mod theme;

use super::model::cluster::{Cluster, Link};
use super::model::printable::is_unprintable;
use super::model::row::Kind;
use super::model::view::View;
use ratatui::Frame;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Modifier};

/// The height of the pane of recent events, which is shown if the list keeps twice as much.
const EVENTS_HEIGHT: u16 = 8;

pub struct Context {
    pub now: jiff::ZonedDateTime,
    pub has_colour: bool,
}

/// Draws a frame, and records in `view` what fits on it.
pub fn draw(frame: &mut Frame<'_>, cluster: &Cluster, view: &mut View, context: &Context) {
    let screen = frame.area();
    view.width = screen.width;
    let (alert, message) = (bars::alert(cluster, screen.width), bars::message(view, screen.width));
    let summary_height = match screen.height {
        _ if view.page.as_ref().is_some_and(|page| page.is_output() || page.target.kind == Kind::Jobs) => 0,
        0..20 => 0,
        20..36 => 6,
        _ => 8,
    };
    let (alert_height, message_height) = (Length(alert.height() as u16), Length(message.height() as u16));
    let layout =
        Layout::vertical([Length(1), alert_height, Length(summary_height), Fill(1), message_height, Length(1)]);
    let [title, alert_area, summary, body, message_area, hints] = layout.areas(screen);
    bars::draw_title(frame, title, cluster, &context.now);
    frame.render_widget(alert, alert_area);
    draw_body(frame, body, cluster, view, context);
    summary::draw(frame, summary, cluster, view);
    if cluster.link != Link::Up {
        frame.buffer_mut().set_style(summary.union(body), Modifier::DIM);
    }
    frame.render_widget(message, message_area);
    frame.render_widget(bars::hints(view), hints);
    dialogs::draw(frame, &view.mode);
    for cell in &mut frame.buffer_mut().content {
        // Whichever widget drew it, no control character reaches the terminal.
        if cell.symbol().contains(is_unprintable) {
            cell.set_char(char::REPLACEMENT_CHARACTER);
        }
        if !context.has_colour {
            cell.set_fg(Color::Reset).set_bg(Color::Reset);
        }
    }
}

fn draw_body(frame: &mut Frame<'_>, area: Rect, cluster: &Cluster, view: &mut View, context: &Context) {
    if let Some(open) = view.page.clone() {
        return page::draw(frame, area, &cluster.document, &open, view);
    }
    let has_events = view.tab != Kind::Events && area.height >= 3 * EVENTS_HEIGHT;
    let [list, events] = Layout::vertical([Fill(1), Length(if has_events { EVENTS_HEIGHT } else { 0 })]).areas(area);
    table::draw_list(frame, list, cluster, view, &context.now);
    table::draw_recent_events(frame, events, cluster, &context.now);
}

#[cfg(test)]
mod tests {
    use super::super::model::cluster::Document;
    use super::super::model::{bindings, keys::Decoder, row::Row};
    use super::*;
    use blixard_api::lines;
    use ratatui::{Terminal, backend::TestBackend};

    #[test]
    fn tags_and_the_reason_for_poor_health_are_shown() {
        let status = lines::parse("health degraded\nhealth-reason node beta is down\n").ok();
        let mut cluster = Cluster { status, ..Cluster::default() };
        cluster.tables.vms.extend(Kind::Vms, Row::from_status(Kind::Vms, "id 1\nstate running\ntags prod,web\n"));
        let context = Context { now: jiff::ZonedDateTime::now(), has_colour: false };
        let mut terminal = Terminal::new(TestBackend::new(110, 24)).unwrap();
        let frame = terminal.draw(|frame| draw(frame, &cluster, &mut View::default(), &context)).unwrap();
        let screen = String::from_iter(frame.buffer.content.iter().map(|cell| cell.symbol()));
        assert!(screen.contains("DEGRADED: node beta is down") && screen.contains("prod,web"), "{screen}");
    }

    #[test]
    fn every_screen_is_plain_text_at_any_size() {
        let hostile = "日本\x1b[2J\u{9b}\u{202e}\x07";
        let mut cluster = Cluster {
            link: Link::Lost(hostile.to_owned()),
            status: lines::parse(&format!("cluster {hostile}\n")).ok(),
            document: Document::new("vms/1/status", hostile.as_bytes()),
            ..Cluster::default()
        };
        for kind in Kind::ALL {
            let status = format!("id 1\nstate running\nname {hostile}\ncommand {hostile}\nevent {hostile}\n");
            cluster.tables.get_mut(kind).extend(kind, Row::from_status(kind, &status));
        }
        let context = Context { now: jiff::ZonedDateTime::now(), has_colour: false };
        for (width, height) in [(0, 0), (1, 1), (3, 40), (30, 5), (80, 24), (130, 40)] {
            let (mut terminal, mut view) = (Terminal::new(TestBackend::new(width, height)).unwrap(), View::default());
            for key in Decoder::default().decode(b"1\rGlqxy? 234/z") {
                bindings::press(&mut view, &cluster, key);
                let frame = terminal.draw(|frame| draw(frame, &cluster, &mut view, &context)).unwrap();
                for cell in &frame.buffer.content {
                    assert!(!cell.symbol().contains(is_unprintable) && cell.fg == Color::Reset, "{cell:?}");
                }
            }
        }
    }
}
