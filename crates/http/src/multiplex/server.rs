//! The end that executes runs: a container, or the owner of leased containers.

use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::link::{Frame, Link, Shared};
use super::{Answer, GOODBYE, MAX_RUN_BYTES, MAX_RUNS, PING};
use crate::server::Connection;

/// A peer's connection is closed if no byte has passed for this long, or at most twice as long.
const PEER_SILENCE: Duration = Duration::from_secs(10);

/// A connection and the number of its runs in progress.
type Served = Arc<Shared<usize>>;

/// Serves a connection whose last response has accepted frames, until the agent closes it. Each run is a task, which
/// outlives the connection. `run` must not panic.
pub async fn serve<F>(connection: Connection, mut run: impl FnMut(Bytes) -> F)
where
    F: Future<Output = Answer> + Send + 'static,
{
    let Some(wire) = connection.into_wire() else { return };
    let shared = Arc::new(Shared::new(wire, 0));
    // This driver never yields, because a handler that computes for long could then hold it on one of several threads.
    let driver = poll_fn(|context| {
        let (link, running) = &mut *shared.lock();
        link.drive(context);
        poll_runs(context, &shared, link, running, &mut run)
    });
    driver.await;
    shared.lock().0.close();
}

/// Like [`serve`], for a caller on another host, which may vanish. After `stop` the caller is asked to close the
/// connection.
pub async fn serve_peer<F>(connection: Connection, mut run: impl FnMut(Bytes) -> F, stop: impl Future<Output = ()>)
where
    F: Future<Output = Answer> + Send + 'static,
{
    let Some(wire) = connection.into_wire() else { return };
    let shared = Arc::new(Shared::new(wire, 0));
    let goodbye = async {
        stop.await;
        shared.lock().0.send(GOODBYE, Answer::default(), true);
        pending().await
    };
    tokio::select! {
        biased;
        () = shared.drive(|context, link, running| poll_runs(context, &shared, link, running, &mut run)) => {}
        () = silence(&shared) => {}
        () = goodbye => {}
    }
    shared.lock().0.close();
}

/// Starts the runs that arrive, until the connection ends or the caller breaks a limit.
fn poll_runs<F>(
    context: &mut Context<'_>,
    shared: &Served,
    link: &mut Link,
    running: &mut usize,
    run: &mut impl FnMut(Bytes) -> F,
) -> Poll<()>
where
    F: Future<Output = Answer> + Send + 'static,
{
    // The driver is woken when the socket has room again.
    while link.has_room() {
        match ready!(link.poll_frame(context, MAX_RUN_BYTES)) {
            Ok(Frame { id: PING, .. }) => link.send(PING, Answer::default(), true),
            Ok(Frame { id, content, is_too_large: false }) if *running < MAX_RUNS => {
                *running += 1;
                let (shared, run) = (shared.clone(), run(content.body));
                tokio::spawn(async move { respond(&shared, id, run.await) });
            }
            _ => return Poll::Ready(()),
        }
    }
    if link.is_broken() { Poll::Ready(()) } else { Poll::Pending }
}

fn respond(shared: &Served, id: u32, answer: Answer) {
    let (link, running) = &mut *shared.lock();
    *running -= 1;
    link.send(id, answer, *running == 0);
}

/// Writes count too, because no ping is read while large answers drain.
async fn silence(shared: &Served) {
    let passed_bytes = || {
        let (link, _) = &*shared.lock();
        link.received_bytes() + link.written_bytes()
    };
    loop {
        let before = passed_bytes();
        sleep(PEER_SILENCE).await;
        if passed_bytes() == before {
            return;
        }
    }
}
