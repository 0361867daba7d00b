//! Fatal engine errors. The kind determines how the node restarts.

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EngineFailure {
    /// This node's copy of the log differs from the other nodes'. It must rejoin with an empty store.
    #[error("this node's copy of the log has diverged: {0}")]
    Diverged(String),
    /// The log has stopped in this process. Its files are as valid as after any crash.
    #[error("the log has ended: {0}")]
    LogEnded(String),
    /// The log was written by an incompatible release.
    #[error("{0}")]
    Version(String),
    /// The history database is lost and no other node has it, or an incompatible release wrote it.
    #[error("{0}")]
    Archive(String),
    #[error("{0}")]
    Other(String),
}

impl From<String> for EngineFailure {
    fn from(reason: String) -> EngineFailure {
        EngineFailure::Other(reason)
    }
}
