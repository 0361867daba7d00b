//! Finds the values of `env=` in an export that look like passwords, because such a file often goes into git.

use blixard_command::output::warn;
use blixard_text::attrs;

/// The last word of such a variable's name.
const ENDINGS: [&str; 5] = ["PASSWORD", "PASS", "SECRET", "TOKEN", "KEY"];
/// Further variables are only counted.
const NAMED_MAX: usize = 5;

/// Each as `VARIABLE of OBJECT`.
#[derive(Default)]
pub(crate) struct Passwords(Vec<String>);

impl Passwords {
    pub(crate) fn look_at(&mut self, line: &str) {
        if !line.contains(" env=") {
            return;
        }
        let Some(line) = attrs::parse_lines(line.as_bytes()).unwrap_or_default().pop() else { return };
        let values = |key| line.attrs.iter().filter(move |attr| attr.key == key).flat_map(|attr| attr.value.as_deref());
        let object = values("name").next().unwrap_or_default();
        for (variable, value) in values("env").filter_map(|pair| pair.split_once('=')) {
            let ending = variable.rsplit('_').next().unwrap_or_default().to_uppercase();
            if !value.is_empty() && ENDINGS.contains(&ending.as_str()) {
                self.0.push(format!("{variable} of {object}"));
            }
        }
    }

    pub(crate) fn warn(mut self) {
        let further = self.0.len().saturating_sub(NAMED_MAX);
        self.0.truncate(NAMED_MAX);
        if further > 0 {
            self.0.push(format!("{further} more"));
        }
        if !self.0.is_empty() {
            let variables = self.0.join(", ");
            warn(format!("the export has the values of {variables}; keep it private, or use secret= in place of env="));
        }
    }
}
