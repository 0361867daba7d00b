//! `/nodes`: the hosts of the cluster.

pub(super) mod health;
mod invitations;
mod leaks;
mod lease;
mod log_feed;
mod recovery;
mod render;
mod stats;
mod wait;

pub(super) use invitations::USAGE as NEW_USAGE;

use super::access::privacy::Readers;
use super::core::qid::kind;
use super::core::row;
use super::core::server::Server;
use super::core::table::FileContent::{AdminOnly, Live, Stream, Text};
use super::core::table::{CallFile, FileDef, KindTable, ObjectMeta, RequestContext};
use super::core::verbs::{Attributes, Verb, VerbAction};
use super::core::{events, streams};
use super::{forward, usage};
use crate::core::facts::KindFacts;
use crate::core::json;
use blixard_engine::storage::archive::Archive;
use blixard_engine_state::labels::parse_labels;
use blixard_engine_state::{
    Command, HealthState, Node, NodeChanges, NodeId, NodeRole, NodeScheduleState, NodeVerb, ObjectKind, Permission,
};
use blixard_fs_tree::{Behaviour, Handle, OpenMode};
use blixard_text::{Code, Refusal, columns::Table, kv::KeyValues, log_filter, percent, time::rfc3339, yes_no};
use std::sync::Arc;

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::list(1, Live(render::list), "one line per node"),
    row::file(2, "new", Stream(invitations::open, Some(Permission::Administer)), Readers::ANYONE,
        "write an invitation, read the token that lets one host join"),
    row::json(3, Live(|request| json::array(request, &KIND, render::json)), "all nodes as a JSON array"),
];

#[rustfmt::skip]
static OBJECT_FILES: &[FileDef] = &[
    row::ctl(1, VERBS),
    row::status(2, Live(render::status), "its role, lease, capacity, missing features and tasks, as `key value` lines")
        .read_by(Readers::ANYONE.whole_for(Readers::USERS)),
    row::events(3, events::open_node, "its past events, then live ones")
        .read_by(Readers::ANYONE.whole_for(Readers::USERS)),
    row::file(4, "sessions", Stream(sessions, None), Readers::USERS, "its 9P connections")
        .behaves_as(Behaviour::SAMPLE),
    row::file(5, "work", AdminOnly(log_feed::open, true), Readers::ADMINS,
        "internal: the log feed for a worker node, one line per record").behaves_as(Behaviour::FEED),
    row::file(6, "spec", Text(render::spec), Readers::USERS, "its labels and ratios, in the syntax of `set`")
        .behaves_as(Behaviour::SPEC),
    row::json(7, Live(render::json), "its replicated state as a JSON object"),
    row::file(8, "stats", Stream(stats::open, None), Readers::USERS, "its host's resource usage: load, memory, disk")
        .behaves_as(Behaviour::SAMPLE),
    row::file(10, "leaks", AdminOnly(leaks::open, false), Readers::ADMINS,
        "one line per difference between its host's resources and the state").behaves_as(Behaviour::LONG),
    row::file(12, "health", Live(health::text), Readers::USERS,
        "the health of its disk, memory, clock, hypervisor and certificate"),
    row::file(13, "usage", Stream(usage::open_node, None), Readers::USERS,
        "its host's CPU, memory and disk usage over the last hour").behaves_as(Behaviour::SAMPLE),
    row::file(14, "vm-usage", Stream(usage::open_vms_of_node, None), Readers::USERS,
        "the newest row of `usage` for each VM that runs on it").behaves_as(Behaviour::SAMPLE),
    row::file(15, "local", Stream(open_local, None), Readers::USERS,
        "the lines of `status` that only the node itself knows, through any node").behaves_as(Behaviour::SAMPLE),
    row::wait(16, wait::open, "blocks during a drain, then gives its schedule, or failed"),
    CALL.numbered(17),
    row::file(18, "hostdevs", Live(crate::hostdevs::render::inventory), Readers::USERS,
        "its USB and PCI devices, with their IOMMU groups, drivers, hostdevs and VMs"),
    row::file(19, "recovery", AdminOnly(recovery::open, false), Readers::ADMINS,
        "the VMs that its loss strands, their backups, and how far `recover` is").behaves_as(Behaviour::LONG),
];

static CALL: CallFile = CallFile::of(VERBS);

pub(super) static KIND: KindTable = KindTable {
    number: kind::NODES,
    name: "nodes",
    facts: KindFacts {
        keywords: &[
            ("state", &["up", "down", "lost"]),
            ("health", HealthState::WORDS),
            ("role", NodeRole::WORDS),
            ("schedule", NodeScheduleState::WORDS),
        ],
        ..KindFacts::of("node")
    },
    parent: None,
    files: FILES,
    object_files: OBJECT_FILES,
    subdirectories: &[],
    numbered: false,
    find: |state, name| state.nodes.named(name).map(|n| n.id.0),
    object: |state, id| {
        let node = state.nodes.get(NodeId(id))?;
        Some(ObjectMeta {
            name: Some(node.name.clone()),
            owner: None,
            changed: node.changed,
            changed_seq: node.changed_seq,
        })
    },
    after: |state, after| {
        let nodes = state.nodes.iter().map(|node| (node.id.0, Some(node.name.as_str())));
        Box::new(nodes.filter(move |(id, _)| *id > after))
    },
    linked_after: |_, _| Box::new(std::iter::empty()),
    entity: ObjectKind::Node,
    delete: |_, _| None,
};

/// Defines a verb that submits a `NodeVerb` command.
macro_rules! verb {
    ($name:literal, $verb:expr, $help:literal) => {
        Verb {
            name: $name,
            attributes: &["version", "id"],
            help: $help,
            action: VerbAction::Command(|context, attributes| {
                let (node, conditions) = (NodeId(context.object), attributes.conditions()?);
                Ok(Command::Node { node, verb: $verb, conditions })
            }),
        }
    };
}

static VERBS: &[Verb] = &[
    verb!("promote", NodeVerb::Promote, "make this node a voter"),
    verb!("demote", NodeVerb::Demote, "make this node a learner: it replicates the log but does not vote"),
    verb!("cordon", NodeVerb::Cordon, "place no more VMs here and restart none that has ended; running VMs stay"),
    verb!("drain", NodeVerb::Drain, "place no more VMs here and move the existing ones away, live if possible"),
    Verb {
        name: "undrain",
        attributes: &["return", "version", "id"],
        help: "accept VMs again; ends a cordon or a drain; return=yes also migrates the VMs of its last drain back",
        action: VerbAction::Command(undrain),
    },
    verb!("uncordon", NodeVerb::Undrain, "same as undrain"),
    verb!("leave", NodeVerb::Leave, "drain this node, then remove it from the cluster"),
    verb!("remove", NodeVerb::Remove, "remove this node from the cluster; fails while VMs are placed on it"),
    verb!(
        "forget",
        NodeVerb::Forget,
        "remove this node even if it has VMs: the host and its disks are permanently gone"
    ),
    Verb {
        name: "recover",
        attributes: recovery::ATTRIBUTES,
        help: "restore this lost node's VMs on other nodes from their newest backups, and start them",
        action: VerbAction::Command(recovery::command),
    },
    Verb {
        name: "set",
        attributes: &["labels", "memory-ratio", "cpu-ratio", "disk-ratio", "version", "id"],
        help: "change its labels or overcommit ratios, as in labels=ssd,rack:3 memory-ratio=150% cpu-ratio=400%",
        action: VerbAction::Command(set),
    },
    Verb {
        name: "trace",
        attributes: &["level"],
        help: "set the log filter: level=info, level=debug, level=blixard::fs=debug",
        action: TRACE,
    },
    Verb {
        name: "extend-lease",
        attributes: &["for"],
        help: "lengthen its lease once, so that its VMs and jobs outlast a slow restart of its daemon",
        action: VerbAction::Local(lease::extend),
    },
];

fn undrain(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let returns = attributes.parsed("return", yes_no::parse)?.unwrap_or_default();
    let verb = if returns { NodeVerb::UndrainAndReturn } else { NodeVerb::Undrain };
    Ok(Command::Node { node: NodeId(request.object), verb, conditions: attributes.conditions()? })
}

/// The empty text removes the ratio.
fn parse_cpu_ratio(text: &str) -> Result<u32, Refusal> {
    if text.is_empty() {
        return Ok(0);
    }
    match percent::parse(text)? {
        0 => Err(Refusal::invalid("invalid ratio: it must be between 10% and 10000%; an empty value removes it")),
        ratio => Ok(ratio),
    }
}

fn set(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let changes = NodeChanges {
        labels: attributes.parsed("labels", parse_labels)?,
        memory_percent: attributes.parsed("memory-ratio", percent::parse)?,
        cpus_percent: attributes.parsed("cpu-ratio", parse_cpu_ratio)?,
        disk_percent: attributes.parsed("disk-ratio", percent::parse)?,
    };
    if changes == NodeChanges::default() {
        return Err(Refusal::invalid("invalid set: no attribute was given; read ctl for the list"));
    }
    Ok(Command::NodeSet { node: NodeId(request.object), changes, conditions: attributes.conditions()? })
}

const TRACE: VerbAction = VerbAction::Local(|request, attributes| {
    if request.object != request.server.node().0 {
        let message = "a node's log filter can be changed only through that node's own tree";
        return Err(Refusal::new(Code::HostDown, message));
    }
    let missing = || Refusal::invalid("invalid trace: level= is missing, as in trace level=debug");
    let level = attributes.text("level").ok_or_else(missing)?.to_owned();
    log_filter::check(&level)?;
    let server = request.server.clone();
    Ok(Box::pin(async move { server.host().set_log_filter(&level) }))
});

pub(super) fn node<'a>(request: &'a RequestContext<'_>) -> Result<&'a Node, Refusal> {
    request.state.nodes.get(NodeId(request.object)).ok_or_else(blixard_fs_tree::gone)
}

fn open_local(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = forward::open_node_file(request, "local", mode)? {
        return Ok(forwarded);
    }
    let text = local_status(request, KeyValues::new()).print();
    Ok(streams::text(request, mode, move || Ok(text.clone())))
}

/// Adds the lines that only the node itself knows.
fn local_status(request: &RequestContext<'_>, mut text: KeyValues) -> KeyValues {
    if request.object == request.server.node().0 {
        let health = request.server.engine().health();
        text = text
            .line("raft-role", health.role)
            .line("raft-term", health.term)
            .line("raft-lag", health.lag)
            .line("quorum", if health.quorum { "yes" } else { "no" })
            .optional_line("disk-full", request.server.engine().disk_full_reason());
        if let Some(archive) = request.server.engine().archive().map(Archive::status) {
            text = text
                .line("history", archive.condition.keyword())
                .line("history-bytes", archive.bytes)
                .optional_line("history-fault", archive.condition.fault());
        }
        let expiry = request.server.loaded_identity().map(|identity| identity.expiry());
        text = text
            .optional_line("certificate-expires", expiry.map(|expiry| rfc3339(expiry.certificate_ms)))
            .optional_line("ca-expires", expiry.map(|expiry| rfc3339(expiry.authority_ms)))
            .optional_line("ca-sha256", request.server.loaded_identity().and_then(|own| own.authority_fingerprint()))
            .optional_line("warning", request.server.certificate_warning());
        for (key, value) in request.server.host().status() {
            text = text.line(&key, value);
        }
    }
    text
}

/// Sessions are local to each node, so the open is forwarded to it.
fn sessions(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = forward::open_node_file(request, "sessions", mode)? {
        return Ok(forwarded);
    }
    let server = request.server.clone();
    Ok(streams::text(request, mode, move || Ok(sessions_table(&server))))
}

fn sessions_table(server: &Server) -> String {
    let mut table = Table::new(&[
        "id",
        "user",
        "how",
        "from",
        "dialect",
        "msize",
        "fids",
        "waiting",
        "requests",
        "rate",
        "bytes-in",
        "bytes-out",
        "since",
    ]);
    for session in server.sessions().all() {
        let (identity, snapshot) = (&session.identity, session.snapshot());
        table.row([
            session.id.to_string(),
            identity.user.clone(),
            identity.auth_method.replace([' ', ','], "-"),
            identity.from.clone(),
            snapshot.dialect.unwrap_or_default().to_owned(),
            snapshot.msize.to_string(),
            snapshot.fids.to_string(),
            snapshot.pending.to_string(),
            snapshot.requests.to_string(),
            format!("{}/s", snapshot.requests_per_second),
            snapshot.bytes_in.to_string(),
            snapshot.bytes_out.to_string(),
            rfc3339(session.since_ms),
        ]);
    }
    table.print()
}
