//! `--file FILE:/PATH`, and `file=FILE:/PATH` on a command line or in a spec file. A node gets only the contents.

use blixard_client::Cluster;
use blixard_command::failure::Failure;
use blixard_command::upload;
use blixard_text::attrs::quote;
use blixard_text::{Attr, Code, continuation, guest_file, size};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const KEYS: [&str; 2] = ["file", "file+"];

/// Puts the contents, or the hash of their upload, into each `ATTR=VALUE` that names a local file.
pub(crate) async fn in_words(client: &Cluster, words: &[String]) -> Result<Vec<String>, Failure> {
    let mut all = Vec::new();
    for word in words {
        all.push(match word.split_once('=') {
            Some((key, value)) if is_local(key, value) => {
                format!("{key}={}", LocalFile::read(value, Path::new(""))?.send(client).await?)
            }
            _ => word.clone(),
        });
    }
    Ok(all)
}

/// Puts the contents into the VMs of a spec file, whose paths start in `dir`. The node uploads the large ones, and
/// reports a malformed line.
pub(crate) fn in_spec(text: &str, dir: &Path) -> Result<String, Failure> {
    let objects = continuation::parse(text).unwrap_or_default();
    let mut lines = Vec::from_iter(text.split('\n').map(str::to_owned));
    for (index, object) in objects.iter().enumerate() {
        let is_vm = object.attrs.first().is_some_and(|kind| kind.key == "vm");
        if !is_vm || !object.attrs.iter().any(names_file) {
            continue;
        }
        // The whole object goes on its first line. Its other lines become blank, so that later ones keep their numbers.
        let end = objects.get(index + 1).map_or(lines.len(), |next| next.number - 1);
        let mut printed = with_contents(&object.attrs, dir)?;
        for line in lines.iter_mut().take(end).skip(object.number - 1) {
            *line = std::mem::take(&mut printed);
        }
    }
    Ok(lines.join("\n"))
}

fn with_contents(words: &[Attr], dir: &Path) -> Result<String, Failure> {
    let mut printed = Vec::new();
    for word in words {
        let key = format!("{}{}", if word.secret { "!" } else { "" }, quote(&word.key));
        printed.push(match &word.value {
            Some(value) if names_file(word) => format!("{key}={}", quote(&LocalFile::read(value, dir)?.inline())),
            Some(value) => format!("{key}={}", quote(value)),
            None => key,
        });
    }
    Ok(printed.join(" "))
}

fn names_file(word: &Attr) -> bool {
    word.value.as_deref().is_some_and(|value| is_local(&word.key, value))
}

/// A value with its contents has `=`, and an empty one clears the list.
fn is_local(key: &str, value: &str) -> bool {
    KEYS.contains(&key) && !value.is_empty() && !value.contains('=')
}

struct LocalFile {
    /// `/PATH` with its options.
    place: String,
    contents: Vec<u8>,
}

impl LocalFile {
    /// Reads the file of `FILE:/PATH[:MODE][:USER[:GROUP]][:rw]`.
    fn read(value: &str, dir: &Path) -> Result<LocalFile, Failure> {
        // Docker's users add it. It is the default.
        let value = value.strip_suffix(":ro").unwrap_or(value);
        let Some((local, place)) = value.rfind(":/").map(|colon| value.split_at(colon)) else {
            return Err(Failure::InvalidArguments("invalid file: expected FILE:/PATH, as in app.conf:/etc/app.conf"));
        };
        let path = dir.join(local);
        let (contents, is_executable) = load(&path).map_err(|error| Failure::LocalFile { path, error })?;
        let mut parts = Vec::from_iter(place.trim_start_matches(':').split(':'));
        let has_mode = parts.get(1).is_some_and(|option| guest_file::is_mode(option));
        if is_executable && !has_mode {
            parts.insert(1, "755");
        }
        Ok(LocalFile { place: parts.join(":"), contents })
    }

    /// The value of `file=`, with the contents.
    fn inline(&self) -> String {
        guest_file::print(&self.place, &self.contents)
    }

    /// Uploads the contents unless they are small, and returns the value of `file=`.
    async fn send(&self, client: &Cluster) -> Result<String, Failure> {
        if self.contents.len() <= guest_file::SMALL_BYTES_MAX {
            return Ok(self.inline());
        }
        let failure = match upload::send(client, &self.contents).await {
            Ok(hash) => return Ok(format!("{}:{hash}", self.place)),
            Err(failure) => failure,
        };
        // The file `upload` is hidden from a confined user.
        if !failure.is_refused_with(Code::NotFound) {
            return Err(failure);
        }
        if self.contents.len() > guest_file::INLINE_BYTES_MAX {
            return Err(Failure::Vm(format!(
                "the file for {} has more than {}, which needs a user who is not confined",
                self.place,
                size::print(guest_file::INLINE_BYTES_MAX as u64)
            )));
        }
        Ok(self.inline())
    }
}

fn load(path: &Path) -> io::Result<(Vec<u8>, bool)> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        return Err(io::Error::other("it is a directory; give each file, or copy it to a volume with 'blixard cp'"));
    }
    let mut contents = Vec::new();
    file.take(guest_file::FILE_BYTES_MAX as u64 + 1).read_to_end(&mut contents)?;
    guest_file::check_file_size(contents.len()).map_err(io::Error::other)?;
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
        let text = format!("{kept}vm name=b \\\nnote=x\n  file='./a b:/etc/c:ro' cmd='it''s' # comment\r\nvm name=c\n");
        let expected = format!("{kept}vm name=b note=x file='/etc/c:base64=aGk=' cmd='it''s'\n\n\nvm name=c\n");
        assert_eq!(in_spec(&text, dir.path()).unwrap(), expected);
    }

    #[test]
    fn an_executable_file_gets_its_mode_before_the_other_options() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("run"), "hi").unwrap();
        std::fs::set_permissions(dir.path().join("run"), std::fs::Permissions::from_mode(0o700)).unwrap();
        let place = |value| LocalFile::read(value, dir.path()).unwrap().place;
        assert_eq!(
            ["run:/a", "run:/a:rw", "run:/a:app:rw", "run:/a:500:7"].map(place),
            ["/a:755", "/a:755:rw", "/a:755:app:rw", "/a:500:7"]
        );
    }
}
