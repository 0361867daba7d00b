//! Saves and loads a paused guest, as a migration to and from a descriptor.

use super::control::{Control, MEMORY_FD};
use super::source::UNLIMITED_BANDWIDTH;
use super::target::{start_incoming, wait_until_loaded};
use crate::qemu::qmp::{self, MigrationStatus, Monitor};
use crate::{HypervisorError, SavedGuest};
use blixard_util::blocking;
use rustix::pipe::{SpliceFlags, fcntl_setpipe_size, splice};
use std::fs::File;
use std::io::{self, BufRead, BufReader, PipeWriter, Seek, Write};
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::net::UnixStream;

/// QEMU does not respond while it has data to load. This allows for a terabyte at 100 MB/s.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3 * 3_600);
/// The most that Linux allows any user by default.
const PIPE_BYTES: usize = 1 << 20;
/// Less than the pipe holds, so that QEMU loads one chunk while the next is read.
const READ_BYTES: usize = 256 << 10;

pub(in crate::qemu) async fn save(monitor: &Monitor, to: OwnedFd) -> Result<(), HypervisorError> {
    let mut control = Control::new(monitor);
    control.set_capabilities(&[("events", true), ("auto-converge", false), ("pause-before-switchover", false)]).await?;
    control
        .execute(qmp::MigrateSetParameters { max_bandwidth: Some(UNLIMITED_BANDWIDTH), ..Default::default() })
        .await?;
    monitor.pass_fd(MEMORY_FD, to).await?;
    control.execute(qmp::Migrate { uri: format!("fd:{MEMORY_FD}") }).await?;
    loop {
        let info = control.execute(qmp::QueryMigrate {}).await?;
        match info.status {
            Some(MigrationStatus::Completed) => {
                blixard_util::debug!(step = "save of the memory", "done");
                return Ok(());
            }
            Some(MigrationStatus::Failed | MigrationStatus::Cancelled) => {
                let reason = info.error_desc.as_deref().unwrap_or("no reason given");
                return Err(HypervisorError::Transient(format!("QEMU cannot save the guest: {reason}")));
            }
            _ => control.changed().await,
        }
    }
}

pub(in crate::qemu) async fn load(monitor: &Monitor, from: SavedGuest) -> Result<(), HypervisorError> {
    let mut control = Control::new(monitor);
    control.timeout = LOAD_TIMEOUT;
    // QEMU 11 takes only sockets and pipes, and the `file:` that it offers instead is missing from 7.2.
    let (qemu_end, pipe) = io::pipe().map_err(read_error)?;
    control.set_capabilities(&[("events", true)]).await?;
    start_incoming(&control, qemu_end.into()).await?;
    tokio::select! {
        loaded = wait_until_loaded(&mut control) => loaded?,
        Ok(Err(error)) = blocking::run(move || feed(from, pipe)) => return Err(read_error(error)),
    }
    // The guest may stay paused, and QEMU aborts when an inactive disk is resized.
    if control.execute(qmp::QueryVersion {}).await?.qemu.leaves_loaded_disks_inactive() {
        control.execute(qmp::BlockdevSetActive { active: true }).await?;
    }
    Ok(())
}

fn read_error(error: io::Error) -> HypervisorError {
    HypervisorError::Transient(format!("cannot read the file: {error}"))
}

/// Passes the rest of the file to QEMU, and closes the pipe. It blocks until QEMU has taken all of it, or has closed
/// its end, as it does at the latest when a failed start kills it.
fn feed(from: SavedGuest, mut pipe: PipeWriter) -> io::Result<()> {
    let SavedGuest { reader, mut file } = from;
    // With a smaller pipe, QEMU only waits more often.
    let _best_effort = fcntl_setpipe_size(&pipe, PIPE_BYTES);
    let mut offset = file.stream_position()?;
    let mut reader = BufReader::with_capacity(READ_BYTES, reader);
    while let chunk @ [_, ..] = reader.fill_buf()? {
        if send_chunk(&file, offset, chunk, &mut pipe).is_err() {
            // QEMU has stopped reading, and its monitor reports why.
            break;
        }
        offset += chunk.len() as u64;
        reader.consume(READ_BYTES);
    }
    Ok(())
}

/// `chunk` has just been read at `offset`, so its pages are in the page cache, and QEMU can copy from there.
fn send_chunk(file: &File, mut offset: u64, mut chunk: &[u8], pipe: &mut PipeWriter) -> io::Result<()> {
    while !chunk.is_empty() {
        match splice(file, Some(&mut offset), &*pipe, None, chunk.len(), SpliceFlags::empty()) {
            Ok(count @ 1..) => chunk = chunk.get(count..).unwrap_or_default(),
            // Not every file system can splice.
            Ok(0) | Err(_) => return pipe.write_all(chunk),
        }
    }
    Ok(())
}

/// Pauses and saves the VM of a job, whose QEMU has its monitor on this socket.
pub async fn save_job_vm(socket: UnixStream, to: OwnedFd) -> Result<(), HypervisorError> {
    let monitor = Monitor::connect(socket).await?;
    monitor.execute(qmp::Stop {}).await?;
    save(&monitor, to).await
}

/// Loads and runs such a VM in a QEMU that was started with `-incoming defer`.
pub async fn resume_job_vm(socket: UnixStream, from: OwnedFd) -> Result<(), HypervisorError> {
    let monitor = Monitor::connect(socket).await?;
    let file = File::from(from);
    load(&monitor, SavedGuest { reader: Box::new(file.try_clone().map_err(read_error)?), file }).await?;
    monitor.execute(qmp::Cont {}).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, SeekFrom};

    /// A file that is larger than the pipe and ends within a page, and its bytes after a header.
    fn saved() -> (File, Vec<u8>) {
        let bytes = Vec::from_iter((0..2 * PIPE_BYTES + 100).map(|index| (index % 251) as u8));
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        file.seek(SeekFrom::Start(7)).unwrap();
        (file, bytes[7..].to_vec())
    }

    fn received(from: SavedGuest) -> Vec<u8> {
        let (mut qemu_end, pipe) = io::pipe().unwrap();
        let mut bytes = Vec::new();
        std::thread::scope(|scope| {
            scope.spawn(|| feed(from, pipe).unwrap());
            qemu_end.read_to_end(&mut bytes).unwrap();
        });
        bytes
    }

    #[test]
    fn qemu_gets_the_rest_of_the_file() {
        let (file, rest) = saved();
        assert!(received(SavedGuest { reader: Box::new(file.try_clone().unwrap()), file }) == rest);
    }

    #[test]
    fn a_file_that_cannot_be_spliced_is_copied() {
        let (file, rest) = saved();
        let unreadable = File::create("/dev/null").unwrap();
        assert!(received(SavedGuest { reader: Box::new(file), file: unreadable }) == rest);
    }

    #[test]
    fn the_feed_ends_when_qemu_closes_the_pipe() {
        let (file, _) = saved();
        let (_, pipe) = io::pipe().unwrap();
        feed(SavedGuest { reader: Box::new(file.try_clone().unwrap()), file }, pipe).unwrap();
    }
}
