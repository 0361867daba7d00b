//! The parts of `vms/ID/json` that backups and restores need.

use super::operation::parse_json;
use blixard_client::Cluster;
use blixard_command::failure::{Failure, at};
use blixard_command::json::Object;
use blixard_ninep::linux::open;
use blixard_text::Code;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::time::Duration;

/// A stopped VM has no event when its node goes down.
const NODE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
pub(super) struct VmJson {
    pub(super) id: u64,
    pub(super) name: Option<String>,
    pub(super) state: String,
    node: Option<String>,
    pub(super) owner: String,
    pub(super) identity: Option<String>,
    pub(super) instance_id: Option<String>,
    pub(super) image_sha256: Option<String>,
    pub(super) next_image_sha256: Option<String>,
    pub(super) spec: SpecJson,
    #[serde(default)]
    pub(super) disk_missing: bool,
    #[serde(default)]
    pub(super) container: bool,
    pub(super) last_backup: Option<String>,
    pub(super) disk_job: Option<String>,
    pub(super) disk_job_error: Option<String>,
    #[serde(default)]
    pub(super) volumes: Vec<AttachmentJson>,
    devices: Option<IgnoredAny>,
    #[serde(default)]
    pub(super) snapshots: Vec<SnapshotJson>,
}

#[derive(Deserialize)]
pub(super) struct AttachmentJson {
    pub(super) name: String,
    pub(super) serial: String,
}

#[derive(Deserialize)]
pub(super) struct SpecJson {
    pub(super) disk: Option<u64>,
}

#[derive(Deserialize)]
pub(super) struct SnapshotJson {
    pub(super) name: String,
    pub(super) state: String,
    pub(super) origin: String,
}

impl VmJson {
    pub(super) async fn read(client: &Cluster, vm: &str) -> Result<VmJson, Failure> {
        let path = format!("vms/{vm}/json");
        match client.ninep().read_all(&path).await {
            Err(error) if error.is_refused_with(Code::NotFound) => {
                Err(Failure::Vm(format!("VM '{vm}' was not found; 'blixard status' lists the VMs")))
            }
            json => parse_json(&path, &json.map_err(at(&path))?),
        }
    }

    /// Follows the VM until it satisfies `is_done`. `wait` would also wait for a VM that keeps failing to start.
    pub(super) async fn when(client: &Cluster, id: &str, is_done: impl Fn(&VmJson) -> bool) -> Result<VmJson, Failure> {
        let path = format!("vms/{id}/events");
        let events = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
        loop {
            let vm = VmJson::read(client, id).await?;
            if is_done(&vm) {
                return Ok(vm);
            }
            if vm.is_node_down(client).await {
                return Err(Failure::Vm(format!("the node of VM {id} is down; try again when it is back")));
            }
            if let Ok(event) = tokio::time::timeout(NODE_CHECK_INTERVAL, events.read(0)).await
                && event.map_err(at(&path))?.is_empty()
            {
                return Err(Failure::Vm(format!("VM {id} was deleted")));
            }
        }
    }

    /// Like [`VmJson::when`], but gives up on a storage that hangs.
    pub(super) async fn within(
        client: &Cluster,
        id: &str,
        minutes: u64,
        is_done: impl Fn(&VmJson) -> bool,
    ) -> Result<VmJson, Failure> {
        let stalled =
            |_| Failure::Vm(format!("the disks of VM {id} have been busy for {minutes} minutes; see its status"));
        tokio::time::timeout(Duration::from_secs(minutes * 60), VmJson::when(client, id, is_done))
            .await
            .map_err(stalled)?
    }

    /// False if the user may not see the node.
    async fn is_node_down(&self, client: &Cluster) -> bool {
        let Some(node) = &self.node else { return false };
        let status = Object::read_if_exists(client, &format!("nodes/{node}")).await;
        status.ok().flatten().is_some_and(|status| matches!(status.get("state"), "down" | "lost"))
    }

    /// The start of the names of its backups.
    pub(super) fn subject(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.id.to_string())
    }

    /// The directories in the tree of the VM, if it has a first disk, and of its volumes.
    pub(super) fn disk_directories(&self) -> impl Iterator<Item = String> {
        let own = self.spec.disk.map(|_| format!("vms/{}", self.id));
        own.into_iter().chain(self.volumes.iter().map(|volume| format!("volumes/{}", volume.name)))
    }

    /// A VM that seems never to have started may have done so after the cluster's backup.
    pub(super) fn lacks_disk(&self) -> bool {
        self.disk_missing || self.state == "defined"
    }

    pub(super) fn is_off(&self) -> bool {
        matches!(&*self.state, "stopped" | "suspended" | "asleep" | "failed")
    }

    pub(super) fn is_idle(&self) -> bool {
        self.disk_job.is_none() && self.devices.is_none()
    }

    pub(super) fn snapshot_state(&self, name: &str) -> Option<&str> {
        Some(&self.snapshots.iter().find(|snapshot| snapshot.name == name)?.state)
    }
}
