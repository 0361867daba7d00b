//! The client library, and the programs in `examples/`.

use super::fixture::{Node, example, simulated};
use super::launch::succeeds;
use blixard_client::view::VmState;
use blixard_client::{Cluster, Code, Error};
use std::process::Command;

/// The exit status, the standard output and the standard error.
fn run_example(node: &Node, name: &str, arguments: &[&str]) -> (i32, String, String) {
    let output = Command::new(example(name)).arg(node.dial()).args(arguments).output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[test]
fn the_snapshots_example_reports_on_each_tagged_vm() {
    let node = simulated();
    for vm in ["web tags=prod disk=8M", "diskless tags=prod", "db tags=prod disk=8M", "other disk=8M"] {
        succeeds(&node, &format!("blixard launch tiny {vm} memory=64M"));
    }
    succeeds(&node, "blixard snapshot create db a");
    let (status, output, errors) = run_example(&node, "snapshots", &["prod", "a"]);
    assert_eq!((status, &*output), (1, "web: taken\ndb: exists\n"), "{errors}");
    assert!(errors.starts_with("diskless: "), "{errors}");
    assert_eq!(node.value("vms/web/snapshots/a/status", "state").unwrap(), "ready");
}

#[tokio::test]
async fn concurrent_refusals_on_one_connection_get_their_own_messages() {
    let node = simulated();
    let cluster = Cluster::connect(&node.dial()).await.unwrap();
    let numbers = 1..=8;
    for _ in numbers.clone() {
        cluster.create_vm(&["image=tiny", "memory=64M"]).await.unwrap();
    }
    let writes = numbers.map(async |id| (id, cluster.write(&format!("vms/{id}/ctl"), format!("verb{id}\n")).await));
    for (id, outcome) in futures::future::join_all(writes).await {
        let Err(Error::Refused { message: Some(message), .. }) = outcome else { panic!("{outcome:?}") };
        assert!(message.starts_with(&format!("invalid verb 'verb{id}'")), "VM {id}: {message}");
    }
}

#[tokio::test]
async fn errors_are_typed_and_events_resume() {
    let node = simulated();
    let nodes = node.dial();
    // A file where the second VM's directory belongs.
    std::fs::write(node.data().join("vms/2"), "").unwrap();
    // Spawned, because programs need futures that are `Send`.
    let program = tokio::spawn(async move {
        assert!(matches!(Cluster::connect(&format!("{nodes}.absent")).await, Err(Error::Connect(_))));
        let cluster = Cluster::connect(&nodes).await?;
        let mut events = cluster.events("vms").await?;
        let vm = cluster.create_vm(&["image=tiny", "memory=64M", "disk=8M", "note=it's #1"]).await?;
        let first = events.next().await?.unwrap();
        assert_eq!(first.object, "vms/1");
        assert!(matches!(vm.ready().await, Err(Error::NotReady(view)) if view.state == VmState::Defined));
        assert!(matches!(vm.write_file("/a", "b").await, Err(Error::Refused { .. })));
        vm.start().await?.wait().await?;
        assert_eq!(vm.ready().await?.spec.attributes()["note"], "it's #1");
        assert!(matches!(vm.delete().await, Err(Error::Refused { code: Code::Busy, message: Some(_), .. })));
        for name in ["absent", "list", "../nodes"] {
            assert!(matches!(cluster.vm(name).stop().await, Err(Error::NoVm(_))), "{name}");
            assert!(matches!(cluster.vm(name).exec(&["true"]).await, Err(Error::NoVm(_))), "{name}");
        }

        let broken = cluster.create_vm(&["image=tiny", "memory=64M"]).await?;
        assert!(matches!(broken.start().await?.wait().await, Err(Error::Failed { .. })));
        // The simulated hypervisor cannot save memory. A later success does not hide that failure.
        let mut warm = vm.snapshot_with_memory("warm").await?;
        vm.until(|view| view.disk_job.is_none()).await?;
        vm.snapshot("cold").await?.wait().await?;
        assert_eq!(warm.created().await?, ["warm"]);
        assert!(matches!(warm.wait().await, Err(Error::Failed { .. })));
        assert!(matches!(vm.fork("cold", &["name=copy"]).await, Err(Error::Refused { code: Code::Invalid, .. })));

        events.resume(first.seq).await?;
        assert_eq!(events.next().await?, Some(first));
        Ok::<(), Error>(())
    });
    program.await.unwrap().unwrap();
}

mod guest {
    use super::*;

    #[test]
    fn the_sandbox_example_runs_a_script_and_fetches_its_file() {
        let node = Node::qemu();
        let arguments = ["tiny", "echo out; echo err >&2; seq 3 >'/tmp/the result'", "/tmp/the result"];
        assert_eq!(run_example(&node, "sandbox", &arguments), (0, "out\n1\n2\n3\n".into(), "err\n".into()));
        assert_eq!(node.read("vms/json").trim(), "[]");
    }
}
