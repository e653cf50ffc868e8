//! Accepts connections, and bounds their number apart from the API's.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::Ingress;
use super::socket::Socket;
use crate::api::{ACCEPT_PAUSE, Crowd, concerns_one_connection};
use crate::services::most_connections;

const THIN_OUT_EVERY: Duration = Duration::from_secs(1);
/// For the last bytes of responses. Their runs have ended with the drain that comes before a stop.
const LAST_WRITES: Duration = Duration::from_secs(3);
/// For a request that is on its way, and again for it to be placed.
const LAST_CALLS: Duration = Duration::from_millis(250);
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// That of the ingress, and that of port 80.
type Listeners = (TcpListener, Option<TcpListener>);

impl Ingress {
    /// Closes the port as soon as the node begins to stop, because any client may safely repeat a refused connection elsewhere.
    /// In a restart, the agent has kept a copy of the listener.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener, port_80: Option<TcpListener>) {
        let lifecycle = self.context.lifecycle();
        let (mut connections, closing) = (JoinSet::new(), CancellationToken::new());
        let listeners = (listener, port_80);
        tokio::select! {
            () = lifecycle.shutdown_begun() => {}
            () = self.accept(&listeners, &mut connections, &closing) => {}
        }
        let listeners = lifecycle.restarts().then_some(listeners);
        tokio::select! {
            () = lifecycle.drain_begun() => {}
            () = await_ends(&mut connections, LAST_CALLS) => {}
        }
        closing.cancel();
        await_ends(&mut connections, LAST_CALLS).await;
        self.has_settled.cancel();
        if let Some(listeners) = listeners {
            tokio::select! {
                () = lifecycle.stopped() => {}
                () = self.serve_on(&listeners, &mut connections) => {}
            }
        }
        lifecycle.stopped().await;
        await_ends(&mut connections, LAST_WRITES).await;
    }

    /// Accepts again for as long as slow work holds a restart up, and services go on serving.
    async fn serve_on(self: &Arc<Self>, listeners: &Listeners, connections: &mut JoinSet<()>) {
        self.context.lifecycle().drain_begun().await;
        let services_close = async {
            while self.context.driver().look(|core| core.inventory().holds_restart_up()) {
                sleep(LOOK_EVERY).await;
            }
        };
        let closing = CancellationToken::new();
        tokio::select! {
            biased;
            () = services_close => closing.cancel(),
            () = self.accept(listeners, connections, &closing) => {}
        }
    }

    /// Waits in a shutdown until the requests of accepted connections have come in. A drain that begins sooner refuses them.
    pub(crate) async fn settled(&self) {
        if self.context.config().listen.ingress.is_some() {
            self.has_settled.cancelled().await;
        }
    }

    async fn accept(
        self: &Arc<Self>,
        (listener, port_80): &Listeners,
        connections: &mut JoinSet<()>,
        closing: &CancellationToken,
    ) {
        // Further connections wait in the listener's backlog. Upgraded ones leave the crowd, and `services` bounds them.
        let most = most_connections();
        let (places, headroom) = (Arc::new(Semaphore::new(most)), most.div_ceil(16));
        let (mut crowd, mut thin_out_at, mut fails) = (Crowd::new(), Instant::now(), false);
        loop {
            let next =
                async { (places.clone().acquire_owned().await, accept_either(listener, port_80.as_ref()).await) };
            let (place, accepted) = tokio::select! {
                biased;
                Some(ended) = connections.join_next_with_id() => {
                    crowd.leave(ended.map_or_else(|failed| failed.id(), |(id, ())| id));
                    continue;
                }
                () = sleep_until(thin_out_at), if places.available_permits() < headroom => {
                    crowd.thin_out(headroom);
                    thin_out_at = Instant::now() + THIN_OUT_EVERY;
                    continue;
                }
                (Ok(place), accepted) = next => (place, accepted),
            };
            match accepted {
                Ok((stream, from)) => {
                    let socket = Socket::new(stream, place, self.context.config().protocol.stream_idle);
                    let closing = closing.child_token();
                    let conversation = Box::pin(self.clone().converse(socket, closing.clone()));
                    let task = connections.spawn(async move {
                        if let Err(error) = conversation.await {
                            tracing::debug!(%from, %error, "a connection to the ingress broke off");
                        }
                    });
                    crowd.join(task.id(), from.ip(), closing);
                    fails = false;
                }
                Err(error) if concerns_one_connection(&error) => {}
                Err(error) => {
                    if !std::mem::replace(&mut fails, true) {
                        tracing::warn!(%error, "the ingress can accept no connection; retrying");
                    }
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

async fn await_ends(connections: &mut JoinSet<()>, within: Duration) {
    timeout(within, async { while connections.join_next().await.is_some() {} }).await.ok();
}

async fn accept_either(one: &TcpListener, other: Option<&TcpListener>) -> io::Result<(TcpStream, SocketAddr)> {
    let Some(other) = other else { return one.accept().await };
    tokio::select! {
        accepted = one.accept() => accepted,
        accepted = other.accept() => accepted,
    }
}
