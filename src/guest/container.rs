//! The disk that a container image becomes. It is a stored format.
//!
//! | Offset | Contents |
//! |---|---|
//! | 0 | a partition table |
//! | 512 | the [`ContainerConfig`], as `KEY=VALUE` entries that each end with a NUL |
//! | 1 MiB | partition 1: the merged layers, as squashfs |
//! | after that, to the end of the disk | partition 2: ext4, for a VM's changes |
//!
//! Partition 2 has the overlay's `upper` and `work`, and in `first` the SHA-256 of this image. Each image that
//! `set image=` has added has `disk`, `upper` and `work` in `systems/SHA256`. The file `current` names the one to boot;
//! if it is empty or missing, that is partition 1. Likewise, `steady` names the last one whose entry point has lasted,
//! and `restored` the one that came from a backup without its image. Beside each `upper`, the file `mounted` lists
//! the directories that had a volume at that system's last boot, and `placeholders` the empty files that were created
//! as the mount points of `file=`. The partition's `volume-placeholders` lists those on volumes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The variable that names the directory of a container image whose new files are results of the job. It is no
/// attribute, because an older agent would refuse that.
pub const WORKDIR_VARIABLE: &str = "BLIXARD_WORKDIR";

pub const CONFIG_OFFSET: u64 = 512;
/// A job's request to a guest, of at most 64 KiB, may repeat it.
pub const CONFIG_BYTES_MAX: usize = 32 << 10;
pub const ROOT_OFFSET: u64 = 1 << 20;
/// The directory in a container that has busybox, for an image without `sh` or `tar`. It comes last in `PATH`.
pub const TOOLS_DIR: &str = "/.blixard";
/// The directory of the files of `secret=VARIABLE:NAME:file`.
pub const SECRETS_DIR: &str = "/run/secrets";
/// Those of the changes and of volumes, whatever the host's defaults are. With `meta_bg` they can grow to any size.
pub const EXT4_FEATURES: &str = "none,has_journal,extent,huge_file,large_file,dir_nlink,dir_index,filetype,ext_attr,\
    extra_isize,sparse_super,flex_bg,meta_bg,metadata_csum,64bit";
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// How an image's programs run. An empty value is not set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerConfig {
    pub env: Vec<String>,
    pub entry_point: Vec<String>,
    pub command: Vec<String>,
    pub dir: String,
    /// `USER[:GROUP]`, by name or number.
    pub user: String,
    pub stop_signal: String,
}

impl ContainerConfig {
    /// None if it is too large, or has a NUL.
    pub fn encode(&self) -> Option<String> {
        encode_entries(self.entries()).filter(|text| text.len() <= CONFIG_BYTES_MAX)
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = (&'static str, &String)> {
        let lists = [("env", &self.env), ("entry-point", &self.entry_point), ("command", &self.command)];
        let entries = lists.into_iter().flat_map(|(key, list)| list.iter().map(move |value| (key, value)));
        entries.chain([("dir", &self.dir), ("user", &self.user), ("stop-signal", &self.stop_signal)])
    }

    pub fn read(disk: &Path) -> io::Result<ContainerConfig> {
        let mut bytes = vec![0; CONFIG_BYTES_MAX];
        File::open(disk)?.read_exact_at(&mut bytes, CONFIG_OFFSET)?;
        Ok(ContainerConfig::decode(&String::from_utf8_lossy(&bytes)))
    }

    pub(crate) fn decode(text: &str) -> ContainerConfig {
        let mut config = ContainerConfig::default();
        for (key, value) in decode_entries(text) {
            let value = value.to_owned();
            match key {
                "env" => config.env.push(value),
                "entry-point" => config.entry_point.push(value),
                "command" => config.command.push(value),
                "dir" => config.dir = value,
                "user" => config.user = value,
                "stop-signal" => config.stop_signal = value,
                _ => {}
            }
        }
        config
    }

    /// Applies what a user has given. As in Docker, another entry point drops the image's command.
    #[must_use]
    pub fn overridden(mut self, given: ContainerConfig) -> ContainerConfig {
        self.env.extend(given.env);
        if !given.entry_point.is_empty() {
            self.entry_point = given.entry_point;
            self.command.clear();
        }
        if !given.command.is_empty() {
            self.command = given.command;
        }
        if !given.dir.is_empty() {
            self.dir = given.dir;
        }
        if !given.user.is_empty() {
            self.user = given.user;
        }
        self
    }

    /// A later one replaces an earlier one of the same name.
    pub fn variables(&self) -> Vec<(String, String)> {
        let own = self.env.iter().filter_map(|entry| entry.split_once('=')).filter(|(name, _)| !name.is_empty());
        let extended = |(name, value): (&str, &str)| {
            (name.to_owned(), if name == "PATH" { format!("{value}:{TOOLS_DIR}") } else { value.to_owned() })
        };
        [("PATH", DEFAULT_PATH)].into_iter().chain(own).map(extended).collect()
    }

    /// The entry point with these arguments, or without any, with the image's command.
    pub fn argv(&self, arguments: &[String]) -> Vec<String> {
        // `ENTRYPOINT [""]` removes the entry point of the parent image.
        let entry_point = if self.entry_point == [""] { &[] } else { self.entry_point.as_slice() };
        [entry_point, if arguments.is_empty() { &self.command } else { arguments }].concat()
    }
}

/// None if a value has a NUL.
pub(crate) fn encode_entries<'a>(entries: impl Iterator<Item = (&'static str, &'a String)>) -> Option<String> {
    entries.map(|(key, value)| (!value.contains('\0')).then(|| format!("{key}={value}\0"))).collect()
}

pub(crate) fn decode_entries(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.split('\0').map_while(|entry| entry.split_once('='))
}
