//! The client against a scripted agent.

use super::*;
use crate::any_agent::AnyAgent;
use crate::exec_protocol::GuestExitReason;
use crate::session::SessionSpec;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

struct FakeAgent(BufReader<UnixStream>);

impl FakeAgent {
    /// Answers synchronisations, and returns the arguments of the next other request, which must have this name.
    async fn expect(&mut self, name: &str) -> Value {
        loop {
            let mut line = Vec::new();
            self.0.read_until(b'\n', &mut line).await.unwrap();
            let mut requests = serde_json::Deserializer::from_slice(line.strip_prefix(b"\xff").unwrap_or(&line));
            let request: Value = serde::Deserialize::deserialize(&mut requests).unwrap();
            if request["execute"] != "guest-sync-delimited" {
                assert_eq!(request["execute"], name);
                return request["arguments"].clone();
            }
            self.send(b"{\"error\": {\"class\": \"GenericError\", \"desc\": \"JSON parse error\"}}\n\xff").await;
            self.answer(request["arguments"]["id"].clone()).await;
        }
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
    }

    async fn answer(&mut self, value: Value) {
        self.send(format!("{}\n", json!({"return": value})).as_bytes()).await;
    }

    async fn serve(&mut self, name: &str, value: Value) -> Value {
        let arguments = self.expect(name).await;
        self.answer(value).await;
        arguments
    }
}

async fn connect(status: &str) -> (QemuGa, FakeAgent, tokio::task::JoinHandle<()>) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    let (client, serving) = QemuGa::new(ours);
    let task = tokio::spawn(serving);
    let mut agent = FakeAgent(BufReader::new(theirs));
    // Replies to an earlier daemon, the last of them cut.
    agent.send(b"\xff{\"return\": 7}\n{\"return\": \"frozen\"}\n{\"retu").await;
    agent.serve("guest-fsfreeze-status", status.into()).await;
    (client, agent, task)
}

async fn freeze(client: &QemuGa, agent: &mut FakeAgent, limit: Duration) -> Frozen {
    tokio::join!(client.freeze(limit), agent.serve("guest-fsfreeze-freeze", 1.into())).0.unwrap()
}

const LONG: Duration = Duration::from_secs(3_600);

#[tokio::test]
async fn a_new_connection_thaws_a_frozen_guest() {
    let (_client, mut agent, _) = connect("frozen").await;
    agent.expect("guest-fsfreeze-thaw").await;
}

#[tokio::test]
async fn a_freeze_ends_on_request_on_a_drop_and_when_its_time_is_up() {
    let (client, mut agent, _) = connect("thawed").await;
    let frozen = freeze(&client, &mut agent, LONG).await;
    assert_eq!(tokio::join!(frozen.thaw(), agent.serve("guest-fsfreeze-thaw", 1.into())).0, Ok(true));

    drop(freeze(&client, &mut agent, LONG).await);
    agent.serve("guest-fsfreeze-thaw", 1.into()).await;

    let overdue = freeze(&client, &mut agent, Duration::ZERO).await;
    agent.serve("guest-fsfreeze-thaw", 1.into()).await;
    assert_eq!(overdue.thaw().await, Ok(false));
}

#[tokio::test]
async fn a_lost_thaw_is_repeated() {
    let (client, mut agent, _) = connect("thawed").await;
    drop(freeze(&client, &mut agent, LONG).await);
    agent.expect("guest-fsfreeze-thaw").await;
    tokio::time::pause();
    tokio::time::advance(LONG).await;
    tokio::time::resume();
    agent.serve("guest-fsfreeze-thaw", 1.into()).await;
}

#[tokio::test]
async fn the_guard_thaws_when_the_connections_task_is_gone() {
    let (client, mut agent, task) = connect("thawed").await;
    let _frozen = freeze(&client, &mut agent, LONG).await;
    task.abort();
    agent.expect("guest-fsfreeze-thaw").await;
}

#[tokio::test]
async fn bad_replies_fail_only_their_own_call() {
    let (client, mut agent, _) = connect("thawed").await;
    let long = [&vec![b'x'; REPLY_BYTES_MAX + 1][..], b"\n"].concat();
    let refusal = b"{\"error\": {\"class\": \"GenericError\", \"desc\": \"no\\nstate failed\"}}\n";
    for (reply, expected) in [
        (&long[..], Err(QemuGaError::ReplyTooLong)),
        (b"[[[[\n{\"return\": {}}\n", Err(QemuGaError::Malformed)),
        (refusal, Err(QemuGaError::Refused("no state failed".to_owned()))),
        (b"{\"return\": {}}\n", Ok(())),
    ] {
        let replying = async {
            assert_eq!(agent.expect("guest-set-time").await["time"], 5_000_000);
            agent.send(reply).await;
        };
        assert_eq!(tokio::join!(client.set_clock(5), replying).0, expected);
    }
}

#[tokio::test]
async fn only_writable_file_systems_and_the_vms_own_addresses_count() {
    let (client, mut agent, _) = connect("thawed").await;
    let mount =
        |name, path, kind| json!({"name": name, "mountpoint": path, "type": kind, "used-bytes": 1, "total-bytes": 4});
    let mounts = [
        mount("a", "/var/lib", "ext4"),
        mount("a", "/var", "ext4"),
        mount("b", "/", "erofs"),
        mount("c", "C:\\", "NTFS"),
    ];
    let (found, _) = tokio::join!(client.file_systems(), agent.serve("guest-get-fsinfo", json!(mounts)));
    let found = Vec::from_iter(found.unwrap().into_iter().map(|one| (one.path, one.available_bytes)));
    assert_eq!(found, [("C:/".to_owned(), 3), ("/var".to_owned(), 3)]);

    let card = |mac, ip| json!({"hardware-address": mac, "ip-addresses": [{"ip-address": ip}]});
    let cards = [card("5A", "10.0.0.7"), card("5a", "fe80::1"), card("5a", "junk"), card("02", "172.17.0.1")];
    let macs = ["5a".to_owned()];
    let (found, _) = tokio::join!(client.addresses(&macs), agent.serve("guest-network-get-interfaces", json!(cards)));
    assert_eq!(found, Ok(vec![[10, 0, 0, 7].into()]));
}

#[tokio::test]
async fn a_command_gets_its_input_and_no_failure_becomes_a_success() {
    let (client, mut agent, _) = connect("thawed").await;
    let spec = SessionSpec { argv: vec!["cat".to_owned()], ..SessionSpec::default() };
    let (command, _lease) = AnyAgent::QemuGa(client).start_session(&spec).await.unwrap();
    command.write_stdin(0, b"hi").await.unwrap();
    command.close_stdin().await.unwrap();
    assert_eq!(agent.serve("guest-exec", json!({"pid": 9})).await["input-data"], "aGk=");
    agent.serve("guest-exec-status", json!({"exited": false})).await;
    agent.serve("guest-exec-status", json!({"exited": true, "exitcode": 256, "out-data": "aGk="})).await;
    assert_eq!(command.wait().await.unwrap().reason, GuestExitReason::Code(255));
    assert_eq!(command.read_stdout(1).await.unwrap(), "i");
    assert!(command.read_stdout(2).await.unwrap().is_empty());
}
