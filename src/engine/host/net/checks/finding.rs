//! The result of a check of the host.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    Ok,
    /// The check could not be made.
    Skipped,
    /// The host lacks something that most nodes never need.
    Info,
    /// A feature is missing or slow.
    Warning,
    /// The node would not start, or its VMs would not start or have no network.
    Failure,
}

impl Level {
    pub fn name(self) -> &'static str {
        match self {
            Level::Ok => "ok",
            Level::Skipped => "skipped",
            Level::Info => "info",
            Level::Warning => "warning",
            Level::Failure => "failure",
        }
    }
}

#[derive(Debug, Clone)]
pub struct Finding {
    pub check: &'static str,
    pub level: Level,
    pub detail: String,
    /// Present in every warning and failure, and in nothing else.
    pub remedy: Option<String>,
    /// The script for `sh -e` that `blixard doctor --fix` runs.
    pub fix: Option<String>,
}

/// A check, by its name.
#[derive(Debug, Clone, Copy)]
pub struct Check(pub &'static str);

impl Check {
    pub fn ok(self, detail: impl Into<String>) -> Finding {
        Finding { check: self.0, level: Level::Ok, detail: detail.into(), remedy: None, fix: None }
    }

    pub fn skipped(self, detail: impl Into<String>) -> Finding {
        Finding { level: Level::Skipped, ..self.ok(detail) }
    }

    pub fn info(self, detail: impl Into<String>) -> Finding {
        Finding { level: Level::Info, ..self.ok(detail) }
    }

    pub fn warning(self, detail: impl Into<String>, remedy: impl Into<String>) -> Finding {
        self.problem(false, detail, remedy)
    }

    pub fn failure(self, detail: impl Into<String>, remedy: impl Into<String>) -> Finding {
        self.problem(true, detail, remedy)
    }

    pub fn problem(self, is_failure: bool, detail: impl Into<String>, remedy: impl Into<String>) -> Finding {
        let level = if is_failure { Level::Failure } else { Level::Warning };
        Finding { level, remedy: Some(remedy.into()), ..self.ok(detail) }
    }

    /// The problems, or one finding that there are none.
    pub fn all(self, problems: impl IntoIterator<Item = Finding>, otherwise: &str) -> Vec<Finding> {
        let problems: Vec<_> = problems.into_iter().collect();
        if problems.is_empty() { vec![self.ok(otherwise)] } else { problems }
    }
}
