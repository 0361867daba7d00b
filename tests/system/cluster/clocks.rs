//! Clock skew: wall clocks are off by minutes or hours and jump at run time. Leases and writes are unaffected, and
//! skewed nodes warn.

use super::lab::{Lab, NAMES, Node, await_convergence, await_voters};
use crate::support::wait::wait_for;

const SHORT_LEASE: &str = "[lease]\nlength = \"5s\"\ndrift = \"20%\"\ngrace = \"1s\"\n";
const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;

/// Sets a node's wall clock to `seconds` from the true time.
pub fn set_clock(node: &mut Node, seconds: i64) {
    let file = node.data().with_file_name("clock");
    // Replace the file atomically, since it may be read at any time.
    std::fs::write(file.with_extension("new"), format!("{seconds:+}\n")).unwrap();
    std::fs::rename(file.with_extension("new"), &file).unwrap();
    node.clocks.wall = Some(file);
}

fn skewed_node(lab: &Lab, index: usize, seconds: i64) -> Node {
    let mut node = Node::new(lab, index);
    let config = lab.dir().join("config.toml");
    std::fs::write(&config, SHORT_LEASE).unwrap();
    node.flags = vec!["--config".to_owned(), config.to_str().unwrap().to_owned()];
    set_clock(&mut node, seconds);
    node
}

/// The node's reported clock offset from the leader, in seconds. `None` if it is the leader or has not measured yet.
fn offset(node: &Node) -> Option<f64> {
    let text = node.value(&format!("nodes/{}/status", NAMES[node.index]), "clock-offset")?;
    let (offset, error) = text.split_once(" within ").unwrap();
    let [offset, error] = [offset, error].map(|text| text.trim_end_matches('s').parse::<f64>().unwrap());
    assert!(error > 0.0 && error < 5.0, "{text}");
    Some(offset)
}

/// Waits until the reported offsets match the configured skews.
fn await_offsets(nodes: &[Node], seconds: &[i64]) {
    wait_for("matching clock offsets", || {
        let reported: Vec<Option<f64>> = nodes.iter().map(offset).collect();
        let leaders: Vec<usize> = (0..nodes.len()).filter(|index| reported[*index].is_none()).collect();
        let [leader_index] = leaders[..] else { return false };
        reported.iter().zip(seconds).all(|(reported, own)| {
            let expected = (own - seconds[leader_index]) as f64;
            reported.is_none_or(|reported| (reported - expected).abs() < 10.0)
        })
    });
    for node in nodes.iter().filter(|node| offset(node).is_some_and(|offset| offset.abs() > 10.0)) {
        let warning = node.value(&format!("nodes/{}/status", NAMES[node.index]), "warning").unwrap_or_default();
        assert!(warning.contains("this host's clock is") && warning.contains("correct it"), "{warning}");
    }
}

/// Writes through every node, and checks that no node is declared lost for longer than a lease.
fn assert_healthy(nodes: &[Node], round: &str) {
    for node in nodes {
        for n in 0..5 {
            node.write("users/new", &format!("name={round}-{}-{n}\n", NAMES[node.index])).unwrap();
        }
    }
    // Longer than the lease expiry timeout.
    std::thread::sleep(std::time::Duration::from_secs(8));
    await_convergence(nodes);
    for node in nodes {
        for name in NAMES.iter().take(nodes.len()) {
            let status = node.read(&format!("nodes/{name}/status"));
            assert!(status.contains("\nstate up") && !status.contains("expired"), "{status}");
        }
        assert_eq!(node.read("users/list").matches(&format!("{round}-")).count(), 5 * nodes.len());
    }
    let log = nodes[0].read("log");
    assert!(!log.contains("lease expire"), "{log}");
}

#[test]
fn leases_and_writes_do_not_depend_on_the_wall_clock() {
    let lab = Lab::new(4);
    let mut clocks = [0, 5 * HOUR, -40 * MINUTE];
    let mut nodes: Vec<Node> =
        clocks.iter().enumerate().map(|(index, seconds)| skewed_node(&lab, index, *seconds)).collect();
    // The boot clock, which leases use, also differs on each host.
    nodes[1].clocks.boot = Some(1_000_000);
    nodes[2].clocks.boot = Some(50_000);
    nodes[0].bootstrap();
    for index in 1..3 {
        let (before, rest) = nodes.split_at_mut(index);
        rest[0].join(&before[index - 1]);
    }
    await_voters(&nodes, 3);
    await_offsets(&nodes, &clocks);
    let id = nodes[1].new_object("vms/new", "name=web image=tiny ha=restart").unwrap();
    nodes[2].read("sync");
    nodes[2].write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(nodes[2].read(&format!("vms/{id}/wait")), "running\n");
    assert_healthy(&nodes, "first");

    // Step the clocks forwards and backwards.
    clocks = [-MINUTE, -30 * MINUTE, 9 * 24 * HOUR];
    nodes.iter_mut().zip(clocks).for_each(|(node, seconds)| set_clock(node, seconds));
    await_offsets(&nodes, &clocks);
    assert_healthy(&nodes, "second");
    assert_eq!(nodes[0].value("vms/web/status", "generation").unwrap(), "1", "the vm was not restarted");

    // A host whose clock is before its certificate's validity period gets a clear error and does not half-join.
    let mut delta = skewed_node(&lab, 3, -3 * HOUR);
    let (token, address) = (nodes[0].token("voter"), delta.address());
    let arguments = ["--name", NAMES[3], "--join", &token, "--advertise", &address];
    let reported = delta.start_error(&arguments);
    assert!(reported.contains("the local clock shows"), "{reported}");
    set_clock(&mut delta, 2 * MINUTE);
    delta.start(&arguments);
    nodes.push(delta);
    await_voters(&nodes, 4);
    await_convergence(&nodes);
}

#[test]
fn a_start_with_the_clock_far_ahead_deletes_nothing() {
    let lab = Lab::new(1);
    let mut node = skewed_node(&lab, 0, 0);
    node.bootstrap();
    node.new_object("vms/new", "name=web image=tiny expires=30d").unwrap();
    let restart = |node: &mut Node, days: i64, health: &str, cause: &str| {
        node.stop();
        set_clock(node, days * 24 * HOUR);
        node.start(&[]);
        wait_for(cause, || {
            node.read("nodes/alpha/health")
                .lines()
                .any(|line| line.starts_with("clock") && line.contains(health) && line.contains(cause))
        });
    };
    let days_ahead = |node: &Node, path, key| {
        let time: jiff::Timestamp = node.value(path, key).unwrap().parse().unwrap();
        (time.as_second() - jiff::Timestamp::now().as_second() + HOUR) / (24 * HOUR)
    };
    restart(&mut node, 90, "degraded", "has jumped 90d ahead");
    assert_eq!(node.value("status", "health").unwrap(), "degraded");
    restart(&mut node, 0, "healthy", "");
    assert!(node.path("vms/web").exists() && days_ahead(&node, "clock", "now") == 0);

    restart(&mut node, 90, "degraded", "has jumped");
    node.write("ctl", "accept-clock\n").unwrap();
    wait_for("the expiry", || !node.read("vms/list").contains("web"));
    node.write("backups/new", &format!("name=often every=5s dir={}/backups\n", lab.dir().display())).unwrap();
    restart(&mut node, 0, "degraded", "90d behind");
    assert_eq!((days_ahead(&node, "clock", "now"), days_ahead(&node, "backups/often/status", "next-backup")), (90, 0));
    let last = node.value("backups/often/status", "last-backup");
    wait_for("a scheduled run", || node.value("backups/often/status", "last-backup") != last);
}
