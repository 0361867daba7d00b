//! Enforces what the crate boundaries cannot, by reading the sources: the layers within a crate, purity, no import
//! cycles, where unsafe code and spawning may be, the width of comments, and a test in CI for each page of the manual.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

mod manual;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use syn::visit::Visit;

/// Modules that may import less than their crate could, with what they may import besides themselves, `text` and
/// `util`. The longest match applies.
const LAYERS: &[(&str, &[&str])] = &[
    ("engine::adapters", &["engine::host", "guest::container", "guest::trust"]),
    ("engine::adapters::vm", &["engine::adapters", "engine::host", "engine::hypervisor", "guest", "ninep"]),
    ("engine::commit", &["engine::failure", "engine::log", "engine::state", "engine::storage"]),
    (
        "engine::storage",
        &["engine::failure", "engine::log", "engine::state", "engine::host::files", "engine::host::sparse"],
    ),
    // Programs link the library, so it has no part of the server.
    ("client", &["api", "ninep"]),
    // Client commands use nothing but the tree.
    ("cli", &["api", "backup", "client", "command", "copy", "ninep", "userdata"]),
    ("cli::build", &["api", "cli", "client", "command", "guest::container", "share::protocol"]),
    ("cli::dump", &["api", "backup", "cli", "client", "command", "fs::fuse", "fs::tree", "ninep"]),
    ("cli::jobs::follow", &["cli", "client", "command", "fs::tree", "ninep"]),
    ("cli::guest_access::cpu", &["cli", "client", "command", "ninep", "share"]),
    ("cli::guest_access::share", &["cli", "client", "command", "ninep", "share"]),
    ("cli::guest_access::ssh", &["cli", "client", "command", "guest::ssh_keys", "ninep"]),
    ("cli::vms::launch_shares", &["api", "cli", "client", "command", "guest::service", "share::protocol"]),
    ("cli::mount", &["cli", "client", "command", "fs::fuse", "fs::remote", "ninep"]),
    (
        "cli::node",
        &[
            "backup", "cli", "client", "cluster", "command", "config", "engine", "fs::fuse", "gateway", "ninep", "oci",
            "oidc", "peers", "serve",
        ],
    ),
    ("backup::plans", &["backup", "client", "cluster::restore", "command", "engine::local", "engine::state", "ninep"]),
];

/// Libraries that are confined to a part of a crate, so that they can be replaced.
const CONFINED_CRATES: &[(&str, &[&str])] = &[
    ("croner", &["engine::state::schedule::cron"]),
    ("hiqlite", &["engine::storage::archive::sqlite"]),
    (
        "nix",
        &[
            "cli::guest_access::share::holder",
            "engine::adapters::process",
            "engine::host::net::job_network",
            "guest::agent",
            "share",
        ],
    ),
    ("openraft", &["engine::log::raft"]),
    ("prometheus_client", &["engine::commit::metrics", "fs::metrics"]),
    ("ratatui", &["cli::top::render", "cli::top::screen"]),
    ("rcgen", &["cli::login", "cluster::ca", "engine::agent::gateway::authority", "serve::ingress::acme"]),
    ("rtnetlink", &["engine::host::net::links", "engine::host::net::overlay::devices"]),
    ("rusqlite", &["engine::storage::archive::sqlite"]),
    ("seccompiler", &["engine::adapters::process"]),
    (
        "tar",
        &[
            "backup",
            "cli",
            "copy",
            "engine::adapters",
            "engine::agent::jobs",
            "engine::services::images::registry",
            "fs::jobs::tar_prefix",
            "oci",
        ],
    ),
    // Its macros take the crate's name as the log target. These modules state a target; the others use util's macros.
    ("tracing", &["fs::ninep::responder", "fs::tree::logins", "util::logging"]),
];

/// Modules that neither wait nor perform I/O.
const PURE: &[&str] = &[
    "api",
    "cli::top::model",
    "cli::top::render",
    "engine::agent::leaks::compare",
    "engine::agent::vm::decide",
    "engine::state",
    "guest::usage",
    "ipam",
    "risks",
    "text",
    "userdata",
    "util::added",
    "util::cpu_features",
    "util::backoff",
    "util::clock",
    "util::msgpack",
    "util::mutants",
    "util::no_size_hints",
];
/// Types that only hold data, although their modules are not pure.
const PLAIN_DATA: &[&str] = &[
    "engine::condition::Condition",
    "engine::hypervisor::HypervisorError",
    "engine::hypervisor::VcpuState",
    "engine::hypervisor::VmExit",
    "engine::hypervisor::WriteFault",
];
const IMPURE: &[&str] = &[
    "async_trait",
    "futures",
    "rustix::fs",
    "rustix::net",
    "rustix::process",
    "std::fs",
    "std::net::TcpStream",
    "std::net::UdpSocket",
    "std::os",
    "std::process",
    "std::thread",
    "tokio",
    "tokio_util",
];

/// Modules that must compute the same result on every node.
const REPLICATED: &[&str] = &["engine::state", "ipam"];
const NONDETERMINISTIC: &[&str] = &[
    "imbl::HashMap",
    "imbl::HashSet",
    "std::collections::HashMap",
    "std::collections::HashSet",
    "std::env",
    "std::time",
];

/// The one import cycle that is allowed: the server hands itself to the files of its tables.
const SERVER_CYCLE: &[&str] = &["fs::core::server", "fs::core::table", "fs::core::verbs"];

/// The modules of the state that call each other: placing a VM involves all of them. This list may only shrink.
const STATE_CORE: &[&str] =
    &["call", "hostdev", "job", "node", "operation", "queue", "recovery", "scheduler", "vm", "volume"];
/// A transaction collects the archive's records, and the archive's records are made in a transaction.
const STATE_ARCHIVE_CYCLE: &[&str] = &["archive", "transaction"];

/// The modules with unsafe code: fork(2), which no library can make safe, sigaction(2), and the ioctls that create a
/// tap, freeze a file system and reseed the kernel. The global allocator is unsafe by its trait.
const UNSAFE: &[&str] = &[
    "engine::adapters::process::sandbox::fork",
    "engine::adapters::process::sandbox::loop_device",
    "engine::host::net::tap",
    "fs::fuse::lazy_zeros",
    "guest::agent::file_system",
    "guest::agent::random",
    "main",
    "util::signals",
];

/// The modules that may spawn tasks and threads directly. Both count what they spawn.
const SPAWNERS: &[&str] = &["fs::fuse::spawn", "util::task"];

const COMMENT_WIDTH_MAX: usize = 120;

#[test]
fn imports_follow_the_layers() {
    report(sources("src").iter().flat_map(|source| import_violations(&source.module(), &source.text)));
}

#[test]
fn forbidden_imports_are_detected() {
    let is_rejected = |module: &str, text: &str| !import_violations(module, text).is_empty();
    assert!(is_rejected("engine::state::vm", "use tokio::sync::Notify;"));
    assert!(is_rejected("engine::state::vm", "use blixard_util::atomic_file;"));
    assert!(is_rejected("engine::state::vm", "fn f() { let _ = std::time::Instant::now(); }"));
    assert!(is_rejected("ipam", "use std::collections::HashMap;"));
    assert!(is_rejected("engine::log::feed", "use openraft::Raft;"));
    assert!(is_rejected("engine::commit::applier", "use crate::local::LocalHost;"));
    assert!(is_rejected("cli::jobs", "use blixard_engine_state::JobId;"));
    assert!(!is_rejected("engine::state::vm", "use super::VmId; use {crate::State, blixard_ipam::Ipam};"));
    assert!(!is_rejected("engine::state::vm", "#[cfg(test)] mod tests { use std::collections::HashMap; }"));
}

#[test]
fn files_do_not_import_each_other() {
    let files = sources("src").into_iter().map(|source| (source.module(), source.text)).collect();
    assert_eq!(modules_in_cycles(&files), SERVER_CYCLE, "move the shared item into a module that both can import");
}

#[test]
fn import_cycles_are_detected() {
    let files = [
        ("a", "use crate::a::b::B;"),
        ("a::b", "use super::{A, c::C};"),
        ("a::c", "fn f() { crate::d::g() }"),
        ("d", "use crate::a::b::B;"),
        ("e", "use crate::d::g;"),
    ];
    let files = files.map(|(module, text)| (module.to_owned(), text.to_owned())).into();
    assert_eq!(modules_in_cycles(&files), ["a::b", "a::c", "d"]);
}

/// The state's types are named through its root, so an edge is the use of another module's function, constant or
/// private type.
#[test]
fn cycles_between_the_modules_of_the_state_do_not_grow() {
    let mut edges = Graph::new();
    for source in sources("src/engine/state") {
        let module = source.module();
        let Some(own) = state_module(&module) else { continue };
        for path in imports(&module, &source.text) {
            if let Some(target) = path.strip_prefix("crate::").and_then(state_module)
                && target != own
            {
                edges.entry(own.to_owned()).or_default().insert(target.to_owned());
            }
        }
    }
    assert_eq!(cycles(&edges), [STATE_ARCHIVE_CYCLE, STATE_CORE], "move the shared item to a lower module");
}

/// The directory or file directly below the state's root that has this path.
fn state_module(path: &str) -> Option<&str> {
    path.strip_prefix("engine::state::")?.split("::").next()
}

/// The table's writers are private to `vm/`. Loading and restoring build a whole table, and change no VM in a log.
#[test]
fn edit_vm_is_the_only_writer_of_vms() {
    let users_of = |calls: &[&str]| {
        let mut sources = sources("src/engine/state/vm");
        sources.retain(|source| calls.iter().any(|call| source.text.contains(call)));
        Vec::from_iter(sources.iter().map(Source::module))
    };
    assert_eq!(users_of(&["vms.put(", "vms.take("]), ["engine::state::vm::edit"], "use Transaction::edit_vm");
    let writes = [".all.insert(", ".all.remove(", ".all.get_mut(", ".all.entry(", ".all ="];
    assert_eq!(users_of(&writes), ["engine::state::vm::restore", "engine::state::vm::table"]);
}

#[test]
fn each_subject_is_a_directory() {
    let sources = sources("src");
    let loose = sources.iter().filter(|source| source.path.parent() == Some(Path::new("src")));
    assert_eq!(loose.map(Source::module).collect::<Vec<_>>(), ["", "main"]);
    let beside_directory = sources.iter().filter(|source| root().join(&source.path).with_extension("").is_dir());
    report(beside_directory.map(|source| format!("{:?} should be the mod.rs of its directory", source.path)));
    for path in ["src/fs/vms/attrs.rs", "src/fs/vms/render.rs", "src/fs/jobs/attrs.rs", "src/fs/jobs/render.rs"] {
        assert!(root().join(path).exists(), "{path} is missing");
    }
}

/// Log targets derive from the names, and a plain `cargo nextest run` tests only the default members.
#[test]
fn crates_are_named_after_their_directories_and_built_by_default() {
    let workspace = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let defaults = workspace.split_once("default-members").unwrap().1.split_once(']').unwrap().0;
    for lib in sources("src").iter().filter(|source| source.path.ends_with("lib.rs") && !source.module().is_empty()) {
        let directory = lib.path.parent().unwrap();
        let row = format!("blixard-{} = {{ path = {directory:?} }}", lib.module().replace("::", "-"));
        assert!(workspace.contains(&row), "Cargo.toml lacks {row}");
        assert!(defaults.contains(&format!("{directory:?}")), "{directory:?}");
    }
}

#[test]
fn every_file_starts_with_its_purpose() {
    let undocumented = all_sources().filter(|source| !source.text.starts_with("//! "));
    report(undocumented.map(|source| format!("{:?} has no module comment", source.path)));
}

#[test]
fn comments_fit_the_line_width() {
    let mut violations = Vec::new();
    for source in all_sources() {
        for (index, line) in source.text.lines().enumerate() {
            if line.trim_start().starts_with("//") && line.chars().count() > COMMENT_WIDTH_MAX {
                violations.push(format!("{}:{}: wider than {COMMENT_WIDTH_MAX}", source.path.display(), index + 1));
            }
        }
    }
    report(violations);
}

#[test]
fn unsafe_code_is_confined_and_justified() {
    for source in sources("src").iter().filter(|source| source.text.contains("allow(unsafe_code)")) {
        assert!(UNSAFE.contains(&source.module().as_str()), "unsafe code in {:?}", source.path);
        assert!(source.text.contains("SAFETY:"), "{:?} has no SAFETY comment", source.path);
    }
}

/// Clippy finds the calls, since it knows their types. This keeps its rule on, and without further exceptions.
#[test]
fn spawning_is_confined() {
    let (libs, others): (Vec<_>, Vec<_>) = sources("src").into_iter().partition(|file| file.path.ends_with("lib.rs"));
    for lib in libs.iter().filter(|lib| !lib.module().is_empty()) {
        assert!(lib.text.contains("#![cfg_attr(not(test), deny(clippy::disallowed_methods))]"), "{:?}", lib.path);
    }
    let exempt = others.iter().filter(|source| source.text.contains("disallowed_methods")).map(Source::module);
    assert_eq!(exempt.collect::<Vec<_>>(), SPAWNERS, "use util::supervisor or util::task");
}

#[test]
fn one_function_deletes_disks_or_sets_them_aside() {
    let mut calls = Vec::new();
    for source in ["src/engine/agent", "src/engine/services"].into_iter().flat_map(sources) {
        for call in [".delete(", "::delete(", ".set_aside(", "::set_aside("] {
            calls.extend(source.text.matches(call).map(|_| source.module()));
        }
    }
    assert_eq!(calls, ["engine::agent::volumes::dispose"; 2], "use Volumes::carry_out, which asks `fate`");
}

/// Kinds with one name would share a line in the status and a series in the metrics.
#[test]
fn task_kinds_have_unique_names() {
    let mut names = BTreeSet::new();
    for source in sources("src").iter().filter(|source| source.module() != "util::task") {
        for rest in source.text.split("TaskKind::new(\"").skip(1) {
            let name = rest.split('"').next().unwrap();
            assert!(names.insert(name.to_owned()), "{:?} reuses the task kind {name}", source.path);
        }
    }
    assert!(names.contains("qmp"), "{names:?}");
}

#[test]
fn every_reference_page_has_a_test_in_ci() {
    let table = section_of("docs/internals/testing.md", "Each page's test");
    let rows = Vec::from_iter(table.lines().filter(|line| line.starts_with("| [")));
    let pages_with_rows = BTreeSet::from_iter(rows.iter().copied().flat_map(linked_pages));
    let subjects = section_of("docs/README.md", "Subjects");
    assert_eq!(pages_with_rows, BTreeSet::from_iter(linked_pages(&subjects)), "give each page a row in testing.md");

    let mut tests_in_ci = BTreeSet::new();
    for source in sources("tests/system") {
        if !source.module().split("::").any(|module| module == "soak") {
            collect_tests_outside_soak(&syn::parse_file(&source.text).unwrap().items, &mut tests_in_ci);
        }
    }
    for row in rows {
        let cell = row.split('|').nth(2).unwrap();
        for name in cell.split(',').map(|name| name.trim().trim_matches('`')) {
            assert!(tests_in_ci.contains(name), "'{name}' is no system test outside a `soak` module: {row}");
        }
    }
}

/// The text below a second-level heading of a page.
fn section_of(page: &str, heading: &str) -> String {
    let text = std::fs::read_to_string(root().join(page)).unwrap();
    let (_, rest) = text.split_once(&format!("\n## {heading}\n")).unwrap();
    rest.split("\n## ").next().unwrap().to_owned()
}

/// The targets of the Markdown links, without a leading `../`.
fn linked_pages(text: &str) -> Vec<&str> {
    text.split("](").skip(1).map(|rest| rest.split_once(')').unwrap().0.trim_start_matches("../")).collect()
}

fn collect_tests_outside_soak(items: &[syn::Item], names: &mut BTreeSet<String>) {
    for item in items {
        match item {
            syn::Item::Fn(function) if is_test(&function.attrs) => {
                names.insert(function.sig.ident.to_string());
            }
            syn::Item::Mod(syn::ItemMod { ident, content: Some((_, inner)), .. }) if ident != "soak" => {
                collect_tests_outside_soak(inner, names);
            }
            _ => {}
        }
    }
}

fn report(violations: impl IntoIterator<Item = String>) {
    let violations: Vec<String> = violations.into_iter().collect();
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

fn import_violations(module: &str, text: &str) -> Vec<String> {
    let violation = |path: &String| Some(format!("{module} imports {path}: {}", broken_rule(module, path)?));
    imports(module, text).iter().filter_map(violation).collect()
}

fn broken_rule(module: &str, path: &str) -> Option<String> {
    let is_pure = is_within_any(module, PURE);
    if let Some(target) = path.strip_prefix("crate::") {
        if is_pure && !is_within_any(target, PURE) && !is_within_any(target, PLAIN_DATA) {
            return Some("a pure module may import only pure modules".into());
        }
        let (layer, allowed) = layer_of(module)?;
        let is_allowed = is_within_any(target, &[layer, "text", "util"]) || is_within_any(target, allowed);
        return (!is_allowed).then(|| format!("{layer} may import only {allowed:?}"));
    }
    if let Some((name, users)) = CONFINED_CRATES.iter().find(|(name, _)| is_within(path, name))
        && !is_within_any(module, users)
    {
        return Some(format!("only {users:?} may use {name}"));
    }
    if is_pure && is_within_any(path, IMPURE) {
        return Some("a pure module may neither wait nor perform I/O".into());
    }
    (is_within_any(module, REPLICATED) && is_within_any(path, NONDETERMINISTIC))
        .then(|| "it can differ between nodes".into())
}

/// The modules that import themselves through other files. A directory's `mod.rs` and the files below it count as one
/// unit, so imports between them are not edges.
fn modules_in_cycles(files: &BTreeMap<String, String>) -> Vec<String> {
    let file_of = |path: &str| files.keys().filter(|file| is_within(path, file)).max_by_key(|file| file.len());
    let mut edges = Graph::new();
    for (module, text) in files {
        let targets = imports(module, text).into_iter().filter_map(|path| file_of(path.strip_prefix("crate::")?));
        let others = targets.filter(|target| !is_within(module, target) && !is_within(target, module));
        edges.insert(module.clone(), others.cloned().collect());
    }
    cycles(&edges).concat()
}

/// Each module, with those that it imports.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// The groups of modules that all reach each other.
fn cycles(edges: &Graph) -> Vec<Vec<String>> {
    let reached_from = |start: &String| {
        let (mut seen, mut pending) = (BTreeSet::new(), vec![start.clone()]);
        while let Some(module) = pending.pop() {
            let targets = edges.get(&module).into_iter().flatten().cloned();
            pending.extend(targets.filter(|target| seen.insert(target.clone())));
        }
        seen
    };
    let reached = BTreeMap::from_iter(edges.keys().map(|module| (module, reached_from(module))));
    let mut groups = BTreeSet::new();
    for (module, targets) in &reached {
        let leads_back = |target: &&String| reached.get(*target).is_some_and(|next| next.contains(*module));
        groups.insert(Vec::from_iter(targets.iter().filter(leads_back).cloned()));
    }
    groups.into_iter().filter(|group| !group.is_empty()).collect()
}

fn layer_of(module: &str) -> Option<(&'static str, &'static [&'static str])> {
    LAYERS.iter().copied().filter(|(layer, _)| is_within(module, layer)).max_by_key(|(layer, _)| layer.len())
}

fn is_within(path: &str, module: &str) -> bool {
    path.strip_prefix(module).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

fn is_within_any(path: &str, modules: &[&str]) -> bool {
    modules.iter().any(|module| is_within(path, module))
}

struct Source {
    /// Relative to the repository.
    path: PathBuf,
    text: String,
}

impl Source {
    /// `src/engine/log/lib.rs` is `engine::log`.
    fn module(&self) -> String {
        let path = self.path.with_extension("");
        let parts = path.iter().skip(1).map(|part| part.to_str().unwrap());
        parts.filter(|part| !["lib", "mod"].contains(part)).collect::<Vec<_>>().join("::")
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn all_sources() -> impl Iterator<Item = Source> {
    ["src", "tests", "benches"].into_iter().flat_map(sources)
}

/// The Rust files below a directory of the repository, sorted by path.
fn sources(directory: &str) -> Vec<Source> {
    let (mut found, mut pending) = (Vec::new(), vec![root().join(directory)]);
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            found.push(Source { path: path.strip_prefix(root()).unwrap().to_owned(), text });
        }
    }
    assert!(!found.is_empty(), "no sources in {directory}");
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

/// Every path that a file names outside its tests. Paths into the workspace are `crate::` and the path from `src`.
fn imports(module: &str, text: &str) -> BTreeSet<String> {
    let file = syn::parse_file(text).unwrap_or_else(|error| panic!("{module}: {error}"));
    let module: Vec<String> = module.split("::").map(str::to_owned).collect();
    let is_crate = |depth: &usize| root().join("src").join(module[..*depth].join("/")).join("Cargo.toml").exists();
    let crate_depth = (1..=module.len()).rfind(is_crate).unwrap_or(0);
    let mut collector = PathCollector { module, crate_depth, paths: BTreeSet::new() };
    collector.visit_file(&file);
    collector.paths
}

struct PathCollector {
    module: Vec<String>,
    /// How many leading parts of `module` name its crate.
    crate_depth: usize,
    paths: BTreeSet<String>,
}

impl PathCollector {
    fn add(&mut self, parts: &[String]) {
        let supers = parts.iter().take_while(|part| *part == "super").count();
        let (base, rest) = match parts.first().map(String::as_str) {
            Some("crate") => (&self.module[..self.crate_depth], &parts[1..]),
            Some(name) if name.starts_with("blixard_") => {
                (&[name["blixard_".len()..].replace('_', "::")][..], &parts[1..])
            }
            Some("self") => (&self.module[..], &parts[1..]),
            Some("super") => (&self.module[..self.module.len().saturating_sub(supers)], &parts[supers..]),
            _ => {
                self.paths.insert(parts.join("::"));
                return;
            }
        };
        self.paths.insert(format!("crate::{}", [base, rest].concat().join("::")));
    }

    fn add_use_tree(&mut self, prefix: &[String], tree: &syn::UseTree) {
        let with = |name: &syn::Ident| [prefix, &[name.to_string()]].concat();
        match tree {
            syn::UseTree::Path(path) => self.add_use_tree(&with(&path.ident), &path.tree),
            syn::UseTree::Name(name) => self.add(&with(&name.ident)),
            syn::UseTree::Rename(rename) => self.add(&with(&rename.ident)),
            syn::UseTree::Glob(_) => self.add(prefix),
            syn::UseTree::Group(group) => group.items.iter().for_each(|tree| self.add_use_tree(prefix, tree)),
        }
    }
}

impl<'ast> Visit<'ast> for PathCollector {
    fn visit_item_use(&mut self, item: &'ast syn::ItemUse) {
        if !is_test(&item.attrs) {
            self.add_use_tree(&[], &item.tree);
        }
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        if path.segments.len() > 1 {
            self.add(&path.segments.iter().map(|segment| segment.ident.to_string()).collect::<Vec<_>>());
        }
        syn::visit::visit_path(self, path);
    }

    /// `pub(in path)` is not an import.
    fn visit_visibility(&mut self, _: &'ast syn::Visibility) {}

    fn visit_item_mod(&mut self, item: &'ast syn::ItemMod) {
        if !is_test(&item.attrs) {
            self.module.push(item.ident.to_string());
            syn::visit::visit_item_mod(self, item);
            self.module.pop();
        }
    }

    fn visit_item_fn(&mut self, item: &'ast syn::ItemFn) {
        if !is_test(&item.attrs) {
            syn::visit::visit_item_fn(self, item);
        }
    }
}

fn is_test(attributes: &[syn::Attribute]) -> bool {
    attributes.iter().any(|attribute| match &attribute.meta {
        syn::Meta::Path(path) => path.is_ident("test"),
        syn::Meta::List(list) => {
            let condition = list.tokens.to_string();
            list.path.is_ident("cfg") && condition.split(|c: char| !c.is_alphanumeric()).any(|word| word == "test")
        }
        syn::Meta::NameValue(_) => false,
    })
}
