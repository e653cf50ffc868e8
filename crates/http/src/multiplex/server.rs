//! The container's end.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::Bytes;

use super::link::{Frame, Shared};
use super::{Answer, MAX_RUN_BYTES, MAX_RUNS};
use crate::server::Connection;

/// Serves a connection whose last response has accepted frames, until the agent closes it. Each run is a task, which
/// outlives the connection. `run` must not panic.
pub async fn serve<F>(connection: Connection, run: impl Fn(Bytes) -> F)
where
    F: Future<Output = Answer> + Send + 'static,
{
    let Some(wire) = connection.into_wire() else { return };
    let shared = Arc::new(Shared::new(wire, 0));
    // This driver never yields, because a handler that computes for long could then hold it on one of several threads.
    let driver = poll_fn(|context| {
        let (link, running) = &mut *shared.lock();
        link.drive(context);
        // A full connection is not read. The driver is woken when a run ends or the socket has room again.
        while *running < MAX_RUNS && link.has_room() {
            let Ok(Frame { id, content, is_too_large: false }) = ready!(link.poll_frame(context, MAX_RUN_BYTES)) else {
                return Poll::Ready(());
            };
            *running += 1;
            let (shared, run) = (shared.clone(), run(content.body));
            tokio::spawn(async move { respond(&shared, id, run.await) });
        }
        if link.is_broken() { Poll::Ready(()) } else { Poll::Pending }
    });
    driver.await;
}

fn respond(shared: &Shared<usize>, id: u32, answer: Answer) {
    let (link, running) = &mut *shared.lock();
    if *running == MAX_RUNS {
        link.wake_driver();
    }
    *running -= 1;
    link.send(id, answer, *running == 0);
}
