//! The form in which each sub-state lists its invariants.

/// Whether an invariant holds, and its description.
pub(crate) type Invariant = (bool, &'static str);

/// Describes the first invariant that does not hold.
pub(crate) fn check_all(invariants: &[Invariant], subject: impl FnOnce() -> String) -> Result<(), String> {
    match invariants.iter().find(|(holds, _)| !holds) {
        Some((_, description)) => Err(format!("broken: {description}: {}", subject())),
        None => Ok(()),
    }
}
