//! Compares the resources that were found on a host with the expected ones. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A kind of host resource, in the order of the report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Process,
    Tap,
    Bridge,
    Vxlan,
    Nftables,
    Cgroup,
    Disk,
    Socket,
    Blob,
    Directory,
}

impl Kind {
    fn keyword(self) -> &'static str {
        match self {
            Kind::Process => "process",
            Kind::Tap => "tap",
            Kind::Bridge => "bridge",
            Kind::Vxlan => "vxlan",
            Kind::Nftables => "nftables",
            Kind::Cgroup => "cgroup",
            Kind::Disk => "disk",
            Kind::Socket => "socket",
            Kind::Blob => "blob",
            Kind::Directory => "directory",
        }
    }
}

/// The object that a resource belongs to, judging by the resource's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    Vm(u64),
    /// A VM's number and creation time. Every node sees its files.
    SharedDisk(u64, u64),
    /// A named volume's number and creation time.
    Volume(u64, u64),
    /// A job and the number of one of its attempts.
    Attempt(u64, u64),
    /// The number of a VM, and of the directory `vms/VM.removed-NUMBER` in which its files were set aside.
    SetAside(u64, u64),
    Pool(u64),
    /// Some image: the name of a blob does not say which.
    Image,
    /// The host shows that it is in use, although the state does not mention it: an open temporary file, a warm VM.
    InUse,
    Unknown,
}

/// A resource that exists on the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) name: String,
    pub(super) owner: Owner,
    /// For a group of processes, its members.
    pub(super) pids: Vec<u32>,
}

impl Found {
    pub(super) fn new(name: String, owner: Owner) -> Found {
        Found { name, owner, pids: Vec::new() }
    }
}

/// The resources of each kind, or the reason why they cannot be listed.
pub(super) type Inventory = BTreeMap<Kind, Result<Vec<Found>, String>>;

/// The resources that must or may exist.
#[derive(Debug, Default)]
pub(super) struct Expected {
    /// Each with the reason why it must exist.
    required: BTreeMap<Kind, BTreeMap<String, String>>,
    allowed: BTreeMap<Kind, BTreeSet<String>>,
    allowed_owners: BTreeSet<(Kind, Owner)>,
    /// The state of each VM on this node, as a phrase that includes its generation.
    vms: BTreeMap<u64, String>,
    pub(super) vms_without_disk: BTreeSet<u64>,
}

impl Expected {
    pub(super) fn require(&mut self, kind: Kind, name: String, reason: &str) {
        self.required.entry(kind).or_default().entry(name).or_insert_with(|| reason.to_owned());
    }

    pub(super) fn allow(&mut self, kind: Kind, name: String) {
        self.allowed.entry(kind).or_default().insert(name);
    }

    /// Allows all of an owner's resources of these kinds.
    pub(super) fn allow_owner(&mut self, kinds: &[Kind], owner: Owner) {
        self.allowed_owners.extend(kinds.iter().map(|kind| (*kind, owner)));
    }

    pub(super) fn describe_vm(&mut self, vm: u64, phrase: String) {
        self.vms.insert(vm, phrase);
    }

    fn permits(&self, kind: Kind, found: &Found) -> bool {
        found.owner == Owner::InUse
            || self.allowed_owners.contains(&(kind, found.owner))
            || self.required.get(&kind).is_some_and(|names| names.contains_key(&found.name))
            || self.allowed.get(&kind).is_some_and(|names| names.contains(&found.name))
    }

    fn why_unexpected(&self, owner: Owner) -> String {
        match owner {
            Owner::Vm(vm) => self.vms.get(&vm).cloned().unwrap_or_else(|| format!("vm {vm} is not on this node")),
            Owner::Attempt(job, attempt) => format!("attempt {attempt} of job {job} is not running on this node"),
            Owner::SetAside(vm, number) if self.vms_without_disk.contains(&vm) => format!(
                "it was set aside, and may be the missing disk of vm {vm}, unless this host has come from another \
                 cluster; to take it back, run 'mv -T vms/{vm}.removed-{number} vms/{vm}' in the data directory, and \
                 'blixard start {vm}'"
            ),
            Owner::SetAside(vm, _) => {
                format!("it was set aside from vm {vm}, and nothing in the state uses it; save what you need from it")
            }
            Owner::Pool(pool) => format!("no pool has the number {pool}"),
            Owner::Volume(..) => "its volume is on another node, or not in this cluster".to_owned(),
            Owner::SharedDisk(..) => "its vm is not in this cluster".to_owned(),
            Owner::Image => "no image or disk uses it".to_owned(),
            Owner::InUse | Owner::Unknown => "nothing in the state uses it".to_owned(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Finding {
    LeftOver,
    Missing,
    /// The whole kind could not be listed.
    Uninspected,
}

/// A line of the report.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Difference {
    kind: Kind,
    name: String,
    pub(super) finding: Finding,
    reason: String,
    pids: Vec<u32>,
}

impl Difference {
    /// The fields that are equal if two scans found the same difference. A leaked process may fork between them.
    fn identity(&self) -> (Kind, &str, Finding, &str) {
        (self.kind, &self.name, self.finding, &self.reason)
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let finding = match self.finding {
            Finding::LeftOver => "left over",
            Finding::Missing => "missing",
            Finding::Uninspected => "cannot be inspected",
        };
        // A file name may contain anything, and a program's error may have several lines.
        let name = self.name.escape_default().to_string().replace(' ', "\\u{20}");
        let reason = self.reason.split_whitespace().collect::<Vec<_>>().join(" ");
        write!(f, "{} {name} {finding}: {reason}", self.kind.keyword())?;
        self.pids.iter().enumerate().try_for_each(|(at, pid)| write!(f, "{} {pid}", if at == 0 { "; pid" } else { "" }))
    }
}

/// The differences, sorted by kind and name.
pub(super) fn compare(expected: &Expected, inventory: &Inventory) -> Vec<Difference> {
    let mut differences = Vec::new();
    for (&kind, listed) in inventory {
        let mut add = |name: &str, finding, reason: String, pids: &[u32]| {
            differences.push(Difference { kind, name: name.to_owned(), finding, reason, pids: pids.to_vec() });
        };
        let found = match listed {
            Ok(found) => found,
            Err(reason) => {
                add("*", Finding::Uninspected, reason.clone(), &[]);
                continue;
            }
        };
        for extra in found.iter().filter(|found| !expected.permits(kind, found)) {
            add(&extra.name, Finding::LeftOver, expected.why_unexpected(extra.owner), &extra.pids);
        }
        let names: BTreeSet<&String> = found.iter().map(|found| &found.name).collect();
        let required = expected.required.get(&kind).into_iter().flatten();
        for (name, reason) in required.filter(|(name, _)| !names.contains(name)) {
            add(name, Finding::Missing, reason.clone(), &[]);
        }
    }
    differences.sort();
    differences
}

/// The differences that both scans found. A kind that either could not inspect is reported as such.
pub(super) fn confirm(earlier: Vec<Difference>, later: Vec<Difference>) -> Vec<Difference> {
    let is_failure = |difference: &Difference| difference.finding == Finding::Uninspected;
    let seen: BTreeSet<_> = earlier.iter().map(Difference::identity).collect();
    let mut kept: Vec<_> = later.into_iter().filter(|d| is_failure(d) || seen.contains(&d.identity())).collect();
    kept.extend(earlier.into_iter().filter(is_failure));
    kept.sort();
    kept.dedup_by(|a, b| a.kind == b.kind && is_failure(a) && is_failure(b));
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taps(vms: &[u64]) -> Inventory {
        [(Kind::Tap, Ok(vms.iter().map(|vm| Found::new(format!("tap{vm}"), Owner::Vm(*vm))).collect()))].into()
    }

    fn failure(reason: &str) -> Inventory {
        [(Kind::Tap, Err(reason.to_owned()))].into()
    }

    fn lines(differences: &[Difference]) -> Vec<String> {
        differences.iter().map(ToString::to_string).collect()
    }

    /// VM 1 is running, 2 is starting, and 3 has stopped after this generation.
    fn expected(generation: u64) -> Expected {
        let mut expected = Expected::default();
        expected.require(Kind::Tap, "tap1".to_owned(), "vm 1 is running");
        expected.allow_owner(&[Kind::Tap], Owner::Vm(2));
        expected.allow_owner(&[Kind::Disk], Owner::Vm(3));
        expected.describe_vm(3, format!("vm 3 is stopped (generation {generation})"));
        expected
    }

    #[test]
    fn allowed_resources_may_exist_or_not() {
        assert_eq!(compare(&expected(1), &taps(&[1])), []);
        assert_eq!(compare(&expected(1), &taps(&[1, 2])), []);
        let mut by_name = expected(1);
        by_name.allow(Kind::Tap, "tap9".to_owned());
        assert_eq!(compare(&by_name, &taps(&[1, 9])), []);
        let open_file = [(Kind::Blob, Ok(vec![Found::new("blobs/tmp/1".to_owned(), Owner::InUse)]))].into();
        assert_eq!(compare(&by_name, &open_file), []);
    }

    #[test]
    fn both_directions_are_reported() {
        assert_eq!(
            lines(&compare(&expected(1), &taps(&[4, 3]))),
            [
                "tap tap1 missing: vm 1 is running",
                "tap tap3 left over: vm 3 is stopped (generation 1)",
                "tap tap4 left over: vm 4 is not on this node"
            ]
        );
    }

    #[test]
    fn a_kind_that_cannot_be_listed_is_one_line_and_nothing_is_missing() {
        assert_eq!(lines(&compare(&expected(1), &failure("no\n\tnetlink"))), ["tap * cannot be inspected: no netlink"]);
    }

    #[test]
    fn a_name_is_one_word() {
        let odd = [(Kind::Directory, Ok(vec![Found::new("jobs/a b\nc".to_owned(), Owner::Unknown)]))].into();
        let line = r"directory jobs/a\u{20}b\nc left over: nothing in the state uses it";
        assert_eq!(lines(&compare(&Expected::default(), &odd)), [line]);
    }

    #[test]
    fn only_a_lasting_difference_is_confirmed() {
        let scan = |generation, vms: &[u64]| compare(&expected(generation), &taps(vms));
        assert_eq!(confirm(scan(1, &[3, 4]), scan(1, &[1, 3, 5])), scan(1, &[1, 3]));
        assert_eq!(confirm(scan(1, &[1, 3]), scan(2, &[1, 3])), [], "the VM ran between the scans");
    }

    #[test]
    fn a_process_that_forks_is_confirmed_with_its_latest_pids() {
        let scan = |pids: &[u32]| {
            let found = Found { pids: pids.to_vec(), ..Found::new("vms/4/1".to_owned(), Owner::Vm(4)) };
            compare(&Expected::default(), &[(Kind::Process, Ok(vec![found]))].into())
        };
        let line = "process vms/4/1 left over: vm 4 is not on this node; pid 7 9";
        assert_eq!(lines(&confirm(scan(&[7]), scan(&[7, 9]))), [line]);
    }

    #[test]
    fn a_failed_scan_never_makes_the_report_empty() {
        let scan = |inventory: Inventory| compare(&expected(1), &inventory);
        let failed = scan(failure("a"));
        assert_eq!(confirm(scan(taps(&[4])), failed.clone()), failed);
        assert_eq!(confirm(failed.clone(), scan(taps(&[4]))), failed);
        assert_eq!(confirm(failed.clone(), scan(failure("b"))), failed);
    }
}
