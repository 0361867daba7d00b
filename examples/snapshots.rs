//! Takes a snapshot of every VM that has a tag.
//!
//!     cargo run --example snapshots -- 'unix!/run/blixard/sock' prod before-upgrade

use blixard_client::{Cluster, Code, Error};
use std::process::ExitCode;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode, Error> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [nodes, tag, snapshot] = arguments.as_slice() else {
        eprintln!("usage: snapshots NODES TAG SNAPSHOT");
        return Ok(ExitCode::from(2));
    };
    let cluster = Cluster::connect(nodes).await?;
    let mut exit_code = ExitCode::SUCCESS;
    for vm in cluster.vms().await? {
        if !vm.spec.tags().contains(&tag.as_str()) {
            continue;
        }
        match take(&cluster, vm.id, snapshot).await {
            Ok(()) => println!("{}: taken", vm.label()),
            Err(Error::Refused { code: Code::Exists, .. }) => println!("{}: exists", vm.label()),
            Err(error) => {
                eprintln!("{}: {error}", vm.label());
                exit_code = ExitCode::FAILURE;
            }
        }
    }
    Ok(exit_code)
}

async fn take(cluster: &Cluster, vm: u64, name: &str) -> Result<(), Error> {
    // The first step ends when the cluster has accepted the verb, and the second when the snapshot is complete.
    cluster.vm(vm).snapshot(name).await?.wait().await
}
