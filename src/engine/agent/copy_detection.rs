//! Where a data folder comes from. One that was copied while its machines ran tells of them as if they were its own: their guests go on, for the old
//! folder or on the old host, and write to the disks there.

use super::AgentError;
use super::vm::record::Records;
use crate::engine::host::process::{boot_id, start_ticks};
use crate::util::atomic_file;
use std::path::{Path, PathBuf};

/// In the data folder: what host has used it last.
const FILE: &str = "host";
/// The hardware's own number (SMBIOS), which no new system changes.
const HARDWARE: &str = "/sys/class/dmi/id/product_uuid";

/// Refuses a folder whose machines may run elsewhere, and notes that this host has it now. To be asked before anything is said in the node's name: it may
/// be somebody else's by now.
///
/// # Errors
/// It is refused, or can't be read.
pub fn check_origin(data: &Path) -> Result<(), AgentError> {
    let records = Records::open(data).map_err(|error| AgentError::Io(data.to_owned(), error))?;
    // Without one, or for who may not read it, nothing can be told.
    let here = std::fs::read_to_string(HARDWARE).unwrap_or_default().trim().to_owned();
    check_for(data, &records, &boot_id()?, &here)
}

fn check_for(data: &Path, records: &Records, host_boot: &str, here: &str) -> Result<(), AgentError> {
    let file = data.join(FILE);
    let before = std::fs::read_to_string(&file).unwrap_or_default().trim().to_owned();
    let is_others = !before.is_empty() && !here.is_empty() && before != here;
    for vm in records.vms().map_err(|error| AgentError::Io(records.folder().to_owned(), error))? {
        // One that can't be read is for its actor.
        let Ok(Some(record)) = records.read(vm) else { continue };
        let Some(process) = record.process.filter(|_| record.exit.is_none()) else { continue };
        let there = record.machine.run_dir;
        if process.boot_id != host_boot {
            if is_others {
                return Err(AgentError::OtherHost { vm, before, file });
            }
        } else if there != records.run_dir(vm, record.machine.generation)
            && matches!(start_ticks(process.pid), Ok(Some(ticks)) if ticks == process.start_ticks)
        {
            let folder = there.ancestors().nth(3).map_or_else(PathBuf::new, Path::to_owned);
            return Err(AgentError::OtherFolder { vm, folder });
        }
    }
    if !here.is_empty() && before != here {
        atomic_file::replace(&file, 0o600, format!("{here}\n").as_bytes())
            .map_err(|error| AgentError::Io(file, error))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::agent::vm::record::MachineRecord;
    use crate::engine::hypervisor::{Machine, Record};

    /// A data folder as it is after a VM's start there, in this process.
    fn used(data: &Path, here: &str) -> Records {
        let records = Records::open(data).unwrap();
        check_for(data, &records, &boot_id().unwrap(), here).unwrap();
        let run_dir = records.run_dir(7, 2);
        std::fs::create_dir_all(&run_dir).unwrap();
        let pid = std::process::id();
        let start_ticks = start_ticks(pid).unwrap().unwrap();
        let process = Record { pid, start_ticks, boot_id: boot_id().unwrap() };
        let machine = Machine { vm: 7, generation: 2, run_dir, ..Machine::default() };
        records.write(&MachineRecord { machine, process: Some(process), exit: None }).unwrap();
        records
    }

    fn copy(from: &Path, to: &Path) -> Records {
        let copied = std::process::Command::new("cp").arg("-rT").args([from, to]).status().unwrap();
        assert!(copied.success());
        Records::open(to).unwrap()
    }

    #[test]
    fn a_copy_is_refused_while_the_machines_of_the_first_run_on() {
        let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let own = used(first.path(), "one");
        let boot = boot_id().unwrap();
        check_for(first.path(), &own, &boot, "one").unwrap();
        let copied = copy(first.path(), second.path());
        let refused = check_for(second.path(), &copied, &boot, "one").unwrap_err().to_string();
        assert!(refused.starts_with("vm 7 ") && refused.contains(first.path().to_str().unwrap()), "{refused}");
        // The host was started anew: whatever ran is gone.
        check_for(second.path(), &copied, "another", "one").unwrap();
    }

    #[test]
    fn one_of_another_host_is_refused_until_somebody_says_that_it_is_off() {
        let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        used(first.path(), "one");
        let copied = copy(first.path(), second.path());
        let refused = || check_for(second.path(), &copied, "another", "two");
        let why = refused().unwrap_err().to_string();
        assert!(refused().is_err() && why.contains("one") && why.contains(second.path().to_str().unwrap()), "{why}");
        check_for(second.path(), &copied, "another", "").unwrap();
        std::fs::remove_file(second.path().join(FILE)).unwrap();
        refused().unwrap();
        assert_eq!(std::fs::read_to_string(second.path().join(FILE)).unwrap(), "two\n");
    }
}
