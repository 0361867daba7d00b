//! The disk that a container image becomes. It is a stored format.
//!
//! | Offset | Contents |
//! |---|---|
//! | 0 | a partition table |
//! | 512 | the [`ContainerConfig`], as `KEY=VALUE` entries that each end with a NUL |
//! | 1 MiB | partition 1: the merged layers, as squashfs |
//! | after that, to the end of the disk | partition 2: ext4, for a VM's changes |

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

pub const CONFIG_OFFSET: u64 = 512;
/// A job's request to a guest, of at most 64 KiB, may repeat it.
pub const CONFIG_BYTES_MAX: usize = 32 << 10;
pub const ROOT_OFFSET: u64 = 1 << 20;
/// The directory in a container that has busybox, for an image without `sh` or `tar`. It comes last in `PATH`.
pub const TOOLS_DIR: &str = "/.blixard";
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
        let lists = [("env", &self.env), ("entry-point", &self.entry_point), ("command", &self.command)];
        let entries = lists.into_iter().flat_map(|(key, list)| list.iter().map(move |value| (key, value)));
        let entries = entries.chain([("dir", &self.dir), ("user", &self.user), ("stop-signal", &self.stop_signal)]);
        let text: String = entries
            .map(|(key, value)| (!value.contains('\0')).then(|| format!("{key}={value}\0")))
            .collect::<Option<_>>()?;
        (text.len() <= CONFIG_BYTES_MAX).then_some(text)
    }

    pub fn read(disk: &Path) -> io::Result<ContainerConfig> {
        let mut bytes = vec![0; CONFIG_BYTES_MAX];
        File::open(disk)?.read_exact_at(&mut bytes, CONFIG_OFFSET)?;
        let mut config = ContainerConfig::default();
        for (key, value) in String::from_utf8_lossy(&bytes).split('\0').map_while(|entry| entry.split_once('=')) {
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
        Ok(config)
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
        [self.entry_point.as_slice(), if arguments.is_empty() { &self.command } else { arguments }].concat()
    }
}
