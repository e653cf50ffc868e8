//! A future that completes even if it is dropped, so that a client's disconnect does not abort work in progress.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

/// Polls its future in the caller's task. If dropped early, it spawns the future as a separate task.
pub struct Detached<T: Send + 'static> {
    future: Option<Pin<Box<dyn Future<Output = T> + Send>>>,
}

impl<T: Send + 'static> Detached<T> {
    pub fn new(future: impl Future<Output = T> + Send + 'static) -> Self {
        Self::of(Box::pin(future))
    }

    pub fn of(future: Pin<Box<dyn Future<Output = T> + Send>>) -> Self {
        Self { future: Some(future) }
    }

    /// Drops the future without spawning it. Use this only if it has no work left.
    pub fn abandon(mut self) {
        self.future = None;
    }
}

impl<T: Send + 'static> Future for Detached<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Some(future) = self.future.as_mut() else { return Poll::Pending };
        let polled = future.as_mut().poll(context);
        if polled.is_ready() {
            self.future = None;
        }
        polled
    }
}

impl<T: Send + 'static> Drop for Detached<T> {
    fn drop(&mut self) {
        if let Some(future) = self.future.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(future);
        }
    }
}

impl<T: Send + 'static> fmt::Debug for Detached<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Detached").field("ended", &self.future.is_none()).finish()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::time::Duration;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn dropped_in_the_middle_the_rest_still_happens() {
        let (go, wait) = oneshot::channel::<()>();
        let (done, result) = oneshot::channel();
        let work = Detached::new(async move {
            wait.await.ok();
            done.send(7).ok();
        });
        assert!(tokio::time::timeout(Duration::from_millis(1), work).await.is_err());
        go.send(()).unwrap();
        assert_eq!(tokio::time::timeout(Duration::from_secs(5), result).await.unwrap().unwrap(), 7);
    }
}
