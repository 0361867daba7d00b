//! Qid path encoding: a file's identity packed into 64 bits, used as the 9P qid.path and the FUSE inode number. It is
//! the same on every node and across restarts.
//!
//! ```text
//!   63     56 55     48 47                          0
//!   ┌────────┬─────────┬─────────────────────────────┐
//!   │ kind   │ file    │ object                      │
//!   └────────┴─────────┴─────────────────────────────┘
//! ```
//! The root directory is kind 0, file 0, object 1, which packs to the inode number 1 that FUSE requires. The root's
//! files also have object 1. A kind's own directory and files have object 0, which no real object has. File 0 is the
//! directory itself, and [`LINK`] is the link with the object's name.
//!
//! A member of an object's subdirectory (`vms/7/exec/N`) and the member's files need two numbers. Their paths have bit
//! 62 set, and bits 47 to 0 are split into the member (20 bits) and the object (28 bits).

use blixard_fs_tree::QidPath;

/// The numbers of the kinds of object. They must never change or be reused.
pub(crate) mod kind {
    pub(crate) const VMS: u8 = 1;
    pub(crate) const NODES: u8 = 2;
    pub(crate) const IPAM: u8 = 3;
    pub(crate) const IMAGES: u8 = 4;
    pub(crate) const USERS: u8 = 5;
    pub(crate) const JOBS: u8 = 6;
    pub(crate) const QUEUES: u8 = 7;
    pub(crate) const ADAPTERS: u8 = 8;
    pub(crate) const SECRETS: u8 = 9;
    pub(crate) const HOOKS: u8 = 10;
    pub(crate) const TOFU: u8 = 11;
    pub(crate) const HISTORY: u8 = 12;
    pub(crate) const OPERATIONS: u8 = 13;
    pub(crate) const CATALOGUE: u8 = 14;
    pub(crate) const VOLUMES: u8 = 15;
    pub(crate) const STORAGE: u8 = 16;
    pub(crate) const PLANS: u8 = 17;
    pub(crate) const HOSTDEVS: u8 = 18;
}

/// The numbers of the root's files that reveal nothing about other users, so that confined users see them too.
pub(crate) mod public_file {
    pub(crate) const README: u8 = 1;
    pub(crate) const VERSION: u8 = 2;
    pub(crate) const EVENTS: u8 = 4;
    pub(crate) const ERR: u8 = 6;
    pub(crate) const SYNC: u8 = 7;
    pub(crate) const ME: u8 = 9;
    pub(crate) const SCHEMA: u8 = 13;
    pub(crate) const LOGIN: u8 = 14;
    pub(crate) const TOKENS: u8 = 18;
    pub(crate) const SELECT: u8 = 20;
    pub(crate) const ERRORS: u8 = 21;
    pub(crate) const RISKS: u8 = 25;
    pub(crate) const RISKS_JSON: u8 = 26;
    pub(crate) const ALL: [u8; 13] =
        [README, VERSION, EVENTS, ERR, SYNC, ME, SCHEMA, LOGIN, TOKENS, SELECT, ERRORS, RISKS, RISKS_JSON];
}

/// The root's kind.
pub(crate) const ROOT: u8 = 0;
/// The file number of the link with an object's name.
pub(crate) const LINK: u8 = 255;
/// Object ids have 48 bits.
const OBJECT_MASK: u64 = (1 << 48) - 1;
/// The bit of the kind that marks a member's path.
const MEMBER_FLAG: u8 = 1 << 6;
/// The width of the object id in a member's path.
const PARENT_BITS: u32 = 28;
/// The highest id of an object that can have members.
const PARENT_MAX: u64 = (1 << PARENT_BITS) - 1;
/// The highest member number.
pub(crate) const MEMBER_MAX: u64 = OBJECT_MASK >> PARENT_BITS;

/// An unpacked qid path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QidParts {
    /// The object kind; [`ROOT`] for the root.
    pub(crate) kind: u8,
    /// The file's number in its table; 0 for the directory itself.
    pub(crate) file: u8,
    /// The object id; 0 for the kind's own directory and files.
    pub(crate) object: u64,
    /// The member of the object's subdirectory; 0 for none.
    pub(crate) member: u64,
}

impl QidParts {
    /// The path of an object's file, or of the object's directory if `file` is 0.
    pub(crate) fn new(kind: u8, file: u8, object: u64) -> QidParts {
        QidParts { kind, file, object, member: 0 }
    }

    /// Whether the path refers to an object or lies in one.
    pub(super) fn is_in_object(self) -> bool {
        self.kind != ROOT && self.object != 0
    }

    /// The path of a member of this subdirectory; `None` if the numbers do not fit.
    pub(crate) fn member_path(self, member: u64) -> Option<QidPath> {
        let fits = self.object <= PARENT_MAX && (1..=MEMBER_MAX).contains(&member);
        fits.then(|| QidParts { member, ..self }.pack())
    }

    pub(crate) fn unpack(qid_path: QidPath) -> QidParts {
        let [kind, file, ..] = qid_path.0.to_be_bytes();
        let low = qid_path.0 & OBJECT_MASK;
        match kind & MEMBER_FLAG {
            0 => QidParts::new(kind, file, low),
            _ => QidParts { kind: kind & !MEMBER_FLAG, file, object: low & PARENT_MAX, member: low >> PARENT_BITS },
        }
    }

    pub(crate) fn pack(self) -> QidPath {
        let (kind, low) = match self.member {
            0 => (self.kind, self.object),
            member => (self.kind | MEMBER_FLAG, member << PARENT_BITS | self.object),
        };
        QidPath(u64::from(kind) << 56 | u64::from(self.file) << 48 | low & OBJECT_MASK)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_root_is_1() {
        assert_eq!(QidParts::unpack(QidPath::ROOT), QidParts::new(ROOT, 0, 1));
    }

    proptest! {
        #[test]
        fn qid_paths_round_trip(kind in 0..MEMBER_FLAG, file: u8, object in 0_u64..1 << 48) {
            let parts = QidParts::new(kind, file, object);
            prop_assert_eq!(QidParts::unpack(parts.pack()), parts);
        }

        #[test]
        fn qid_paths_of_members_round_trip(
            kind in 0..MEMBER_FLAG,
            file: u8,
            object in 1..=PARENT_MAX,
            member in 1..=MEMBER_MAX,
        ) {
            let parts = QidParts { kind, file, object, member };
            prop_assert_eq!(QidParts::unpack(parts.pack()), parts);
        }
    }
}
