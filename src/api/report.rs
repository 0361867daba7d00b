//! The report that `/apply` gives for a spec file.

use blixard_text::duration;
use std::fmt;

/// Starts a line about something that the file probably does not intend. A client may ask before it applies the file.
pub const WARNING_PREFIX: &str = "# warning: ";

/// Starts a warning about what the file takes away. Scripts are not asked because of it.
pub const LOSS_PREFIX: &str = "# warning: loss: ";

/// Starts a warning that is no reason to ask, such as one about a risk that the file adds.
pub const NOTE_PREFIX: &str = "# warning: note: ";

/// With `up=yes`, it precedes the name of a container image that has come from a registry.
pub const PULL_PREFIX: &str = "pull ";

/// With `up=yes`, a line `turn VM ACTION PATIENCE` for each VM, in the order in which they are to be deployed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Turn {
    pub vm: String,
    pub action: Action,
    /// The time in which the VM should recover from the restart of another one.
    pub patience_ms: u64,
}

/// What a VM needs to match its line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Nothing.
    Keep,
    /// Its turn changes attributes, and does not restart it.
    Change,
    /// After its turn, the client starts it and waits for it.
    Start,
    /// Its turn begins an update, for which the client waits.
    Update,
    /// It needs an update, but sleeps. The client starts it, and asks for its turn again.
    Wake,
}

impl Action {
    const ALL: [Action; 5] = [Action::Keep, Action::Change, Action::Start, Action::Update, Action::Wake];

    fn as_str(self) -> &'static str {
        match self {
            Action::Keep => "keep",
            Action::Change => "change",
            Action::Start => "start",
            Action::Update => "update",
            Action::Wake => "wake",
        }
    }
}

impl Turn {
    /// Starts the line.
    pub const PREFIX: &str = "turn ";

    /// Ignores the words that a later release may add.
    pub fn parse(line: &str) -> Option<Turn> {
        let mut words = line.strip_prefix(Turn::PREFIX)?.split(' ');
        let (vm, action, patience) = (words.next()?, words.next()?, words.next()?);
        let action = Action::ALL.into_iter().find(|known| known.as_str() == action)?;
        Some(Turn { vm: vm.to_owned(), action, patience_ms: duration::parse(patience).ok()? })
    }
}

impl fmt::Display for Turn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{} {} {}", Turn::PREFIX, self.vm, self.action.as_str(), duration::print(self.patience_ms))
    }
}
