//! Writes [the disk](blixard_guest::container). The same archive and programs give the same bytes.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};

use blixard_guest::container::{CONFIG_BYTES_MAX, CONFIG_OFFSET, ContainerConfig, EXT4_FEATURES, ROOT_OFFSET};

use crate::error::{OciError, Result};

const SECTOR_BYTES: u64 = 512;
const PARTITION_TABLE_OFFSET: u64 = 446;
/// The size of the ext4 file system until a guest grows it. busybox cannot create one with a journal.
const CHANGES_BYTES: u64 = 24 << 20;
const EXT4_OPTIONS: &str = "-qFF -b 4096 -I 256 -N 8192 -m 0 -J size=8";
const EXT4_UUID: &str = "b11ca2d0-0c10-4000-8000-000000000001";
const SQUASHFS_OPTIONS: &str = "-tar -noappend -quiet -no-progress -exit-on-error -comp zstd -Xcompression-level 3 \
    -mem 256M -processors 2 -root-mode 755";

/// `write_files` writes a tar archive, with no file newer than `time`, which stands for the present.
pub(crate) fn build(
    output: &str,
    config: &ContainerConfig,
    time: u32,
    write_files: impl FnOnce(&mut dyn Write) -> Result<()>,
) -> Result<()> {
    let config = config
        .encode()
        .ok_or(OciError::Limit(CONFIG_BYTES_MAX, "bytes, without NUL, for its variables and command"))?;
    let options = format!("{SQUASHFS_OPTIONS} -offset {ROOT_OFFSET}");
    run("mksquashfs", ["-", output].into_iter().chain(options.split(' ')), time, write_files)?;

    let disk = File::options().write(true).open(output)?;
    let changes = disk.metadata()?.len().next_multiple_of(ROOT_OFFSET);
    disk.set_len(changes + CHANGES_BYTES)?;
    let options = format!(
        "{EXT4_OPTIONS} -O {EXT4_FEATURES} -U {EXT4_UUID} \
         -E offset={changes},hash_seed={EXT4_UUID},nodiscard,root_owner=0:0"
    );
    run("/usr/sbin/mke2fs", options.split(' ').chain([output, &format!("{}k", CHANGES_BYTES >> 10)]), 1, |_| Ok(()))?;
    // Linux cuts a partition off at the end of the disk.
    let table = [partition(ROOT_OFFSET, changes), partition(changes, u64::MAX), vec![0; 32], vec![0x55, 0xaa]];
    disk.write_all_at(&table.concat(), PARTITION_TABLE_OFFSET)?;
    Ok(disk.write_all_at(config.as_bytes(), CONFIG_OFFSET)?)
}

/// An entry of an MBR, of the type Linux.
fn partition(start: u64, end: u64) -> Vec<u8> {
    let [start, end] = [start, end].map(|offset| u32::try_from(offset / SECTOR_BYTES).unwrap_or(u32::MAX));
    [0, 0x83, start, end - start].map(u32::to_le_bytes).concat()
}

fn run<'a>(
    program: &'static str,
    arguments: impl Iterator<Item = &'a str>,
    time: u32,
    feed: impl FnOnce(&mut dyn Write) -> Result<()>,
) -> Result<()> {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .envs(["SOURCE_DATE_EPOCH", "E2FSPROGS_FAKE_TIME"].map(|name| (name, time.to_string())))
        .stdin(Stdio::piped());
    let mut child = command.spawn().map_err(|error| OciError::Spawn(program, error))?;
    let fed = child
        .stdin
        .take()
        .map(BufWriter::new)
        .map_or(Ok(()), |mut input| feed(&mut input).and_then(|()| Ok(input.flush()?)));
    match child.wait()? {
        status if status.success() => fed,
        status => Err(OciError::Failed(program, status)),
    }
}
