//! The protocol between the host and the supervisor of a container's entry point, over the agent's `/service`.
//!
//! The supervisor sends one [`Message`] per line. The host answers a request with a sparse file: extents that each have
//! an [`ExtentHeader`]. On a new connection, the supervisor starts its preparations over or repeats its status.
//!
//! The entry point's output has a connection of its own, `/output`. Each frame is a 32-bit little-endian length and
//! that much output. The host answers with one byte once it has stored the frame.

use std::time::Duration;

use blixard_ninep::client::{ClientError, ClientFile};
use blixard_text::attrs::{Attr, parse_words, quote};
use blixard_text::{hex, one_line};

use crate::container::{ContainerConfig, decode_entries, encode_entries};

/// A new file system has this directory until it has got the image's files.
pub const UNFILLED_MARKER: &str = ".blixard-unfilled";
/// As [`Settings::system`], the one that the disk ran when that was last None.
pub const RESTORED_SYSTEM: &str = "restored";
/// `blixard-guest forget-share PATH` lets services start without a share with `--keep`.
pub const FORGET_SHARE_ARGUMENT: &str = "forget-share";
/// As the user of a share, the one that a container's service runs as. In any other guest it is root.
pub const SERVICE_USER: &str = "@service";

pub const BLOCK_BYTES: usize = 4096;
pub const FRAME_BYTES_MAX: usize = 64 << 10;
/// The limits of [`RunningService::unmounted_data`].
pub const UNMOUNTED_DIRS_MAX: usize = 8;
const UNMOUNTED_PATH_BYTES_MAX: usize = 256;
const LINE_BYTES_MAX: u32 = 32 << 10;
/// It allows for a guest that is writing to a slow disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(300);

/// What a VM adds to its image. It has the values of secrets, so it is not `Debug`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Settings {
    pub overrides: ContainerConfig,
    /// None leaves the choice to the guest.
    pub is_pid1: Option<bool>,
    pub mounts: Vec<Mount>,
    /// The names and contents of the files in [`crate::container::SECRETS_DIR`].
    pub secret_files: Vec<(String, Vec<u8>)>,
    /// Those of `file=`, and of the secrets that have a path.
    pub files: Vec<PlacedFile>,
    /// The image's `VOLUME`s that have no mount.
    pub unmounted: Vec<String>,
    /// The directories that had a volume at the last boot.
    pub last_mounted: Vec<String>,
    /// The SHA-256 of the image that the disk was made from.
    pub first_system: String,
    /// The SHA-256 of the image to run. None keeps the one that the disk has.
    pub system: Option<String>,
    /// The mount points of the shares that the entry point waits for, even if they have never been mounted.
    pub awaited_shares: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    pub serial: String,
    pub path: String,
    pub is_read_only: bool,
}

#[derive(Clone, PartialEq, Eq)]
pub struct PlacedFile {
    pub path: String,
    pub mode: u16,
    /// `USER[:GROUP]`. None for the service's user.
    pub owner: Option<String>,
    pub is_writable: bool,
    pub contents: Vec<u8>,
}

impl Settings {
    /// None if a value has a NUL.
    pub fn encode(&self) -> Option<String> {
        let mut own = vec![("first-system", self.first_system.clone())];
        own.extend(self.system.clone().map(|system| ("system", system)));
        own.extend(self.is_pid1.map(|is_pid1| ("pid1", is_pid1.to_string())));
        // A running guest keeps its agent, and that of 0.7.0 does neither unless it is told to.
        own.extend(["output-read", "awaits-shares"].map(|key| (key, true.to_string())));
        own.extend(self.awaited_shares.iter().map(|path| ("awaited-share", path.clone())));
        own.extend(self.unmounted.iter().map(|path| ("unmounted", path.clone())));
        own.extend(self.last_mounted.iter().map(|path| ("last-mounted", path.clone())));
        for Mount { serial, path, is_read_only } in &self.mounts {
            own.push((if *is_read_only { "mount-ro" } else { "mount" }, format!("{serial}:{path}")));
        }
        for (name, contents) in &self.secret_files {
            own.push(("secret", format!("{name}:{}", hex(contents))));
        }
        for PlacedFile { path, mode, owner, is_writable, contents } in &self.files {
            own.push(("file", format!("{mode}:{}:{path}", hex(contents))));
            // These describe the file before them.
            own.extend(owner.clone().map(|owner| ("file-owner", owner)));
            own.push(("file-writable", is_writable.to_string()));
        }
        encode_entries(self.overrides.entries().chain(own.iter().map(|(key, value)| (*key, value))))
    }

    pub fn decode(text: &str) -> Option<Settings> {
        let mut settings = Settings { overrides: ContainerConfig::decode(text), ..Settings::default() };
        for (key, value) in decode_entries(text) {
            match key {
                "first-system" => settings.first_system = value.to_owned(),
                "system" => settings.system = Some(value.to_owned()),
                "pid1" => settings.is_pid1 = value.parse().ok(),
                "awaited-share" => settings.awaited_shares.push(value.to_owned()),
                "unmounted" => settings.unmounted.push(value.to_owned()),
                "last-mounted" => settings.last_mounted.push(value.to_owned()),
                "mount" | "mount-ro" => {
                    let (serial, path) = value.split_once(':')?;
                    let is_read_only = key == "mount-ro";
                    settings.mounts.push(Mount { serial: serial.to_owned(), path: path.to_owned(), is_read_only });
                }
                "file" => {
                    let [mode, digits, path] = *Vec::from_iter(value.splitn(3, ':')) else { return None };
                    settings.files.push(PlacedFile {
                        path: path.to_owned(),
                        mode: mode.parse().ok()?,
                        owner: None,
                        is_writable: false,
                        contents: hex::decode(digits).ok()?,
                    });
                }
                "file-owner" => settings.files.last_mut()?.owner = Some(value.to_owned()),
                "file-writable" => settings.files.last_mut()?.is_writable = value == "true",
                "secret" => {
                    let (name, digits) = value.split_once(':')?;
                    settings.secret_files.push((name.to_owned(), hex::decode(digits).ok()?));
                }
                _ => {}
            }
        }
        Some(settings)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// Requests the [`Settings`].
    Settings,
    /// Requests the disk of [`Settings::system`].
    Image,
    /// Requests an empty ext4 file system of this size. busybox cannot create one with a journal.
    FileSystem {
        bytes: u64,
    },
    /// The entry point starts when the share with `--keep` has returned to this directory.
    AwaitingShare(String),
    /// A command in the guest has ended the wait for one of [`Settings::awaited_shares`].
    ShareGivenUp(String),
    Running(RunningService),
    /// The guest waits for the host to power it off.
    Failed(String),
}

/// The status of an entry point that runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunningService {
    /// It has outlasted its first moments.
    pub is_steady: bool,
    /// Those of [`Settings::unmounted`] that are not empty.
    pub with_data: Vec<String>,
    /// The directories with files that another image would lack. None before the guest's first scan, and from an older
    /// guest. An older host takes them for `with_data`, of which it keeps only the image's `VOLUME`s.
    pub unmounted_data: Option<Vec<String>>,
}

impl RunningService {
    fn print(&self) -> String {
        let mut line = format!("steady={}", self.is_steady);
        line.extend(self.with_data.iter().map(|path| format!(" data={}", quote(path))));
        if let Some(dirs) = &self.unmounted_data {
            line += " scanned";
            line.extend(dirs.iter().map(|path| format!(" unmounted={}", quote(path))));
        }
        line + "\n"
    }

    /// Drops what no honest guest sends.
    fn parse(is_steady: bool, words: impl Iterator<Item = Attr>) -> RunningService {
        let mut service = RunningService { is_steady, ..RunningService::default() };
        for word in words {
            match (word.key.as_str(), word.value, &mut service.unmounted_data) {
                ("data", Some(path), _) => service.with_data.push(path),
                ("scanned", _, dirs) => *dirs = Some(Vec::new()),
                ("unmounted", Some(path), Some(dirs)) if is_reportable(&path) && dirs.len() < UNMOUNTED_DIRS_MAX => {
                    dirs.push(path);
                }
                _ => {}
            }
        }
        service
    }
}

/// Whether [`RunningService::unmounted_data`] may have this path, which users see in a list with commas.
pub fn is_reportable(path: &str) -> bool {
    let is_printable = one_line(path) == path && !path.contains(',');
    path.starts_with('/') && path != "/" && path.len() <= UNMOUNTED_PATH_BYTES_MAX && is_printable
}

impl Message {
    pub fn print(&self) -> String {
        match self {
            Message::Settings => "settings\n".to_owned(),
            Message::Image => "image\n".to_owned(),
            Message::FileSystem { bytes } => format!("file-system={bytes}\n"),
            Message::AwaitingShare(path) => format!("awaiting-share={}\n", quote(path)),
            Message::ShareGivenUp(path) => format!("share-given-up={}\n", quote(path)),
            Message::Running(service) => service.print(),
            Message::Failed(reason) => format!("failed={}\n", quote(reason)),
        }
    }

    fn parse(line: &[u8]) -> Option<Message> {
        let mut words = parse_words(str::from_utf8(line).ok()?.trim_end_matches('\n')).ok()?.into_iter();
        let first = words.next()?;
        match first.key.as_str() {
            "settings" => Some(Message::Settings),
            "image" => Some(Message::Image),
            "file-system" => Some(Message::FileSystem { bytes: first.value?.parse().ok()? }),
            "awaiting-share" => Some(Message::AwaitingShare(first.value?)),
            "share-given-up" => Some(Message::ShareGivenUp(first.value?)),
            "steady" => Some(Message::Running(RunningService::parse(first.value?.parse().ok()?, words))),
            "failed" => Some(Message::Failed(first.value?)),
            _ => None,
        }
    }
}

/// The offset and the length of an extent, little-endian. The last one is empty, and its offset is the file's size.
pub type ExtentHeader = [[u8; 8]; 2];

/// The host's end of a connection.
pub struct Supervisor {
    pub(crate) file: ClientFile,
    pub(crate) received: Vec<u8>,
}

impl Supervisor {
    /// Waits without a timeout.
    pub async fn next(&mut self) -> Result<Message, ClientError> {
        let malformed = || ClientError::Protocol("the guest's supervisor sent a malformed line".to_owned());
        loop {
            if let Some(end) = self.received.iter().position(|byte| *byte == b'\n') {
                return Message::parse(self.received.drain(..=end).as_slice()).ok_or_else(malformed);
            }
            if self.received.len() > LINE_BYTES_MAX as usize {
                return Err(malformed());
            }
            let more = self.file.read_some(0, LINE_BYTES_MAX, None).await?;
            if more.is_empty() {
                return Err(ClientError::Closed("the guest's supervisor has exited".to_owned()));
            }
            self.received.extend(more);
        }
    }

    pub async fn send_extent(&self, offset: u64, data: &[u8]) -> Result<(), ClientError> {
        let header: ExtentHeader = [offset, data.len() as u64].map(u64::to_le_bytes);
        for chunk in [header.as_flattened(), data].concat().chunks(self.file.write_max().max(1)) {
            self.file.write_with_timeout(Some(WRITE_TIMEOUT), 0, chunk).await?;
        }
        Ok(())
    }

    pub async fn end_file(&self, bytes: u64) -> Result<(), ClientError> {
        self.send_extent(bytes, &[]).await
    }
}

/// The host's end of `/output`.
pub struct ServiceOutput(pub(crate) ClientFile);

impl ServiceOutput {
    /// Waits without a timeout. The guest sends the frame again on each connection, until it is acknowledged.
    pub async fn next(&self) -> Result<Vec<u8>, ClientError> {
        let mut received = Vec::new();
        loop {
            if let Some((header, output)) = received.split_first_chunk() {
                let length = u32::from_le_bytes(*header) as usize;
                if length > FRAME_BYTES_MAX || output.len() > length {
                    return Err(ClientError::Protocol("the guest's supervisor sent a malformed frame".to_owned()));
                }
                if output.len() == length {
                    return Ok(output.to_vec());
                }
            }
            let more = self.0.read(0).await?;
            if more.is_empty() {
                return Err(ClientError::Closed("the guest's entry point has ended".to_owned()));
            }
            received.extend(more);
        }
    }

    pub async fn acknowledge(&self) -> Result<(), ClientError> {
        self.0.write_with_timeout(Some(WRITE_TIMEOUT), 0, &[0]).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn unmounted_data_is_limited_and_printable() {
        let dirs = |line: &str| match Message::parse(line.as_bytes()) {
            Some(Message::Running(service)) => service.unmounted_data,
            other => panic!("{other:?}"),
        };
        assert_eq!(dirs("steady=true data=/data\n"), None);
        assert_eq!(dirs("steady=true scanned later=1\n"), Some(Vec::new()));

        let mut sent = ["data", "/", "/a\u{1b}[2J", "/a\nb", "/a,b", &"/a".repeat(200)].map(str::to_owned).to_vec();
        sent.extend(vec!["/data".to_owned(); 20]);
        let line = RunningService { unmounted_data: Some(sent), ..RunningService::default() }.print();
        assert_eq!(dirs(&line), Some(vec!["/data".to_owned(); UNMOUNTED_DIRS_MAX]));
    }

    proptest! {
        #[test]
        fn settings_and_messages_round_trip(text in "[^\0]{1,20}", contents: Vec<u8>, flag: bool, bytes: u64) {
            let settings = Settings {
                overrides: ContainerConfig { env: vec![text.clone()], ..ContainerConfig::default() },
                is_pid1: Some(flag),
                mounts: vec![Mount { serial: "data".into(), path: text.clone(), is_read_only: flag }],
                files: vec![PlacedFile {
                    path: text.clone(),
                    mode: 0o600,
                    owner: flag.then(|| "app:7".into()),
                    is_writable: flag,
                    contents: contents.clone(),
                }],
                secret_files: vec![("KEY".into(), contents)],
                unmounted: vec![text.clone()],
                last_mounted: vec![text.clone()],
                first_system: "a".into(),
                system: Some("b".into()),
                awaited_shares: vec!["/app".to_owned()],
            };
            prop_assert!(Settings::decode(&settings.encode().unwrap()) == Some(settings));

            let unmounted_data = flag.then(|| vec!["/my data".to_owned()]);
            let with_data = vec![text.clone(); 2];
            let running = Message::Running(RunningService { is_steady: flag, with_data, unmounted_data });
            let awaiting = Message::AwaitingShare(text.clone());
            for message in [Message::Image, Message::FileSystem { bytes }, awaiting, running, Message::Failed(text)] {
                prop_assert_eq!(message.print().matches('\n').count(), 1);
                prop_assert_eq!(Message::parse(message.print().as_bytes()), Some(message));
            }
        }
    }
}
