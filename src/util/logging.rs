//! The logging macros: those of `tracing`, with a target that does not depend on where one crate ends.
//!
//! Targets appear in users' log filters and in the log. The module `blixard_fs_fuse::session` logs as
//! `blixard::fs::fuse::session`, so `blixard::fs=debug` selects everything below `src/fs`.

#[doc(hidden)]
pub use tracing;

#[macro_export]
macro_rules! error {
    ($($arguments:tt)*) => { $crate::log_event!(ERROR, $($arguments)*) };
}

#[macro_export]
macro_rules! warn {
    ($($arguments:tt)*) => { $crate::log_event!(WARN, $($arguments)*) };
}

#[macro_export]
macro_rules! info {
    ($($arguments:tt)*) => { $crate::log_event!(INFO, $($arguments)*) };
}

#[macro_export]
macro_rules! debug {
    ($($arguments:tt)*) => { $crate::log_event!(DEBUG, $($arguments)*) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_event {
    ($level:ident, $($arguments:tt)*) => {{
        const TARGET: &str = const { &$crate::logging::Target::of(module_path!()) }.as_str();
        $crate::logging::tracing::event!(target: TARGET, $crate::logging::tracing::Level::$level, $($arguments)*)
    }};
}

/// A longer target is a compile error.
const TARGET_BYTES_MAX: usize = 96;

/// A module path in which each `_` of the crate's name has become `::`.
pub struct Target {
    bytes: [u8; TARGET_BYTES_MAX],
    length: usize,
}

#[expect(clippy::indexing_slicing, clippy::panic, reason = "evaluated at compile time")]
impl Target {
    pub const fn of(module: &str) -> Target {
        let mut target = Target { bytes: [b':'; TARGET_BYTES_MAX], length: 0 };
        let mut rest = module.as_bytes();
        let mut is_crate_name = true;
        while let [byte, tail @ ..] = rest {
            is_crate_name &= *byte != b':';
            if is_crate_name && *byte == b'_' {
                target.length += "::".len();
            } else {
                target.bytes[target.length] = *byte;
                target.length += 1;
            }
            rest = tail;
        }
        target
    }

    pub const fn as_str(&self) -> &str {
        let Ok(text) = str::from_utf8(self.bytes.split_at(self.length).0) else { panic!("not UTF-8") };
        text
    }
}

#[cfg(test)]
mod tests {
    use super::Target;

    #[test]
    fn only_the_crate_name_is_split() {
        assert_eq!(Target::of("blixard_fs").as_str(), "blixard::fs");
        assert_eq!(Target::of("blixard_engine_log::worker_log").as_str(), "blixard::engine::log::worker_log");
    }
}
