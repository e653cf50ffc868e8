//! The messages whose loss the protocol tolerates: releases, recalls, intents, vetoes, notices and those about permits.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::message::{Notice, Recall, Release};
use embermesh_core::output::IntentNotice;
use embermesh_core::{ContainerId, Input, NodeId, quota};
use embermesh_proto::v1;
use tokio::time::timeout;
use tonic::Status;

use super::Leases;
use crate::peers::{Client, convert};
use crate::tenants::wire;

const TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for intent and veto messages, which are useless when late.
const PROMPT: Duration = Duration::from_secs(1);

impl Leases {
    pub(crate) fn spawn_release(&self, to: NodeId, release: &Release) {
        let message = convert::release_message(release);
        self.spawn_call(to, TIMEOUT, "release", |mut c| async move { c.release(message).await.map(drop) });
    }

    pub(crate) fn spawn_recall(&self, to: NodeId, recall: &Recall) {
        let message = convert::recall_message(recall);
        self.spawn_call(to, TIMEOUT, "recall", |mut c| async move { c.recall(message).await.map(drop) });
    }

    /// Sends an intent directly to the peers in `to`. With `gossip`, also publishes it in the ring.
    pub(crate) fn spread_intent(&self, to: Vec<NodeId>, gossip: bool, notice: &IntentNotice) {
        for peer in to {
            let message = convert::intent_message(notice);
            self.spawn_call(peer, PROMPT, "intent", |mut c| async move { c.intent(message).await.map(drop) });
        }
        if gossip {
            self.membership.publish_intent(notice);
        }
    }

    pub(crate) fn spawn_veto(&self, to: NodeId, container: ContainerId, round: u32, hold_us: u64) {
        let message = v1::VetoRequest {
            from: self.context.id().to_string(),
            container: Some(convert::container_message(&container)),
            round,
            hold_us,
        };
        self.spawn_call(to, PROMPT, "veto", |mut c| async move { c.veto(message).await.map(drop) });
    }

    pub(crate) fn spawn_notice(self: &Arc<Self>, to: NodeId, notice: &Notice) {
        let (message, hash) = (convert::notice_message(notice), notice.hash);
        let leases = self.clone();
        self.spawn_call(to, TIMEOUT, "notice", move |mut c| async move {
            let reply = c.notice(message).await?.into_inner();
            leases.context.step(Input::NoticeAnswered { hash, advice: convert::advice(&reply) });
            Ok(())
        });
    }

    pub(crate) fn spawn_quota(&self, to: NodeId, message: quota::Message) {
        self.spawn_call(to, TIMEOUT, "quota", |mut c| async move { c.quota(wire::encode(message)).await.map(drop) });
    }

    /// Sends a best-effort message in the background. The protocol tolerates its loss.
    fn spawn_call<F>(
        &self,
        to: NodeId,
        longest: Duration,
        what: &'static str,
        call: impl FnOnce(Client) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<(), Status>> + Send,
    {
        let Some(client) = self.membership.peers().client(&to) else { return };
        tokio::spawn(async move {
            match timeout(longest, call(client)).await {
                Ok(Ok(())) => {}
                Ok(Err(status)) => tracing::debug!(peer = %to, what, %status, "a peer did not take a message"),
                Err(_) => tracing::debug!(peer = %to, what, "a peer did not answer in time"),
            }
        });
    }
}
