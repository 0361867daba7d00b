//! `blixard proxy` in front of several Raft nodes.

use super::lab::{Lab, await_convergence, cluster, wait_for};
use blixard::ninep::client::Client;
use blixard::ninep::linux::open;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

struct Proxy(Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn create_job(client: &Client, command: &str) {
    let new = client.open("jobs/new", open::READ_WRITE).await.unwrap();
    new.write(0, format!("at=24h argv={command}\n").as_bytes()).await.unwrap();
}

async fn node_of(client: &Client) -> Option<String> {
    let status = String::from_utf8(client.read_all("status").await.ok()?).unwrap();
    status.lines().find_map(|line| line.strip_prefix("node ").map(str::to_owned))
}

#[test]
fn a_session_moves_to_the_next_node_when_its_node_is_killed() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let identity = format!("{}/ann.pem", lab.dir().display());
    nodes[0].blixard(&["user", "create", "ann", "role=operator", "--out", &identity]);
    await_convergence(&nodes);
    let list = format!("{},{}", nodes[0].address(), nodes[1].address());
    let socket = format!("unix!{}/proxy", lab.dir().display());
    let mut command = nodes[2].command(&["proxy", &list, "--identity", &identity, "--listen", &socket]);
    let mut proxy = Proxy(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut printed = String::new();
    BufReader::new(proxy.0.stdout.take().unwrap()).read_line(&mut printed).unwrap();
    assert_eq!(printed, format!("ready {socket}\n"));

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect(&socket.parse().unwrap())).unwrap();
    assert_eq!(runtime.block_on(node_of(&client)).unwrap(), "alpha");
    runtime.block_on(create_job(&client, "before"));
    nodes[0].kill();
    wait_for("a new leader", || nodes[1].accepts_write("probe"));
    wait_for("the proxy to move", || runtime.block_on(node_of(&client)).is_some_and(|node| node == "beta"));
    runtime.block_on(create_job(&client, "after"));
    let jobs = String::from_utf8(runtime.block_on(client.read_all("jobs/list")).unwrap()).unwrap();
    let commands: Vec<_> = jobs.lines().skip(1).filter_map(|line| line.split_whitespace().next_back()).collect();
    assert_eq!(commands, ["before", "after"]);
}
