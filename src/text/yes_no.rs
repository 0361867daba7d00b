//! Booleans as `yes` and `no`.

use super::{Refusal, attrs::shown};

/// Parses `yes` or `no`, `true` or `false`, `on` or `off`, `y` or `n`, or `1` or `0`, in any letter case.
///
/// # Errors
/// EINVAL for any other text.
pub fn parse(text: &str) -> Result<bool, Refusal> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "true" | "on" | "y" | "1" => Ok(true),
        "no" | "false" | "off" | "n" | "0" => Ok(false),
        _ => Err(Refusal::invalid(format!("invalid value '{}': use yes or no", shown(text)))),
    }
}

/// `yes` or `no`.
pub fn print(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}
