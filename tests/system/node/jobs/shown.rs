//! What README.md and docs/jobs.md show is typed, and comes out as it is shown.

use super::{leaves_nothing, text};
use crate::node::support::Node;
use crate::node::transcripts::{check, script, steps};
use std::path::Path;

fn of_repository(file: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap()
}

/// The lines of a text that are typed, or come back.
fn shown(text: &str) -> String {
    text.lines().filter_map(|line| line.strip_prefix("    ")).map(|line| format!("{line}\n")).collect()
}

#[test]
fn what_the_documentation_of_jobs_shows() {
    let docs = of_repository("docs/jobs.md");
    let (_, part) = docs.split_once("## Where it runs\n").unwrap();
    let typed = steps(&shown(part));
    assert!(typed.len() > 15, "{}", typed.len());
    let node = Node::qemu();
    let output = node.shell("bash", &script(&typed));
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    check(&typed, &String::from_utf8_lossy(&output.stdout), &|| format!("{errors}\ntrace:\n{}", node.trace_text()));
    leaves_nothing(&node);
}

#[test]
fn what_the_readme_shows_of_jobs() {
    let readme = of_repository("README.md");
    let (_, part) = readme.split_once("## Jobs\n").unwrap();
    let typed = shown(part.split("\n## ").next().unwrap());
    assert!(typed.lines().count() > 10 && typed.starts_with("cd /n/blixard/jobs\n"), "{typed}");
    let node = Node::qemu();
    let script = format!("set -eu\n{}", typed.replace("/n/blixard/", ""));
    let output = node.shell("bash", &script);
    let said = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{said}");
    let lines = [
        "succeeded\n      1 apple\n      2 pear\nstate succeeded\n",
        "working\nit ended with 3\nit waits for job 3\nfirst\nsucceeded\n",
        "on\ncancelled\n",
        "  /etc/passwd\n",
        "\nexit code 0\n",
    ];
    assert!(lines.iter().all(|part| said.contains(part)), "{said}");
    assert_eq!(text(&node, "jobs/4/out"), "last\n");
    leaves_nothing(&node);
}
