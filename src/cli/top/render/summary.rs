//! The panels at the top: key facts and charts, of the cluster or of the open object.

use super::format;
use super::theme::{self, BAD, FRAME, MUTED, PLAIN, STRONG, WARNING};
use crate::top::model::cluster::Cluster;
use crate::top::model::row::{Field, Kind, Row};
use crate::top::model::usage::{self, Metric, SAMPLE_SECONDS, Sample};
use crate::top::model::view::{Target, View};
use blixard_api::view::VmState;
use ratatui::Frame;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;

const FACTS_WIDTH: u16 = 31;
const OBJECT_FACTS: [(&str, Field); 8] = [
    ("state", Field::State),
    ("health", Field::Health),
    ("node", Field::Node),
    ("ip", Field::Address),
    ("tags", Field::Tags),
    ("role", Field::Role),
    ("vms", Field::Vms),
    ("cpus", Field::Cpus),
];

type Facts<'a> = Vec<(&'static str, Span<'a>)>;

pub fn draw(frame: &mut Frame<'_>, area: Rect, cluster: &Cluster, view: &View) {
    let object = match &view.page {
        Some(page) => cluster.row(page.target.kind, page.target.id),
        // A confined user sees nothing of the cluster.
        None if cluster.status.is_none() => view.lists.vms.selected().and_then(|id| cluster.row(Kind::Vms, id)),
        None => None,
    };
    let (title, facts, samples) = match object {
        Some(row) if row.is_active() => (Target::of(row).label, object_facts(row), cluster.history(row).to_vec()),
        Some(row) => (Target::of(row).label, object_facts(row), Vec::new()),
        None => ("Cluster".to_owned(), cluster_facts(cluster), cluster_usage(cluster)),
    };
    let [left, cpu, memory] = Layout::horizontal([Length(FACTS_WIDTH), Fill(1), Fill(1)]).areas(area);
    let lines = facts.into_iter().map(|(key, value)| Span::styled(format!("{key:<7}"), MUTED) + value);
    frame.render_widget(Paragraph::new(Vec::from_iter(lines)).block(theme::panel(theme::label(title, STRONG))), left);
    draw_chart(frame, cpu, "CPU", Metric::Cpu, &samples);
    draw_chart(frame, memory, "Memory", Metric::Memory, &samples);
}

fn cluster_facts(cluster: &Cluster) -> Facts<'_> {
    let rows = &cluster.tables.vms.rows;
    let running = rows.values().filter_map(Row::vm).filter(|vm| vm.state == VmState::Running && !vm.node_lost).count();
    let vms = ("VMs", Span::raw(format!("{running}/{} running", rows.len())));
    let Some(status) = &cluster.status else { return vec![vms] };
    let are_all_up = cluster.tables.nodes.rows.values().all(Row::is_active);
    let mut facts = vec![
        ("health", theme::state(status.health.as_str())),
        ("nodes", Span::styled(&status.nodes, if are_all_up { PLAIN } else { BAD })),
        vms,
    ];
    for (count, problem, style) in [
        (status.vms_failed, "failed", BAD),
        (status.vms_unhealthy, "unhealthy", BAD),
        (status.vms_degraded, "degraded", WARNING),
    ] {
        if count > 0 {
            facts.push(("", Span::styled(format!("{count} {problem}"), style)));
        }
    }
    for (label, count) in [("jobs", status.jobs), ("images", status.images), ("voters", status.voters)] {
        facts.push((label, Span::raw(count.to_string())));
    }
    facts
}

fn object_facts(row: &Row) -> Facts<'_> {
    let mut facts = Vec::new();
    for (label, field) in OBJECT_FACTS {
        let text = row.text(field);
        let value = match field {
            _ if text.is_empty() => continue,
            Field::State if row.vm().is_some_and(|vm| vm.node_lost) => theme::state("node-lost"),
            Field::State | Field::Health => theme::state(&text),
            _ => Span::raw(text),
        };
        facts.push((label, value));
    }
    facts
}

fn cluster_usage(cluster: &Cluster) -> Vec<Sample> {
    let nodes = cluster.tables.nodes.rows.values();
    usage::total(&Vec::from_iter(
        nodes.map(|node| (node.node().map_or(1.0, |node| node.cpus.into()), cluster.history(node))),
    ))
}

fn draw_chart(frame: &mut Frame<'_>, area: Rect, name: &str, metric: Metric, samples: &[Sample]) {
    let newest = samples.last().copied().unwrap_or_default();
    let mut current = format::figure(metric, metric.of(&newest));
    if metric == Metric::Memory && newest.memory_total_bytes.is_some() {
        current = format!("{current}/{}", format::figure(metric, newest.memory_total_bytes));
    }
    let block = theme::panel(theme::label(name, STRONG));
    let inner = block.inner(area);
    if samples.is_empty() {
        frame.render_widget(block, area);
        return frame.render_widget(Line::styled("no samples", MUTED).centered(), inner.centered_vertically(Length(1)));
    }
    let period = format::age(i64::from(inner.width) * SAMPLE_SECONDS.cast_signed());
    let block = block.title(theme::label(current, theme::metric(metric).patch(STRONG)).into_right_aligned_line());
    frame.render_widget(block.title_bottom(theme::label(format!("last {period}"), MUTED)), area);
    let lines = (0..inner.height).rev().map(|level| chart_line(metric, samples, inner.width, level, inner.height));
    frame.render_widget(Paragraph::new(Vec::from_iter(lines)), inner);
}

/// One line, counted from the bottom, of a chart whose newest sample is on the right.
pub fn chart_line(metric: Metric, samples: &[Sample], width: u16, level: u16, height: u16) -> Line<'static> {
    let ceiling = metric.ceiling(samples);
    let cell = |age: usize| match samples.iter().nth_back(age).and_then(|sample| metric.of(sample)) {
        Some(value) => {
            let share = value / ceiling;
            let style = theme::load(share.min(f64::from(level + 1) / f64::from(height)), theme::metric(metric));
            Span::styled(format::bar(share, level, height).to_string(), style)
        }
        None => Span::styled(if level == 0 && height > 1 { "." } else { " " }, FRAME),
    };
    Line::from_iter((0..usize::from(width)).rev().map(cell))
}
