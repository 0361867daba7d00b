//! madsim's tasks, with the handles that it lacks.

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::pin::Pin;
use std::task::{Context, Poll};

pub use madsim::task::{AbortHandle, Id, JoinError, JoinHandle, spawn, yield_now};

pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    spawn(async { work() })
}

/// Holds `None` only while it is being detached.
#[derive(Debug)]
pub struct AbortOnDropHandle<T>(Option<JoinHandle<T>>);

impl<T> AbortOnDropHandle<T> {
    pub fn new(task: JoinHandle<T>) -> Self {
        Self(Some(task))
    }

    pub fn detach(mut self) -> JoinHandle<T> {
        self.0.take().unwrap()
    }

    pub fn is_finished(&self) -> bool {
        self.0.as_ref().is_some_and(JoinHandle::is_finished)
    }

    pub fn abort(&self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

impl<T> Future for AbortOnDropHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().unwrap().poll_unpin(context)
    }
}

impl<T> Drop for AbortOnDropHandle<T> {
    fn drop(&mut self) {
        self.abort();
    }
}

struct Member<T>(Id, AbortOnDropHandle<T>);

impl<T> Future for Member<T> {
    type Output = Result<(Id, T), JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.1.poll_unpin(context).map_ok(|value| (self.0, value))
    }
}

#[derive(Debug, Default)]
pub struct JoinSet<T>(FuturesUnordered<Member<T>>);

impl<T: Send + 'static> JoinSet<T> {
    pub fn new() -> Self {
        Self(FuturesUnordered::new())
    }

    pub fn spawn(&mut self, work: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        let task = spawn(work);
        let abort = task.abort_handle();
        self.0.push(Member(task.id(), AbortOnDropHandle::new(task)));
        abort
    }

    pub async fn join_next_with_id(&mut self) -> Option<Result<(Id, T), JoinError>> {
        self.0.next().await
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub async fn shutdown(&mut self) {
        self.0.iter().for_each(|member| member.1.abort());
        while self.0.next().await.is_some() {}
    }
}
