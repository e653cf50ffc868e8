//! Sends a request to the owner of a leased slot.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::Input;
use embermesh_core::input::RemoteEnd;
use embermesh_core::output::{RunRefusal, SendRun};
use embermesh_engine::service::BodyError;
use embermesh_proto::v1;
use embermesh_proto::v1::proxy_reply::Reply;
use h2::client::ResponseFuture;
use http::{Response, StatusCode};
use hyper::body::Body as _;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::pump::{Sink, Tunnel, pump};
use super::slot::Slot;
use super::tick::Journaled;
use super::wire::{self, Receiver, Sender};
use super::{Errand, Error, Exec, Offer, Rest, Sent, Services};
use crate::containers::UpSince;
use crate::leases::{owner_answers, run_patience};
use crate::peers::channel::was_refused;
use crate::peers::convert;

/// Slows a request whose owner grants leases but takes no proxy connection. The queue's patience ends its tries.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(20);

impl Services {
    pub(super) async fn send_leased(&self, send: &SendRun, offer: &Offer, slot: &mut Slot) -> Sent {
        let moved = slot.moved();
        slot.runs_command = offer.exec().is_some();
        let Some((response, sender)) = self.begin_stream(send, offer, &moved).await else {
            slot.note(RemoteEnd::NeverSent);
            sleep(UNREACHABLE_PAUSE).await;
            return Ok(None);
        };
        let mut end = RemoteEnd::Unknown;
        let mut up_since = UpSince::default();
        slot.note(end);
        let head = async {
            let (known, sent) = read_reply(response, sender, offer, moved, &mut up_since).await.map_err(|error| {
                tracing::debug!(owner = %send.to, %error, "a request to a peer's service broke off");
                if is_broken_link(&error) {
                    self.context.step(Input::LinkBroke { request: send.request.clone() });
                }
                Error::NodeGone
            })?;
            end = known;
            sent
        };
        let patience = run_patience(&self.context, Duration::from_micros(send.timeout_us));
        let sent = slot.until_head(patience, sleep, head).await;
        slot.note(end);
        slot.up_since = up_since;
        match end {
            RemoteEnd::Refused(RunRefusal::StaleRevision) => self.actions.spawn_exchange(send.to.clone()),
            RemoteEnd::Unknown if offer.upload.failure().is_none() => self.context.metrics().indeterminate(),
            _ => {}
        }
        sent
    }

    /// Nothing has left this node until this returns a stream.
    async fn begin_stream(
        &self,
        send: &SendRun,
        offer: &Offer,
        moved: &Arc<Notify>,
    ) -> Option<(ResponseFuture, Sender)> {
        let (peers, Offer { head, upload, errand }) = (self.membership.peers(), offer);
        if head.extensions.get::<Journaled>().is_some()
            && !Box::pin(owner_answers(peers, &send.to, send.owner_epoch)).await
        {
            return None;
        }
        let owner = peers.proxy_client(&send.to)?;
        let activation = v1::Activation {
            activation_id: send.attempt.activation.0.to_be_bytes().to_vec(),
            attempt: send.attempt.attempt,
            body: upload.whole().cloned().unwrap_or_default(),
            ..v1::Activation::default()
        };
        let body_follows = upload.whole().is_none();
        let request = v1::ProxyRequest {
            run: owner.run_frame(send, activation),
            method: head.method.to_string(),
            target: head.uri.to_string(),
            headers: wire::header_messages(&head.headers),
            body_follows,
            body_bytes: body_follows.then(|| upload.lend(moved).size_hint().exact()).flatten(),
            command: offer.exec().map(Exec::to_message),
            endpoint: offer.endpoint().map(ToString::to_string).unwrap_or_default(),
            connection: match errand {
                Errand::Connection { client } => {
                    Some(v1::ProxyConnection { client: client.as_ref().map(ToString::to_string).unwrap_or_default() })
                }
                Errand::Request | Errand::Command(_) => None,
            },
        };
        let opened = owner.open_stream().await;
        let (response, stream) = opened.inspect_err(|error| tracing::debug!(%error, "no proxy connection")).ok()?;
        let mut sender = Sender(stream);
        sender.message(&request, (!body_follows && !offer.may_upgrade()).then_some(&[])).ok()?;
        Some((response, sender))
    }
}

/// A reset concerns one stream.
fn is_broken_link(error: &BodyError) -> bool {
    error.downcast_ref::<h2::Error>().is_some_and(|error| !error.is_reset())
}

/// An error leaves it unknown whether the request has run.
pub(super) async fn read_reply(
    response: ResponseFuture,
    sender: Sender,
    offer: &Offer,
    moved: Arc<Notify>,
    up_since: &mut UpSince,
) -> Result<(RemoteEnd, Sent), BodyError> {
    let sent_at = Instant::now();
    let mut receiver = match response.await {
        Err(error) if was_refused(&error) => return Ok((RemoteEnd::NeverSent, Ok(None))),
        response => Receiver::new(response?.into_body()),
    };
    let (mut sink, mut reply) = (Some(Sink::Peer(sender)), receiver.message::<v1::ProxyReply>().await?);
    let is_accepted = matches!(reply.reply, Some(Reply::WantsBody(_) | Reply::Head(_)));
    if let Some(sink) = sink.take_if(|_| is_accepted && offer.upload.whole().is_none()) {
        let body = offer.upload.lend(&moved);
        receiver.send_meanwhile(async move { drop(pump(body, sink, &moved).await) });
    }
    if matches!(reply.reply, Some(Reply::WantsBody(_))) {
        reply = receiver.message().await?;
    }
    let now = Instant::now();
    let moment = |ago_us: Option<u64>| now.checked_sub(Duration::from_micros(ago_us?));
    *up_since = UpSince { start: moment(reply.since_start_us), resume: moment(reply.since_resume_us) };
    let sent = match reply.reply {
        Some(Reply::Head(head)) => Ok(Some(response_of(head, receiver, sink)?)),
        Some(Reply::Failure(why)) => Err(Error::Failed(why)),
        Some(Reply::TimeoutMs(ms)) => {
            Err(Error::Timeout { after: Duration::from_millis(ms), stalled: Duration::from_millis(reply.stalled_ms) })
        }
        Some(Reply::Refusal(reason)) if !is_accepted => {
            return Ok((convert::refusal(v1::RunRefusal::try_from(reason).unwrap_or_default()), Ok(None)));
        }
        _ => return Err("the owner's reply is out of place".into()),
    };
    let transit_us = (sent_at.elapsed().as_micros() as u64).saturating_sub(reply.took_us);
    Ok((RemoteEnd::Answered { renewed_us: reply.renewed_us, transit_us }, sent))
}

fn response_of(head: v1::ProxyHead, receiver: Receiver, sink: Option<Sink>) -> Result<Response<Rest>, BodyError> {
    let (status, incoming) = (StatusCode::from_u16(head.status.try_into()?)?, receiver.into_body(head.body_bytes));
    let mut response = Response::new(match status {
        StatusCode::SWITCHING_PROTOCOLS => {
            Rest::Tunnel(Tunnel { incoming, outgoing: sink.ok_or("an unasked upgrade")? })
        }
        _ => Rest::Body(incoming),
    });
    (*response.status_mut(), *response.headers_mut()) = (status, wire::headers(head.headers)?);
    Ok(response)
}
