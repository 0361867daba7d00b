//! The limits of workspaces, and the usage that counts against them.

use super::Workspace;
use blixard_text::attrs::shown;
use blixard_text::{Code, Refusal, size};
use serde::{Deserialize, Serialize};

/// The largest state, before compression.
pub const STATE_BYTES_MAX: usize = 64 << 20;
/// The largest part as it is stored. It leaves room in a log record for the rest of a write, and for the overhead of
/// encrypting 192 KiB.
pub const PART_BYTES_MAX: usize = 193 << 10;
/// Enough for the largest state, even if it cannot be compressed.
pub const PARTS_MAX: u32 = 512;
/// An upload is dropped if no part arrives for this long.
pub const UPLOAD_IDLE_MS: u64 = 300_000;
/// A LockInfo has about 250 bytes, and every node keeps it in memory.
pub const LOCK_INFO_BYTES_MAX: usize = 16 << 10;
/// The longest lock id or lineage. Clients use UUIDs.
const IDENTIFIER_BYTES_MAX: usize = 128;

/// Every node keeps the metadata of all versions in memory, and every member keeps their parts on disk.
const IN_ALL: Usage = Usage { workspaces: 4_096, versions: 131_072, stored_bytes: 32 << 30, uploads: 64 };
const PER_OWNER: Usage = Usage { workspaces: 256, versions: 32_768, stored_bytes: 8 << 30, uploads: 16 };

/// The resources of some workspaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Usage {
    workspaces: u64,
    versions: u64,
    /// Of versions. Those of uploads are bounded by their number.
    stored_bytes: u64,
    uploads: u64,
}

impl Usage {
    pub(super) fn of(workspace: &Workspace) -> Usage {
        Usage {
            workspaces: 1,
            versions: workspace.versions.len() as u64,
            stored_bytes: workspace.versions.iter().map(|version| version.stored_bytes).sum(),
            uploads: workspace.uploads.len() as u64,
        }
    }

    pub(super) fn plus(self, other: Usage) -> Usage {
        self.combine(other, u64::saturating_add)
    }

    pub(super) fn minus(self, other: Usage) -> Usage {
        self.combine(other, u64::saturating_sub)
    }

    fn combine(self, other: Usage, operation: fn(u64, u64) -> u64) -> Usage {
        Usage {
            workspaces: operation(self.workspaces, other.workspaces),
            versions: operation(self.versions, other.versions),
            stored_bytes: operation(self.stored_bytes, other.stored_bytes),
            uploads: operation(self.uploads, other.uploads),
        }
    }

    /// Refuses growth beyond a limit. An owner who has inherited more than the limits allow can still shrink.
    pub(super) fn check_growth(self, owned: Usage, total: Usage) -> Result<(), Refusal> {
        let exceeds = |field: fn(Usage) -> u64| {
            field(self) > 0 && (field(owned.plus(self)) > field(PER_OWNER) || field(total.plus(self)) > field(IN_ALL))
        };
        let limits = |field: fn(Usage) -> u64, print: fn(u64) -> String, unit: &str| {
            format!("the limits are {} {unit} per owner and {} in all", print(field(PER_OWNER)), print(field(IN_ALL)))
        };
        let count = |number: u64| number.to_string();
        let shrink = "lower keep-versions= or keep-age=, or remove a workspace";
        if exceeds(|usage| usage.workspaces) {
            let limits = limits(|usage| usage.workspaces, count, "workspaces");
            Err(Refusal::no_space(format!("no capacity: {limits}; remove some")))
        } else if exceeds(|usage| usage.versions) {
            let limits = limits(|usage| usage.versions, count, "versions");
            Err(Refusal::no_space(format!("no capacity: {limits}; {shrink}")))
        } else if exceeds(|usage| usage.stored_bytes) {
            let limits = limits(|usage| usage.stored_bytes, size::readable, "of compressed states");
            Err(Refusal::no_space(format!("no capacity: {limits}; {shrink}")))
        } else if exceeds(|usage| usage.uploads) {
            let limits = limits(|usage| usage.uploads, count, "uploads at a time");
            Err(Refusal::again(format!("busy: {limits}; try again")))
        } else {
            Ok(())
        }
    }
}

/// The error for a state that exceeds [`STATE_BYTES_MAX`].
pub fn state_too_long() -> Refusal {
    let limit = size::readable(STATE_BYTES_MAX as u64);
    Refusal::new(Code::TooLong, format!("the state exceeds the limit of {limit} and was not saved"))
}

/// Checks a lock id or a lineage, which events and messages quote.
pub(super) fn check_identifier(kind: &str, text: &str) -> Result<(), Refusal> {
    if text.len() > IDENTIFIER_BYTES_MAX || text.bytes().any(|byte| byte.is_ascii_control()) {
        return Err(Refusal::invalid(format!(
            "invalid {kind} '{}': it may have up to {IDENTIFIER_BYTES_MAX} bytes, and no control characters",
            shown(text)
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_growth_beyond_a_limit_is_refused() {
        let none = Usage::default();
        for (growth, code) in [
            (Usage { workspaces: 1, ..none }, Code::NoSpace),
            (Usage { versions: 1, ..none }, Code::NoSpace),
            (Usage { stored_bytes: 1, ..none }, Code::NoSpace),
            (Usage { uploads: 1, ..none }, Code::Again),
        ] {
            assert_eq!(growth.check_growth(PER_OWNER.minus(growth), IN_ALL.minus(growth)), Ok(()));
            assert_eq!(growth.check_growth(PER_OWNER, PER_OWNER).unwrap_err().code, code);
            assert_eq!(growth.check_growth(none, IN_ALL).unwrap_err().code, code);
        }
        assert_eq!(none.check_growth(IN_ALL, IN_ALL), Ok(()));
    }
}
