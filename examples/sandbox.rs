//! Runs a shell script in a new VM, prints a file that the script has written, and deletes the VM.
//!
//!     cargo run --example sandbox -- 'unix!/run/blixard/sock' tiny 'uname -a >/tmp/result' /tmp/result

use blixard_client::{Cluster, Vm};
use std::error::Error;
use std::io::{self, Write};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [nodes, image, script, result] = arguments.as_slice() else {
        return Err("usage: sandbox NODES IMAGE SCRIPT FILE".into());
    };
    let cluster = Cluster::connect(nodes).await?;
    // The expiry deletes the VM even if this program is killed.
    let vm = cluster.create_vm(&[&format!("image={image}"), "memory=256M", "expires=1h"]).await?;
    let outcome = run(&vm, script, result).await;
    vm.force_delete().await?.wait().await?;
    outcome
}

async fn run(vm: &Vm, script: &str, result: &str) -> Result<(), Box<dyn Error>> {
    vm.start().await?.wait().await?;
    vm.ready().await?;
    vm.write_file("/tmp/script", script).await?;
    let output = vm.exec(&["sh", "/tmp/script"]).await?;
    io::stdout().write_all(&output.stdout)?;
    io::stderr().write_all(&output.stderr)?;
    if output.status != 0 {
        return Err(format!("the script exited with {}", output.status).into());
    }
    Ok(io::stdout().write_all(&vm.read_file(result).await?)?)
}
