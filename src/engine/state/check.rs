//! The form in which each sub-state lists its invariants.

/// Whether an invariant holds, and its description.
pub(super) type Invariant = (bool, &'static str);

/// Describes the first invariant that does not hold.
pub(super) fn check_all(invariants: &[Invariant], subject: impl FnOnce() -> String) -> Result<(), String> {
    match invariants.iter().find(|(holds, _)| !holds) {
        Some((_, description)) => Err(format!("broken: {description}: {}", subject())),
        None => Ok(()),
    }
}
