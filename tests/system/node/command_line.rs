//! The command line's handling of input as people type it, against a simulated node.

use super::fixture::simulated;
use super::launch::{fails, succeeds};

#[test]
fn help_is_a_command() {
    let node = simulated();
    assert!(succeeds(&node, "blixard help").contains("VMs:\n  list "));
    assert!(succeeds(&node, "blixard help run").contains("--follow"));
    assert!(succeeds(&node, "blixard help ca revoke").contains("SERIAL"));
    assert!(fails(&node, "blixard help fly").contains("'fly'"));
}

/// A client's build does not have the CA's constant.
#[test]
fn a_certificate_may_last_as_long_as_the_ca_allows() {
    use blixard::cluster::ca::DAYS_MAX;
    const USAGE_ERROR: i32 = 2;
    for command in ["ca issue", "user create --out ann.pem"] {
        let is_accepted = |days: u64| {
            // Neither the node nor the directory exists, so an accepted line fails later, with another status.
            let line = format!("--at unix!/absent {command} ann --data /absent --days {days}");
            let output = std::process::Command::new(env!("CARGO_BIN_EXE_blixard")).args(line.split(' ')).output();
            output.unwrap().status.code() != Some(USAGE_ERROR)
        };
        assert!(is_accepted(DAYS_MAX) && !is_accepted(DAYS_MAX + 1), "{command}");
    }
}

#[test]
fn new_takes_a_kind_in_the_singular() {
    let node = simulated();
    assert_eq!(succeeds(&node, "blixard new vm image=tiny"), "1\n");
    assert_eq!(succeeds(&node, "blixard new job cmd=cat --wait"), "1\nsucceeded\n");
    succeeds(&node, "blixard new user name=ann role=viewer; test -d users/ann");
    succeeds(&node, "blixard new queue name=ci; test -d jobs/queues/ci");
}

#[test]
fn new_sends_a_file_as_one_transaction() {
    let node = simulated();
    let file = node.dir().join("specs");
    let from_file = format!("blixard new vms < {}", file.display());
    let good = "image=tiny #pad\n".repeat(600);
    std::fs::write(&file, format!("{good}memroy=1G\n")).unwrap();
    assert!(fails(&node, &from_file).contains("line 601"));
    assert!(fails(&node, "echo image=tiny | blixard new vms").contains("blixard new KIND -"));
    assert!(fails(&node, "blixard new vms").contains("no attributes were given"));
    assert_eq!(node.value("status", "vms").unwrap(), "0");

    std::fs::write(&file, &good).unwrap();
    assert_eq!(succeeds(&node, &from_file).lines().count(), 600);
    let jobs = succeeds(&node, "printf 'cmd=cat\\ncmd=true' | blixard new jobs - --wait");
    assert_eq!(jobs, "1\n2\nsucceeded\nsucceeded\n");
}

#[test]
fn run_takes_attributes_before_the_command() {
    let node = simulated();
    assert_eq!(succeeds(&node, "blixard run -f cpus=2 'echo hello' retries=1"), "hello\n");
    assert!(node.read("jobs/1/spec").contains("cpus=2"));
}

#[test]
fn cut_output_is_reported() {
    let node = simulated();
    let cut = node.shell("sh", "head -c 3000 /dev/zero | blixard run cat -i -f output=1K");
    let warning = String::from_utf8(cut.stderr).unwrap();
    assert_eq!(cut.status.code(), Some(125), "{warning}");
    assert!(warning.contains("standard output is incomplete: the last 1976 of 3000 bytes"), "{warning}");
    for line in ["blixard logs 1", "blixard logs -f 1"] {
        assert!(fails(&node, line).contains("the last 1976 of 3000 bytes"), "{line}");
    }
    let whole = "head -c 1024 /dev/zero | blixard run cat -i -f output=1K; blixard logs 2; blixard logs -f 2";
    assert_eq!(succeeds(&node, whole).len(), 3 * 1024);
}

#[test]
fn follow_prints_why_a_job_waits() {
    let node = simulated();
    let line = "blixard run true need=gpu -f 2>&1 | { grep -m 1 started; blixard cancel 1; cat > /dev/null; }";
    let reason = succeeds(&node, line);
    assert!(reason.starts_with("blixard: job 1 has not started: "), "{reason}");
    assert_eq!(succeeds(&node, "blixard run 'echo hello' -f 2>&1 | grep -v simulated"), "hello\n");
}

#[test]
fn an_unknown_node_gets_a_warning() {
    let node = simulated();
    let own = node.value("status", "node").unwrap();
    for line in ["run true node=N", "new vms image=tiny node=N", "write vms/1/ctl 'set node=N'"] {
        let stderr = |name: &str| succeeds(&node, &format!("blixard {} 2>&1 > /dev/null", line.replace('N', name)));
        assert!(stderr("nosuch").contains("warning: there is no node 'nosuch'"), "{line}");
        assert!(stderr(&own).lines().all(|line| line.contains("simulated")), "{line}");
    }
}

#[test]
fn every_listing_has_a_json_form() {
    let node = simulated();
    succeeds(&node, "blixard new vms name=web image=tiny; blixard run true");
    let json = |line: &str| -> serde_json::Value {
        serde_json::from_str(&succeeds(&node, &format!("blixard {line} --json"))).unwrap()
    };
    let named = |line: &str, name: &str| {
        json(line).as_array().unwrap().iter().find(|entry| entry["name"] == name).unwrap().clone()
    };
    let status = json("status");
    assert_eq!(status["status"]["vms"], 1);
    assert_eq!(status["vms"][0]["id"], 1);
    assert_eq!(json("jobs")[0]["id"], 1);
    assert_eq!(named("ls vms", "web")["target"], "1");
    assert!(named("image ls", "tiny")["size"].is_u64());
    assert_eq!(json(&format!("ca list --data {}", node.data().display()))[0]["for"], "node");
}

#[test]
fn run_reads_variables_from_a_file() {
    let node = simulated();
    let file = node.dir().join("variables");
    std::fs::write(&file, "# note\r\nA=0 # old\r\nB='two words'\r\n").unwrap();
    let output = succeeds(&node, &format!("blixard run true --env-file {} env=A=1 2>&1", file.display()));
    assert!(output.contains("line 2: the comment is part of the value"), "{output}");
    let job: serde_json::Value = serde_json::from_str(&node.read("jobs/1/json")).unwrap();
    assert_eq!(job["spec"]["env"], serde_json::json!([["A", "1"], ["B", "two words"]]));
}

#[test]
fn valid_but_misleading_input_gets_a_warning() {
    let node = simulated();
    for (line, warning) in [
        ("new vms image=tiny 'publish=[::]:8085:80'", "serves only IPv4"),
        ("write vms/1/ctl 'set labels=prod publish=0.0.0.0:8085:80'", "no node with labels=prod"),
        ("run true need=gpu", "no node with the label 'gpu'"),
        ("usage --since 90d", "the history starts at 2"),
        ("sql \"select * from jobs where ended >= '2026-12-27T07:23:30.888Z'\"", "write datetime("),
    ] {
        let stderr = succeeds(&node, &format!("blixard {line} 2>&1 >/dev/null"));
        assert!(stderr.contains(warning), "{line}: {stderr}");
    }
    assert!(node.read("err").contains("warning: times are compared as text"));
    assert_eq!(succeeds(&node, "blixard usage --since 0s 2>&1 >/dev/null"), "");
    assert!(node.value("vms/1/status", "warning").unwrap().contains("labels=prod"));
    succeeds(&node, "echo set labels=prod | tee nodes/*/ctl");
    assert_eq!(node.value("vms/1/status", "warning"), None);
    assert_eq!(node.value("vms/1/status", "publish").unwrap(), "8085:80");
}

#[test]
fn a_byte_order_mark_in_a_state_is_named() {
    let line =
        r#"blixard new tofu name=a; ! printf '\xef\xbb\xbf{"version":4,"serial":1}' | blixard write tofu/a/state 2>&1"#;
    assert!(succeeds(&simulated(), line).contains("byte order mark"));
}
