//! The attributes of a workspace.

use crate::attr_table::syntax::{Duration, Form, Number, Printer, Syntax, Word, YesNo};
use crate::attr_table::{Attribute, Storage, Table, row, settable, spec_and_changes};
use crate::rules::{RULES_HISTORY, RULES_VOLUMES};
use blixard_text::{Refusal, duration};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt;
use std::ops::RangeInclusive;

const DAY_MS: u64 = 86_400_000;
const USERS_MAX: usize = 64;
const LOCK_LEASE_MS: RangeInclusive<u64> = 1_000..=30 * DAY_MS;
const KEEP_VERSIONS: RangeInclusive<u32> = 1..=1_000;
const KEEP_AGE_MS: RangeInclusive<u64> = 1_000..=3_650 * DAY_MS;

// Both structs are stored, so a field is never renamed, removed or moved.
spec_and_changes! {
    /// The settings of a workspace.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct WorkspaceSpec {
        /// The users who have access besides the owner and admins, in name order.
        pub users: Vec<String> = Vec::new() => Option<Vec<String>>,
        pub require_lock: bool = false => Option<bool>,
        /// 0 means that a lock is never taken over.
        pub lock_lease_ms: u64 = 0 => Option<u64>,
        pub keep_versions: u32 = 100 => Option<u32>,
        /// Counted from when a version was replaced, so that a mistake can be undone however old the state was.
        pub keep_age_ms: u64 = 90 * DAY_MS => Option<u64>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        pub protect: bool = false => Option<bool>,
    }

    /// The attributes that `tofu/new` or `set` was given.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct WorkspaceChanges { .. }
}

const ROWS: &[Attribute<WorkspaceSpec, WorkspaceChanges>] = &[
    row(
        "name",
        Storage::External { form: "NAME", is_settable: false },
        "letters a-z, digits, '.' and '-'; unique; required",
    ),
    row(
        "users",
        settable!(WorkspaceSpec, WorkspaceChanges, users, UserNames),
        "who may use it besides its owner and admins; viewers only read",
    ),
    row(
        "require-lock",
        settable!(WorkspaceSpec, WorkspaceChanges, require_lock, YesNo),
        "whether a write without the lock is refused",
    )
    .json_key("require_lock"),
    row(
        "lock-lease",
        settable!(WorkspaceSpec, WorkspaceChanges, lock_lease_ms, LockLease),
        "how long after its holder's last lock or write a lock can be taken over",
    )
    .json_key("lock_lease_ms"),
    row(
        "keep-versions",
        settable!(WorkspaceSpec, WorkspaceChanges, keep_versions, Number(KEEP_VERSIONS)),
        "the most versions, with the current one",
    )
    .json_key("keep_versions"),
    row(
        "keep-age",
        settable!(WorkspaceSpec, WorkspaceChanges, keep_age_ms, Duration(KEEP_AGE_MS)),
        "how long a version is kept after it is replaced",
    )
    .json_key("keep_age_ms"),
    row(
        "protect",
        settable!(WorkspaceSpec, WorkspaceChanges, protect, YesNo),
        "whether deleting the workspace and clearing its state are refused",
    )
    .since(RULES_VOLUMES),
];

impl WorkspaceSpec {
    /// The attributes of `tofu/new` and of the verb `set`.
    pub const ATTRIBUTES: Table<WorkspaceSpec, WorkspaceChanges> = Table(ROWS);

    /// The spec after the changes. Fails with EINVAL if an attribute is out of bounds.
    pub(super) fn with(&self, changes: &WorkspaceChanges) -> Result<WorkspaceSpec, Refusal> {
        let mut spec = self.clone();
        WorkspaceSpec::ATTRIBUTES.apply(&mut spec, changes);
        spec.users.sort_unstable();
        spec.users.dedup();
        WorkspaceSpec::ATTRIBUTES.check(&spec)?;
        Ok(spec)
    }

    pub fn names_user(&self, user: &str) -> bool {
        self.users.iter().any(|named| named == user)
    }
}

impl WorkspaceChanges {
    /// The oldest rules that have all the given attributes.
    pub(crate) fn since(&self) -> u8 {
        WorkspaceSpec::ATTRIBUTES.given_since(self, RULES_HISTORY)
    }

    /// Whether they change nothing but which versions are kept.
    pub(super) fn is_retention_only(&self) -> bool {
        WorkspaceChanges { keep_versions: None, keep_age_ms: None, ..self.clone() } == WorkspaceChanges::default()
    }
}

/// The syntax of `tofu/new`.
impl fmt::Display for WorkspaceSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        WorkspaceSpec::ATTRIBUTES.print(self, f)
    }
}

/// ` attr=value` for each attribute that was given.
impl fmt::Display for WorkspaceChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        WorkspaceSpec::ATTRIBUTES.print_changes(self, f)
    }
}

/// User names, separated by commas. The handler checks that the users exist.
struct UserNames;

impl Syntax<Vec<String>> for UserNames {
    fn form(&self) -> Form {
        Form::list("USER,...", USERS_MAX)
    }

    fn parse(&self, word: Word<'_>) -> Result<Vec<String>, Refusal> {
        Ok(word.text.split(',').map(str::trim).filter(|user| !user.is_empty()).map(str::to_owned).collect())
    }

    fn check(&self, name: &str, users: &Vec<String>) -> Result<(), Refusal> {
        if users.len() > USERS_MAX {
            return Err(Refusal::invalid(format!("invalid {name}=: at most {USERS_MAX} users are allowed")));
        }
        Ok(())
    }

    fn print(&self, users: &Vec<String>, line: &mut Printer<'_>) -> fmt::Result {
        line.list(users, ",")
    }

    fn json(&self, users: &Vec<String>) -> Value {
        users.as_slice().into()
    }
}

/// A duration, or `none` for 0.
struct LockLease;

impl Syntax<u64> for LockLease {
    fn form(&self) -> Form {
        Form { placeholder: "DURATION|none".to_owned(), ..Duration(LOCK_LEASE_MS).form() }
    }

    fn parse(&self, word: Word<'_>) -> Result<u64, Refusal> {
        if matches!(word.text, "none" | "0") { Ok(0) } else { word.parse_with(duration::parse) }
    }

    fn check(&self, name: &str, ms: &u64) -> Result<(), Refusal> {
        if *ms == 0 { Ok(()) } else { Duration(LOCK_LEASE_MS).check(name, ms) }
    }

    fn print(&self, ms: &u64, line: &mut Printer<'_>) -> fmt::Result {
        if *ms == 0 { line.value("none") } else { line.value(duration::print(*ms)) }
    }

    fn json(&self, ms: &u64) -> Value {
        if *ms == 0 { Value::Null } else { (*ms).into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_text::Attr;

    fn changed(spec: &WorkspaceSpec, line: &str) -> Result<WorkspaceSpec, Refusal> {
        let words = line.split(' ').filter_map(|word| word.split_once('='));
        let attr =
            |(key, value): (&str, &str)| Attr { key: key.into(), value: Some(value.into()), secret: false, column: 1 };
        let attrs: Vec<Attr> = words.map(attr).collect();
        let mut changes = WorkspaceChanges::default();
        WorkspaceSpec::ATTRIBUTES.parse_given(&mut changes, &attrs)?;
        assert!(changes.fields_at_default().len() < ROWS.len() - 1, "{line} sets nothing");
        spec.with(&changes)
    }

    #[test]
    fn every_field_has_a_row_that_sets_prints_and_resets_it() {
        let line = "users=ann,bob require-lock=yes lock-lease=1h keep-versions=5 keep-age=7d protect=yes";
        let spec = changed(&WorkspaceSpec::default(), &line.replace("ann,bob", "bob,ann,bob")).unwrap();
        assert!(spec.fields_at_default().is_empty());
        assert_eq!(spec.to_string(), line);
        let reset = changed(&spec, &format!("users= {}", WorkspaceSpec::default()));
        assert_eq!(reset, Ok(WorkspaceSpec::default()));
    }

    #[test]
    fn a_value_out_of_bounds_is_refused() {
        let users: Vec<String> = (0..=USERS_MAX).map(|n| format!("u{n}")).collect();
        let too_many = format!("users={}", users.join(","));
        for line in ["lock-lease=10ms", "lock-lease=soon", "keep-versions=0", "keep-age=0s", &too_many] {
            let message = changed(&WorkspaceSpec::default(), line).unwrap_err().message;
            assert!(message.contains("invalid") && message.contains(line.split('=').next().unwrap()), "{message}");
        }
    }
}
