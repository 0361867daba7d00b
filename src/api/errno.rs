//! The errnos of the wire. They have Linux's names and numbers, whatever the client runs on.

pub use blixard_text::Code;

const ERRNOS: [(Code, &str, i32); 21] = [
    (Code::Invalid, "EINVAL", 22),
    (Code::NotFound, "ENOENT", 2),
    (Code::Exists, "EEXIST", 17),
    (Code::Denied, "EACCES", 13),
    (Code::Busy, "EBUSY", 16),
    (Code::NoSpace, "ENOSPC", 28),
    (Code::Stale, "ESTALE", 116),
    (Code::Again, "EAGAIN", 11),
    (Code::TimedOut, "ETIMEDOUT", 110),
    (Code::Interrupted, "EINTR", 4),
    (Code::HostDown, "EHOSTDOWN", 112),
    (Code::TooLong, "EMSGSIZE", 90),
    (Code::IsDirectory, "EISDIR", 21),
    (Code::NotDirectory, "ENOTDIR", 20),
    (Code::NotPermitted, "EPERM", 1),
    (Code::NotEmpty, "ENOTEMPTY", 39),
    (Code::NameTooLong, "ENAMETOOLONG", 36),
    (Code::BadFile, "EBADF", 9),
    (Code::Fault, "EIO", 5),
    (Code::Unsupported, "EOPNOTSUPP", 95),
    (Code::OverQuota, "EDQUOT", 122),
];

/// Such as `EBUSY`.
pub fn name(code: Code) -> &'static str {
    ERRNOS.iter().find(|row| row.0 == code).map_or("EIO", |row| row.1)
}

pub fn from_name(name: &str) -> Option<Code> {
    ERRNOS.iter().find(|row| row.1 == name).map(|row| row.0)
}

pub fn from_number(number: i32) -> Option<Code> {
    ERRNOS.iter().find(|row| row.2 == number).map(|row| row.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_its_name_and_number() {
        for code in Code::ALL {
            assert_eq!([from_name(name(code)), from_number(code.errno())], [Some(code); 2]);
        }
    }
}
