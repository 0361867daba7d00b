//! `/adapters`: the adapters that run jobs.

use crate::core::facts::KindFacts;
use crate::core::json;
use crate::core::qid::kind;
use crate::core::row;
use crate::core::table::FileContent::Live;
use crate::core::table::{CallFile, FileDef, KindTable, ObjectMeta, RequestContext};
use crate::core::verbs::{Verb, VerbAction};
use crate::core::views::{build, strings};
use blixard_api::view;
use blixard_engine_state::job::adapters::isolations_of;
use blixard_engine_state::{AdapterRecord, AdapterVerb, Command, Node, ObjectKind, State};
use blixard_fs_tree::gone;
use blixard_text::{Refusal, columns::Table, comma_list, kv::KeyValues, name, time::rfc3339, yes_no};

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::list(1, Live(list), "one line per adapter"),
    row::json(2, Live(|request| json::array(request, &KIND, one_json)), "all adapters as a JSON array"),
];

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Live(status), "its nodes, where it is disabled or broken, and its job counts"),
    row::json(3, Live(one_json), "its status as a JSON object"),
    CALL.numbered(4),
];

static CALL: CallFile = CallFile::immediate(VERBS);

pub(crate) static KIND: KindTable = KindTable {
    number: kind::ADAPTERS,
    name: "adapters",
    facts: KindFacts::of("adapter"),
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: false,
    find: |state, name| state.adapters.id_of(name),
    object: |state, number| {
        let record = state.adapters.get(number)?;
        let (changed, changed_seq) = (record.changed, record.changed_seq);
        Some(ObjectMeta { name: Some(record.name.to_string()), owner: None, changed, changed_seq })
    },
    after: |state, after| Box::new(state.adapters.after(after).map(|(number, record)| (number, Some(&*record.name)))),
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Adapter,
    delete: |_, _| None,
};

static VERBS: &[Verb] = &[
    Verb {
        name: "disable",
        attributes: &["node"],
        help: "stop starting jobs with it, on one node or on all; running jobs continue",
        action: VerbAction::Command(|request, attributes| {
            verb(request, AdapterVerb::Disable { node: attributes.parsed("node", parse_name)? })
        }),
    },
    Verb {
        name: "enable",
        attributes: &["node"],
        help: "allow it to start jobs again",
        action: VerbAction::Command(|request, attributes| {
            verb(request, AdapterVerb::Enable { node: attributes.parsed("node", parse_name)? })
        }),
    },
];

fn parse_name(text: &str) -> Result<String, Refusal> {
    name::check(text).map(|()| text.to_owned())
}

fn record<'a>(request: &'a RequestContext<'_>) -> Result<&'a AdapterRecord, Refusal> {
    request.state.adapters.get(request.object).ok_or_else(gone)
}

fn verb(request: &RequestContext<'_>, verb: AdapterVerb) -> Result<Command, Refusal> {
    Ok(Command::Adapter { name: record(request)?.name.to_string(), verb })
}

fn node_names(state: &State, predicate: impl Fn(&Node) -> bool) -> Vec<String> {
    state.nodes.iter().filter(|node| predicate(node)).map(|node| node.name.clone()).collect()
}

fn view(state: &State, record: &AdapterRecord) -> view::Adapter {
    let mut view = build!(view::Adapter {
        name: record.name.to_string(),
        enabled: !record.disabled,
        isolation: strings(isolations_of(&record.name)),
        nodes: node_names(state, |node| node.offers.adapters.iter().any(|name| **name == *record.name)),
        disabled_on: node_names(state, |node| node.offers.disabled.iter().any(|name| **name == *record.name)),
        running: state.jobs.count_running_with(&record.name) as u64,
    });
    for node in state.nodes.iter() {
        for broken in node.offers.broken.iter().filter(|broken| *broken.adapter == *record.name) {
            view.broken.push(format!("{} since {}: {}", node.name, rfc3339(broken.since.millis()), broken.reason));
        }
    }
    view
}

fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let view = view(request.state, record(request)?);
    let mut text = KeyValues::new()
        .line("name", view.name)
        .line("enabled", yes_no::print(view.enabled))
        .optional_line("isolation", comma_list::print_any(&view.isolation))
        .optional_line("nodes", comma_list::print_any(&view.nodes))
        .optional_line("disabled-on", comma_list::print_any(&view.disabled_on))
        .line("running", view.running);
    for message in view.broken {
        text = text.line("broken", message);
    }
    Ok(text.print())
}

fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "enabled", "running", "nodes"]);
    for (_, record) in request.state.adapters.after(0) {
        let view = view(request.state, record);
        table.row([view.name, yes_no::print(view.enabled).to_owned(), view.running.to_string(), view.nodes.join(",")]);
    }
    Ok(table.print())
}

fn one_json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print_escaped(&view(request.state, record(request)?)))
}
