//! The messages whose loss the protocol tolerates: releases, recalls, intents, vetoes, notices and those about permits.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::message::{Demand, Notice, Recall, Release, StartAhead};
use embermesh_core::output::IntentNotice;
use embermesh_core::policy::VetoReason;
use embermesh_core::{ContainerId, Input, NodeId, quota};
use embermesh_proto::v1;
use embermesh_types::fault_api::Message;
use tokio::time::timeout;
use tonic::Status;

use super::Leases;
use crate::peers::{Client, convert};
use crate::tenants::wire;

const TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for intent and veto messages, which are useless when late.
const PROMPT: Duration = Duration::from_secs(1);

impl Leases {
    pub(crate) fn spawn_release(self: &Arc<Self>, to: NodeId, release: &Release) {
        let message = convert::release_message(release);
        self.spawn_call(Message::Release, to, message, |mut c, m| async move { c.release(m).await.map(|_| None) });
    }

    pub(crate) fn spawn_recall(self: &Arc<Self>, to: NodeId, recall: &Recall) {
        let message = convert::recall_message(recall);
        self.spawn_call(Message::Recall, to, message, |mut c, m| async move { c.recall(m).await.map(|_| None) });
    }

    /// Sends an intent directly to the peers in `to`. With `gossip`, also publishes it in the ring.
    pub(crate) fn spread_intent(self: &Arc<Self>, to: Vec<NodeId>, gossip: bool, notice: &IntentNotice) {
        for peer in to {
            let message = convert::intent_message(notice);
            self.spawn_call(Message::Intent, peer, message, |mut c, m| async move { c.intent(m).await.map(|_| None) });
        }
        if gossip {
            self.membership.publish_intent(notice);
        }
    }

    pub(crate) fn spawn_veto(
        self: &Arc<Self>,
        to: NodeId,
        container: ContainerId,
        round: u32,
        hold_us: u64,
        reason: VetoReason,
    ) {
        let message = v1::VetoRequest {
            from: self.context.id().to_string(),
            container: Some(convert::container_message(&container)),
            round,
            hold_us,
            reason: reason.name().to_owned(),
        };
        self.spawn_call(Message::Veto, to, message, |mut c, m| async move { c.veto(m).await.map(|_| None) });
    }

    pub(crate) fn spawn_notice(self: &Arc<Self>, to: NodeId, notice: &Notice) {
        let (message, hash) = (convert::notice_message(notice), notice.hash);
        self.spawn_call(Message::Notice, to, message, move |mut c, m| async move {
            Ok(Some(Input::NoticeAnswered { hash, advice: convert::advice(c.notice(m).await?.get_ref()) }))
        });
    }

    /// Injected faults take it for a notice.
    pub(crate) fn spawn_demand(self: &Arc<Self>, to: NodeId, demand: Demand) {
        let hash = demand.hash;
        self.spawn_call(Message::Notice, to, convert::demand_message(demand), move |mut c, m| async move {
            Ok(Some(Input::DemandAnswered { hash, more: c.demand(m).await?.get_ref().more }))
        });
    }

    /// Injected faults take it for an intent if it asks for a successor, and otherwise for a notice.
    pub(crate) fn spawn_start_ahead(self: &Arc<Self>, to: NodeId, send: &StartAhead) {
        let what = if send.succeeds.is_some() { Message::Intent } else { Message::Notice };
        let message = convert::start_ahead_message(self.context.id(), send);
        self.spawn_call(what, to, message, |mut c, m| async move { c.start_ahead(m).await.map(|_| None) });
    }

    pub(crate) fn spawn_quota(self: &Arc<Self>, to: NodeId, message: quota::Message) {
        let message = wire::encode(message);
        self.spawn_call(Message::Quota, to, message, |mut c, m| async move { c.quota(m).await.map(|_| None) });
    }

    /// Sends a message in the background, and passes to the core what `send` makes of the reply.
    fn spawn_call<M, F>(
        self: &Arc<Self>,
        what: Message,
        to: NodeId,
        message: M,
        send: impl Fn(Client, M) -> F + Copy + Send + 'static,
    ) where
        M: prost::Message + Clone + 'static,
        F: Future<Output = Result<Option<Input>, Status>> + Send + 'static,
    {
        let Some(client) = self.membership.peers().client(&to) else { return };
        let longest = if matches!(what, Message::Intent | Message::Veto) { PROMPT } else { TIMEOUT };
        // Weak, so that a slow peer does not keep a stopped node's data folder locked.
        let (fate, leases) = (self.disturb(what, &to, &message, send), Arc::downgrade(self));
        tokio::spawn(async move {
            if fate.loses().await {
                return;
            }
            let reply = timeout(longest, send(client, message)).await;
            let input =
                reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer"))).unwrap_or_else(|status| {
                    tracing::debug!(peer = %to, ?what, %status, "a peer did not take a message");
                    Some(Input::PeerSuspected { peer: to })
                });
            if let Some((input, leases)) = input.zip(leases.upgrade()) {
                leases.context.step(input);
            }
        });
    }
}
