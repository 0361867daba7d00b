//! The fence deadline: a small file that tells a node's fences how long its fenced VMs may keep running.
//!
//! Only the agent writes it, after each acknowledged lease renewal. It is on tmpfs, so a hung disk cannot block a fence
//! and no stale file survives a reboot. The data directory has a symlink to it.
//!
//! ```text
//! 00000000000000000001 00000004711000000000 93c2d1f0a5b6e788    epoch, expiry in CLOCK_BOOTTIME ns, checksum
//! 00000000000000000001 00000004714333000000 07aa61bcd2e94f15
//! ```
//!
//! The two lines are overwritten alternately, in place, so a reader that sees a torn write still has the other line.
//! The later valid line counts, and the expiry never moves backwards.
//!
//! A **lease epoch** is an unbroken chain of leases: each renewal was acknowledged before the previous lease expired.
//! After an expiry, other nodes may have started the VMs. A VM from an earlier epoch is therefore killed even if the
//! node regains its lease before the fence checks.
//!
//! A third line, if present, marks the epoch's lease as **unbounded**: other nodes never expire it, so the VMs may
//! outlive the expiry. A fence of an older release reads only two lines, and kills its VM as usual.

use super::HostError;
use super::clock::BootClock;
use blixard_util::mutants::{Mutant, injected};
use rustix::fs::{FsWord, OFlags};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const LINE_BYTES: usize = 20 + 1 + 20 + 1 + 16 + 1;
/// The offset of the line that marks the lease as unbounded.
const UNBOUNDED_OFFSET: u64 = 2 * LINE_BYTES as u64;
/// How often a fence checks that the lease is still unbounded, while it is not being renewed. An inotify instance for
/// each fence would exceed the usual limit of 128 per user. It must not exceed the shortest lease.
pub const UNBOUNDED_RECHECK_NS: u64 = 1_000_000_000;
/// The symlink in the data directory.
const LINK: &str = "deadline";
/// The statfs(2) magic numbers of tmpfs and ramfs.
const MEMORY_FS_MAGICS: [FsWord; 2] = [0x0102_1994, 0x8584_58f6];

/// A lease's epoch and expiry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseTerm {
    /// Counts unbroken chains of leases. 0 means that there has never been a lease.
    pub epoch: u64,
    /// When the lease expires, on the host's boot clock.
    pub expires_ns: u64,
}

impl LeaseTerm {
    /// The term after a renewal until `expires_ns` that was acknowledged by `now_ns`.
    pub fn renewed(self, expires_ns: u64, now_ns: u64) -> LeaseTerm {
        let unbroken = self.epoch > 0 && (now_ns < self.expires_ns || injected(Mutant::LeaseEpochKept));
        LeaseTerm { epoch: if unbroken { self.epoch } else { self.epoch + 1 }, ..self.extended(expires_ns) }
    }

    /// The same epoch, until at least `expires_ns`.
    pub fn extended(self, expires_ns: u64) -> LeaseTerm {
        LeaseTerm { epoch: self.epoch, expires_ns: expires_ns.max(self.expires_ns) }
    }

    /// May a VM from this epoch be running now?
    pub fn allows(self, epoch: u64, now_ns: u64) -> bool {
        self.epoch == epoch && (now_ns < self.expires_ns || injected(Mutant::FenceDeaf))
    }

    fn to_line(self) -> String {
        format!("{:020} {:020} {:016x}\n", self.epoch, self.expires_ns, self.checksum())
    }

    fn from_line(line: &[u8]) -> Option<LeaseTerm> {
        let mut words = std::str::from_utf8(line).ok()?.strip_suffix('\n')?.split(' ');
        let term = LeaseTerm { epoch: words.next()?.parse().ok()?, expires_ns: words.next()?.parse().ok()? };
        (u64::from_str_radix(words.next()?, 16).ok()? == term.checksum()).then_some(term)
    }

    /// A checksum that detects a torn line, using SplitMix64's mixing function (Steele, Lea, Flood 2014).
    fn checksum(self) -> u64 {
        [self.epoch, self.expires_ns].into_iter().fold(0x9e37_79b9_7f4a_7c15, |hash: u64, word| {
            let z = hash.wrapping_add(word);
            let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            z ^ (z >> 31)
        })
    }
}

/// Reads the term from an open file. Fails if neither line is valid.
pub fn read(file: &File) -> io::Result<LeaseTerm> {
    let [first, second] = read_lines(file)?;
    first.max(second).ok_or_else(malformed)
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the deadline file is malformed")
}

fn read_lines(file: &File) -> io::Result<[Option<LeaseTerm>; 2]> {
    let mut bytes = [0; 2 * LINE_BYTES];
    file.read_exact_at(&mut bytes, 0).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => malformed(),
        _ => error,
    })?;
    let (first, second) = bytes.split_at(LINE_BYTES);
    Ok([LeaseTerm::from_line(first), LeaseTerm::from_line(second)])
}

/// Is the lease of this epoch marked as unbounded? The mark of a deleted file is void, since no later run of the daemon
/// could revoke it.
fn is_unbounded(file: &File, epoch: u64) -> bool {
    let mut line = [0; LINE_BYTES];
    file.read_exact_at(&mut line, UNBOUNDED_OFFSET).is_ok()
        && LeaseTerm::from_line(&line) == Some(LeaseTerm { epoch, expires_ns: u64::MAX })
        && file.metadata().is_ok_and(|metadata| metadata.nlink() > 0)
}

/// A fence's decision: the time of its next check if a VM from this epoch may keep running, or `None` if it must be
/// killed.
pub fn next_check_ns(file: &File, epoch: u64, clock: &dyn BootClock) -> io::Result<Option<u64>> {
    // Measured from before the read, so that a fence that was frozen after it checks again at once.
    let recheck_ns = clock.now_ns().saturating_add(UNBOUNDED_RECHECK_NS);
    // Read before the term, which the writer extends before it removes the mark.
    let is_unbounded = is_unbounded(file, epoch);
    let term = read(file)?;
    if term.allows(epoch, clock.now_ns()) {
        return Ok(Some(term.expires_ns));
    }
    Ok((is_unbounded && term.epoch == epoch).then_some(recheck_ns))
}

/// Opens a deadline file for reading.
pub fn open(path: &Path) -> io::Result<File> {
    File::open(path)
}

/// Does the file at `path` allow a VM from this epoch to run now? An unreadable file allows nothing.
pub fn allows(path: &Path, epoch: u64, clock: &dyn BootClock) -> bool {
    matches!(open(path).and_then(|file| next_check_ns(&file, epoch, clock)), Ok(Some(_)))
}

/// Where deadline files are kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeadlineDir {
    /// Under the first of these directories that is memory-backed.
    Memory(Vec<PathBuf>),
    /// In the data directory itself. This is for simulated VMs, which neither block on a disk nor outlive the host.
    Data,
}

impl DeadlineDir {
    /// The usual tmpfs directories: /run on most hosts, and /dev/shm, which containers have too.
    pub fn of_host() -> DeadlineDir {
        let runtime_dir = if rustix::process::geteuid().is_root() {
            Some("/run".into())
        } else {
            std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from).filter(|dir| dir.is_absolute())
        };
        DeadlineDir::Memory(runtime_dir.into_iter().chain([PathBuf::from("/dev/shm")]).collect())
    }

    /// Creates a file with this term in the first usable directory.
    fn new_file(&self, data_dir: &Path, term: LeaseTerm) -> Result<(PathBuf, File), HostError> {
        let DeadlineDir::Memory(dirs) = self else {
            let path = data_dir.join(LINK);
            let file = create_file(&path, term).map_err(|error| HostError::io(path.display(), error))?;
            return Ok((path, file));
        };
        let mut reasons = String::new();
        for parent in dirs {
            let created = private_dir(parent).and_then(|dir| Ok(dir.join(random_name()?)));
            match created.and_then(|path| create_file(&path, term).map(|file| (path, file))) {
                Ok(created) => return Ok(created),
                Err(error) => reasons.push_str(&format!("; {}: {error}", parent.display())),
            }
        }
        Err(HostError(format!(
            "ha=restart is unavailable: there is no tmpfs directory for the fence deadline{reasons}"
        )))
    }
}

/// Creates a private subdirectory of a memory-backed directory.
fn private_dir(parent: &Path) -> io::Result<PathBuf> {
    let fs_type = rustix::fs::statfs(parent)?.f_type;
    if !MEMORY_FS_MAGICS.contains(&fs_type) {
        return Err(io::Error::other("it is not in memory (tmpfs)"));
    }
    // Not /run/blixard, which a service manager may remove whenever the daemon stops.
    let uid = rustix::process::geteuid().as_raw();
    let dir = parent.join(format!("blixard-deadlines-{uid}"));
    match std::fs::DirBuilder::new().mode(0o700).create(&dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    let found = std::fs::symlink_metadata(&dir)?;
    if found.is_dir() && found.uid() == uid && found.mode() & 0o077 == 0 {
        return Ok(dir);
    }
    Err(io::Error::other(format!("{} is not a private directory of this user", dir.display())))
}

/// Creates a file with this term on both lines.
fn create_file(path: &Path, term: LeaseTerm) -> io::Result<File> {
    let file = File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(path)?;
    let written = file.write_all_at(term.to_line().repeat(2).as_bytes(), 0);
    if written.is_err() {
        // Nothing would ever find the incomplete file to remove it.
        let _ = std::fs::remove_file(path);
    }
    written.map(|()| file)
}

fn random_name() -> io::Result<String> {
    let mut random = [0; 8];
    rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty())?;
    Ok(format!("{:016x}", u64::from_ne_bytes(random)))
}

/// The writer's handle to the deadline file.
#[derive(Debug)]
pub struct DeadlineFile {
    file: File,
    path: PathBuf,
    /// The index of the line to overwrite next.
    next: usize,
    term: LeaseTerm,
}

impl DeadlineFile {
    /// Opens this data directory's deadline file, if there is a valid one.
    pub fn find(data_dir: &Path, dir: &DeadlineDir) -> Result<Option<DeadlineFile>, HostError> {
        let link = data_dir.join(LINK);
        let failed = |error: io::Error| HostError::io(link.display(), error);
        let path = match dir {
            DeadlineDir::Data => link.clone(),
            DeadlineDir::Memory(_) => match std::fs::read_link(&link) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                target => target.map_err(failed)?,
            },
        };
        let file = match File::options().read(true).write(true).custom_flags(nofollow()).open(&path) {
            // This is normal after a reboot.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(failed)?,
        };
        let fs_type = rustix::fs::fstatfs(file.as_fd()).map_err(|e| failed(e.into()))?.f_type;
        if matches!(dir, DeadlineDir::Memory(_)) && !MEMORY_FS_MAGICS.contains(&fs_type) {
            return Ok(None);
        }
        let lines = match read_lines(&file) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Ok(None),
            lines => lines.map_err(failed)?,
        };
        let [first, second] = lines;
        // Overwrite the torn or older line first.
        let next = usize::from(first >= second);
        Ok(first.max(second).map(|term| DeadlineFile { file, path, next, term }))
    }

    /// Opens this data directory's deadline file, or creates it with this term.
    pub fn find_or_create(data_dir: &Path, dir: &DeadlineDir, term: LeaseTerm) -> Result<DeadlineFile, HostError> {
        if let Some(mut found) = DeadlineFile::find(data_dir, dir)? {
            found.write(term).map_err(|e| HostError::io(found.path.display(), e))?;
            return Ok(found);
        }
        let (path, file) = dir.new_file(data_dir, term)?;
        if *dir != DeadlineDir::Data {
            let new = data_dir.join(format!("{LINK}.new"));
            let _ = std::fs::remove_file(&new);
            let linked =
                std::os::unix::fs::symlink(&path, &new).and_then(|()| std::fs::rename(&new, data_dir.join(LINK)));
            if let Err(error) = linked {
                // Without the link, nothing would ever find the file.
                let _ = std::fs::remove_file(&path);
                return Err(HostError::io(data_dir.join(LINK).display(), error));
            }
        }
        Ok(DeadlineFile { file, path, next: 0, term })
    }

    /// The file's path, which is stable until the host reboots.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn term(&self) -> LeaseTerm {
        self.term
    }

    /// Is the lease of the current epoch marked as unbounded?
    pub fn is_unbounded(&self) -> bool {
        is_unbounded(&self.file, self.term.epoch)
    }

    /// Marks the lease of the current epoch as unbounded, or removes the mark.
    pub fn set_unbounded(&mut self, is_unbounded: bool) -> io::Result<()> {
        if !is_unbounded {
            return self.file.set_len(UNBOUNDED_OFFSET);
        }
        let mark = LeaseTerm { epoch: self.term.epoch, expires_ns: u64::MAX };
        self.file.write_all_at(mark.to_line().as_bytes(), UNBOUNDED_OFFSET)
    }

    /// Writes a term, unless it is no later than the current one. On error, the previous term remains valid.
    pub fn write(&mut self, term: LeaseTerm) -> io::Result<()> {
        if term <= self.term {
            return Ok(());
        }
        let at = u64::try_from(self.next * LINE_BYTES).unwrap_or(0);
        self.file.write_all_at(term.to_line().as_bytes(), at)?;
        (self.next, self.term) = (1 - self.next, term);
        Ok(())
    }
}

fn nofollow() -> i32 {
    i32::try_from(OFlags::NOFOLLOW.bits()).unwrap_or(0)
}

/// The path of the marker that records which generation a fence has killed, and this run directory's generation. The
/// marker is outside the run directory, which belongs to the guest's uid.
fn fenced_marker(run_dir: &Path) -> Option<(PathBuf, &str)> {
    Some((run_dir.parent()?.join("fenced"), run_dir.file_name()?.to_str()?))
}

/// Records that a fence has killed the VM of this run directory.
pub fn mark_fenced(run_dir: &Path) -> io::Result<()> {
    let (marker, generation) = fenced_marker(run_dir).ok_or(io::ErrorKind::InvalidInput)?;
    std::fs::write(marker, format!("{generation}\n"))
}

/// Did a fence kill the VM of this run directory?
pub fn was_fenced(run_dir: &Path) -> bool {
    fenced_marker(run_dir).is_some_and(|(marker, generation)| {
        std::fs::read_to_string(marker).is_ok_and(|text| text.strip_suffix('\n') == Some(generation))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_continues_only_if_renewed_before_expiry() {
        let first = LeaseTerm::default().renewed(100, 0);
        assert_eq!(first, LeaseTerm { epoch: 1, expires_ns: 100 });
        assert_eq!(first.renewed(150, 99), LeaseTerm { epoch: 1, expires_ns: 150 });
        assert_eq!(first.renewed(90, 50), first, "the expiry never moves backwards");
        assert_eq!(
            first.renewed(200, 100),
            LeaseTerm { epoch: 2, expires_ns: 200 },
            "a renewal acknowledged at the expiry starts a new epoch"
        );
        assert!(first.allows(1, 99) && !first.allows(1, 100) && !first.allows(2, 99) && !first.allows(0, 0));
    }

    #[test]
    fn the_written_term_is_read_back_and_never_regresses() {
        let data_dir = tempfile::tempdir().unwrap();
        let location = DeadlineDir::Data;
        assert!(DeadlineFile::find(data_dir.path(), &location).unwrap().is_none());
        let mut file =
            DeadlineFile::find_or_create(data_dir.path(), &location, LeaseTerm { epoch: 1, expires_ns: 5 }).unwrap();
        let reader = open(file.path()).unwrap();
        assert_eq!(read(&reader).unwrap(), LeaseTerm { epoch: 1, expires_ns: 5 });
        for (epoch, expires_ns, expected) in [(1, 9, 9), (1, 7, 9), (1, 12, 12), (0, 99, 12), (2, 20, 20)] {
            file.write(LeaseTerm { epoch, expires_ns }).unwrap();
            assert_eq!(read(&reader).unwrap().expires_ns, expected);
        }
        let again =
            DeadlineFile::find_or_create(data_dir.path(), &location, LeaseTerm { epoch: 1, expires_ns: 99 }).unwrap();
        assert_eq!(again.term(), LeaseTerm { epoch: 2, expires_ns: 20 });
    }

    /// A reader that sees any part of a write gets either the old term or the new one.
    #[test]
    fn a_torn_write_is_ignored() {
        let data_dir = tempfile::tempdir().unwrap();
        let terms = [5, 19, 123, 99_999, 100_000].map(|expires_ns| LeaseTerm { epoch: 1, expires_ns });
        let mut file = DeadlineFile::find_or_create(data_dir.path(), &DeadlineDir::Data, terms[0]).unwrap();
        let reader = open(file.path()).unwrap();
        for pair in terms.windows(2) {
            let before = std::fs::read(file.path()).unwrap();
            file.write(pair[1]).unwrap();
            let after = std::fs::read(file.path()).unwrap();
            for cut in 0..=after.len() {
                for torn in [[&after[..cut], &before[cut..]].concat(), [&before[..cut], &after[cut..]].concat()] {
                    std::fs::write(file.path(), torn).unwrap();
                    assert!(pair.contains(&read(&reader).unwrap()), "{pair:?} cut at {cut}");
                }
            }
            std::fs::write(file.path(), after).unwrap();
        }
        // The next run overwrites the torn line.
        let mut torn = std::fs::read(file.path()).unwrap();
        torn[3] ^= 1;
        std::fs::write(file.path(), torn).unwrap();
        let mut found = DeadlineFile::find(data_dir.path(), &DeadlineDir::Data).unwrap().unwrap();
        let valid = found.term();
        found.write(LeaseTerm { epoch: 1, expires_ns: 200_000 }).unwrap();
        let lines = read_lines(&reader).unwrap();
        assert_eq!(lines.iter().flatten().count(), 2, "{lines:?}");
        assert!(lines.contains(&Some(valid)));
    }

    #[test]
    fn an_unbounded_lease_outlives_its_term_until_the_mark_is_removed() {
        struct FixedClock(u64);
        impl BootClock for FixedClock {
            fn now_ns(&self) -> u64 {
                self.0
            }
        }
        let (data_dir, term) = (tempfile::tempdir().unwrap(), LeaseTerm { epoch: 2, expires_ns: 100 });
        let mut file = DeadlineFile::find_or_create(data_dir.path(), &DeadlineDir::Data, term).unwrap();
        let reader = open(file.path()).unwrap();
        let check = |epoch, now_ns| next_check_ns(&reader, epoch, &FixedClock(now_ns)).unwrap();
        assert_eq!((check(2, 99), check(2, 100)), (Some(100), None));
        file.set_unbounded(true).unwrap();
        assert_eq!((check(2, 99), check(2, 500), check(1, 99)), (Some(100), Some(500 + UNBOUNDED_RECHECK_NS), None));
        assert_eq!(read(&reader).unwrap(), term, "an older fence sees only the bounded term");
        assert!(DeadlineFile::find(data_dir.path(), &DeadlineDir::Data).unwrap().unwrap().is_unbounded());
        file.set_unbounded(false).unwrap();
        assert_eq!((check(2, 99), check(2, 500)), (Some(100), None));
        file.set_unbounded(true).unwrap();
        std::fs::remove_file(file.path()).unwrap();
        assert_eq!(check(2, 500), None);
    }

    #[test]
    fn a_malformed_file_allows_nothing() {
        let data_dir = tempfile::tempdir().unwrap();
        let path = data_dir.path().join("deadline");
        let clock = crate::clock::HostClock;
        assert!(!allows(&path, 1, &clock));
        for text in ["", "soon\n", &"9".repeat(2 * LINE_BYTES)] {
            std::fs::write(&path, text).unwrap();
            assert!(read(&open(&path).unwrap()).is_err() && !allows(&path, 1, &clock), "{text}");
            assert!(DeadlineFile::find(data_dir.path(), &DeadlineDir::Data).unwrap().is_none(), "{text}");
        }
        std::fs::write(&path, LeaseTerm { epoch: 1, expires_ns: u64::MAX }.to_line().repeat(2)).unwrap();
        assert!(allows(&path, 1, &clock));
    }

    #[test]
    fn the_file_is_private_and_on_tmpfs() {
        let (data_dir, disk) =
            (tempfile::tempdir().unwrap(), tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap());
        let location = DeadlineDir::Memory(vec![disk.path().to_owned(), "/dev/shm".into()]);
        let term = LeaseTerm { epoch: 1, expires_ns: 7 };
        let file = DeadlineFile::find_or_create(data_dir.path(), &location, term).unwrap();
        let path = file.path().to_owned();
        assert!(path.starts_with("/dev/shm"), "{path:?}");
        assert_eq!(std::fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(std::fs::metadata(path.parent().unwrap()).unwrap().mode() & 0o777, 0o700);
        assert_eq!(std::fs::read_link(data_dir.path().join(LINK)).unwrap(), path);
        assert_eq!(DeadlineFile::find(data_dir.path(), &location).unwrap().unwrap().term(), term);
        // After a reboot, the link dangles.
        std::fs::remove_file(&path).unwrap();
        assert!(DeadlineFile::find(data_dir.path(), &location).unwrap().is_none());
        // A file on disk may be from an earlier boot.
        std::fs::write(disk.path().join("old"), term.to_line().repeat(2)).unwrap();
        std::fs::remove_file(data_dir.path().join(LINK)).unwrap();
        std::os::unix::fs::symlink(disk.path().join("old"), data_dir.path().join(LINK)).unwrap();
        assert!(DeadlineFile::find(data_dir.path(), &location).unwrap().is_none());
        let nowhere = DeadlineDir::Memory(vec![disk.path().to_owned()]);
        let error = DeadlineFile::find_or_create(data_dir.path(), &nowhere, term).unwrap_err();
        assert!(error.to_string().contains("not in memory"), "{error}");
    }

    #[test]
    fn a_fenced_marker_applies_to_one_generation() {
        let vm_dir = tempfile::tempdir().unwrap();
        let run_dir = |generation: &str| vm_dir.path().join(generation);
        assert!(!was_fenced(&run_dir("3")));
        mark_fenced(&run_dir("3")).unwrap();
        assert!(was_fenced(&run_dir("3")) && !was_fenced(&run_dir("2")) && !was_fenced(&run_dir("33")));
    }
}
