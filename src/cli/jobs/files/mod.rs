//! `blixard run --files`: a directory, a single file or an archive, which is checked before the job is created.

mod format;
mod limits;
mod links;
mod survey;

use super::input::InputSource;
use crate::exclude::Excludes;
use crate::pack;
use blixard_client::Cluster;
use blixard_command::failure::Failure;
use blixard_command::output::warn;
use blixard_copy::pack::Format;
use futures::FutureExt;
use limits::TooLarge;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use survey::Survey;

/// What `--files` names.
#[derive(Debug, Clone)]
pub(super) struct Files {
    path: PathBuf,
    kind: Kind,
    excludes: Excludes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Directory,
    /// It is sent as an archive with one entry.
    File,
    /// A regular file that is sent as it is.
    Archive,
    /// It is sent as it is, and can be read only once.
    Stream,
}

impl Files {
    /// Without `is_unpacked`, the job reads the bytes on its standard input, so no file is put into an archive.
    pub(super) fn new(path: &Path, patterns: &[String], is_unpacked: bool) -> Result<Files, Failure> {
        let kind = Kind::of(path, is_unpacked).map_err(unreadable(path))?;
        if kind != Kind::Directory && !patterns.is_empty() {
            return Err(Failure::InvalidArguments("--exclude applies only if --files is a directory"));
        }
        let excludes = Excludes::new(path, patterns).map_err(|error| Failure::Object(error.to_string()))?;
        Ok(Files { path: path.to_owned(), kind, excludes })
    }

    /// Warns of what the job will miss. Returns any limit that the files exceed. `line` has the job's attributes.
    pub(super) async fn check(&self, client: &Cluster, line: &str) -> Result<Option<TooLarge>, Failure> {
        let files = self.clone();
        let surveyed = tokio::task::spawn_blocking(move || files.survey()).await;
        let survey = surveyed.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(unreadable(&self.path))?;
        if let Err(too_large) = limits::check(client, line, &survey, self.kind == Kind::Directory).await {
            return Ok(Some(too_large));
        }
        if let Some(warning) = survey.outside_links.warning() {
            warn(warning);
        }
        if self.kind == Kind::File && self.path.extension().is_some_and(|ending| ending.eq_ignore_ascii_case("zip")) {
            let path = self.path.display();
            warn(format!("{path} is copied as one file, because only tar archives are unpacked; unzip it in the job"));
        }
        Ok(None)
    }

    fn survey(&self) -> io::Result<Survey> {
        match self.kind {
            Kind::Directory => Survey::of_directory(&self.path, &self.excludes),
            Kind::File => Survey::of_file(&self.path),
            Kind::Archive => Survey::of_archive(&self.path),
            Kind::Stream => Ok(Survey::default()),
        }
    }

    /// Starts to read the files as an archive. Unchanged files give the same bytes, which a repeated `id=` relies on.
    pub(super) fn open(self) -> Result<InputSource, Failure> {
        let Files { path, kind, excludes } = self;
        let (archive, packed) = match kind {
            Kind::Directory | Kind::File => pack::stream(&path, Format::Sparse, excludes),
            Kind::Archive | Kind::Stream => {
                let file = tokio::fs::File::from_std(File::open(&path).map_err(unreadable(&path))?);
                return Ok((Box::new(file), async { Ok(()) }.boxed()));
            }
        }
        .map_err(unreadable(&path))?;
        Ok((Box::new(archive), packed))
    }
}

impl Kind {
    fn of(path: &Path, is_unpacked: bool) -> io::Result<Kind> {
        let metadata = std::fs::metadata(path)?;
        if metadata.is_dir() {
            // Fail early, before the job is submitted.
            std::fs::read_dir(path)?;
            return Ok(Kind::Directory);
        }
        // A descriptor may be of a regular file, but has no name to give it.
        let is_descriptor = ["/dev/stdin", "/dev/fd", "/proc"].iter().any(|start| path.starts_with(start));
        if !metadata.is_file() || is_descriptor || !is_unpacked {
            return Ok(Kind::Stream);
        }
        Ok(if format::is_archive(path)? { Kind::Archive } else { Kind::File })
    }
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::LocalFile { path: path.to_owned(), error }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::time::{Duration, UNIX_EPOCH};
    use tokio::io::AsyncReadExt;

    async fn sent(path: &Path, patterns: &[&str]) -> Vec<u8> {
        let patterns: Vec<String> = patterns.iter().map(ToString::to_string).collect();
        let (mut input, whole) = Files::new(path, &patterns, true).unwrap().open().unwrap();
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes).await.unwrap();
        whole.await.unwrap();
        bytes
    }

    #[tokio::test]
    async fn a_single_file_keeps_its_name_mode_and_time() {
        let dir = tempfile::tempdir().unwrap();
        let (script, link) = (dir.path().join("v2.py"), dir.path().join("fit.py"));
        fs::write(&script, "print(1)").unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o750)).unwrap();
        File::open(&script).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(1_000_000)).unwrap();
        symlink("v2.py", &link).unwrap();
        let bytes = sent(&link, &[]).await;
        assert_eq!(bytes, sent(&link, &[]).await);
        let mut archive = tar::Archive::new(bytes.as_slice());
        let mut entries = archive.entries().unwrap();
        let entry = entries.next().unwrap().unwrap();
        assert_eq!(entry.path().unwrap(), Path::new("fit.py"));
        assert_eq!((entry.header().mode().unwrap() & 0o7777, entry.header().mtime().unwrap()), (0o750, 1_000_000));
        assert_eq!(io::read_to_string(entry).unwrap(), "print(1)");
        assert!(entries.next().is_none());

        assert_eq!(Kind::of(&link, false).unwrap(), Kind::Stream, "with in=open, the job reads the file itself");
        Files::new(&link, &["*.o".to_owned()], true).unwrap_err();
    }

    #[tokio::test]
    async fn an_excluded_directory_is_left_out_with_its_contents() {
        let dir = tempfile::tempdir().unwrap();
        for name in [".git/objects/a", "src/a.c", "src/a.o"] {
            fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
            fs::write(dir.path().join(name), name).unwrap();
        }
        // The last pattern must not match the directory itself.
        let bytes = sent(dir.path(), &[".git", "*.o", ".*"]).await;
        let mut archive = tar::Archive::new(bytes.as_slice());
        let names: Vec<_> =
            archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().into_owned()).collect();
        assert_eq!(names, [".", "src", "src/a.c"].map(PathBuf::from));
    }
}
