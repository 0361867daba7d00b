//! Chooses the disk among the files of an archive.

use blixard_text::escaped;

const DISK_EXTENSIONS: &[&str] =
    &["img", "raw", "qcow2", "qcow", "qed", "vmdk", "vdi", "vhd", "vhdx", "hds", "ova", "vma"];
const COMPRESSED_EXTENSIONS: &[&str] = &["gz", "xz", "zst", "bz2", "lz4", "lzo", "lz", "lzma"];
/// Smaller files with a disk's extension are descriptors or the metadata of macOS.
const DISK_BYTES_MIN: u64 = 8 << 10;
/// How many names a message lists.
const LISTED_MAX: usize = 8;
/// Files that mark an archive as something else.
const OTHER_KINDS: &[(&str, &str)] = &[
    ("init", "an initrd"),
    ("usr/lib/initrd-release", "an initrd"),
    // An initrd may start with an archive of microcode.
    ("kernel/x86/microcode/GenuineIntel.bin", "an initrd"),
    ("kernel/x86/microcode/AuthenticAMD.bin", "an initrd"),
    ("etc/passwd", "a container's root file system"),
    ("rootfs/etc/passwd", "a container's root file system"),
    ("ova.xml", "an XVA of XenServer; export the disk as VHD instead"),
];

/// A regular file in an archive.
#[derive(Debug)]
pub(super) struct Member<'l> {
    name: &'l str,
    pub(super) bytes: u64,
}

impl<'l> Member<'l> {
    /// Parses a line of `bsdtar -tv`: the mode, links, owner, group, size, three words for the date, and the name.
    fn parse(line: &'l str) -> Option<Member<'l>> {
        let bytes = line.strip_prefix('-')?.split_whitespace().nth(4)?.parse().ok()?;
        let name = (0..8).try_fold(line, |rest, _| Some(rest.trim_start().split_once(' ')?.1))?;
        Some(Member { name: name.trim_start_matches("./"), bytes })
    }

    /// The pattern by which bsdtar selects it. The listing has escaped the backslashes already.
    pub(super) fn pattern(&self) -> String {
        self.name.chars().flat_map(|c| "*?[^$".contains(c).then_some('\\').into_iter().chain([c])).collect()
    }

    fn has_extension(&self, wanted: &[&str]) -> bool {
        let name = self.name.to_ascii_lowercase();
        let extension = name.rsplit('.').find(|extension| !COMPRESSED_EXTENSIONS.contains(extension));
        self.bytes >= DISK_BYTES_MIN && extension.is_some_and(|extension| wanted.contains(&extension))
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum NoDisk {
    #[error("the archive is {0}, not a disk")]
    OtherKind(&'static str),
    #[error("the archive has no files")]
    Empty,
    #[error("the newest data is in Hyper-V checkpoints; delete them, which merges them, and export the VM again")]
    Checkpoints,
    #[error("choose one file of the archive with member=: {0}")]
    Ambiguous(String),
}

/// An archive of a disk may have a `manifest.json` too.
pub(super) fn is_container(listing: &str, wanted: Option<&str>) -> bool {
    let members = || listing.lines().filter_map(Member::parse);
    members().any(|member| matches!(member.name, "oci-layout" | "manifest.json"))
        && !members().any(|member| {
            member.has_extension(DISK_EXTENSIONS) || member.has_extension(&["iso"]) || Some(member.name) == wanted
        })
}

/// The member with the wanted name, or else the only disk.
pub(super) fn choose<'l>(listing: &'l str, wanted: Option<&str>) -> Result<Member<'l>, NoDisk> {
    let mut members: Vec<Member<'_>> = listing.lines().filter_map(Member::parse).collect();
    let position = |name: &str| members.iter().position(|member| member.name == name.trim_start_matches("./"));
    if let Some(found) = wanted.and_then(position) {
        return Ok(members.swap_remove(found));
    }
    if let Some((_, kind)) = OTHER_KINDS.iter().find(|(name, _)| position(name).is_some()) {
        return Err(NoDisk::OtherKind(kind));
    }
    if members.iter().any(|member| member.has_extension(&["avhd", "avhdx"])) {
        return Err(NoDisk::Checkpoints);
    }
    // An appliance may bring an ISO beside its disk.
    let best =
        [DISK_EXTENSIONS, &["iso"]].into_iter().find(|kind| members.iter().any(|member| member.has_extension(kind)));
    members.retain(|member| best.is_none_or(|kind| member.has_extension(kind)));
    if members.len() <= 1 && wanted.is_none() {
        return members.pop().ok_or(NoDisk::Empty);
    }
    let names: Vec<_> = members.iter().take(LISTED_MAX).map(|member| escaped(member.name)).collect();
    Err(NoDisk::Ambiguous(names.join(", ") + if members.len() > LISTED_MAX { ", ..." } else { "" }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_of_a_checkpoint_is_chosen_only_by_name() {
        let listing =
            ["a.vhdx", "a_1.avhdx"].map(|name| format!("-rw-r--r-- 0 0 0 99999 Jan 1 2026 {name}\n")).concat();
        assert!(matches!(choose(&listing, None), Err(NoDisk::Checkpoints)));
        assert_eq!(choose(&listing, Some("a.vhdx")).unwrap().name, "a.vhdx");
    }
}
