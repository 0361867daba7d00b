//! The line that `/dump` accepts.

use crate::core::verbs::Attributes;
use blixard_api::dump::{Layout, SUPPLIED_PREFIX, VOLUME_PREFIX, copy_name, escape, unescape};
use blixard_text::{Refusal, attrs, name, yes_no};

pub(crate) const USAGE: &str = "\
# Open this for reading and writing, write one line, and read the answer. A read fails if the answer is incomplete.
# A VERSION is VM/SNAPSHOT, VM@TIME, VM@latest, a detached volume_NAME, or volume_NAME@TIME.
# TIME is any unique start of a backup's time, with or without its dashes and colons.
# In paths and names, %XX stands for a byte. Without path=, it is /.
# snapshots=VM                      a line of JSON for each of its snapshots
# backups=VM                        the same for its backups in all plans; with partial=yes, a plan may be a \"problem\"
# resolve=VERSION                   such a line for that version, whose \"version\" never passes to other data
# stat=VERSION path=PATH            the file as a line of JSON, after following links
# list=VERSION path=PATH            such a line for each entry of the directory. Of count= entries from the name
#                                   from=, each small file has its contents after its line
# files=VERSION path=PATH from=NAME count=NUMBER  the same without the other entries
# read=VERSION path=PATH            the file's contents; offset= and length= select bytes
# tar=VERSION path=PATH             the directory as a tar archive; partial=yes leaves out what cannot be mounted.
#                                   exact=yes adds holes, nanoseconds and extended attributes, and also takes a file
# copy=VERSION path=PATH to=VM      puts that back into the VM's guest, and answers with its warnings. target=PATH is
#                                   another place. copy=VM takes the files of a running guest; recursive=no refuses a
#                                   directory of that
# changes=VERSION to=VERSION path=PATH  a line for each path that was added, removed or modified
# supply=KEY layout=JSON            you serve the chunks of the version supplied_KEY, as 'blixard cp --from' does
";

const KINDS: &[&str] =
    &["snapshots", "backups", "resolve", "stat", "list", "files", "read", "tar", "copy", "changes", "supply"];
const WORD_BYTES_MAX: usize = 200;
const PATH_BYTES_MAX: usize = 4096;
/// As many as a reader's PCI bus has room for.
const DISKS_MAX: usize = 24;
const DISK_BYTES_MAX: u64 = 16 << 40;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    Snapshots(String),
    Backups {
        subject: String,
        may_be_partial: bool,
    },
    Resolve(String),
    Copy(GuestCopy),
    /// One for the guest agent in a reader.
    Command {
        version: String,
        arguments: Vec<String>,
    },
    Changes {
        from: String,
        to: String,
        path: String,
    },
    Supply {
        key: String,
        layout: Layout,
    },
}

/// A copy into a guest. Its paths are escaped.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct GuestCopy {
    pub(super) source: CopySource,
    pub(super) vm: String,
    pub(super) target: String,
    /// The copy's name if the target is a directory.
    pub(super) name: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum CopySource {
    /// With the arguments for its reader.
    Version {
        version: String,
        arguments: Vec<String>,
    },
    Guest {
        vm: String,
        path: String,
        is_recursive: bool,
    },
}

impl Request {
    pub(super) fn parse(data: &[u8]) -> Result<Request, Refusal> {
        let words = attrs::parse_line(blixard_text::decode(data)?.trim())?;
        attrs::check_no_duplicates(&words)?;
        let Some(kind) = KINDS.iter().copied().find(|kind| words.iter().any(|word| word.key == *kind)) else {
            return Err(Refusal::invalid(format!("invalid request: give one of {}=", KINDS.join("=, "))));
        };
        let further: &[&str] = match kind {
            "snapshots" | "resolve" => &[],
            "backups" => &["partial"],
            "list" | "files" => &["path", "from", "count"],
            "copy" => &["path", "to", "target", "partial", "recursive"],
            "read" => &["path", "offset", "length"],
            "tar" => &["path", "partial", "exact"],
            "changes" => &["path", "to"],
            "supply" => &["layout"],
            _ => &["path"],
        };
        let known = [&[kind], further].concat();
        let attributes = Attributes::new(&words, &known, "this request")?;
        let word = |key: &str| parse_word(key, attributes.text(key).unwrap_or_default());
        let path = parse_path(attributes.text("path").unwrap_or("/"))?;
        let may_be_partial = attributes.parsed("partial", yes_no::parse)?.unwrap_or_default();
        let mut arguments = vec![kind.to_owned(), path.clone()];
        match kind {
            "snapshots" => return Ok(Request::Snapshots(word(kind)?)),
            "backups" => return Ok(Request::Backups { subject: word(kind)?, may_be_partial }),
            "resolve" => return Ok(Request::Resolve(word(kind)?)),
            "copy" => return parse_copy(&attributes, &path, may_be_partial).map(Request::Copy),
            "list" if attributes.text("count").is_none() => {}
            "list" | "files" => {
                arguments.push(escape(&unescape(attributes.text("from").unwrap_or_default())));
                arguments.push(attributes.number::<u64>("count")?.unwrap_or(u64::MAX).to_string());
            }
            "changes" => return Ok(Request::Changes { from: word(kind)?, to: word("to")?, path }),
            "supply" => {
                let layout = parse_layout(attributes.text("layout").unwrap_or_default())?;
                return Ok(Request::Supply { key: word(kind)?, layout });
            }
            "read" => {
                arguments.push(attributes.number::<u64>("offset")?.unwrap_or(0).to_string());
                arguments.push(attributes.number::<u64>("length")?.unwrap_or(u64::MAX).to_string());
            }
            "tar" => {
                let is_exact = attributes.parsed("exact", yes_no::parse)?.unwrap_or_default();
                arguments = tar_arguments(&attributes, &path, may_be_partial, is_exact);
            }
            _ => {}
        }
        Ok(Request::Command { version: word(kind)?, arguments })
    }
}

fn tar_arguments(attributes: &Attributes<'_>, path: &str, may_be_partial: bool, is_exact: bool) -> Vec<String> {
    // An exact archive follows a link only if a slash comes after it.
    let given = attributes.text("path").unwrap_or_default();
    let follows_link = is_exact && (given.ends_with('/') || given.ends_with("/."));
    let path = if follows_link { format!("{path}/") } else { path.to_owned() };
    let words = ["tar", &path, if may_be_partial { "partial" } else { "whole" }];
    words.into_iter().chain(is_exact.then_some("exact")).map(str::to_owned).collect()
}

/// `path` is the source's, as a version has it.
fn parse_copy(attributes: &Attributes<'_>, path: &str, may_be_partial: bool) -> Result<GuestCopy, Refusal> {
    let source = parse_word("copy", attributes.text("copy").unwrap_or_default())?;
    let vm = parse_word("to", attributes.text("to").unwrap_or_default())?;
    // A guest's path may be relative, and a `.` at its end counts.
    let given = attributes.text("path").unwrap_or("/");
    let name = escape(copy_name(&unescape(given)));
    let target = match attributes.text("target") {
        Some(target) => parse_path(target).map(|_| target)?,
        None if name == "." => given,
        None => given.trim_end_matches('/').rsplit_once('/').map_or(".", |(parent, _)| parent),
    };
    // The slash is the root, and insists on a directory anywhere else.
    let target = if attributes.text("target").is_some() { target.to_owned() } else { format!("{target}/.") };
    let is_version =
        source.contains(['/', '@']) || source.starts_with(VOLUME_PREFIX) || source.starts_with(SUPPLIED_PREFIX);
    let source = if is_version {
        CopySource::Version { version: source, arguments: tar_arguments(attributes, path, may_be_partial, true) }
    } else {
        let is_recursive = attributes.parsed("recursive", yes_no::parse)?.unwrap_or(true);
        CopySource::Guest { vm: source, path: given.to_owned(), is_recursive }
    };
    Ok(GuestCopy { source, vm, target, name })
}

fn parse_word(key: &str, text: &str) -> Result<String, Refusal> {
    if (1..=WORD_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(text.to_owned());
    }
    Err(Refusal::invalid(format!("invalid {key}=: give a name such as web, web/monday or web@latest")))
}

/// Returns it absolute, and escaped in the one way in which a reader prints it.
fn parse_path(text: &str) -> Result<String, Refusal> {
    let bytes = unescape(text);
    if bytes.len() > PATH_BYTES_MAX || bytes.contains(&0) {
        return Err(Refusal::invalid(format!("invalid path=: use at most {PATH_BYTES_MAX} bytes, and no NUL")));
    }
    let names = bytes.split(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".");
    Ok(format!("/{}", Vec::from_iter(names.map(escape)).join("/")))
}

fn parse_layout(json: &str) -> Result<Layout, Refusal> {
    let layout: Layout =
        serde_json::from_str(json).map_err(|error| Refusal::invalid(format!("invalid layout=: {error}")))?;
    if layout.disks.len() > DISKS_MAX || layout.disks.iter().any(|disk| !(1..=DISK_BYTES_MAX).contains(&disk.bytes)) {
        return Err(Refusal::invalid(format!("invalid layout=: give at most {DISKS_MAX} disks of at most 16T")));
    }
    layout.disks.iter().filter_map(|disk| disk.serial.as_deref()).try_for_each(name::check)?;
    Ok(layout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_without_a_target_returns_to_its_place() {
        for (path, place) in [("/srv/site/", ("/srv/.", "site")), ("/etc", ("/.", "etc")), ("/", ("//.", "."))] {
            let Ok(Request::Copy(copy)) = Request::parse(format!("copy=web/a to=web path={path}").as_bytes()) else {
                panic!("{path}")
            };
            assert_eq!((copy.target.as_str(), copy.name.as_str()), place);
        }
    }

    #[test]
    fn a_request_has_one_kind_and_only_its_attributes() {
        let parsed = Request::parse(b"read=web/a path='etc//./%61 b%0a' offset=5\n").unwrap();
        let arguments = ["read", "/etc/a b%0A", "5", &u64::MAX.to_string()].map(str::to_owned).into();
        assert_eq!(parsed, Request::Command { version: "web/a".to_owned(), arguments });
        let empty_disk = r#"supply=k layout='{"disks":[{"bytes":0}],"mounts":[]}'"#;
        for line in
            ["", "path=/", "list=a read=a", "list=a offset=1", "changes=a", "list='a b'", "list=a path=%00", empty_disk]
        {
            assert_eq!(Request::parse(line.as_bytes()).unwrap_err().code, blixard_text::Code::Invalid, "{line}");
        }
    }
}
