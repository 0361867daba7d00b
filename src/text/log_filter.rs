//! Log filters, such as `info` or `warn,blixard::fs=debug`: comma-separated levels, each global or for one module.

use super::{Refusal, attrs::shown, unknown};

/// The levels, from least to most verbose.
pub const LEVELS: &[&str] = &["off", "error", "warn", "info", "debug", "trace"];
/// The maximum filter length, enough to name every module.
const FILTER_BYTES_MAX: usize = 1_024;

/// Validates a filter. This is stricter than `tracing_subscriber`, which would accept the typo `inof` as a module name.
/// Fails with EINVAL.
pub fn check(text: &str) -> Result<(), Refusal> {
    if text.len() > FILTER_BYTES_MAX {
        return Err(Refusal::invalid(format!(
            "invalid level: it has {} bytes; the limit is {FILTER_BYTES_MAX}",
            text.len()
        )));
    }
    for word in text.split(',') {
        let (module, level) = word.split_once('=').map_or((None, word), |(module, level)| (Some(module), level));
        let is_path_char = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
        if module.is_some_and(|m| m.is_empty() || !m.chars().all(is_path_char)) {
            let message =
                format!("invalid level '{}': expected a module before '=', such as blixard::fs=debug", shown(word));
            return Err(Refusal::invalid(message));
        }
        if !LEVELS.contains(&level) {
            return Err(unknown("level", level, LEVELS));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn levels() {
        for good in ["info", "off", "warn,blixard::fs=debug", "blixard=trace"] {
            assert!(check(good).is_ok(), "{good}");
        }
        for invalid in
            ["", "inof", "INFO", "info,", "=debug", "a b=info", "blixard=", "blixard[x]=info", &"x".repeat(2_000)]
        {
            assert!(check(invalid).is_err(), "{invalid}");
        }
        assert!(check("inof").unwrap_err().message.contains("did you mean 'info'?"));
    }
}
