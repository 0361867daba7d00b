//! `vms/ID/disk`: what a VM has on its disk, as a qcow2 file, while it is off. Users who may control the VM read a
//! self-contained file and can write one back. The node that the VM moves to reads the transfer form.

mod write;

use crate::engine::PieceReader;
use crate::engine::state::{DiskId, Vm, VmId};
use crate::fs::core::handles::{Open, not_for};
use crate::fs::core::server::is_node;
use crate::fs::core::table::Asked;
use crate::fs::core::tree::{Answer, Handle, OpenMode, gone};
use crate::fs::forward;
use crate::text::Refusal;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

struct Disk {
    open: Open,
    /// None until the first read: whoever only opens it costs nothing.
    reading: Arc<Mutex<Option<Reading>>>,
}

struct Reading {
    /// None: the VM has none yet.
    reader: Option<PieceReader>,
    of: Contents,
}

/// What can only change when the VM runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Contents {
    disk: DiskId,
    /// None: it is on its way to the VM's node, and none can begin without it.
    generation: Option<u64>,
}

impl Contents {
    /// Of a VM that writes nothing now.
    fn of(vm: &Vm) -> Result<Contents, Refusal> {
        let generation = Some(vm.generation).filter(|_| vm.disk_move.is_none());
        if generation.is_some() && vm.active() {
            let (id, actual) = (vm.id, vm.actual);
            return Err(Refusal::busy(format!("vm {id} is {actual}, and busy with its disk: stop it, then read it")));
        }
        if vm.is_disk_being_written() {
            return Err(Refusal::busy(format!("vm {} is busy: its disk is being written; wait for that", vm.id)));
        }
        Ok(Contents { disk: vm.disk, generation })
    }
}

/// Opens it.
pub(crate) fn open(asked: &Asked<'_>, how: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    if how.write {
        return Ok(write::open(asked, how));
    }
    if let Some(elsewhere) = forward::of_disk(asked, how)? {
        return Ok(elsewhere);
    }
    Ok(Arc::new(Disk { open: Open::of(asked), reading: Arc::default() }))
}

async fn reader(open: &Open, id: VmId) -> Result<Option<PieceReader>, Refusal> {
    match open.server.host().disks() {
        Some(disks) if !is_node(&open.who) => disks.export(id).await,
        _ => open.server.host().vm_disk(id),
    }
}

async fn read(open: &Open, reading: &mut Option<Reading>, count: usize) -> Result<Bytes, Refusal> {
    let id = VmId(open.object);
    let contents = || Contents::of(open.server.state().vm(id).ok_or_else(gone)?);
    let of = contents()?;
    let reading = match reading {
        Some(reading) => reading,
        none => none.insert(Reading { reader: reader(open, id).await?, of }),
    };
    let bytes = match &mut reading.reader {
        Some(reader) => reader.read(count).await.map_err(Refusal::again)?,
        None => Bytes::new(),
    };
    // What was read ahead is as old as the reading.
    if contents()? != reading.of {
        return Err(Refusal::again(
            "interrupted: the vm was started meanwhile, and what was read is not whole: begin anew",
        ));
    }
    Ok(bytes)
}

impl Handle for Disk {
    fn read(&self, _offset: u64, count: usize) -> Answer<Bytes> {
        let (open, reading) = (self.open.clone(), self.reading.clone());
        Answer::Later(Box::pin(async move {
            let mut reading = reading.lock().await;
            let read = read(&open, &mut reading, count).await;
            open.noted(read)
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Answer<usize> {
        Answer::Now(Err(not_for("writing")))
    }
}
