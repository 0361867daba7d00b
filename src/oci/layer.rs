//! Reads the entries of a layer and verifies it, and writes such entries.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use sha2::{Digest as _, Sha256};
use tar::{EntryType, Header};

use crate::error::{OciError, Result};
use crate::manifest::Digest;

/// The extended header of one entry.
const EXTENSION_BYTES_MAX: usize = 256 << 10;
/// Other extended attributes are the build host's, or would instruct overlayfs.
const KEPT_RECORDS: [&str; 2] = ["SCHILY.xattr.security.capability", "SCHILY.xattr.user."];

type Records = BTreeMap<String, Vec<u8>>;

/// A file in the archive.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) archive: PathBuf,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
    pub(crate) digest: Option<Digest>,
}

impl Member {
    /// Verifies it first.
    pub(crate) fn open(&self) -> Result<impl BufRead + use<>> {
        let open = || {
            let mut file = File::open(&self.archive)?;
            file.seek(SeekFrom::Start(self.offset)).map(|_| BufReader::new(file.take(self.bytes)))
        };
        if let Some(digest) = &self.digest {
            Hashed(open()?, Sha256::new()).finish(digest)?;
        }
        Ok(open()?)
    }
}

struct Hashed<R>(R, Sha256);

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|count| self.1.update(buffer.get(..*count).unwrap_or_default()))
    }
}

impl<R: Read> Hashed<R> {
    fn finish(mut self, digest: &Digest) -> Result<()> {
        io::copy(&mut self, &mut io::sink())?;
        digest.check_hashed(self.1)
    }
}

pub(crate) struct Layer {
    pub(crate) member: Member,
    /// The digest after decompression.
    pub(crate) contents: Digest,
}

impl Layer {
    /// Calls `visit` with each entry's index, path, metadata and data. Returns the decompressed size.
    pub(crate) fn read(
        &self,
        bytes_max: u64,
        visit: impl FnMut(usize, &Path, Inode, &mut dyn Read) -> Result<()>,
    ) -> Result<u64> {
        let mut input = self.member.open()?;
        let decompressed: Box<dyn Read> = match input.fill_buf()? {
            [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
                Box::new(zstd::Decoder::with_buffer(input)?)
            }
            _ => Box::new(input),
        };
        let mut limited = decompressed.take(bytes_max);
        let mut hashed = Hashed(&mut limited, Sha256::new());
        // umoci omits the padding after the last file.
        let read = read_entries((&mut hashed).chain(io::repeat(0).take(1024)), visit)
            .and_then(|()| hashed.finish(&self.contents));
        if limited.limit() == 0 { Err(OciError::Bomb) } else { read.map(|()| bytes_max - limited.limit()) }
    }
}

/// The library's own parser of extended headers fails on a value with a newline, as a capability can be.
fn read_entries(
    input: impl Read,
    mut visit: impl FnMut(usize, &Path, Inode, &mut dyn Read) -> Result<()>,
) -> Result<()> {
    let mut records = Records::new();
    for (index, entry) in tar::Archive::new(input).entries()?.raw(true).enumerate() {
        let mut entry = entry?;
        match entry.header().entry_type() {
            EntryType::XGlobalHeader => {}
            EntryType::XHeader => {
                records = parse_records(&extension(entry)?)
                    .ok_or_else(|| io::Error::other("a layer has a malformed header"))?
            }
            EntryType::GNULongName => records.extend([("path".to_owned(), extension(entry)?)]),
            EntryType::GNULongLink => records.extend([("linkpath".to_owned(), extension(entry)?)]),
            _ => {
                let path = normalized(&to_path(records.get("path").map_or(&entry.path_bytes(), |path| path)))?;
                let inode = Inode::parse(entry.header(), std::mem::take(&mut records));
                let unsupported =
                    || OciError::Entry { path: path.clone(), reason: "is malformed, sparse, or 8G or larger" };
                visit(index, &path, inode.ok_or_else(unsupported)?, &mut entry)?;
            }
        }
    }
    Ok(())
}

fn extension(entry: impl Read) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match entry.take(EXTENSION_BYTES_MAX as u64).read_to_end(&mut bytes)? {
        EXTENSION_BYTES_MAX => Err(OciError::Limit(EXTENSION_BYTES_MAX, "bytes for a file's attributes")),
        _ => Ok(bytes),
    }
}

/// Each record is `LENGTH KEY=VALUE` and a newline.
fn parse_records(mut bytes: &[u8]) -> Option<Records> {
    let mut records = Records::new();
    while !bytes.is_empty() {
        let digits = bytes.split(|byte| *byte == b' ').next()?;
        let record = bytes.split_off(..str::from_utf8(digits).ok()?.parse::<usize>().ok()?)?;
        let mut parts = record.get(digits.len() + 1..)?.strip_suffix(b"\n")?.splitn(2, |byte| *byte == b'=');
        records.insert(String::from_utf8_lossy(parts.next()?).into_owned(), parts.next()?.to_vec());
    }
    Some(records)
}

fn to_path(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).into()
}

/// A path relative to the root, without `.` and `..`.
pub(crate) fn normalized(path: &Path) -> Result<PathBuf> {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir if !normal.pop() => {
                return Err(OciError::Entry { path: path.to_owned(), reason: "leaves the root" });
            }
            _ => {}
        }
    }
    Ok(normal)
}

#[derive(Clone)]
pub(crate) struct Inode {
    pub(crate) kind: EntryType,
    mode: u32,
    uid: u32,
    gid: u32,
    pub(crate) link: PathBuf,
    pub(crate) mtime: u32,
    bytes: u64,
    attributes: Records,
}

/// A directory that no layer describes.
impl Default for Inode {
    fn default() -> Inode {
        Inode {
            kind: EntryType::Directory,
            mode: 0o755,
            uid: 0,
            gid: 0,
            link: PathBuf::new(),
            mtime: 0,
            bytes: 0,
            attributes: Records::new(),
        }
    }
}

impl Inode {
    fn parse(header: &Header, mut records: Records) -> Option<Inode> {
        let number = |key: &str, plain: io::Result<u64>| match records.get(key) {
            Some(text) => str::from_utf8(text).ok()?.split('.').next()?.parse::<u64>().ok(),
            None => Some(plain.unwrap_or_default()),
        };
        let kind = header.entry_type();
        let bytes = header.entry_size().ok()?;
        if kind.is_gnu_sparse()
            || records.keys().any(|key| key.starts_with("GNU.sparse"))
            || number("size", Ok(bytes))? != bytes
        {
            return None;
        }
        Some(Inode {
            kind,
            mode: header.mode().unwrap_or_default() & 0o7777,
            uid: number("uid", header.uid())?.try_into().ok()?,
            gid: number("gid", header.gid())?.try_into().ok()?,
            mtime: number("mtime", header.mtime()).and_then(|time| time.try_into().ok()).unwrap_or_default(),
            link: to_path(records.get("linkpath").map_or(&header.link_name_bytes().unwrap_or_default(), |link| link)),
            bytes: if kind.is_file() { bytes } else { 0 },
            attributes: records
                .extract_if(.., |key, _| KEPT_RECORDS.iter().any(|kept| key.starts_with(kept)))
                .collect(),
        })
    }

    pub(crate) fn hard_link(&self, target: &Path) -> Inode {
        Inode { kind: EntryType::Link, link: target.to_owned(), bytes: 0, attributes: Records::new(), ..*self }
    }

    pub(crate) fn append(&self, archive: &mut tar::Builder<impl Write>, path: &Path, data: impl Read) -> Result<()> {
        let attributes = self.attributes.iter().map(|(key, value)| (key.as_str(), value.as_slice()));
        archive.append_pax_extensions(attributes)?;
        // mksquashfs would strip the leading slash from a link in an extended header.
        for (kind, name) in [(EntryType::GNULongName, path), (EntryType::GNULongLink, &self.link)] {
            if let name @ [_, ..] = name.as_os_str().as_bytes() {
                Inode { kind, bytes: name.len() as u64 + 1, ..Inode::default() }
                    .append_unnamed(archive, name.chain(io::repeat(0)))?;
            }
        }
        self.append_unnamed(archive, data)
    }

    fn append_unnamed(&self, archive: &mut tar::Builder<impl Write>, data: impl Read) -> Result<()> {
        let mut header = Header::new_ustar();
        header.set_entry_type(self.kind);
        header.set_mode(self.mode);
        header.set_uid(self.uid.into());
        header.set_gid(self.gid.into());
        header.set_mtime(self.mtime.into());
        header.set_size(self.bytes);
        Ok(archive.append_data(&mut header, "entry", data.take(self.bytes))?)
    }
}
