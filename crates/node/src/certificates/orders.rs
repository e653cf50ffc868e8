//! Finds the hosts that need a certificate, and places their orders when the core says so.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::certificates::{Attempt, Outcome, has_turn, is_within_budget};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::records::{Challenge, Issued, Order};
use super::{Certificates, Parsed};
use crate::actions::registry::entity::Action;

const LOOK_EVERY: Duration = Duration::from_secs(1);
const ORDERS_AT_ONCE: usize = 4;
const PAUSE_AFTER_STORE_ERROR: Duration = Duration::from_secs(60);

impl Certificates {
    pub(crate) async fn keep_ordered(self: Arc<Self>) {
        let Some(directory) = self.context.config().services.acme_directory() else { return };
        self.membership.wait_for_mesh().await;
        let mut due_since = BTreeMap::<String, Instant>::new();
        let mut under_way = BTreeMap::<String, AbortOnDropHandle<()>>::new();
        loop {
            sleep(LOOK_EVERY).await;
            under_way.retain(|_, task| !task.is_finished());
            let orderers = self.orderers();
            let due = self.due_orders(directory, &orderers);
            due_since.retain(|host, _| due.iter().any(|order| order.host == *host));
            for Order { host, attempt, .. } in due {
                let due_ms = due_since.entry(host.clone()).or_insert_with(Instant::now).elapsed().as_millis() as u64;
                let has_room = under_way.len() < ORDERS_AT_ONCE && !under_way.contains_key(&host);
                if has_room && has_turn(self.context.id(), &orderers, attempt.earlier_failures, due_ms) {
                    let order = self.clone().order_if_due(directory.to_owned(), host.clone());
                    under_way.insert(host, AbortOnDropHandle::new(tokio::spawn(Box::pin(order))));
                }
            }
            if orderers.first() == Some(self.context.id()) {
                self.forget_an_unused_host().await;
            }
        }
    }

    /// The live nodes that have ACME turned on.
    pub(super) fn orderers(&self) -> BTreeSet<NodeId> {
        let peers = self.membership.peers().folders(|peer| peer.live && peer.about.orders_certificates).into_keys();
        peers.chain(self.context.config().services.acme_directory().map(|_| self.context.id().clone())).collect()
    }

    /// Whether a CA may know the host, and the operator has no lasting certificate for it.
    pub(super) fn is_for_acme(&self, host: &str) -> bool {
        let now_ms = self.context.wall_ms();
        let is_public = host.contains('.') && !host.ends_with(".localhost") && host.parse::<IpAddr>().is_err();
        is_public && !self.of_operator().iter().any(|own| own.has_name(host) && !own.validity.expires_soon(now_ms))
    }

    pub(super) fn expiry_ms(&self, host: &str) -> Option<u64> {
        Some(self.issued(host)?.certificate.validity.until_ms)
    }

    /// The challenge that comes to this node's ingress, unless something in front changes the port.
    pub(super) fn challenge_of_port(&self) -> Option<Challenge> {
        match self.context.config().listen.ingress?.port() {
            443 => Some(Challenge::Tls),
            80 => Some(Challenge::Http),
            _ => None,
        }
    }

    /// Those that have failed least come first.
    fn due_orders(&self, directory: &str, orderers: &BTreeSet<NodeId>) -> Vec<Order> {
        let served = self.actions.registry().served_hosts();
        let mut due =
            Vec::from_iter(served.iter().filter_map(|(host, it)| self.due_order(directory, host, it, orderers)));
        let latest = Vec::from_iter(self.records.orders().into_iter().map(|order| order.attempt));
        due.retain(|Order { attempt, .. }| is_within_budget(&attempt.namespace, &latest, attempt.began_ms));
        due.sort_by_key(|order| order.attempt.earlier_failures);
        due
    }

    fn due_order(&self, directory: &str, host: &str, service: &Action, orderers: &BTreeSet<NodeId>) -> Option<Order> {
        let now_ms = self.context.wall_ms();
        // Nodes with different CAs would otherwise replace each other's certificates without end.
        let changes_ca = |it: &Parsed| it.directory != directory && orderers.first() == Some(self.context.id());
        let stays = |it: Arc<Parsed>| !it.certificate.validity.needs_renewal(now_ms) && !changes_ca(&it);
        if !self.is_for_acme(host) || self.issued(host).is_some_and(stays) {
            return None;
        }
        let (earlier_failures, challenge) = match self.records.get::<Order>(host) {
            Some(last) if now_ms < last.attempt.next_ms(service.updated_ms, self.expiry_ms(host), orderers) => {
                return None;
            }
            Some(last) => (last.attempt.failures(), last.challenge),
            None => (0, self.challenge_of_port().unwrap_or_default()),
        };
        let attempt = Attempt {
            node: self.context.id().clone(),
            namespace: service.namespace.clone(),
            began_ms: now_ms,
            earlier_failures,
            outcome: Outcome::Open,
        };
        Some(Order { host: host.to_owned(), attempt, challenge, proof: None })
    }

    /// This node may have missed a peer's order.
    async fn order_if_due(self: Arc<Self>, directory: String, host: String) {
        tokio::join!(self.records.ask_peers::<Order>(&host), self.records.ask_peers::<Issued>(&host));
        if let Some(service) = self.actions.registry().service_at(&host)
            && let Some(order) = self.due_order(&directory, &host, &service, &self.orderers())
            && let Err(error) = self.place(&directory, order).await
        {
            tracing::warn!(host, %error, "the order of a certificate can't be recorded");
            sleep(PAUSE_AFTER_STORE_ERROR).await;
        }
    }

    /// A certificate stays until it expires, since its host may come back. A deletion that fails is repeated at the next look.
    async fn forget_an_unused_host(&self) {
        let now_ms = self.context.wall_ms();
        let is_unused = |Order { host, attempt, .. }: &Order| {
            attempt.is_stale(now_ms)
                && self.actions.registry().service_at(host).is_none()
                && self.issued(host).is_none_or(|it| it.certificate.validity.until_ms < now_ms)
        };
        if let Some(Order { host, .. }) = self.records.orders().into_iter().find(is_unused)
            && self.records.delete::<Issued>(&host).await.is_ok()
        {
            self.records.delete::<Order>(&host).await.ok();
        }
    }
}
