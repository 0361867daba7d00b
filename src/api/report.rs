//! The report that `/apply` gives for a spec file.

/// Starts a line about something that the file probably does not intend. A client may ask before it applies the file.
pub const WARNING_PREFIX: &str = "# warning: ";

/// Starts a warning about what the file takes away. Scripts are not asked because of it.
pub const LOSS_PREFIX: &str = "# warning: loss: ";

/// Starts a warning that is no reason to ask, such as one about a risk that the file adds.
pub const NOTE_PREFIX: &str = "# warning: note: ";
