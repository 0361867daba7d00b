//! `/adapters`: the adapters that run jobs.

use crate::access::privacy::Readers;
use crate::core::facts::KindFacts;
use crate::core::json;
use crate::core::qid::kind;
use crate::core::table::{FileContent, FileDef, KindTable, ObjectMeta, RequestContext};
use crate::core::verbs::{Verb, VerbAction};
use blixard_engine_state::job::adapters::isolations_of;
use blixard_engine_state::{AdapterRecord, AdapterVerb, Command, Node, ObjectKind, State};
use blixard_fs_tree::gone;
use blixard_text::{Refusal, columns::Table, kv::KeyValues, name, time::rfc3339};

static FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "list",
        content: FileContent::Live(list),
        readers: Readers::USERS,
        help: "one line per adapter",
    },
    FileDef {
        number: 2,
        name: "json",
        content: FileContent::Live(|request| json::array(request, &KIND, one_json)),
        readers: Readers::USERS,
        help: "all adapters as a JSON array",
    },
];

static OBJECT_FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "ctl",
        content: FileContent::Ctl(VERBS),
        readers: Readers::ANYONE,
        help: "control verbs; read it to list them",
    },
    FileDef {
        number: 2,
        name: "status",
        content: FileContent::Live(status),
        readers: Readers::USERS,
        help: "its nodes, where it is disabled or broken, and its job counts",
    },
    FileDef {
        number: 3,
        name: "json",
        content: FileContent::Live(one_json),
        readers: Readers::USERS,
        help: "its status as a JSON object",
    },
];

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

/// The comma-separated names of the nodes that match `predicate`.
fn node_names(state: &State, predicate: impl Fn(&Node) -> bool) -> String {
    let names: Vec<&str> = state.nodes.iter().filter(|node| predicate(node)).map(|node| node.name.as_str()).collect();
    names.join(",")
}

fn nodes_offering(state: &State, adapter: &str) -> String {
    node_names(state, |node| node.offers.adapters.iter().any(|name| name == adapter))
}

fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let (record, state) = (record(request)?, request.state);
    let non_empty = |names: String| Some(names).filter(|names| !names.is_empty());
    let isolations: Vec<String> = isolations_of(&record.name).map(|isolation| isolation.to_string()).collect();
    let text = KeyValues::new()
        .line("name", &record.name)
        .line("enabled", if record.disabled { "no" } else { "yes" })
        .optional_line("isolation", non_empty(isolations.join(",")))
        .optional_line("nodes", non_empty(nodes_offering(state, &record.name)))
        .optional_line(
            "disabled-on",
            non_empty(node_names(state, |node| node.offers.disabled.iter().any(|name| **name == *record.name))),
        )
        .line("running", state.jobs.count_running_with(&record.name));
    let broken = state.nodes.iter().flat_map(|node| node.offers.broken.iter().map(move |broken| (node, broken)));
    let broken = broken.filter(|(_, broken)| *broken.adapter == *record.name);
    let text = broken.fold(text, |text, (node, broken)| {
        text.line("broken", format!("{} since {}: {}", node.name, rfc3339(broken.since.millis()), broken.reason))
    });
    Ok(text.print())
}

fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "enabled", "running", "nodes"]);
    for (_, record) in request.state.adapters.after(0) {
        let enabled = if record.disabled { "no" } else { "yes" }.to_owned();
        let running = request.state.jobs.count_running_with(&record.name).to_string();
        table.row([record.name.to_string(), enabled, running, nodes_offering(request.state, &record.name)]);
    }
    Ok(table.print())
}

fn one_json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let types = json::Types {
        numbers: "running",
        flags: "enabled",
        lists: "isolation nodes disabled-on",
        repeated: "broken",
        ..json::Types::default()
    };
    Ok(types.print(&status(request)?))
}
