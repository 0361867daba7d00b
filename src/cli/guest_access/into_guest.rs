//! Copies from a snapshot, a backup or a guest into a guest. The node does it, so no file passes this machine.

use super::download::{check_complete, describe};
use super::paths::{GuestPath, VersionPath};
use crate::dump::DumpClient;
use blixard_api::dump::{LINE_BYTES_MAX, escape};
use blixard_client::internal::attribute;
use blixard_command::failure::Failure;
use blixard_command::output::warn;
use blixard_text::yes_no;
use std::os::unix::ffi::OsStrExt;

pub(super) async fn from_version(
    dump: &DumpClient,
    source: &VersionPath,
    target: &GuestPath,
    recursive: bool,
) -> Result<(), Failure> {
    let entry = describe(dump, source, recursive).await?;
    let path = escape(source.path.as_os_str().as_bytes());
    copy(dump, &dump.version(&source.version).await?, &path, target, "partial=yes").await?;
    check_complete(&entry)
}

pub(super) async fn from_guest(
    dump: &DumpClient,
    source: &GuestPath,
    target: &GuestPath,
    recursive: bool,
) -> Result<(), Failure> {
    let recursive = format!("recursive={}", yes_no::print(recursive));
    copy(dump, &source.vm, &escape(source.path.as_bytes()), target, &recursive).await
}

async fn copy(dump: &DumpClient, source: &str, path: &str, target: &GuestPath, more: &str) -> Result<(), Failure> {
    let words = [
        attribute("copy", source),
        attribute("path", path),
        attribute("to", &target.vm),
        attribute("target", &escape(target.path.as_bytes())),
    ];
    let warnings = dump.ask(&format!("{} {more}", words.join(" "))).await?.all(LINE_BYTES_MAX).await?;
    String::from_utf8_lossy(&warnings).lines().for_each(warn);
    Ok(())
}
