//! The signatures of file formats, each with its offset.

use super::DetectedFormat::{self, Archive, Compressed, Foreign};

/// Formats that a program unpacks, and whose headers need no further check.
pub(super) const PACKED: &[(usize, &[u8], DetectedFormat)] = &[
    (0, b"\x1f\x8b\x08", Compressed("gzip")),
    // compress(1)
    (0, b"\x1f\x9d", Compressed("gzip")),
    (0, b"\xfd7zXZ\0", Compressed("xz")),
    // lzma(1)
    (0, b"\x5d\0\0", Compressed("xz")),
    (0, b"LZIP", Compressed("xz")),
    (0, b"\x28\xb5\x2f\xfd", Compressed("zstd")),
    // pzstd starts with a skippable frame.
    (1, b"\x2a\x4d\x18", Compressed("zstd")),
    (4, b"1AY&SY", Compressed("bzip2")),
    (0, b"\x04\x22\x4d\x18", Compressed("lz4")),
    (0, b"\x02\x21\x4c\x18", Compressed("lz4")),
    (0, b"\x89LZO\0", Compressed("lzop")),
    (257, b"ustar", Archive),
    (0, b"PK\x03\x04", Archive),
    (0, b"7z\xbc\xaf\x27\x1c", Archive),
    (0, b"Rar!\x1a\x07", Archive),
    // cpio
    (0, b"07070", Archive),
    (0, b"vhdxfile", Foreign("vhdx")),
    (0, b"QED\0", Foreign("qed")),
    (0, b"WithoutFreeSpace", Foreign("parallels")),
    (0, b"WithouFreSpacExt", Foreign("parallels")),
];

/// Files that would otherwise pass for raw disks, with what they are and what to do.
pub(super) const REFUSED: &[(usize, &[u8], &str)] = &[
    (0, b"VMA\0", "a Proxmox backup (VMA); run 'vma extract' on a Proxmox host, and import a disk from it"),
    (0, b"# Disk DescriptorFile", "a vmdk descriptor that names other files; import the -flat.vmdk, or convert it"),
    (0, b"COWD", "a VMware snapshot; consolidate the disk, or flatten it with qemu-img convert"),
    (0, b"\xbe\xba\xfe\xca\0\0\0\0", "a VMware snapshot; consolidate the disk, or flatten it with qemu-img convert"),
    (0, b"Bochs Virtual HD", "a Bochs image; convert it with qemu-img first"),
    (0, b"\x3a\xff\x26\xed", "an Android sparse image; convert it with simg2img first"),
    (0, b"partclone-image", "a Clonezilla image of a partition; restore it to a disk first"),
    (0, b"EVF\x09", "an EWF image; convert it with ewfexport first"),
    (8, b"\xac\xcb\xba\xf5\x02", "a ZFS stream; receive it, and import the volume"),
    (0, b"btrfs-stream", "a btrfs stream, not a disk"),
    (0, b"rbd diff v", "an incremental export of Ceph; use 'rbd export'"),
    (0, b"rbd image v", "an export of Ceph in format 2; use 'rbd export --export-format 1'"),
    (0, b"LibvirtQemud", "the saved memory of a VM, not a disk"),
    (0, b"QEVM", "the saved memory of a VM, not a disk"),
    (0, b"hsqs", "a squashfs, such as a container's root file system, not a disk"),
    (0, b"MSWIM\0", "a Windows image (WIM), not a disk; import the installer's ISO"),
    (0, b"Salted__", "encrypted by OpenSSL; decrypt it first"),
    (0, b"age-encryption.org", "encrypted by age; decrypt it first"),
    (514, b"HdrS", "a Linux kernel, not a disk; make a kernel image of it"),
    (0, b"\x7fELF", "a program, not a disk"),
    (0, b"MZ\x90\0", "a Windows program, not a disk"),
    (0, b"!<arch>\n", "a Debian package or an ar archive, not a disk"),
    (0, b"\xed\xab\xee\xdb", "an RPM package, not a disk"),
    (0, b"SQLite format", "a SQLite database, not a disk"),
    (0, b"%PDF-", "a PDF document, not a disk"),
    (0, b"\x89PNG", "a picture, not a disk"),
    (0, b"\xff\xd8\xff", "a picture, not a disk"),
    (0, b"d8:announce", "a torrent file; download the image that it describes"),
];
