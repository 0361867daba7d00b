//! `/adapters`: what jobs are run with.

use crate::engine::state::job::adapters::isolations_of;
use crate::engine::state::{AdapterMark, AdapterVerb, Command, Kind as Entity, Node, State};
use crate::fs::core::table::{Asked, Content, File, Kind, Object};
use crate::fs::core::tree::gone;
use crate::fs::core::verbs::{Act, Verb};
use crate::text::{Refusal, columns::Table, kv::KeyValues, name, time::rfc3339};

static FILES: &[File] = &[File { number: 1, name: "list", content: Content::Live(list), help: "one line an adapter" }];

static OBJECT_FILES: &[File] = &[
    File { number: 1, name: "ctl", content: Content::Ctl(VERBS), help: "verbs; reading it shows them" },
    File {
        number: 2,
        name: "status",
        content: Content::Live(status),
        help: "key value lines: where it is offered, where not and why, what runs",
    },
];

pub(crate) static KIND: Kind = Kind {
    number: 8,
    name: "adapters",
    within: None,
    files: FILES,
    object_files: OBJECT_FILES,
    numbered: false,
    find: State::adapter_named,
    object: |state, number| {
        let mark = state.adapter(number)?;
        let (changed, changed_seq) = (mark.changed, mark.changed_seq);
        Some(Object { name: Some(mark.name.to_string()), owner: None, changed, changed_seq })
    },
    after: |state, after| Box::new(state.adapters_after(after).map(|(number, mark)| (number, Some(&*mark.name)))),
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: Entity::Adapter,
    delete: |_, _| None,
};

static VERBS: &[Verb] = &[
    Verb {
        name: "disable",
        attributes: &["node"],
        help: "begin no more jobs with it, on one node or on all; those that run go on",
        act: Act::Command(|asked, attributes| {
            verb(asked, AdapterVerb::Disable { node: attributes.parsed("node", legal)? })
        }),
    },
    Verb {
        name: "enable",
        attributes: &["node"],
        help: "begin jobs with it again",
        act: Act::Command(|asked, attributes| {
            verb(asked, AdapterVerb::Enable { node: attributes.parsed("node", legal)? })
        }),
    },
];

fn legal(text: &str) -> Result<String, Refusal> {
    name::check(text).map(|()| text.to_owned())
}

fn mark<'a>(asked: &'a Asked<'_>) -> Result<&'a AdapterMark, Refusal> {
    asked.state.adapter(asked.object).ok_or_else(gone)
}

fn verb(asked: &Asked<'_>, verb: AdapterVerb) -> Result<Command, Refusal> {
    Ok(Command::Adapter { name: mark(asked)?.name.to_string(), verb })
}

/// The names of the nodes of which this holds, with commas between them.
fn nodes(state: &State, which: impl Fn(&Node) -> bool) -> String {
    let names: Vec<&str> = state.nodes().filter(|node| which(node)).map(|node| node.name.as_str()).collect();
    names.join(",")
}

fn offering(state: &State, adapter: &str) -> String {
    nodes(state, |node| node.offers.adapters.iter().any(|name| name == adapter))
}

fn status(asked: &Asked<'_>) -> Result<String, Refusal> {
    let (mark, state) = (mark(asked)?, asked.state);
    let some = |names: String| Some(names).filter(|names| !names.is_empty());
    let isolations: Vec<String> = isolations_of(&mark.name).map(|isolation| isolation.to_string()).collect();
    let text = KeyValues::new()
        .line("name", &mark.name)
        .line("enabled", if mark.off { "no" } else { "yes" })
        .maybe("isolation", some(isolations.join(",")))
        .maybe("nodes", some(offering(state, &mark.name)))
        .maybe("disabled-on", some(nodes(state, |node| node.offers.off.iter().any(|name| **name == *mark.name))))
        .line("running", state.running_with(&mark.name));
    let broken = state.nodes().flat_map(|node| node.offers.broken.iter().map(move |broken| (node, broken)));
    let broken = broken.filter(|(_, broken)| *broken.adapter == *mark.name);
    let text = broken.fold(text, |text, (node, broken)| {
        text.line("broken", format!("{} since {}: {}", node.name, rfc3339(broken.since.millis()), broken.why))
    });
    Ok(text.print())
}

fn list(asked: &Asked<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "enabled", "running", "nodes"]);
    for (_, mark) in asked.state.adapters_after(0) {
        let enabled = if mark.off { "no" } else { "yes" }.to_owned();
        let running = asked.state.running_with(&mark.name).to_string();
        table.row([mark.name.to_string(), enabled, running, offering(asked.state, &mark.name)]);
    }
    Ok(table.print())
}
