//! Runs one command in the reader of a version.

use super::registry::Readers;
use super::version;
use crate::core::answer::Answer;
use crate::core::handles::OpenContext;
use blixard_text::Refusal;
use futures::{StreamExt, TryStreamExt, stream};

/// Each request checks the user's right anew.
pub(super) fn run(open: OpenContext, version: String, arguments: Vec<String>) -> Answer {
    let started = async move {
        let found = version::find(&open, &version).await?;
        let lease = open.server.extension::<Readers>()?.lease(&open, &found).await?;
        let output = lease.start(arguments).await?;
        Ok::<_, Refusal>(stream::try_unfold((output, lease), |(mut output, lease)| async move {
            Ok(output.next().await?.map(|data| (data, (output, lease))))
        }))
    };
    stream::once(started).try_flatten().boxed()
}
