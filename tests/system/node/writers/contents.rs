//! Makes the contents for each kind of file that takes data, and checks that all of it has arrived.

use super::output_of;
use super::table::Data;
use super::writer::Outcome;
use crate::node::fixture::Node;
use crate::support::wait::wait_for;

/// Several of the largest writes of each tool and of the kernel, and within the limit of an HTTP request.
const LARGE_BYTES: usize = 400_000;
/// Just within the limit of a text.
const LARGE_TEXT_BYTES: usize = 60_000;
/// An emulated serial port is slow.
const LARGE_TYPED_BYTES: usize = 2_000;
const DISK_BYTES: usize = 8 << 20;
/// The header of a UEFI variable store has its length here, and then its signature.
const STORE_LENGTH_OFFSET: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    Small,
    Large,
    /// With a hole in the middle, and one at the end.
    Sparse,
}

pub struct Contents {
    kind: Data,
    size: Size,
    pub path: String,
    pub bytes: Vec<u8>,
    /// The secret's version before the write.
    version: Option<String>,
}

impl Contents {
    /// Also creates the object, for a file that can be written only once. Each `number` gives other contents.
    pub fn prepare(node: &Node, kind: Data, size: Size, number: u64) -> Contents {
        let by_size = |large| if size == Size::Small { 100 } else { large };
        let noise = || noise(number, by_size(LARGE_BYTES), size);
        let (path, bytes) = match kind {
            Data::Disk(path) => (path.to_owned(), qcow2(node, noise(), size)),
            Data::Image => {
                node.write("images/new", &format!("name=i{number}\n")).unwrap();
                (format!("images/i{number}/data"), qcow2(node, noise(), size))
            }
            Data::Secret => ("secrets/word/value".to_owned(), noise()),
            Data::JobInput => {
                let job = output_of(node, "blixard new jobs cmd=sha256sum in=open");
                (format!("jobs/{job}/in"), noise())
            }
            Data::ExecInput => {
                let session = output_of(node, "blixard new vms/web/exec cmd=sha256sum in=open linger=1h");
                (format!("vms/web/exec/{session}/in"), noise())
            }
            Data::Firmware(path, signature) => {
                let data = noise();
                let length = (STORE_LENGTH_OFFSET + size_of::<u64>() + signature.len() + data.len()) as u64;
                let header = [&[0; STORE_LENGTH_OFFSET][..], &length.to_le_bytes(), signature.as_bytes()].concat();
                (path.to_owned(), [header, data].concat())
            }
            Data::Text(path, first_line) => {
                (path.to_owned(), (first_line.to_owned() + &comments(number, by_size(LARGE_TEXT_BYTES))).into())
            }
            Data::Console => ("vms/web/console".to_owned(), comments(number, by_size(LARGE_TYPED_BYTES)).into()),
            Data::TofuState => {
                let padding = "x".repeat(by_size(LARGE_BYTES));
                let state = format!(r#"{{"version":4,"serial":{number},"lineage":"a","outputs":{{"x":"{padding}"}}}}"#);
                ("tofu/lab/state".to_owned(), state.into())
            }
        };
        Contents { kind, size, path, bytes, version: node.value("secrets/word/status", "version") }
    }

    pub fn check(&self, node: &Node, outcome: Outcome) -> Result<(), String> {
        let takes_holes = matches!(self.kind, Data::Disk(_) | Data::Image);
        match outcome {
            Outcome::Written => self.check_arrival(node),
            Outcome::Refused(message) if self.size == Size::Sparse && !takes_holes => self.check_advice(node, &message),
            Outcome::Refused(message) => Err(format!("refused: {message}")),
        }
    }

    fn check_advice(&self, node: &Node, message: &str) -> Result<(), String> {
        if !message.contains("'cp --sparse=never'") {
            return Err(format!("refused without a remedy: {message}"));
        }
        let is_unchanged = node.value("secrets/word/status", "version") == self.version;
        if is_unchanged { Ok(()) } else { Err("a part was saved".to_owned()) }
    }

    fn check_arrival(&self, node: &Node) -> Result<(), String> {
        std::fs::write(node.dir().join("expected"), &self.bytes).unwrap();
        let (path, directory) = (&self.path, self.path.rsplit_once('/').unwrap().0);
        let script = match self.kind {
            Data::Disk(_) | Data::Image => {
                format!("cat {directory}/wait; cat {path} > ../found; qemu-img compare ../found ../expected")
            }
            Data::Secret => {
                wait_for("the secret's commit", || node.value("secrets/word/status", "version") != self.version);
                let job = "blixard run 'sha256sum < $WORD' secret=WORD:word:file --follow";
                format!("cmp <({job}) <(sha256sum < ../expected)")
            }
            Data::JobInput => format!("cmp {directory}/out <(sha256sum < ../expected)"),
            Data::ExecInput => {
                format!("cmp {directory}/out <(sha256sum < ../expected) && echo close > {directory}/ctl")
            }
            Data::Firmware(..) | Data::Text(..) | Data::TofuState => format!("cmp {path} ../expected"),
            Data::Console => {
                // The guest's terminal echoes its input.
                let last = str::from_utf8(&self.bytes).unwrap().lines().last().unwrap();
                wait_for("the echo", || node.read("vms/web/log").contains(last));
                return Ok(());
            }
        };
        let output = node.shell("bash", &script);
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.success() { Ok(()) } else { Err(format!("other contents have arrived: {printed}")) }
    }
}

/// Bytes in which a lost, repeated or swapped piece shows.
fn noise(seed: u64, length: usize, size: Size) -> Vec<u8> {
    let mut bytes = Vec::from_iter((0..length as u64).map(|index| {
        let mixed = (index + (seed << 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        ((mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 56) as u8
    }));
    if size == Size::Sparse {
        bytes[length / 8..length / 2].fill(0);
        bytes[length * 5 / 8..].fill(0);
    }
    bytes
}

/// Lines that every text file takes. Their length does not divide the size of any write.
fn comments(number: u64, length: usize) -> String {
    String::from_iter((0..length / 25).map(|line| format!("# write {number:05} line {line:05}\n")))
}

/// A disk that starts with the data.
fn qcow2(node: &Node, data: Vec<u8>, size: Size) -> Vec<u8> {
    let raw = node.dir().join("raw");
    std::fs::write(&raw, data).unwrap();
    std::fs::File::options().write(true).open(&raw).unwrap().set_len(DISK_BYTES as u64).unwrap();
    let options = match size {
        // With the default clusters, even an empty disk takes several writes.
        Size::Small => "cluster_size=4k",
        Size::Large => "cluster_size=64k",
        Size::Sparse => "preallocation=metadata",
    };
    output_of(node, &format!("qemu-img convert -f raw -O qcow2 -o {options} ../raw ../qcow2"));
    std::fs::read(node.dir().join("qcow2")).unwrap()
}
