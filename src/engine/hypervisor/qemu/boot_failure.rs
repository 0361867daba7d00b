//! Detection of an unbootable disk. Firmware reports it only on the serial console, and then waits for ever.
//! The same output shows when a CD-ROM asks for a key.

use super::files;
use super::qmp::{self, Monitor, QmpEvent, RunState};
use crate::{Console, LaunchSpec};
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::mpsc;

/// How much output after a reset is searched, in bytes. Later output comes from an operating system.
const WINDOW_BYTES: u64 = 16 << 10;
/// How much output from before a reset event is searched too, in bytes: SeaBIOS may fail before the event arrives.
const RESET_LAG_BYTES: u64 = 512;
/// A boot sector is stuck if it has printed nothing and read nothing at this many checks.
const STUCK_CHECKS: u32 = 10;
const STUCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SECTOR_BYTES: u64 = 512;

const BIOS_GAVE_UP: &str = "\nNo bootable device.";
const BIOS_STARTED_DISK: &str = "Booting from Hard Disk...";
/// OVMF falls back to its shell, or prints a message if it was built without one.
const UEFI_GAVE_UP: [&str; 2] = ["\"EFI Internal Shell\" from Fv(", "BdsDxe: No bootable option or device was found"];

/// The loader on a Windows CD prints this, and then a dot now and then. After a few seconds it returns to the firmware.
const KEY_PROMPT: &str = "Press any key to boot from CD or DVD";
/// With more output than this after the prompt, the loader has gone on.
const AFTER_PROMPT_BYTES_MAX: usize = 64;
/// Unlike Enter or Escape, a letter confirms nothing if it arrives late.
const ANY_KEY: &[u8] = b"x";
/// How OVMF reports a loader that has given up waiting, wherever that showed its prompt.
const UEFI_TIMED_OUT: &str = ": Time out";

/// The boot progress that the console output since the last reset shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BootProgress {
    /// Nothing wrong so far.
    Booting,
    /// SeaBIOS started the disk's boot sector, which has printed nothing.
    InBootSector,
    /// A CD-ROM is waiting for a key.
    AtPrompt,
    /// The firmware found nothing to boot.
    Failed(&'static str),
}

fn progress(output: &str) -> BootProgress {
    if let Some((_, after)) = output.rsplit_once(KEY_PROMPT) {
        // Even after a missed prompt the VM has something to boot, and its user can do that on its display.
        let is_waiting = after.len() <= AFTER_PROMPT_BYTES_MAX && !after.contains("BdsDxe");
        if is_waiting { BootProgress::AtPrompt } else { BootProgress::Booting }
    } else if output.contains(UEFI_TIMED_OUT) {
        BootProgress::Booting
    } else if output.contains(BIOS_GAVE_UP) {
        BootProgress::Failed(
            "no bootable device: the BIOS found no boot loader on the disk or a CD-ROM; \
             if the image needs UEFI, set firmware=uefi",
        )
    } else if UEFI_GAVE_UP.iter().any(|message| output.contains(message)) {
        BootProgress::Failed(
            "no bootable device: UEFI found no boot loader on the disk or a CD-ROM; \
             if the image needs a BIOS, set firmware=bios",
        )
    } else if output.trim_end().ends_with(BIOS_STARTED_DISK) {
        BootProgress::InBootSector
    } else {
        BootProgress::Booting
    }
}

/// The error for a disk that has a partition table but no boot code, as images for UEFI do.
const STUCK: &str =
    "no bootable device: the disk's boot sector loads nothing; if the image needs UEFI, set firmware=uefi";

/// Watches the boots of one VM.
pub(super) struct BootWatch {
    log: PathBuf,
    /// Signals that the log has grown.
    output: broadcast::Receiver<Bytes>,
    input: mpsc::Sender<Bytes>,
    monitor: Arc<Monitor>,
    had_blank_disk: bool,
}

impl BootWatch {
    pub(super) fn new(spec: &LaunchSpec, console: Console, monitor: Arc<Monitor>) -> BootWatch {
        let Console { output, input } = console;
        let had_blank_disk = spec.boot.firmware().is_some_and(|firmware| firmware.has_blank_disk);
        BootWatch { log: spec.run_dir.join(files::CONSOLE_LOG), output, input, monitor, had_blank_disk }
    }

    /// Resolves with the error message when a boot fails. It never resolves for a guest that boots.
    ///
    /// The log of a guest that `has_booted` on another host holds no firmware output until the guest resets.
    pub(super) async fn failure(mut self, mut has_booted: bool) -> String {
        let (mut events, mut start) = (self.monitor.events(), 0);
        loop {
            tokio::select! {
                Some(message) = self.watch_boot(start), if !has_booted => return message.to_owned(),
                () = next_reset(&mut events) => has_booted = false,
            }
            let length = std::fs::symlink_metadata(&self.log).map_or(0, |log| log.len());
            start = length.saturating_sub(RESET_LAG_BYTES);
        }
    }

    /// Follows the boot whose output starts at `start`. None if it got past the firmware, or the console is gone.
    async fn watch_boot(&mut self, start: u64) -> Option<&'static str> {
        loop {
            self.output = self.output.resubscribe();
            let output = self.read_log(start).ok()?;
            let may_be_stuck = match progress(&String::from_utf8_lossy(&output)) {
                BootProgress::Failed(message) => return Some(message),
                _ if output.len() as u64 >= WINDOW_BYTES => return None,
                BootProgress::AtPrompt => {
                    self.press_key_if_blank().await;
                    false
                }
                progress => progress == BootProgress::InBootSector,
            };
            tokio::select! {
                true = is_stuck(&self.monitor), if may_be_stuck => return Some(STUCK),
                more = self.output.recv() => if more == Err(RecvError::Closed) {
                    return None;
                },
            }
        }
    }

    /// An installer reboots with its CD still in the drive, and must then not start again.
    async fn press_key_if_blank(&self) {
        if !self.had_blank_disk {
            return;
        }
        let Ok(drives) = self.monitor.execute(qmp::QueryBlockstats {}).await else { return };
        if drives.iter().all(|drive| drive.stats.wr_bytes == 0) {
            let _guest_reads_no_input = self.input.try_send(Bytes::from_static(ANY_KEY));
        }
    }

    fn read_log(&self, start: u64) -> io::Result<Vec<u8>> {
        let mut file = files::open(&self.log, File::options().read(true))?;
        file.seek(SeekFrom::Start(start))?;
        let mut output = Vec::new();
        file.take(WINDOW_BYTES).read_to_end(&mut output)?;
        Ok(output)
    }
}

async fn next_reset(events: &mut broadcast::Receiver<QmpEvent>) {
    loop {
        match events.recv().await {
            Ok(QmpEvent::GuestReset) => return,
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// True if the guest keeps running without reading more than its boot sector. QEMU has no event for a disk read.
async fn is_stuck(monitor: &Monitor) -> bool {
    let mut checks = 0;
    while checks < STUCK_CHECKS {
        tokio::time::sleep(STUCK_CHECK_INTERVAL).await;
        let (Ok(drives), Ok(status)) = (monitor.execute(qmp::QueryBlockstats {}).await, monitor.run_state().await)
        else {
            return false;
        };
        if drives.iter().any(|drive| drive.stats.rd_bytes > SECTOR_BYTES) {
            return false;
        }
        checks += u32::from(status == RunState::Running);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_resort_of_the_firmware_is_a_failure() {
        let disk = "SeaBIOS (version 1.16.2)\r\nBooting from Hard Disk...\r\n";
        assert_eq!(progress(disk), BootProgress::InBootSector);
        let empty = format!("{disk}Boot failed: not a bootable disk\r\n\r\n");
        assert_eq!(progress(&format!("{empty}Booting from DVD/CD...\r\n")), BootProgress::Booting);
        assert!(matches!(progress(&format!("{empty}No bootable device.\r\n")), BootProgress::Failed(_)));
        let skipped = "BdsDxe: failed to load Boot0001 \"UEFI Misc Device\" from PciRoot(0x0): Not Found\r\n";
        assert_eq!(progress(skipped), BootProgress::Booting);
        let shell = format!("{skipped}BdsDxe: loading Boot0002 \"EFI Internal Shell\" from Fv(7CB8BDC9)\r\n");
        assert!(matches!(progress(&shell), BootProgress::Failed(_)));
    }

    #[test]
    fn a_missed_prompt_is_no_failure() {
        let prompt = "BdsDxe: starting Boot0001\r\nPress any key to boot from CD or DVD..";
        assert_eq!(progress(prompt), BootProgress::AtPrompt);
        let timeout = "BdsDxe: failed to start Boot0001 \"UEFI QEMU DVD-ROM\": Time out\r\n";
        let shell = "BdsDxe: loading Boot0002 \"EFI Internal Shell\" from Fv(7CB8BDC9)\r\n";
        assert_eq!(progress(&format!("{prompt}{timeout}{shell}")), BootProgress::Booting);
        assert_eq!(progress(&format!("{timeout}{shell}")), BootProgress::Booting);
    }
}
