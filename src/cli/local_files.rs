//! `--file FILE:/PATH`, and `file=FILE:/PATH` on a command line or in a spec file. A node gets only the contents.

use blixard_command::failure::Failure;
use blixard_text::attrs::{self, quote};
use blixard_text::guest_file;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const KEYS: [&str; 2] = ["file", "file+"];

/// Puts the contents into each `ATTR=VALUE` that names a local file.
pub(crate) fn in_words(words: &[String]) -> Result<Vec<String>, Failure> {
    let mut all = Vec::new();
    for word in words {
        all.push(match word.split_once('=') {
            Some((key, value)) if is_local(key, value) => format!("{key}={}", read(value, Path::new(""))?),
            _ => word.clone(),
        });
    }
    Ok(all)
}

/// Likewise for the VMs of a spec file, whose paths start in `dir`. The node reports a malformed line.
pub(crate) fn in_spec(text: &[u8], dir: &Path) -> Result<Vec<u8>, Failure> {
    let mut lines = Vec::new();
    for line in text.split(|byte| *byte == b'\n') {
        let source = attrs::utf8(line).ok().filter(|line| line.contains("file="));
        let words = source.and_then(|line| attrs::parse_line(line.trim_end_matches('\r')).ok()).unwrap_or_default();
        let names_file = |word: &attrs::Attr| is_local(&word.key, word.value.as_deref().unwrap_or("="));
        if words.first().is_none_or(|kind| kind.key != "vm") || !words.iter().any(names_file) {
            lines.push(line.to_vec());
            continue;
        }
        let mut printed = Vec::new();
        for word in &words {
            let key = format!("{}{}", if word.secret { "!" } else { "" }, quote(&word.key));
            printed.push(match &word.value {
                Some(value) if names_file(word) => format!("{key}={}", quote(&read(value, dir)?)),
                Some(value) => format!("{key}={}", quote(value)),
                None => key,
            });
        }
        lines.push(printed.join(" ").into_bytes());
    }
    Ok(lines.join(&b'\n'))
}

/// A value with its contents has `=`, and an empty one clears the list.
fn is_local(key: &str, value: &str) -> bool {
    KEYS.contains(&key) && !value.is_empty() && !value.contains('=')
}

/// Turns `FILE:/PATH[:MODE]` into the node's form.
fn read(value: &str, dir: &Path) -> Result<String, Failure> {
    // Docker's users add it, and every such file is read-only.
    let value = value.strip_suffix(":ro").unwrap_or(value);
    let Some((local, place)) = value.rfind(":/").map(|colon| value.split_at(colon)) else {
        return Err(Failure::InvalidArguments("invalid file: expected FILE:/PATH, as in app.conf:/etc/app.conf"));
    };
    let mut place = place.trim_start_matches(':').to_owned();
    let path = dir.join(local);
    let (contents, is_executable) = load(&path).map_err(|error| Failure::LocalFile { path, error })?;
    if is_executable && !place.contains(':') {
        place += ":755";
    }
    Ok(guest_file::print(&place, &contents))
}

fn load(path: &Path) -> io::Result<(Vec<u8>, bool)> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        return Err(io::Error::other("it is a directory; give each file, or copy it to a volume with 'blixard cp'"));
    }
    let mut contents = Vec::new();
    file.take(guest_file::BYTES_MAX as u64 + 1).read_to_end(&mut contents)?;
    guest_file::check_size(contents.len()).map_err(io::Error::other)?;
    Ok((contents, metadata.is_file() && metadata.permissions().mode() & 0o100 != 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_vms_are_read_and_lines_keep_their_numbers() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a b"), "hi").unwrap();
        let kept = "# vm file=x:/y\nvm name=a note='file=x:/y' file=/y:=text\r\nhook file=x:/y\n";
        let text = format!("{kept}vm name=b file='./a b:/etc/c:ro' cmd='it''s' # comment\r\n");
        let expected = format!("{kept}vm name=b file='/etc/c:base64=aGk=' cmd='it''s'\n");
        assert_eq!(String::from_utf8(in_spec(text.as_bytes(), dir.path()).unwrap()).unwrap(), expected);
    }
}
