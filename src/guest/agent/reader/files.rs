//! The commands that describe and copy the files of a version.

use super::view::{ReadError, View, at, shown};
use blixard_api::dump::{CONTENTS_BYTES_MAX, DIRECTORY_ENTRIES_MAX, Entry, REGULAR, SMALL_FILE_BYTES_MAX, escape};
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const BUFFER_BYTES: usize = 256 << 10;

/// The entries of a directory whose contents a listing carries, if they are small files.
#[derive(Clone, Copy)]
pub(super) struct Selection<'a> {
    /// The first name, escaped.
    pub(super) from: &'a str,
    pub(super) count: u64,
    /// False leaves out the entries without contents.
    pub(super) lists_all: bool,
}

impl Selection<'_> {
    pub(super) const NAMES: Selection<'static> = Selection { from: "", count: 0, lists_all: true };
}

pub(super) fn buffered(output: File) -> BufWriter<File> {
    BufWriter::with_capacity(BUFFER_BYTES, output)
}

pub(super) fn print(output: &mut impl Write, entry: &Entry) -> io::Result<()> {
    serde_json::to_writer(&mut *output, entry)?;
    output.write_all(b"\n")
}

pub(super) fn describe(view: &View, real: &Path, name: String) -> io::Result<Entry> {
    let metadata = real.symlink_metadata().map_err(at(real))?;
    let mut entry = Entry {
        name,
        mode: metadata.mode(),
        uid: metadata.uid(),
        gid: metadata.gid(),
        size: metadata.size(),
        mtime: metadata.mtime(),
        ..Entry::default()
    };
    if metadata.is_symlink() {
        entry.target = Some(escape(real.read_link().map_err(at(real))?.as_os_str().as_bytes()));
    } else {
        entry.problem = view.problem_at(real);
    }
    Ok(entry)
}

/// The escaped names in a directory in their order, each with its real path.
pub(super) fn children(real: &Path) -> io::Result<impl Iterator<Item = (String, PathBuf)>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(real).map_err(at(real))? {
        if names.len() == DIRECTORY_ENTRIES_MAX {
            return Err(io::Error::other(format!("{} has more than {DIRECTORY_ENTRIES_MAX} entries", shown(real))));
        }
        names.push(entry.map_err(at(real))?.file_name());
    }
    names.sort_by_cached_key(|name| escape(name.as_bytes()));
    Ok(names.into_iter().map(move |name| (escape(name.as_bytes()), real.join(name))))
}

pub(super) fn stat(view: &View, path: &Path, output: File) -> Result<(), ReadError> {
    let real = view.find(path)?;
    let mut entry = describe(view, &real, shown(&real))?;
    entry.problems_below = view.problems_below(&real);
    entry.warning.clone_from(&view.warning);
    let is_empty_directory = fs::read_dir(&real).is_ok_and(|mut entries| entries.next().is_none());
    if is_empty_directory && let Some(hint) = &view.hint {
        // It may be where the guest had mounted one of those.
        entry.warning = Some(format!("{} is empty; {hint}", entry.name));
    }
    let mut output = buffered(output);
    print(&mut output, &entry)?;
    Ok(output.flush()?)
}

pub(super) fn find_directory(view: &View, path: &Path) -> Result<PathBuf, ReadError> {
    let real = view.find(path)?;
    if real.is_dir() { Ok(real) } else { Err(ReadError::WrongType(format!("{} is not a directory", shown(&real)))) }
}

pub(super) fn list(view: &View, path: &Path, selection: Selection<'_>, output: File) -> Result<(), ReadError> {
    let mut output = buffered(output);
    let (mut count_left, mut bytes_left) = (selection.count, CONTENTS_BYTES_MAX);
    for (name, real) in children(&find_directory(view, path)?)? {
        let is_selected = count_left > 0 && name.as_str() >= selection.from;
        if !is_selected && !selection.lists_all {
            continue;
        }
        count_left -= u64::from(is_selected);
        let mut entry = describe(view, &real, name)?;
        let mut contents = Vec::new();
        if is_selected && entry.file_type() == REGULAR && entry.size <= SMALL_FILE_BYTES_MAX.min(bytes_left) {
            contents.resize(entry.size as usize, 0);
            // The error of a damaged file is for the one who asks for that file.
            entry.has_contents = File::open(&real).and_then(|mut file| file.read_exact(&mut contents)).is_ok();
        }
        if entry.has_contents || selection.lists_all {
            print(&mut output, &entry)?;
        }
        if entry.has_contents {
            output.write_all(&contents)?;
            bytes_left -= entry.size;
        }
    }
    Ok(output.flush()?)
}

pub(super) fn read(view: &View, path: &Path, offset: u64, length: u64, output: File) -> Result<(), ReadError> {
    let real = view.find(path)?;
    if !real.is_file() {
        return Err(ReadError::WrongType(format!("{} is not a regular file", shown(&real))));
    }
    let mut output = buffered(output);
    let mut file = File::open(&real).map_err(at(&real))?;
    file.seek(SeekFrom::Start(offset)).map_err(at(&real))?;
    io::copy(&mut file.take(length), &mut output).map_err(at(&real))?;
    Ok(output.flush()?)
}
