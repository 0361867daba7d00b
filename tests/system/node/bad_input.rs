//! Runs the bad-input table over FUSE and 9P, with two clients that share no code with the server.

use super::fixture::simulated;
use crate::support::table::{Client, Refused, run};
use std::ffi::OsStr;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

fn to_refused(error: std::io::Error) -> Refused {
    (error.raw_os_error().unwrap_or_else(|| panic!("{error} has no errno")), None)
}

/// A client that uses ordinary system calls on the mount.
pub struct FuseClient(pub PathBuf);

impl FuseClient {
    fn full_path(&self, path: &[u8]) -> PathBuf {
        self.0.join(OsStr::from_bytes(path))
    }
}

impl Client for FuseClient {
    fn write(&mut self, path: &[u8], data: &[u8]) -> Result<(), Refused> {
        let data = &ended(path, data);
        let mut file = std::fs::File::options().append(true).open(self.full_path(path)).map_err(to_refused)?;
        let n = file.write(data).map_err(to_refused)?;
        assert_eq!(n, data.len(), "a short write");
        Ok(())
    }

    fn ask(&mut self, path: &[u8], data: &[u8]) -> Result<Vec<u8>, Refused> {
        let data = &ended(path, data);
        let mut file =
            std::fs::File::options().read(true).write(true).open(self.full_path(path)).map_err(to_refused)?;
        file.write_all(data).map_err(to_refused)?;
        let mut response = Vec::new();
        file.read_to_end(&mut response).map_err(to_refused)?;
        Ok(response)
    }

    fn read(&mut self, path: &[u8]) -> Result<Vec<u8>, Refused> {
        let nonblock = rustix::fs::OFlags::NONBLOCK.bits() as i32;
        let mut file = std::fs::File::options()
            .read(true)
            .custom_flags(nonblock)
            .open(self.full_path(path))
            .map_err(to_refused)?;
        let mut text = Vec::new();
        file.read_to_end(&mut text).map_err(to_refused)?;
        Ok(text)
    }

    fn remove(&mut self, path: &[u8], directory: bool) -> Result<(), Refused> {
        let path = self.full_path(path);
        if directory { std::fs::remove_dir(path) } else { std::fs::remove_file(path) }.map_err(to_refused)
    }

    fn make_directory(&mut self, path: &[u8]) -> Result<(), Refused> {
        std::fs::create_dir(self.full_path(path)).map_err(to_refused)
    }

    fn create(&mut self, path: &[u8]) -> Result<(), Refused> {
        std::fs::File::options().write(true).create_new(true).open(self.full_path(path)).map(drop).map_err(to_refused)
    }

    fn write_after_rmdir(&mut self, path: &[u8], directory: &[u8], data: &[u8]) -> Result<(), Refused> {
        let mut file = std::fs::File::options().write(true).open(self.full_path(path)).map_err(to_refused)?;
        self.remove(directory, true)?;
        file.write(data).map(|n| assert_eq!(n, data.len(), "a short write")).map_err(to_refused)
    }
}

/// A handwritten 9P2000.L client (after diod's protocol.md), independent of the server's codec.
pub struct NinePClient {
    stream: UnixStream,
}

const ROOT: u32 = 0;
const FID: u32 = 1;
const HELD_FID: u32 = 2;
const SYMLINK: u8 = 0x02;
const NONBLOCK: u32 = 0o4000;
const COUNT: u32 = 8192;

/// The lines of a case are one transaction only if the last has its newline.
fn ended(path: &[u8], data: &[u8]) -> Vec<u8> {
    let takes_lines = blixard::api::behaviour::Behaviour::of_path(&String::from_utf8_lossy(path)).writes.takes_lines();
    if takes_lines && data.contains(&b'\n') { blixard::text::lines::terminated(data.into()) } else { data.into() }
}

fn encode_string(text: &[u8]) -> Vec<u8> {
    [&u16::try_from(text.len()).unwrap().to_le_bytes(), text].concat()
}

fn encode_u32(number: u32) -> Vec<u8> {
    number.to_le_bytes().to_vec()
}

impl NinePClient {
    pub fn connect(socket: &Path) -> NinePClient {
        let mut client = NinePClient { stream: UnixStream::connect(socket).unwrap() };
        client.ask(100, &[encode_u32(1 << 18), encode_string(b"9P2000.L")]).unwrap();
        client
            .ask(
                104,
                &[encode_u32(ROOT), encode_u32(u32::MAX), encode_string(b""), encode_string(b""), encode_u32(u32::MAX)],
            )
            .unwrap();
        client
    }

    /// Sends one request. Returns the reply's body, or the errno of an Rlerror.
    fn ask(&mut self, kind: u8, parts: &[Vec<u8>]) -> Result<Vec<u8>, i32> {
        let body = parts.concat();
        let size = encode_u32(u32::try_from(body.len() + 7).unwrap());
        let tag: u16 = if kind == 100 { u16::MAX } else { 7 };
        self.stream.write_all(&[size, vec![kind], tag.to_le_bytes().to_vec(), body].concat()).unwrap();
        let mut head = [0; 7];
        self.stream.read_exact(&mut head).unwrap();
        let mut body = vec![0; u32::from_le_bytes(head[..4].try_into().unwrap()) as usize - 7];
        self.stream.read_exact(&mut body).unwrap();
        assert_eq!(u16::from_le_bytes([head[5], head[6]]), tag);
        match head[4] {
            7 => Err(i32::from_le_bytes(body[..4].try_into().unwrap())),
            reply => {
                assert_eq!(reply, kind + 1);
                Ok(body)
            }
        }
    }

    fn clunk(&mut self) {
        self.ask(120, &[encode_u32(FID)]).unwrap();
    }

    /// Walks `FID` to the path one name at a time, following links, as Linux does.
    fn walk(&mut self, path: &[u8]) -> Result<(), i32> {
        self.ask(110, &[encode_u32(ROOT), encode_u32(FID), vec![0, 0]])?;
        let mut names: Vec<Vec<u8>> =
            path.split(|b| *b == b'/').map(<[u8]>::to_vec).filter(|n| !n.is_empty()).collect();
        names.reverse();
        while let Some(name) = names.pop() {
            let walked = self.ask(110, &[encode_u32(FID), encode_u32(FID), vec![1, 0], encode_string(&name)]);
            let walked = walked.inspect_err(|_| self.clunk())?;
            if walked[2] & SYMLINK != 0 && !names.is_empty() {
                let target = self.ask(22, &[encode_u32(FID)])?[2..].to_vec();
                self.ask(110, &[encode_u32(FID), encode_u32(FID), vec![1, 0], encode_string(b"..")])?;
                names.push(target);
            }
        }
        Ok(())
    }

    /// Opens the path, runs `act`, and clunks regardless of the result.
    fn with_open<T>(
        &mut self,
        path: &[u8],
        flags: u32,
        act: impl FnOnce(&mut NinePClient) -> Result<T, i32>,
    ) -> Result<T, Refused> {
        let to_error = |errno| (errno, None);
        self.walk(path).map_err(to_error)?;
        let result = self.ask(12, &[encode_u32(FID), encode_u32(flags)]).and_then(|_| act(self));
        self.clunk();
        result.map_err(to_error)
    }

    fn write_all(&mut self, data: &[u8]) -> Result<(), i32> {
        let count = u32::try_from(data.len()).unwrap();
        let reply = self.ask(118, &[encode_u32(FID), vec![0; 8], encode_u32(count), data.to_vec()])?;
        assert_eq!(reply, encode_u32(count), "a short write");
        Ok(())
    }

    fn read_all(&mut self) -> Result<Vec<u8>, i32> {
        let mut all = Vec::new();
        loop {
            let offset = (all.len() as u64).to_le_bytes().to_vec();
            let reply = self.ask(116, &[encode_u32(FID), offset, encode_u32(COUNT)])?;
            if reply[..4] == [0; 4] {
                return Ok(all);
            }
            all.extend_from_slice(&reply[4..]);
        }
    }

    /// Sends a request about a name in its parent directory, then clunks the directory's fid.
    fn in_parent(&mut self, path: &[u8], kind: u8, parts: impl FnOnce(&[u8]) -> Vec<Vec<u8>>) -> Result<(), Refused> {
        let slash = path.iter().rposition(|b| *b == b'/');
        let (dir, name) = slash.map_or((&b""[..], path), |at| (&path[..at], &path[at + 1..]));
        self.walk(dir).map_err(|errno| (errno, None))?;
        let result = self.ask(kind, &parts(name));
        self.clunk();
        result.map(drop).map_err(|errno| (errno, None))
    }
}

/// Fields of an Rgetattr.
#[derive(Debug, PartialEq, Eq)]
pub struct Attributes {
    pub qid_path: u64,
    pub mode: u32,
    pub links: u64,
    pub size: u64,
}

/// A Treaddir entry: the qid path, the `DT_*` type and the name.
pub type Entry = (u64, u8, Vec<u8>);

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().unwrap()
}

/// Extra operations for the tests that inspect the whole tree.
impl NinePClient {
    /// Like lstat(2): a final link is not followed.
    pub fn attributes(&mut self, path: &[u8]) -> Attributes {
        self.walk(path).unwrap();
        let all = 0x3fff_u64.to_le_bytes().to_vec();
        let reply = self.ask(24, &[encode_u32(FID), all]).unwrap();
        self.clunk();
        Attributes {
            qid_path: u64::from_le_bytes(bytes_at(&reply, 13)),
            mode: u32::from_le_bytes(bytes_at(&reply, 21)),
            links: u64::from_le_bytes(bytes_at(&reply, 33)),
            size: u64::from_le_bytes(bytes_at(&reply, 49)),
        }
    }

    /// Tries to open the path for writing.
    pub fn opens_for_writing(&mut self, path: &[u8]) -> Result<(), i32> {
        self.with_open(path, 1, |_| Ok(())).map_err(|(errno, _)| errno)
    }

    /// All entries of a directory except `.` and `..`, read in chunks of `count` bytes.
    pub fn list(&mut self, path: &[u8], count: u32) -> Vec<Entry> {
        let (mut entries, mut offset) = (Vec::new(), 0_u64);
        let listed = self.with_open(path, 0, |client| {
            loop {
                let chunk = client.ask(40, &[encode_u32(FID), offset.to_le_bytes().to_vec(), encode_u32(count)])?;
                let mut rest = &chunk[4..];
                if rest.is_empty() {
                    return Ok(());
                }
                while !rest.is_empty() {
                    let length = usize::from(u16::from_le_bytes(bytes_at(rest, 22)));
                    offset = u64::from_le_bytes(bytes_at(rest, 13));
                    entries.push((u64::from_le_bytes(bytes_at(rest, 5)), rest[21], rest[24..24 + length].to_vec()));
                    rest = &rest[24 + length..];
                }
            }
        });
        listed.unwrap();
        entries.retain(|(.., name)| name != b"." && name != b"..");
        entries
    }

    /// Reads a finite file byte by byte, backwards.
    pub fn bytes_backwards(&mut self, path: &[u8], size: u64) -> Vec<u8> {
        let read = self.with_open(path, 0, |client| {
            let mut bytes = Vec::new();
            for offset in (0..size).rev() {
                let reply = client.ask(116, &[encode_u32(FID), offset.to_le_bytes().to_vec(), encode_u32(1)])?;
                bytes.extend_from_slice(&reply[4..]);
            }
            Ok(bytes)
        });
        let mut bytes = read.unwrap();
        bytes.reverse();
        bytes
    }
}

impl Client for NinePClient {
    fn write(&mut self, path: &[u8], data: &[u8]) -> Result<(), Refused> {
        let data = &ended(path, data);
        self.with_open(path, 1, |client| client.write_all(data))
    }

    fn ask(&mut self, path: &[u8], data: &[u8]) -> Result<Vec<u8>, Refused> {
        let data = &ended(path, data);
        self.with_open(path, 2, |client| client.write_all(data).and_then(|()| client.read_all()))
    }

    fn read(&mut self, path: &[u8]) -> Result<Vec<u8>, Refused> {
        self.with_open(path, NONBLOCK, NinePClient::read_all)
    }

    fn remove(&mut self, path: &[u8], directory: bool) -> Result<(), Refused> {
        // As Linux does, walk to the entry before removing it.
        self.walk(path).map_err(|errno| (errno, None))?;
        self.clunk();
        let flags = if directory { 0x200 } else { 0 };
        self.in_parent(path, 76, |name| vec![encode_u32(FID), encode_string(name), encode_u32(flags)])
    }

    fn make_directory(&mut self, path: &[u8]) -> Result<(), Refused> {
        self.in_parent(path, 72, |name| vec![encode_u32(FID), encode_string(name), encode_u32(0o755), encode_u32(0)])
    }

    fn create(&mut self, path: &[u8]) -> Result<(), Refused> {
        self.in_parent(path, 14, |name| {
            vec![encode_u32(FID), encode_string(name), encode_u32(0o101), encode_u32(0o644), encode_u32(0)]
        })
    }

    fn write_after_rmdir(&mut self, path: &[u8], directory: &[u8], data: &[u8]) -> Result<(), Refused> {
        let to_error = |errno| (errno, None);
        self.walk(path).map_err(to_error)?;
        self.ask(110, &[encode_u32(FID), encode_u32(HELD_FID), vec![0, 0]]).map_err(to_error)?;
        self.clunk();
        self.ask(12, &[encode_u32(HELD_FID), encode_u32(1)]).map_err(to_error)?;
        self.remove(directory, true)?;
        let count = encode_u32(u32::try_from(data.len()).unwrap());
        let written = self.ask(118, &[encode_u32(HELD_FID), vec![0; 8], count, data.to_vec()]);
        self.ask(120, &[encode_u32(HELD_FID)]).unwrap();
        written.map(drop).map_err(to_error)
    }
}

#[test]
fn bad_input_over_fuse() {
    let node = simulated();
    run(&mut FuseClient(node.mount()));
}

#[test]
fn bad_input_over_9p() {
    let node = simulated();
    run(&mut NinePClient::connect(&node.data().join("sock")));
}
