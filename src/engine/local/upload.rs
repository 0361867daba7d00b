//! The bounded queue between an open file and the task that stores its data. If the task fails, the next write returns
//! the reason.

use blixard_engine_host::upload::Verdict;
use blixard_text::Refusal;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, oneshot};

/// `interrupted` is the error of a write after the receiver was dropped without a reason.
pub fn channel<T>(writes_max: usize, interrupted: Refusal) -> (UploadSender<T>, UploadReceiver<T>) {
    let (sender, receiver) = mpsc::channel(writes_max);
    let failure = UploadFailure::default();
    let is_finished = Arc::<AtomicBool>::default();
    let receiver = UploadReceiver { queue: receiver, failure: failure.clone(), is_finished: is_finished.clone() };
    (UploadSender { queue: sender, failure, is_finished, interrupted }, receiver)
}

/// The writing end. Dropping it ends the data.
#[derive(Debug)]
pub struct UploadSender<T> {
    queue: mpsc::Sender<T>,
    failure: UploadFailure,
    is_finished: Arc<AtomicBool>,
    interrupted: Refusal,
}

impl<T> UploadSender<T> {
    /// Marks the data as complete. Without this, its end is an interruption.
    pub fn finish(&self) {
        self.is_finished.store(true, Ordering::SeqCst);
    }

    /// Queues a write.
    ///
    /// # Errors
    /// The upload has failed, possibly because of earlier data.
    pub async fn write(&self, data: T) -> Result<(), Refusal> {
        self.queue.send(data).await.map_err(|_closed| self.failure())
    }

    /// Queues a question after the writes so far, and waits for the answer.
    ///
    /// # Errors
    /// The upload has failed, or would fail if it ended here.
    pub async fn check(&self, question: impl FnOnce(Verdict) -> T) -> Result<(), Refusal> {
        let (verdict, answer) = oneshot::channel();
        self.write(question(verdict)).await?;
        if let Ok(answer) = answer.await {
            return answer;
        }
        // The reason is set before the receiver is dropped.
        self.queue.closed().await;
        Err(self.failure())
    }

    fn failure(&self) -> Refusal {
        self.failure.0.get().unwrap_or(&self.interrupted).clone()
    }
}

#[derive(Debug)]
pub struct UploadReceiver<T> {
    queue: mpsc::Receiver<T>,
    failure: UploadFailure,
    is_finished: Arc<AtomicBool>,
}

impl<T> UploadReceiver<T> {
    /// The next write; None at the end.
    ///
    /// # Errors
    /// The sender was dropped before it had finished.
    pub async fn next(&mut self) -> Result<Option<T>, Refusal> {
        match self.queue.recv().await {
            None if !self.is_finished.load(Ordering::SeqCst) => Err(Refusal::again("the upload was interrupted")),
            next => Ok(next),
        }
    }

    pub fn failure(&self) -> UploadFailure {
        self.failure.clone()
    }
}

/// The reason why an upload failed.
#[derive(Debug, Clone, Default)]
pub struct UploadFailure(Arc<OnceLock<Refusal>>);

impl UploadFailure {
    /// Sets the error of later writes, unless one is set. Call it before the receiver is dropped.
    pub fn set(&self, refusal: Refusal) {
        self.0.get_or_init(|| refusal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_write_after_the_receiver_is_gone_returns_the_reason() {
        for (reason, expected) in [(None, Refusal::again("gone")), (Some("full"), Refusal::no_space("full"))] {
            let (sender, mut receiver) = channel(1, Refusal::again("gone"));
            sender.write(1).await.unwrap();
            assert_eq!(receiver.next().await, Ok(Some(1)));
            if let Some(reason) = reason {
                receiver.failure().set(Refusal::no_space(reason));
            }
            drop(receiver);
            assert_eq!(sender.write(2).await, Err(expected));
        }
    }
}
