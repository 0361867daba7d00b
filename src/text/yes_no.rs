//! Booleans as `yes` and `no`.

use super::{Refusal, attrs::shown};

/// Parses `yes` or `no`.
///
/// # Errors
/// EINVAL for any other text.
pub fn parse(text: &str) -> Result<bool, Refusal> {
    match text {
        "yes" => Ok(true),
        "no" => Ok(false),
        other => Err(Refusal::invalid(format!("invalid value '{}': use yes or no", shown(other)))),
    }
}

/// `yes` or `no`.
pub fn print(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}
