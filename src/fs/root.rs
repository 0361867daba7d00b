//! `/`: the cluster's own files, and the directories of the kinds.

use super::core::table::{Asked, Content, File, Kind};
use super::core::verbs::{Act, Attributes, Deed, Verb};
use super::core::{events, streams};
use crate::engine::log::Role;
use crate::engine::state::{Actual, Command, ENTRY_FORMAT, Operation, RaftId, STATE_FORMAT, SettingsChanges};
use crate::text::{Refusal, duration, kv::KeyValues, time::rfc3339, yes_no};

/// The directories, in the order in which they are listed.
pub(super) static KINDS: &[&Kind] = &[
    &super::vms::KIND,
    &super::nodes::KIND,
    &super::ipam::KIND,
    &super::images::KIND,
    &super::users::KIND,
    &super::jobs::KIND,
    &super::jobs::queues::KIND,
    &super::jobs::adapters::KIND,
];

pub(super) static FILES: &[File] = &[
    File { number: 1, name: "README", content: Content::Live(readme), help: "how to use this tree" },
    File { number: 2, name: "version", content: Content::Live(version), help: "blixard's version" },
    File { number: 3, name: "status", content: Content::Live(status), help: "the cluster in a few lines" },
    File {
        number: 4,
        name: "events",
        content: Content::Stream(events::of_all, Some(Operation::Read)),
        help: "live: one line an event, from now on",
    },
    File {
        number: 5,
        name: "log",
        content: Content::Stream(events::log, Some(Operation::Read)),
        help: "the audit trail: every command, accepted or refused",
    },
    File {
        number: 6,
        name: "err",
        content: Content::Live(err),
        help: "your last errors, newest last, in whole sentences",
    },
    File {
        number: 7,
        name: "sync",
        content: Content::Stream(streams::sync, None),
        help: "a barrier: gives the number up to which this tree is now current",
    },
    File { number: 8, name: "clock", content: Content::Live(clock), help: "the hybrid logical clock" },
    File { number: 9, name: "me", content: Content::Live(me), help: "who the server takes you for" },
    File {
        number: 10,
        name: "backup",
        content: Content::Private(super::backup::open, false),
        help: "read it to get a consistent backup of the whole state",
    },
    File { number: 11, name: "ctl", content: Content::Ctl(VERBS), help: "cluster verbs; read it for them" },
];

/// What can be done to the cluster as a whole; the rest is done to its nodes and users.
static VERBS: &[Verb] = &[
    Verb {
        name: "snapshot",
        attributes: &[],
        help: "write a snapshot of the state now, and cut the log of this node behind the one before",
        act: Act::Local(snapshot),
    },
    Verb {
        name: "set",
        attributes: &["network-services"],
        help: "network-services=yes|no is the default for dhcp=, dns=, nat= and anti-spoofing= of every pool",
        act: Act::Command(set),
    },
];

fn set(_asked: &Asked<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let changes = SettingsChanges { network_services: attributes.parsed("network-services", yes_no::parse)? };
    if changes == SettingsChanges::default() {
        return Err(Refusal::invalid("invalid set: give network-services=yes or network-services=no"));
    }
    Ok(Command::SettingsSet { changes })
}

fn snapshot(asked: &Asked<'_>, _attributes: &Attributes<'_>) -> Result<Deed, Refusal> {
    let engine = asked.server.engine().clone();
    if engine.health().role == Role::Worker {
        return Err(Refusal::busy("busy: this node is a worker and has no log: write this to the ctl of a member"));
    }
    Ok(Box::new(move || {
        engine.snapshot();
        Ok(())
    }))
}

/// What is said of two or four.
const EVEN_VOTERS: &str =
    "an even number of voters survives no more failures than one less: let one more in, or demote one";

fn readme(_asked: &Asked<'_>) -> Result<String, Refusal> {
    let mut text = String::from(
        "This tree is Blixard: what ls, cat and echo can't do, it can't do.\n\
         \n\
         id=$(blixard new vms name=web image=tiny cpus=1 memory=128M)     make a VM\n\
         exec 3<>vms/new; echo image=tiny >&3; read id <&3                the same by hand\n\
         echo start > vms/$id/ctl; cat vms/$id/wait                       start it; wait until it runs\n\
         cat vms/web/status; cat vms/web/log                              look at it\n\
         echo stop > vms/web/ctl; cat vms/web/wait; rmdir vms/$id         stop it; delete it\n\
         blixard run 'uname -a' --follow                                  a command, somewhere in the cluster\n\
         tail -n 1 err                                                    why the last write was refused\n\
         \n\
         A ctl shows its verbs when it is read, and a `new` what it takes. Attributes are attr=value;\n\
         quotes for spaces: 'it''s'. All lines of one write take effect, or none. Names are links to numbers.\n\
         Verbs of VMs, jobs and nodes take version=N (only if status shows that) and id=KEY (only once).\n\n",
    );
    let mut section = |folder: &str, files: &[File]| {
        for file in files {
            text.push_str(&format!("{:<22} {}\n", format!("{folder}/{}", file.name), file.help));
        }
    };
    section("", FILES);
    for kind in KINDS {
        let above = kind.within.and_then(|above| KINDS.iter().find(|kind| kind.number == above));
        let folder = format!("{}/{}", above.map(|above| format!("/{}", above.name)).unwrap_or_default(), kind.name);
        section(&folder, kind.files);
        let object = if kind.numbered { "ID" } else { "NAME" };
        section(&format!("{folder}/{object}"), kind.object_files);
        for directory in super::core::subdirectories::of_kind(kind.number) {
            let path = format!("{folder}/{object}/{}", directory.name);
            section(&path, directory.files);
            section(&format!("{path}/{}", directory.member_label), directory.member_files);
        }
    }
    Ok(text)
}

fn version(_asked: &Asked<'_>) -> Result<String, Refusal> {
    let version = KeyValues::new().line("blixard", env!("CARGO_PKG_VERSION"));
    Ok(version.line("entry-format", ENTRY_FORMAT).line("state-format", STATE_FORMAT).print())
}

fn status(asked: &Asked<'_>) -> Result<String, Refusal> {
    let state = asked.state;
    let count = |actual: Actual| state.vms().filter(|vm| vm.actual == actual).count();
    let up = state.nodes().filter(|n| n.is_there()).count();
    let health = asked.server.engine().health();
    let leader = health.leader.and_then(|raft| state.node_of_raft(RaftId(raft)));
    let voters = state.voters().count();
    // Leases are renewed by entries, so that the newest is never old where entries come.
    let age_s = asked.server.engine().age().as_secs();
    let text = KeyValues::new()
        .line("cluster", state.cluster().unwrap_or("-"))
        .maybe("node", state.node(asked.server.node()).map(|n| n.name.as_str()))
        .line("seq", state.seq())
        .maybe("state-hash", asked.server.engine().digest_of(state.seq()))
        .line("time", rfc3339(state.now().millis()))
        .line("nodes", format!("{up} up of {}", state.nodes().len()))
        .line("voters", voters)
        .line("raft-voters", health.voters)
        .line("leader", leader.map_or("-", |node| node.name.as_str()))
        .line("quorum", if health.quorum { "yes" } else { "no" })
        .maybe("age", (!health.quorum).then(|| duration::print(age_s * 1_000)))
        .maybe("disk-full", asked.server.engine().full())
        .maybe("warning", (voters > 1 && voters.is_multiple_of(2)).then_some(EVEN_VOTERS))
        .line("vms", state.vms().len())
        .line("vms-running", count(Actual::Running))
        .line("vms-failed", count(Actual::Failed))
        .line("images", state.images().len())
        .line("jobs", state.jobs().len())
        .line("rules", state.rules())
        .line("network-services", yes_no::print(state.settings().network_services));
    Ok(text.print())
}

fn err(asked: &Asked<'_>) -> Result<String, Refusal> {
    Ok(asked.server.errors_of(asked.who))
}

fn clock(asked: &Asked<'_>) -> Result<String, Refusal> {
    let now = asked.server.engine().time().map_err(|error| Refusal::fault(error.to_string()))?;
    Ok(KeyValues::new()
        .line("now", rfc3339(now.millis()))
        .line("counter", now.counter())
        .line("newest-entry", rfc3339(asked.state.now().millis()))
        .print())
}

fn me(asked: &Asked<'_>) -> Result<String, Refusal> {
    let who = asked.who;
    let role = asked.state.user_named(&who.user).map_or("none".to_owned(), |u| u.role.to_string());
    let text = KeyValues::new()
        .line("user", &who.user)
        .line("role", role)
        .maybe("uid", who.uid)
        .maybe("within", super::users::within(asked.state, &who.user))
        .line("authenticated-by", who.authenticated_by)
        .maybe("from", Some(&who.from).filter(|from| !from.is_empty()))
        .line("dialect", who.dialect);
    Ok(text.print())
}
