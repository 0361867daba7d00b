//! `/`: the cluster-wide files and the directories of the object kinds.

use super::access::privacy::Readers;
use super::core::qid::public_file;
use super::core::row;
use super::core::table::FileContent::{AdminOnly, Ctl, Live, LiveCtl, Stream};
use super::core::table::{CallFile, FileDef, Layout, RequestContext};
use super::core::verbs::{Attributes, LocalAction, Verb, VerbAction};
use super::core::{events, streams};
use super::{
    backup, history, hooks, images, ipam, jobs, login, metrics, nodes, operations, risks, schema, secrets, specs, tofu,
    users, vms, volumes,
};
use crate::core::json;
use crate::core::views::{build, keyword, non_empty, owned};
use blixard_api::view;
use blixard_engine_log::Role;
use blixard_engine_state::ingress::{ExternalAccount, parse_host};
use blixard_engine_state::network::parse_network;
use blixard_engine_state::{
    ActualState, Command, ENTRY_FORMAT, HealthState, Permission, RaftId, STATE_FORMAT, SettingsChanges,
};
use blixard_fs_tree::Behaviour;
use blixard_risks::Object;
use blixard_text::host::{self, HostPattern};
use blixard_text::{Refusal, comma_list, duration, kv::KeyValues, size, time::rfc3339, yes_no};
use ipnetwork::IpNetwork;
use std::net::SocketAddr;

pub(super) static LAYOUT: Layout = Layout {
    files: FILES,
    kinds: &[
        &vms::KIND,
        &nodes::KIND,
        &ipam::KIND,
        &images::KIND,
        &users::KIND,
        &jobs::KIND,
        &jobs::queues::KIND,
        &jobs::adapters::KIND,
        &secrets::KIND,
        &hooks::KIND,
        &tofu::KIND,
        &history::KIND,
        &operations::KIND,
        &images::catalogue::KIND,
        &volumes::KIND,
        &crate::storage::KIND,
        &crate::plans::KIND,
        &crate::hostdevs::KIND,
    ],
};

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::file(public_file::README, "README", Live(readme), Readers::ANYONE, "how to use this tree"),
    row::file(public_file::VERSION, "version", Live(version), Readers::ANYONE.and_guests(),
        "this node's release, and its entry and state formats"),
    row::status(3, Live(status), "a summary of the cluster: nodes, leader, quorum and object counts")
        .read_by(Readers::ANYONE),
    row::events(public_file::EVENTS, events::open_all, "live events, one per line; write from=SEQ to resume")
        .read_by(Readers::ANYONE.whole_for(Readers::ADMINS).and_guests()),
    row::file(5, "log", Stream(events::open_log, Some(Permission::Read)), Readers::USERS.whole_for(Readers::ADMINS),
        "the audit trail: every command, accepted or refused; write from=SEQ to seek").behaves_as(Behaviour::LOG),
    row::file(public_file::ERR, "err", Live(err), Readers::ANYONE.and_guests(),
        "the full messages of your recent errors, newest last"),
    row::file(public_file::SYNC, "sync", Stream(streams::sync, None), Readers::ANYONE.and_guests(),
        "a read barrier: gives the sequence number up to which this tree is current").behaves_as(Behaviour::SYNC),
    row::file(8, "clock", Live(clock), Readers::ANYONE,
        "this node's hybrid logical clock, and the time of the newest entry"),
    row::file(public_file::ME, "me", Live(me), Readers::ANYONE.and_guests(),
        "your user, role and authentication method"),
    row::file(10, "backup", AdminOnly(backup::open, false), Readers::ADMINS,
        "read it to get a consistent backup of the whole state").behaves_as(Behaviour::EXPORT),
    row::file(11, "ctl", Ctl(VERBS), Readers::ANYONE, "cluster-wide verbs; read it to list them"),
    row::file(12, "metrics", Stream(metrics::open, None), Readers::USERS,
        "metrics of the cluster, this node and its VMs, in Prometheus's text format").behaves_as(Behaviour::SAMPLE),
    row::file(public_file::SCHEMA, "schema", Live(schema::text), Readers::ANYONE,
        "the attributes of `new` files and the verbs of ctl files, as JSON"),
    row::file(public_file::LOGIN, "login", Stream(login::open, Some(Permission::Read)), Readers::USERS,
        "write `issue`, read a one-time URL that logs you in to the dashboard"),
    row::json(15, Live(one_json), "`status` as a JSON object").read_by(Readers::ANYONE),
    row::file(16, "export", Stream(specs::open_export, None), Readers::USERS,
        "a spec file of the users, pools, queues, VMs and hooks that you may change").behaves_as(Behaviour::SHORT),
    row::file(17, "apply", Stream(specs::open_apply, Some(Permission::Create)), Readers::ANYONE,
        "write a spec file and then `diff` or `apply`; read the changes").behaves_as(Behaviour::REQUEST),
    row::file(public_file::TOKENS, "tokens", Stream(users::tokens::open_own, Some(Permission::Read)), Readers::USERS,
        "your own tokens for HTTP; write `issue` or `revoke token=ID`").behaves_as(Behaviour::SHORT),
    row::file(19, "certificates", Live(crate::certificates::list), Readers::USERS,
        "the certificates for the names of VMs, and why an order has failed"),
    row::file(public_file::SELECT, "select", Stream(crate::select::open, Some(Permission::Read)),
        Readers::USERS.and_guests(), "write a directory and conditions, read the objects that meet them"),
    row::file(public_file::ERRORS, "errors", Live(errors), Readers::ANYONE.and_guests(),
        "your recent errors as data, a line of JSON each"),
    row::file(22, "upload", Stream(crate::upload::open, Some(Permission::Create)), Readers::USERS,
        "write the contents of a large file=, read the hash that names them").behaves_as(Behaviour::REQUEST),
    row::file(23, "dump", Stream(crate::dump::open, Some(Permission::Create)), Readers::USERS,
        "the files inside snapshots and backups; read it for its requests"),
    CALL.numbered(24),
    row::file(public_file::RISKS, "risks", LiveCtl(risks::list, risks::VERBS), Readers::USERS,
        "what you may regret later; write `accept name=RISK` to hide one"),
    row::file(public_file::RISKS_JSON, "risks.json", Live(risks::json), Readers::USERS,
        "`risks` as a JSON array, with the accepted ones"),
];

static CALL: CallFile = CallFile::immediate(VERBS);

/// The cluster-wide verbs. All other administration goes through the ctl files of nodes and users.
static VERBS: &[Verb] = &[
    Verb {
        name: "snapshot",
        attributes: &[],
        help: "write a snapshot now, and discard this node's log up to the previous snapshot",
        action: VerbAction::Local(snapshot),
    },
    Verb {
        name: "accept-clock",
        attributes: &[],
        help: "accept a forward jump of this host's clock now, instead of after ten minutes",
        action: VerbAction::Local(accept_clock),
    },
    Verb {
        name: "set",
        attributes: &[
            "network-services",
            "private",
            "restrict-low-ports",
            "history-keep",
            "history-size",
            "resident-jobs",
            "egress-private",
            "domain",
            "acme",
            "acme-eab",
            "acme-email",
            "acme-budget",
            "proxy",
            "proxy-resolves",
            "no-proxy",
            "builder-image",
            "default-quota",
        ],
        help: "network-services=yes|no is the default for dhcp=, dns=, nat= and anti-spoofing= of every pool; \
               private=yes|no keeps the data of jobs and VMs to their owners and admins; \
               restrict-low-ports=yes|no lets only admins publish host ports below 1024; \
               history-keep=DURATION and history-size=SIZE limit the history, and history-keep=0 deletes it and \
               records no more; resident-jobs=N is how many ended jobs stay in memory; \
               egress-private=NETWORK,... lists the private networks that names in egress= may lead to; \
               domain=NAME gives each VM with http= a name in it; \
               acme=letsencrypt, or acme=URL of a CA that offers tls-alpn-01, orders their certificates there, and \
               accepts its terms; \
               acme-email=ADDRESS is the contact of the account there, which Google's CA requires; \
               acme-eab=KEY_ID:SECRET binds the account there to an external one, whose HMAC key is in that secret; \
               acme-budget=N is how many new names in the domain get a certificate in a week, and 0 is the default; \
               proxy=http://HOST:PORT is the way to names in egress= and to the ACME server, except for those in \
               no-proxy=NAME,...; proxy-resolves=yes leaves it to the proxy which addresses those names may lead to; \
               builder-image=IMAGE is the container image with Buildah in which 'image build' runs; \
               default-quota=vms-max=N,memory-max=SIZE,... is the quota that new users start with",
        action: VerbAction::Command(set),
    },
];

fn parse_private_network(text: &str) -> Result<IpNetwork, Refusal> {
    parse_network(text).map_err(|reason| Refusal::invalid(format!("invalid network: {reason}")))
}

fn parse_optional_name(text: &str) -> Result<String, Refusal> {
    if !text.is_empty() {
        blixard_text::name::check(text)?;
    }
    Ok(text.to_owned())
}

fn parse_directory(text: &str) -> Result<String, Refusal> {
    const URL_BYTES_MAX: usize = 256;
    let is_plain = text.len() <= URL_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'@');
    match text {
        "letsencrypt" => Ok("https://acme-v02.api.letsencrypt.org/directory".to_owned()),
        _ if text.is_empty() || text.starts_with("https://") && is_plain => Ok(text.to_owned()),
        _ => Err(Refusal::invalid("invalid directory: give letsencrypt, or the https:// URL of an ACME directory")),
    }
}

/// Returns `HOST:PORT`. The text may contain a password, so the messages do not repeat it.
fn parse_proxy(text: &str) -> Result<String, Refusal> {
    if text.contains('@') {
        return Err(Refusal::invalid("invalid proxy: a password is not supported; admit the nodes by their addresses"));
    }
    let address = text.strip_prefix("http://").unwrap_or(text);
    let address = address.strip_suffix('/').unwrap_or(address);
    let (name, port) = address.rsplit_once(':').unwrap_or_default();
    let has_host = host::normalize(name).is_some() || address.parse::<SocketAddr>().is_ok();
    if text.is_empty() || has_host && matches!(port.parse::<u16>(), Ok(1..)) {
        return Ok(address.to_owned());
    }
    Err(Refusal::invalid("invalid proxy: give http://HOST:PORT, such as http://proxy.example:3128"))
}

fn parse_direct_name(text: &str) -> Result<HostPattern, Refusal> {
    let pattern: HostPattern = text.parse()?;
    if pattern.port.is_some() {
        return Err(Refusal::invalid("invalid host: give NAME or *.NAME, without a port"));
    }
    Ok(pattern)
}

/// A key that was given by mistake must not reach the log.
fn parse_binding(text: &str) -> Result<String, Refusal> {
    if !text.is_empty() {
        text.parse::<ExternalAccount>()?;
    }
    Ok(text.to_owned())
}

/// It becomes a `mailto:` URL, so it has no character that would need an escape there.
fn parse_email(text: &str) -> Result<String, Refusal> {
    const LOCAL_BYTES_MAX: usize = 64;
    let (local, domain) = text.split_once('@').unwrap_or_default();
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._+-'".contains(&byte);
    let has_local = (1..=LOCAL_BYTES_MAX).contains(&local.len()) && local.bytes().all(is_legal);
    if text.is_empty() || has_local && host::normalize(domain).is_some() {
        return Ok(text.to_owned());
    }
    Err(Refusal::invalid("invalid address: give one email address, such as admin@example.org"))
}

fn set(_request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<Command, Refusal> {
    let changes = SettingsChanges {
        network_services: attributes.parsed("network-services", yes_no::parse)?,
        private: attributes.parsed("private", yes_no::parse)?,
        restrict_low_ports: attributes.parsed("restrict-low-ports", yes_no::parse)?,
        history_keep_ms: attributes
            .parsed("history-keep", |text| if text == "0" { Ok(0) } else { duration::parse(text) })?,
        history_size_bytes: attributes.parsed("history-size", size::parse)?,
        resident_jobs: attributes.number("resident-jobs")?,
        egress_private: attributes.parsed("egress-private", |text| comma_list::parse(text, parse_private_network))?,
        domain: attributes
            .parsed("domain", |text| if text.is_empty() { Ok(String::new()) } else { parse_host(text) })?,
        acme: attributes.parsed("acme", parse_directory)?,
        acme_eab: attributes.parsed("acme-eab", parse_binding)?,
        acme_email: attributes.parsed("acme-email", parse_email)?,
        acme_budget: attributes.number("acme-budget")?,
        proxy: attributes.parsed("proxy", parse_proxy)?,
        proxy_resolves: attributes.parsed("proxy-resolves", yes_no::parse)?,
        no_proxy: attributes.parsed("no-proxy", |text| comma_list::parse(text, parse_direct_name))?,
        builder_image: attributes.parsed("builder-image", parse_optional_name)?,
        default_quota: attributes.parsed("default-quota", users::parse_default_quota)?,
    };
    if changes == SettingsChanges::default() {
        return Err(Refusal::invalid(
            "invalid set: give network-services=, private= or restrict-low-ports=, with yes or no, or \
             history-keep=, history-size=, resident-jobs=, egress-private=, domain=, acme= or proxy=; \
             ctl's usage, and the command's --help, list all",
        ));
    }
    Ok(Command::SettingsSet { changes })
}

fn snapshot(request: &RequestContext<'_>, _attributes: &Attributes<'_>) -> Result<LocalAction, Refusal> {
    let engine = request.server.engine().clone();
    if engine.health().role == Role::Worker {
        return Err(Refusal::busy(
            "busy: this node is a worker and has no log; write this to the ctl of a voter or learner",
        ));
    }
    Ok(Box::pin(async move {
        engine.snapshot();
        Ok(())
    }))
}

fn readme(_request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut text = String::from(
        "This is a Blixard cluster. Read files to see its state; write to ctl files to change it.\n\n\
         id=$(blixard new vms name=web image=tiny cpus=1 memory=128M)     create a VM\n\
         { echo image=tiny >&3; read id <&3; } 3<> vms/new                the same by hand\n\
         echo start > vms/$id/ctl; cat vms/$id/wait                       start it; wait until it runs\n\
         { echo restart >&3; cat <&3; } 3<> vms/$id/call                  restart it; read the outcome\n\
         cat vms/web/status; cat vms/web/log                              inspect it\n\
         echo stop > vms/web/ctl; cat vms/web/wait; rmdir vms/$id         stop it; delete it\n\
         blixard run 'uname -a' --follow                                  run a command in the cluster\n\
         cat risks                                                        what you may regret later\n\
         tail -n 1 err                                                    why the last write failed\n\n\
         Read a ctl file for its verbs, and a `new` file for its attributes. Attributes are attr=value;\n\
         quote spaces: 'it''s'. A backslash escapes in both kinds of quotes; scripts can write a JSON string.\n\
         A line acts at its newline or at the close. All lines of one write take effect, or none.\n\
         Names are links to numbers.\n\
         `call` takes the verbs of ctl, and its reply waits for their work: done, failed ERRNO REASON or\n\
         unknown REASON. With reply=call, a `new` file replies in the same way, after created PATH.\n\
         With preview=yes, either replies with what the write would take away, and changes nothing.\n\
         Verbs of VMs, jobs and nodes take version=N (only at that version) and id=KEY (apply only once).\n\n",
    );
    for directory in LAYOUT.directories() {
        for file in directory.files {
            text.push_str(&format!("{:<22} {}\n", format!("{}/{}", directory.path, file.name), file.help));
        }
    }
    Ok(text)
}

fn version(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let version = KeyValues::new().line("blixard", env!("CARGO_PKG_VERSION"));
    Ok(version
        .line("entry-format", ENTRY_FORMAT)
        .line("state-format", STATE_FORMAT)
        .line("rules", request.state.rules().number())
        .print())
}

fn view(request: &RequestContext<'_>) -> view::ClusterStatus {
    let state = request.state;
    let up = state.nodes.iter().filter(|node| nodes::health::is_live(request, node)).count();
    let health = request.server.engine().health();
    let leader = health.leader.and_then(|raft| state.nodes.by_raft_id(RaftId(raft)));
    let voters = state.nodes.voters().count();
    // Lease renewals are log entries, so the newest entry is always recent while commits are arriving.
    let age_s = request.server.engine().age().as_secs();
    let settings = state.settings();
    let mut warnings = blixard_risks::messages(state, Object::Cluster);
    // Only this host knows its certificate.
    warnings.extend(request.server.certificate_warning());
    build!(view::ClusterStatus {
        cluster: owned(state.cluster()),
        node: state.nodes.get(request.server.node()).map(|node| node.name.clone()),
        seq: state.seq(),
        state_hash: owned(request.server.engine().digest_of(state.seq())),
        time: rfc3339(state.now().millis()),
        nodes: format!("{up} up of {}", state.nodes.iter().len()),
        health: keyword(nodes::health::summary(request, health.quorum)),
        nodes_degraded: nodes::health::count(state, HealthState::Degraded) as u64,
        nodes_unhealthy: nodes::health::count(state, HealthState::Unhealthy) as u64,
        voters: voters as u64,
        raft_voters: health.voters as u64,
        leader: leader.map(|node| node.name.clone()),
        quorum: health.quorum,
        age: (!health.quorum).then(|| duration::print(age_s * 1_000)),
        disk_full: owned(request.server.engine().disk_full_reason()),
        warnings: warnings,
        vms: state.vms.iter().len() as u64,
        vms_running: state.vms.count_in(ActualState::Running) as u64,
        vms_failed: state.vms.count_in(ActualState::Failed) as u64,
        vms_degraded: state.vms.count_in_health(HealthState::Degraded) as u64,
        vms_unhealthy: state.vms.count_in_health(HealthState::Unhealthy) as u64,
        vms_node_lost: state.count_on_lost_nodes() as u64,
        storage_degraded: state.degraded_storages() as u64,
        backups_failed: state.plans.failed_count() as u64,
        risks: risks::count(request),
        health_reason: nodes::health::reason(request),
        simulated_nodes: simulated_nodes(state),
        images: state.images.iter().len() as u64,
        jobs: state.jobs.count() as u64,
        rules: state.rules().number(),
        network_services: settings.network_services,
        private: settings.private,
        restrict_low_ports: settings.restrict_low_ports,
        history_keep: duration::print(settings.history_keep_ms()),
        history_size: size::print(settings.history_size_bytes()),
        resident_jobs: settings.resident_jobs().to_string(),
        egress_private: comma_list::print_any(&settings.egress_private),
        domain: owned(settings.domain.as_deref()),
        acme: owned(settings.acme.as_deref()),
        acme_eab: settings.acme_eab.as_ref().map(ToString::to_string),
        acme_email: owned(settings.acme_email.as_deref()),
        acme_budget: state.acme_budget().map(|budget| budget.to_string()),
        proxy: settings.proxy.as_ref().map(|address| format!("http://{address}")),
        proxy_resolves: settings.proxy_resolves.then(|| yes_no::print(true).to_owned()),
        no_proxy: comma_list::print_any(&settings.no_proxy),
        builder_image: owned(settings.builder_image.as_deref()),
        default_quota: non_empty(&state.users.default_quota().to_string()),
    })
}

fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let view = view(request);
    let mut text = KeyValues::new()
        .line("cluster", view.cluster.as_deref().unwrap_or("-"))
        .optional_line("node", view.node)
        .line("seq", view.seq)
        .optional_line("state-hash", view.state_hash)
        .line("time", view.time)
        .line("nodes", view.nodes)
        .line("health", view.health)
        .line("nodes-degraded", view.nodes_degraded)
        .line("nodes-unhealthy", view.nodes_unhealthy)
        .line("voters", view.voters)
        .line("raft-voters", view.raft_voters)
        .line("leader", view.leader.as_deref().unwrap_or("-"))
        .line("quorum", yes_no::print(view.quorum))
        .optional_line("age", view.age)
        .optional_line("disk-full", view.disk_full);
    for warning in view.warnings {
        text = text.line("warning", warning);
    }
    let text = text
        .line("vms", view.vms)
        .line("vms-running", view.vms_running)
        .line("vms-failed", view.vms_failed)
        .line("vms-degraded", view.vms_degraded)
        .line("vms-unhealthy", view.vms_unhealthy)
        .line("vms-node-lost", view.vms_node_lost)
        .line("storage-degraded", view.storage_degraded)
        .line("backups-failed", view.backups_failed)
        .optional_line("risks", view.risks)
        .optional_line("health-reason", view.health_reason)
        .optional_line("simulated-nodes", view.simulated_nodes)
        .line("images", view.images)
        .line("jobs", view.jobs)
        .line("rules", view.rules)
        .line("network-services", yes_no::print(view.network_services))
        .line("private", yes_no::print(view.private))
        .line("restrict-low-ports", yes_no::print(view.restrict_low_ports))
        .line("history-keep", view.history_keep)
        .line("history-size", view.history_size)
        .line("resident-jobs", view.resident_jobs)
        .optional_line("egress-private", view.egress_private)
        .optional_line("domain", view.domain)
        .optional_line("acme", view.acme)
        .optional_line("acme-eab", view.acme_eab)
        .optional_line("acme-email", view.acme_email)
        .optional_line("acme-budget", view.acme_budget)
        .optional_line("proxy", view.proxy)
        .optional_line("proxy-resolves", view.proxy_resolves)
        .optional_line("no-proxy", view.no_proxy)
        .optional_line("builder-image", view.builder_image)
        .optional_line("default-quota", view.default_quota);
    Ok(text.print())
}

/// The nodes that only pretend to run VMs and jobs, if there are any.
fn simulated_nodes(state: &blixard_engine_state::State) -> Option<String> {
    let simulated = state.nodes.iter().filter(|node| node.hypervisor == "simulated");
    let names: Vec<&str> = simulated.map(|node| node.name.as_str()).collect();
    (!names.is_empty()).then(|| names.join(","))
}

fn err(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(request.server.recent_errors().text_for(request.caller))
}

fn errors(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(request.server.recent_errors().records_for(request.caller))
}

fn accept_clock(request: &RequestContext<'_>, _attributes: &Attributes<'_>) -> Result<LocalAction, Refusal> {
    let engine = request.server.engine().clone();
    Ok(Box::pin(async move { engine.clock().accept_step().map_err(|error| Refusal::fault(error.to_string())) }))
}

fn clock(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let now = request.server.engine().time().map_err(|error| Refusal::fault(error.to_string()))?;
    Ok(KeyValues::new()
        .line("now", rfc3339(now.millis()))
        .line("counter", now.counter())
        .line("newest-entry", rfc3339(request.state.now().millis()))
        .print())
}

fn me(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let caller = request.caller;
    let role = request.state.users.named(&caller.user).map_or("none".to_owned(), |u| u.role.to_string());
    let text = KeyValues::new()
        .line("user", &caller.user)
        .line("role", role)
        .optional_line("uid", caller.uid)
        .optional_line("within", users::within(request.state, &caller.user))
        .line("authenticated-by", caller.authenticated_by)
        .optional_line("from", Some(&caller.from).filter(|from| !from.is_empty()))
        .line("dialect", caller.dialect)
        .optional_line("stale", request.server.engine().stale_for().map(|age| duration::print(age.as_secs() * 1_000)));
    if !request.state.is_confined(&caller.user) {
        return Ok(text.print());
    }
    // A confined user has no `/status`, and needs these lines of it to follow `/events`.
    let view = view(request);
    let text = text
        .line("cluster", view.cluster.as_deref().unwrap_or("-"))
        .optional_line("node", view.node)
        .line("seq", view.seq)
        .line("quorum", yes_no::print(view.quorum));
    Ok(text.print())
}

fn one_json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print_escaped(&view(request)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn no_file_number_is_used_twice_within_an_object() {
        for kind in LAYOUT.kinds {
            let mut numbers: Vec<u8> = kind.object_files.iter().map(|file| file.number).collect();
            for directory in kind.subdirectories {
                numbers.push(directory.number);
                numbers.extend(directory.files.iter().chain(directory.member_files).map(|file| file.number));
            }
            assert_eq!(numbers.iter().collect::<BTreeSet<_>>().len(), numbers.len(), "{}", kind.name);
        }
    }
}
