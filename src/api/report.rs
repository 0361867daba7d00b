//! The report that `/apply` gives for a spec file.

/// Starts a line about something that the file probably does not intend. A client may ask before it applies the file.
pub const WARNING_PREFIX: &str = "# warning: ";
