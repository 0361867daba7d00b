//! Requests about one VM.

use crate::failure::{Failure, at, explained};
use crate::json::Object;
use crate::output::warn;
use crate::{progress, warnings};
use blixard_client::Cluster;
use blixard_ninep::linux::open;
use blixard_text::Code;
use std::time::Duration;

/// A node that is down deletes its VMs when it is back.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);

pub use crate::text::{parse_name, parse_vm};

/// Writes to a file of a VM and closes it. A failure has the server's message.
pub async fn write(client: &Cluster, vm: &str, file: &str, text: &str) -> Result<(), Failure> {
    let path = format!("vms/{vm}/{file}");
    let written = async {
        match client.ninep().open(&path, open::WRITE_ONLY).await {
            Err(error) if error.is_refused_with(Code::NotFound) => Err(Failure::no_vm(vm)),
            file => file.map_err(at(&path))?.write(0, text.as_bytes()).await.map_err(at(&path)),
        }
    };
    explained(client, written).await
}

/// Follows a VM's events until `is_done`. Its `wait` file would also block while it waits for capacity or a retry.
pub async fn follow(client: &Cluster, vm: &str, mut is_done: impl FnMut(&Object) -> bool) -> Result<Object, Failure> {
    let path = format!("vms/{vm}/events");
    let events = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    loop {
        let status = Object::of_vm(client, vm).await?;
        if is_done(&status) {
            return Ok(status);
        }
        if events.read(0).await.map_err(at(&path))?.is_empty() {
            return Err(Failure::Vm(format!("VM {vm} was deleted")));
        }
    }
}

/// Returns the VM's number.
pub async fn create(client: &Cluster, spec: &str) -> Result<String, Failure> {
    let path = "vms/new";
    let file = client.ninep().open(path, open::READ_WRITE).await.map_err(at(path))?;
    let number = file.write_and_read(spec.as_bytes()).await.map_err(at(path))?;
    warnings::after_new(client, "vms", spec, &number).await;
    Ok(String::from_utf8_lossy(&number).trim().to_owned())
}

/// Waits for those of the VMs that are being deleted. Each keeps its ports, addresses and quota until it is gone.
pub async fn until_deleted(client: &Cluster, ids: impl IntoIterator<Item = String>) {
    let wait = async {
        for id in ids {
            // An error means that it is gone, or that this client cannot see the deletion end.
            let _status = follow(client, &id, |status| status.get("state") != "deleting").await;
        }
    };
    if tokio::time::timeout(DELETE_TIMEOUT, progress::with_spinner("deleting", wait)).await.is_err() {
        warn("the deletion continues in the background; see 'blixard list state=deleting'");
    }
}
