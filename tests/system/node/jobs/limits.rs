//! A job succeeds only if no limit has killed or cut anything, whatever its exit code.

use super::{delete_jobs_and_assert_clean, final_state, new_job};
use crate::node::fixture::Node;

/// A command that exits with 0, its attributes, and the attribute that its error must name if it must fail.
type Case = (&'static str, &'static str, Option<&'static str>);

const EVERYWHERE: &[Case] = &[
    ("tail /dev/zero | wc -c", "", Some("memory=")),
    ("cat /dev/zero > /tmp/spill; true", "", Some("memory=")),
    ("cat /dev/zero > big; true", "", Some("disk=")),
    ("head -c 1048576 /dev/zero > exact", "", None),
    ("head -c 2000 /dev/zero", "output=1K", None),
    ("sleep 1000 & mkfifo pipe", "", None),
];

fn check(cases: &[Case], environment: &str) {
    let node = Node::qemu();
    for (command, attributes, cause) in cases {
        let id = new_job(&node, &format!("cmd='{command}' in=none disk=1M {attributes} {environment}"));
        let state = final_state(&node, id);
        let result = node.read(&format!("jobs/{id}/result"));
        assert_eq!(state, if cause.is_some() { "failed" } else { "succeeded" }, "{command}: {result}");
        let error = node.value(&format!("jobs/{id}/result"), "error").unwrap_or_default();
        assert!(error.contains(cause.unwrap_or_default()), "{command}: {result}");
    }
    delete_jobs_and_assert_clean(&node);
}

#[test]
fn a_limit_fails_a_job_in_the_sandbox() {
    let more: &[Case] = &[
        ("head -c 17M /dev/zero", "", Some("output=17M")),
        ("head -c 17M /dev/zero >&2", "", Some("output=17M")),
        ("head -c 16M /dev/zero", "", None),
        ("seq 70000 | xargs touch; true", "", Some("disk=")),
    ];
    check(&[EVERYWHERE, more].concat(), "memory=128M");
}

mod guest {
    #[test]
    fn a_limit_fails_a_job_in_a_vm() {
        super::check(super::EVERYWHERE, "image=tiny memory=128M");
    }
}
