//! The path of a connection to a TCP service. It gets a slot as a request does, and its bytes go as a WebSocket's would.
//!
//! Its run ends as soon as the server has accepted it. From then on it belongs to the server's container, and no lease, age or
//! silence ends it. The nodes at both ends tell their cores what it carries.

use std::future::pending;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::ContainerId;
use embermesh_engine::EngineError;
use embermesh_engine::network::internal::Connection;
use embermesh_engine::service::{Body, BodyError};
use embermesh_http::Stream;
use embermesh_types::ports::Endpoint;
use http::Method;
use http_body_util::BodyExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::local::BUSY_PAUSE;
use super::pump::{Sink, Tunnel};
use super::seats::Seat;
use super::slot::Slot;
use super::sticky::Tokens;
use super::{Errand, Error, Offer, Rest, Sent, Services};
use crate::actions::registry::entity::Action;
use crate::containers::LocalContainer;
use crate::containers::traffic::{Attachment, Traffic};

/// The pause after a failed accept, which is most likely for want of file descriptors.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long the last bytes of a client's container may take after its end.
const LAST_BYTES: Duration = Duration::from_secs(5);
/// How long a client may take to hear that its server has closed. An earlier drop would overtake that with a reset.
const LINGER: Duration = Duration::from_secs(1);
const CUT_OFF: &str = "the server has ended in the middle of an exchange";

/// A connection that its server has accepted. Dropping it resets it.
pub(crate) struct Opened {
    server: Tunnel,
    /// At the server's node.
    attachment: Option<Attachment>,
    /// At the client's node, if the client is a container.
    client: Option<Arc<Traffic>>,
    _seat: Option<Seat>,
}

impl Services {
    /// Serves the connections that one of this node's containers makes to the names of its namespace.
    pub(crate) async fn serve_connections(self: &Arc<Self>, container: &str, listener: TcpListener) {
        let Ok(client) = container.parse::<ContainerId>() else { return };
        loop {
            match listener.accept().await {
                Ok((stream, _)) => self.context.lifecycle().for_one_call(self.clone().serve(client.clone(), stream)),
                Err(_) => sleep(ACCEPT_PAUSE).await,
            }
        }
    }

    async fn serve(self: Arc<Self>, client: ContainerId, stream: TcpStream) {
        let (Ok(SocketAddr::V4(named)), Ok(connection)) = (stream.local_addr(), Connection::new(stream)) else {
            return;
        };
        let Some(local) = self.containers.get(client.number) else { return };
        let open = async {
            let service = self.actions.registry().tcp_service_at(&local.entry.namespace, *named.ip());
            let service = service.ok_or_else(|| format!("{named} is no TCP service of this namespace"))?;
            let address = service.internal_addr().unwrap_or_default();
            let endpoint = service.service().and_then(|service| service.endpoint_at(named.port()));
            let endpoint =
                endpoint.ok_or_else(|| format!("the TCP service is at {address}, and not on port {}", named.port()))?;
            let _seat = self.seats.take(&service.namespace).ok_or("the node has no room for more connections")?;
            Box::pin(self.connect(&service, endpoint, Some(client)))
                .await
                .map_err(|error| format!("{address}: {error}"))
        };
        let opened = tokio::select! {
            opened = open => opened,
            () = after_end(Some(&local.traffic)) => return,
        };
        match opened {
            Ok(opened) => {
                // A consumer acknowledges its jobs on a connection of its own.
                let client = Tunnel::of(Box::new(connection));
                let client = local.gate().into_iter().fold(client, super::gate::tunnel);
                drop(local);
                opened.join(client).await;
            }
            Err(why) => {
                local.traffic.note_bytes();
                self.containers.table.tell(&local, &format!("a connection is reset: {why}"));
            }
        }
    }

    /// `client` is a container of this node.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        action: &Arc<Action>,
        endpoint: Endpoint,
        client: Option<ContainerId>,
    ) -> Result<Opened, Error> {
        let traffic = client.as_ref().and_then(|id| Some(self.containers.get(id.number)?.traffic.clone()));
        traffic.iter().for_each(|traffic| traffic.watch(&self.context));
        let ticket = self.admit(action, 0).await?;
        let mut offer = Offer::of(Method::CONNECT, Errand::Connection { client });
        if action.service().is_none_or(|service| !service.tcp || service.main_endpoint().as_ref() != Some(&endpoint)) {
            offer.head.extensions.insert(endpoint);
        }
        let mut report = self.report(action, &mut offer.head);
        let dispatched = self.dispatch(action, &offer, Tokens::default(), ticket.map(Arc::new), &mut report).await;
        let (response, slot) = dispatched.inspect_err(|error| report.fail(error))?;
        report.answer(response.status());
        let Rest::Tunnel(server) = response.into_body() else { return Err(Error::no_service()) };
        Ok(Opened { client: traffic, ..self.opened(server, slot) })
    }

    /// The connection has a slot in this node's container.
    pub(super) async fn connect_to(&self, local: &LocalContainer, endpoint: Option<&Endpoint>) -> Sent {
        let Some(engine) = self.containers.engine().services() else { return Ok(None) };
        loop {
            match engine.connect(&local.id, endpoint).await {
                Ok(connection) => return Ok(Some(Rest::upgrade(connection))),
                Err(EngineError::Busy(_)) => sleep(BUSY_PAUSE).await,
                Err(EngineError::Closed(why)) => return Err(Error::NotRun(why)),
                Err(_) => {
                    local.note_refusal();
                    return Ok(None);
                }
            }
        }
    }

    /// Ends the run.
    pub(super) fn opened(&self, server: Tunnel, mut slot: Slot) -> Opened {
        slot.attachment.iter().for_each(|attachment| attachment.traffic.watch(&self.context));
        Opened { server, attachment: slot.attachment.take(), client: None, _seat: slot.seat.take() }
    }
}

impl Opened {
    /// Returns when both directions have ended, or either end has broken.
    pub(crate) async fn attend(self, client: Box<dyn Stream>) {
        self.join(Tunnel::of(client)).await;
    }

    pub(super) async fn join(self, Tunnel { incoming: mut questions, outgoing: to_client }: Tunnel) {
        let Self { server: Tunnel { incoming: mut answers, outgoing: to_server }, attachment, client, _seat } = self;
        let (served, client) = (attachment.as_ref(), client.as_deref());
        let note = |of_server: fn(&Attachment)| {
            served.map(of_server);
            client.map(Traffic::note_bytes);
        };
        let closing = async {
            or_never(served).await.closing().await;
            Ok(())
        };
        let ended = async { if or_never(served).await.closed().await { Err(CUT_OFF.into()) } else { Ok(()) } };
        let there = carry(&mut questions, to_server, || note(Attachment::note_question), closing);
        let back = carry(&mut answers, to_client, || note(Attachment::note_answer), ended);
        let is_whole = tokio::select! {
            biased;
            both = futures::future::try_join(there, back) => both.is_ok(),
            () = after_end(client) => false,
        };
        drop(attachment);
        if is_whole {
            timeout(LINGER, async { while let Some(Ok(_)) = questions.frame().await {} }).await.ok();
        } else {
            // Each end has to hear of the reset.
            client.map(Traffic::note_bytes);
        }
    }
}

/// Passes one direction on, up to its end or to `stop`. A sink that breaks is no error, since its last words may still come.
async fn carry(
    source: &mut Body,
    mut sink: Sink,
    note: impl Fn(),
    stop: impl Future<Output = Result<(), BodyError>>,
) -> Result<(), BodyError> {
    let mut stop = pin!(stop);
    loop {
        let frame = tokio::select! {
            biased;
            frame = source.frame() => frame,
            () = sink.closed() => return Ok(()),
            stopped = &mut stop => break stopped?,
        };
        note();
        let Some(frame) = frame.transpose()? else { break };
        let Ok(data) = frame.into_data() else { continue };
        tokio::select! {
            biased;
            sent = sink.send(data) => if sent.is_err() { return Ok(()) },
            _ = &mut stop => return Err(CUT_OFF.into()),
        }
    }
    sink.finish(None).await.ok();
    Ok(())
}

async fn after_end(client: Option<&Traffic>) {
    or_never(client).await.ended().await;
    sleep(LAST_BYTES).await;
}

async fn or_never<T>(value: Option<T>) -> T {
    match value {
        Some(value) => value,
        None => pending().await,
    }
}
