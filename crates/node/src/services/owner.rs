//! Serves the requests that a holder sends on its leases. Unlike a function's run, each ends when its holder hangs up.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use embermesh_core::message::Run;
use embermesh_core::output::{Output, RunAnswer, RunRefusal};
use embermesh_core::{ActionId, Input};
use embermesh_engine::service::{Body, BodyError};
use embermesh_proto::v1;
use embermesh_proto::v1::proxy_reply::Reply;
use embermesh_types::ports::Endpoint;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{Request, StatusCode};
use hyper::body::Body as _;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::pump::{Sink, Tunnel, pump};
use super::slot::Slot;
use super::upload::Upload;
use super::wire::{self, Receiver, Replies};
use super::{Errand, Error, Exec, Offer, Rest, Sent, Services, Target, relay};
use crate::peers::net::{Accepted, Caller};
use crate::peers::run_frame::Decoder;
use crate::peers::{cluster, convert, proxy};
use crate::security::peer_authorization::{AnyMember, authorize};

/// From the opening of a stream to the end of its first message.
const FIRST_MESSAGE: Duration = Duration::from_secs(10);

/// The other end of a proxy connection.
struct Holder {
    caller: Caller,
    decoder: Mutex<Decoder>,
}

enum Asked {
    Run(Run),
    /// A command for that service which needs no lease: it gets a fresh container, or is a guest.
    Command(ActionId),
}

impl Services {
    pub(crate) async fn serve_holder(self: Arc<Self>, connection: Accepted) {
        let holder = Arc::new(Holder { caller: connection.caller.clone(), decoder: Mutex::default() });
        // Each of these tasks ends with the connection.
        let on_stream = |request, respond| {
            tokio::spawn(Box::pin(self.clone().serve_stream(holder.clone(), request, respond)));
        };
        proxy::serve(connection, on_stream, self.context.lifecycle().stopped()).await;
    }

    async fn serve_stream(
        self: Arc<Self>,
        holder: Arc<Holder>,
        stream: Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
    ) {
        let served = match self.read_request(&holder, stream).await {
            Ok((Asked::Run(run), offer, incoming)) => {
                self.serve_request(run, offer, incoming, Replies::Unopened(respond)).await
            }
            Ok((Asked::Command(service), offer, incoming)) => {
                Box::pin(self.serve_command(&service, offer, incoming, Replies::Unopened(respond))).await
            }
            Err(error) => {
                respond.send_reset(Reason::REFUSED_STREAM);
                Err(error)
            }
        };
        if let Err(error) = served {
            tracing::debug!(%error, "a peer's request to a service was not answered");
        }
    }

    /// Also returns what the holder sends after an upgrade.
    async fn read_request(
        &self,
        holder: &Holder,
        stream: Request<RecvStream>,
    ) -> Result<(Asked, Offer, Body), BodyError> {
        let own = &self.context.config().node.cluster;
        let theirs = stream.headers().get(cluster::HEADER).and_then(|name| name.to_str().ok()).unwrap_or_default();
        if theirs != own {
            self.context.metrics().malformed_calls.add();
            return Err(cluster::refusal(theirs, own).into());
        }
        let mut receiver = Receiver::new(stream.into_body());
        let request: v1::ProxyRequest = timeout(FIRST_MESSAGE, receiver.message()).await??;
        let unleased =
            request.command.as_ref().and_then(|it| it.fresh_of.split_once('/').or(it.guest_of.split_once('/')));
        let unleased = unleased.map(|(namespace, name)| ActionId::new(namespace, name));
        let exec = request.command.map(|command| Box::new(Exec::from_message(command)));
        if let Some(service) = unleased {
            authorize(self.keyring.as_deref(), Some(&holder.caller), &AnyMember)?;
            let offer = exec.ok_or("the request has no command")?.offer();
            return Ok((Asked::Command(service), offer, receiver.into_body(None)));
        }
        let decoded = holder.decoder.lock().decode(request.run);
        let (run, activation) = decoded.inspect_err(|_| self.context.metrics().malformed_calls.add())?;
        authorize(self.keyring.as_deref(), Some(&holder.caller), &run)?;
        let (mut head, ()) = Request::builder().method(&*request.method).uri(request.target).body(())?.into_parts();
        head.headers = wire::headers(request.headers)?;
        if !request.endpoint.is_empty() {
            head.extensions.insert(request.endpoint.parse::<Endpoint>()?);
        }
        let (upload, incoming) = match receiver.into_body(request.body_bytes) {
            body if request.body_follows => (Upload::streamed(body), Body::default()),
            incoming => (Upload::Whole(activation.body), incoming),
        };
        let connection = request.connection.map(|it| Errand::Connection { client: it.client.parse().ok() });
        let errand = exec.map(Errand::Command).or(connection).unwrap_or(Errand::Request);
        Ok((Asked::Run(run), Offer { head, upload, errand }, incoming))
    }

    async fn serve_command(
        &self,
        service: &ActionId,
        offer: Offer,
        incoming: Body,
        mut replies: Replies,
    ) -> Result<(), BodyError> {
        let start = async {
            if let Some(exec) = offer.exec().filter(|exec| !matches!(exec.target, Target::Fresh)) {
                return self.host_guest(service, exec).await;
            }
            self.actions.look_up_at_peers(service.namespace(), service.name()).await;
            let action = self.actions.registry().get_as(service.namespace(), service.name());
            self.exec_alone(&action.map_err(|error| Error::NotRun(error.to_string()))?, &offer).await.map(Some)
        };
        let started = tokio::select! {
            started = start => started,
            () = replies.closed() => return Err("the holder hung up".into()),
        };
        let Some(started) = started.transpose() else { return refuse(replies, RunRefusal::UnknownContainer) };
        let mut sender = replies.open()?;
        match started {
            Ok(session) => {
                let head =
                    v1::ProxyHead { status: StatusCode::SWITCHING_PROTOCOLS.as_u16().into(), ..Default::default() };
                sender.message(&bare(Reply::Head(head)), None)?;
                session.join(Tunnel { incoming, outgoing: Sink::Peer(sender) }).await;
                Ok(())
            }
            Err(error) => sender.message(&bare(failure(error)), Some(&[])),
        }
    }

    async fn serve_request(
        self: &Arc<Self>,
        run: Run,
        offer: Offer,
        incoming: Body,
        replies: Replies,
    ) -> Result<(), BodyError> {
        let pick = |output: &Output| match output {
            Output::AnswerRun { answer, .. } => Some(answer.clone()),
            _ => None,
        };
        let (run, container, renewed_us) = match self.context.driver().step_and_pick(Input::RunReceived(run), pick) {
            Some(RunAnswer::Accepted { run, container, renewed_us }) => (run, container, renewed_us),
            Some(RunAnswer::Refused(refusal)) => return refuse(replies, refusal),
            Some(RunAnswer::Joined { .. }) | None => return Err("the request came twice".into()),
        };
        let mut slot = Slot::local(&self.context, container, run);
        self.context.metrics().served_for_peers.add();
        let (sent, replies) = self.send_for_holder(container, &offer, &mut slot, replies).await?;
        let (took_us, moved) = (slot.age().as_micros() as u64, slot.moved());
        let stalled_ms = match &sent {
            Err(Error::Timeout { stalled, .. }) => stalled.as_millis() as u64,
            _ => 0,
        };
        let since_start_us = slot.up_since.start.map(|at| at.elapsed().as_micros() as u64);
        let since_resume_us = slot.up_since.resume.map(|at| at.elapsed().as_micros() as u64);
        let reply = |reply| v1::ProxyReply {
            reply: Some(reply),
            renewed_us,
            took_us,
            stalled_ms,
            since_start_us,
            since_resume_us,
        };
        let (head, rest) = match sent {
            Ok(Some(response)) => response.into_parts(),
            Ok(None) => {
                self.context.step(slot.give_back());
                return refuse(replies, RunRefusal::NotStarted);
            }
            // The holder sees the stream break, as if this node had crashed.
            Err(error @ Error::NodeGone) => return Err(error.into()),
            Err(error) => {
                drop(slot);
                return replies.open()?.message(&reply(failure(error)), Some(&[]));
            }
        };
        let body_bytes = if let Rest::Body(body) = &rest { body.size_hint().exact() } else { None };
        let (status, headers) = (head.status.as_u16().into(), wire::header_messages(&head.headers));
        drop((head, offer.head));
        let (head, mut sender) = (reply(Reply::Head(v1::ProxyHead { status, headers, body_bytes })), replies.open()?);
        match rest {
            Rest::Body(body) => match relay::whole_now(body) {
                Ok(whole) => {
                    // The slot is free before the holder can send its next request.
                    drop(slot);
                    sender.message(&head, Some(&whole))?;
                }
                Err(body) => {
                    sender.message(&head, None)?;
                    slot.until_end(pump(body, Sink::Peer(sender), &moved)).await;
                }
            },
            Rest::Tunnel(server) if slot.attachment.is_some() => {
                let opened = self.opened(server, slot);
                sender.message(&head, None)?;
                let joined = Box::pin(opened.join(Tunnel { incoming, outgoing: Sink::Peer(sender) }));
                self.context.lifecycle().for_one_call(joined);
            }
            Rest::Tunnel(program) => {
                sender.message(&head, None)?;
                Box::pin(slot.until_end(program.join(Tunnel { incoming, outgoing: Sink::Peer(sender) }, &moved))).await;
            }
        }
        Ok(())
    }

    /// Asks the holder for a streamed body only when the container reads it. Until then the request can go elsewhere.
    async fn send_for_holder(
        &self,
        container: u64,
        offer: &Offer,
        slot: &mut Slot,
        mut replies: Replies,
    ) -> Result<(Sent, Replies), BodyError> {
        let mut sending = pin!(self.send_local(container, offer, slot));
        loop {
            tokio::select! {
                biased;
                () = replies.closed() => return Err("the holder hung up".into()),
                sent = &mut sending => return Ok((sent, replies)),
                () = offer.upload.first_read() => {}
            }
            let mut sender = replies.open()?;
            sender.message(&bare(Reply::WantsBody(true)), None)?;
            replies = Replies::Open(sender);
        }
    }
}

fn refuse(replies: Replies, refusal: RunRefusal) -> Result<(), BodyError> {
    replies.open()?.message(&bare(Reply::Refusal(convert::refusal_reason(refusal).into())), Some(&[]))
}

fn bare(reply: Reply) -> v1::ProxyReply {
    v1::ProxyReply { reply: Some(reply), ..v1::ProxyReply::default() }
}

fn failure(error: Error) -> Reply {
    match error {
        Error::Timeout { after, .. } => Reply::TimeoutMs(after.as_millis() as u64),
        Error::Failed(why) | Error::NotRun(why) => Reply::Failure(why),
        other => Reply::Failure(other.to_string()),
    }
}
