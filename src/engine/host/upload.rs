//! The parts of an uploaded disk, which pass from an open file through the agent to a volume's driver.

use blixard_text::Refusal;
use bytes::Bytes;
use tokio::sync::oneshot;

/// Takes the answer to whether an upload would be accepted if it ended here. The upload goes on either way.
pub type Verdict = oneshot::Sender<Result<(), Refusal>>;

#[derive(Debug)]
pub enum UploadPart {
    Data(Bytes),
    Check(Verdict),
}
