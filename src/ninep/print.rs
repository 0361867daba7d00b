//! Debug formatting of messages, one per line, in the fcall(3) format that plan9port's programs print with `-D`:
//!
//! ```text
//! Tversion tag 65535 msize 8192 version '9P2000'
//! Twalk tag 1 fid 0 newfid 1 nwname 2 0:vms 1:42
//! Rwalk tag 1 nwqid 2 0:(0000000000000002 3 d) 1:(000000000000002a 7 d)
//! ```
//!
//! Messages and fields that 9P2000 lacks are printed in the same style: each field's name, then its value.

use super::dialect::Dialect;
use super::field::{Data, Extended, List, NumericId, Qid, Tail};
use super::linux::Attributes;
use super::stat::{CountedStat, Stat, mode};
use super::{Reply, Request};
use std::fmt::{self, Display, Formatter, Write};

/// How many bytes of data are shown (DUMPL of fcall(3)).
const DATA_BYTES_SHOWN: usize = 64;

/// Displays a message as one line.
#[derive(Debug, Clone, Copy)]
pub struct MessageDisplay<M> {
    dialect: Dialect,
    tag: u16,
    message: M,
}

/// Formats a request.
pub fn request<'m>(dialect: Dialect, tag: u16, message: &'m Request<'m>) -> MessageDisplay<&'m Request<'m>> {
    MessageDisplay { dialect, tag, message }
}

/// Formats a reply.
pub fn reply<'m>(dialect: Dialect, tag: u16, message: &'m Reply<'m>) -> MessageDisplay<&'m Reply<'m>> {
    MessageDisplay { dialect, tag, message }
}

impl Display for MessageDisplay<&Request<'_>> {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        write!(formatter, "T{} tag {}", self.message.name().to_ascii_lowercase(), self.tag)?;
        self.message.show_fields(self.dialect, formatter)
    }
}

impl Display for MessageDisplay<&Reply<'_>> {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        write!(formatter, "R{} tag {}", self.message.name().to_ascii_lowercase(), self.tag)?;
        self.message.show_fields(self.dialect, formatter)
    }
}

/// A field that can be printed after a space and its name.
pub(super) trait Show {
    fn show(&self, dialect: Dialect, name: &str, formatter: &mut Formatter<'_>) -> fmt::Result;
}

macro_rules! shown_as_numbers {
    ($($type:ty),*) => {$(
        impl Show for $type {
            fn show(&self, _: Dialect, name: &str, to: &mut Formatter<'_>) -> fmt::Result {
                write!(to, " {name} {self}")
            }
        }
    )*};
}
shown_as_numbers!(u8, u16, u64);

impl Show for u32 {
    fn show(&self, _: Dialect, name: &str, formatter: &mut Formatter<'_>) -> fmt::Result {
        match name {
            "perm" => write!(formatter, " perm {}", Permissions(*self)),
            // NOFID is -1.
            _ if name.ends_with("fid") => write!(formatter, " {name} {}", self.cast_signed()),
            "flags" | "valid" => write!(formatter, " {name} {self:#x}"),
            _ => write!(formatter, " {name} {self}"),
        }
    }
}

/// Displays text on one line by escaping control characters.
struct OneLine<'a>(&'a str);

impl Display for OneLine<'_> {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|c| {
            if blixard_text::is_unprintable(c) {
                write!(formatter, "{}", c.escape_default())
            } else {
                formatter.write_char(c)
            }
        })
    }
}

impl Show for &str {
    fn show(&self, _: Dialect, name: &str, formatter: &mut Formatter<'_>) -> fmt::Result {
        match name {
            "version" => write!(formatter, " version '{}'", OneLine(self)),
            _ => write!(formatter, " {name} {}", OneLine(self)),
        }
    }
}

impl Show for NumericId {
    fn show(&self, dialect: Dialect, name: &str, formatter: &mut Formatter<'_>) -> fmt::Result {
        if dialect == Dialect::Plain { Ok(()) } else { write!(formatter, " {name} {}", self.0.cast_signed()) }
    }
}

impl<T: Show> Show for Extended<T> {
    fn show(&self, dialect: Dialect, name: &str, formatter: &mut Formatter<'_>) -> fmt::Result {
        if dialect == Dialect::Plain { Ok(()) } else { self.0.show(dialect, name, formatter) }
    }
}

impl<T: Show> Show for Tail<T> {
    fn show(&self, dialect: Dialect, name: &str, formatter: &mut Formatter<'_>) -> fmt::Result {
        self.0.show(dialect, name, formatter)
    }
}

impl Display for Qid {
    /// `(path version kind)`: QIDFMT of fcall(3), and the kind's letters.
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        write!(formatter, "({:016x} {} ", self.path, self.version)?;
        for (bit, letter) in [(Qid::DIRECTORY, 'd'), (0x40, 'a'), (0x20, 'l'), (0x08, 'A'), (Qid::LINK, 'L')] {
            if self.kind & bit != 0 {
                formatter.write_char(letter)?;
            }
        }
        formatter.write_char(')')
    }
}

impl Show for Qid {
    fn show(&self, _: Dialect, _: &str, formatter: &mut Formatter<'_>) -> fmt::Result {
        write!(formatter, " qid {self}")
    }
}

impl Show for List<'_, &str> {
    fn show(&self, _: Dialect, _: &str, formatter: &mut Formatter<'_>) -> fmt::Result {
        write!(formatter, " nwname {}", self.len())?;
        self.iter().enumerate().try_for_each(|(n, name)| write!(formatter, " {n}:{}", OneLine(name)))
    }
}

impl Show for List<'_, Qid> {
    fn show(&self, _: Dialect, _: &str, formatter: &mut Formatter<'_>) -> fmt::Result {
        write!(formatter, " nwqid {}", self.len())?;
        self.iter().enumerate().try_for_each(|(n, qid)| write!(formatter, " {n}:{qid}"))
    }
}

impl Show for Data<'_> {
    fn show(&self, _: Dialect, _: &str, formatter: &mut Formatter<'_>) -> fmt::Result {
        write!(formatter, " count {} '", self.0.len())?;
        let shown = self.0.get(..DATA_BYTES_SHOWN).unwrap_or(self.0);
        if shown.iter().all(|byte| matches!(byte, 0 | b'\n' | b'\t' | b' '..=b'~')) {
            for byte in shown {
                match byte {
                    0 => formatter.write_str("\\0")?,
                    b'\n' => formatter.write_str("\\n")?,
                    b'\t' => formatter.write_str("\\t")?,
                    byte => formatter.write_char(char::from(*byte))?,
                }
            }
        } else {
            for (n, word) in shown.chunks(4).enumerate() {
                formatter.write_str(if n == 0 { "" } else { " " })?;
                word.iter().try_for_each(|byte| write!(formatter, "{byte:02x}"))?;
            }
        }
        formatter.write_char('\'')
    }
}

impl Show for CountedStat<'_> {
    fn show(&self, dialect: Dialect, _: &str, formatter: &mut Formatter<'_>) -> fmt::Result {
        let Stat { kind, qid, mode, atime, mtime, .. } = &self.0;
        // Print as fcall(3) does: a field that Twstat leaves unchanged is -1.
        let (length, dev) = (self.0.length.cast_signed(), self.0.dev.cast_signed());
        let Stat { name, uid, gid, muid, extension, n_uid, n_gid, n_muid, .. } = &self.0;
        formatter.write_str(" stat")?;
        [name, uid, gid, muid].into_iter().try_for_each(|text| write!(formatter, " '{}'", OneLine(text)))?;
        write!(formatter, " q {qid} m 0{mode:o} at {atime} mt {mtime} l {length} t {kind} d {dev}")?;
        extension.show(dialect, "ext", formatter)?;
        n_uid.show(dialect, "n_uid", formatter)?;
        n_gid.show(dialect, "n_gid", formatter)?;
        n_muid.show(dialect, "n_muid", formatter)
    }
}

impl Show for Attributes {
    fn show(&self, _: Dialect, _: &str, formatter: &mut Formatter<'_>) -> fmt::Result {
        let Attributes { mode, uid, gid, nlink, size, mtime_sec, data_version, .. } = self;
        write!(
            formatter,
            " mode 0{mode:o} uid {uid} gid {gid} nlink {nlink} size {size} mtime {mtime_sec} version {data_version}"
        )
    }
}

/// Displays permissions in the style of `ls -l`, like dirmodefmt of fcall(3).
struct Permissions(u32);

impl Display for Permissions {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        let has = |bit| self.0 & bit != 0;
        let kind = match () {
            () if has(mode::DIRECTORY) => 'd',
            () if has(mode::APPEND) => 'a',
            () if has(mode::LINK) => 'L',
            () if has(mode::SPECIAL) => 'D',
            () => '-',
        };
        formatter.write_char(kind)?;
        formatter.write_char(if has(mode::EXCLUSIVE) { 'l' } else { '-' })?;
        let letters = ['r', 'w', 'x'].into_iter().cycle().zip((0..9).rev());
        letters.into_iter().try_for_each(|(letter, bit)| formatter.write_char(if has(1 << bit) { letter } else { '-' }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NOFID, NOTAG};
    use bytes::BytesMut;

    fn format_request(dialect: Dialect, message: &Request<'_>) -> String {
        request(dialect, 1, message).to_string()
    }

    fn format_reply(dialect: Dialect, message: &Reply<'_>) -> String {
        reply(dialect, 1, message).to_string()
    }

    #[test]
    fn messages_print_in_fcall_format() {
        use Dialect::Plain;
        let version = Request::Version { msize: 8192, version: "9P2000" };
        let line = request(Plain, NOTAG, &version).to_string();
        assert_eq!(line, "Tversion tag 65535 msize 8192 version '9P2000'");
        let attach = Request::Attach { fid: 0, afid: NOFID, uname: "me", aname: "", n_uname: NumericId(7) };
        assert_eq!(format_request(Plain, &attach), "Tattach tag 1 fid 0 afid -1 uname me aname ");
        assert_eq!(format_request(Dialect::U, &attach), "Tattach tag 1 fid 0 afid -1 uname me aname  n_uname 7");
        let mut scratch = BytesMut::new();
        let names = List::of(&["vms", "42"], &mut scratch).unwrap();
        let walk = Request::Walk { fid: 0, newfid: 1, names };
        assert_eq!(format_request(Plain, &walk), "Twalk tag 1 fid 0 newfid 1 nwname 2 0:vms 1:42");
        let (mut scratch, qid) = (BytesMut::new(), Qid { kind: 0x80, version: 3, path: 2 });
        let qids = List::of(&[qid], &mut scratch).unwrap();
        assert_eq!(format_reply(Plain, &Reply::Walk { qids }), "Rwalk tag 1 nwqid 1 0:(0000000000000002 3 d)");
        assert_eq!(
            format_reply(Plain, &Reply::Open { qid, iounit: 9 }),
            "Ropen tag 1 qid (0000000000000002 3 d) iounit 9"
        );
        let create = Request::Create { fid: 2, name: "x", perm: 0x8000_01ed, mode: 1, extension: Extended("") };
        assert_eq!(format_request(Plain, &create), "Tcreate tag 1 fid 2 name x perm d-rwxr-xr-x mode 1");
        assert_eq!(format_request(Plain, &Request::Flush { oldtag: 5 }), "Tflush tag 1 oldtag 5");
        assert_eq!(format_reply(Plain, &Reply::Flush {}), "Rflush tag 1");
        let error = Reply::Error { ename: "not\nfound", errno: Extended(2) };
        assert_eq!(format_reply(Plain, &error), "Rerror tag 1 ename not\\nfound");
        assert_eq!(format_reply(Dialect::U, &error), "Rerror tag 1 ename not\\nfound errno 2");
        let wstat = Request::Wstat { fid: 2, stat: CountedStat(Stat { length: 0, name: "n", ..Stat::UNTOUCHED }) };
        let qid = "(ffffffffffffffff 4294967295 dalAL)";
        let rest = "m 037777777777 at 4294967295 mt 4294967295 l 0 t 65535 d -1";
        assert_eq!(format_request(Plain, &wstat), format!("Twstat tag 1 fid 2 stat 'n' '' '' '' q {qid} {rest}"));
        assert!(format_request(Dialect::U, &wstat).ends_with(" ext  n_uid -1 n_gid -1 n_muid -1"));
        assert_eq!(
            format_request(Dialect::L, &Request::Lopen { fid: 1, flags: 0x8000 }),
            "Tlopen tag 1 fid 1 flags 0x8000"
        );
    }

    #[test]
    fn data_is_truncated_and_escaped() {
        let shown = |data: &[u8]| format_reply(Dialect::Plain, &Reply::Read { data: Data(data) });
        assert_eq!(shown(b"a\tb\0\n"), "Rread tag 1 count 5 'a\\tb\\0\\n'");
        assert_eq!(shown(b"\xff\x01abc"), "Rread tag 1 count 5 'ff016162 63'");
        assert_eq!(shown(&[b'x'; 100]), format!("Rread tag 1 count 100 '{}'", "x".repeat(64)));
        assert_eq!(shown(b""), "Rread tag 1 count 0 ''");
    }
}
