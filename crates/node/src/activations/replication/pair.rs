//! The primary's side of a pair: finding a backup and a witness, batches to the backup, heartbeats to both.
//!
//! One batch is under way at a time, and none is sent twice: the first failure ends the pair. So the backup sees each
//! entry's changes in order.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use embermesh_core::NodeId;
use embermesh_core::copies::{FolderId, in_order};
use embermesh_core::replication::{PairId, PairState, Role};
use embermesh_proto::v1;
use futures::future::{ready, try_join_all};
use futures::stream::{self, StreamExt as _};
use prost::Message as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::{Member, Pair, Replication, wire};
use crate::activations::check_journal;
use crate::peers::protocol::Feature;
use crate::peers::{Client, reply_within, transfer_time};

const BATCH_CHANGES: usize = 1_024;
/// A batch takes no further change once it is this large.
const BATCH_BYTES: usize = 1 << 20;
/// Peers that are asked at once to stand by.
const CANDIDATES: usize = 4;
/// A pair takes new entries for this long, so that pairs follow the mesh's members and stay ahead of forgotten votes.
const PAIR_AGE: Duration = Duration::from_secs(60);
/// How long 202s wait for peers to stand by for an optional copy.
const OPTIONAL_SEARCH: Duration = Duration::from_secs(1);
/// After such a search has failed, 202s go without one for so many times as long as it took.
const SEARCH_REST_FACTOR: u32 = 5;

type Change = (v1::JournalChange, oneshot::Sender<()>);

/// A pair as the entries in it see it. Each entry holds a reference.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) pair: Pair,
    pub(super) state: watch::Sender<PairState>,
    /// Set if this incarnation of the node formed the pair.
    changes: OnceLock<mpsc::Sender<Change>>,
}

/// The search for the pair that takes new entries.
#[derive(Debug, Default)]
pub(super) struct Pairing {
    /// When the last search ended, and what it found.
    last: Option<(Instant, Option<Arc<Link>>)>,
    /// How long the last search took.
    took: Duration,
    /// The last pair had no witness, and the log has said so.
    lacked_witness: bool,
    /// The last search for an optional copy found a pair.
    had_optional_pair: bool,
}

impl Link {
    pub(super) fn new(pair: Pair, state: PairState) -> Arc<Self> {
        Arc::new(Self { pair, state: watch::channel(state).0, changes: OnceLock::new() })
    }

    /// Whether the backup has the change on disk. If not, the pair has ended.
    pub(super) async fn copy(&self, change: v1::JournalChange) -> bool {
        let (acknowledge, acknowledged) = oneshot::channel();
        if let Some(changes) = self.changes.get()
            && changes.send((change, acknowledge)).await.is_ok()
            && acknowledged.await.is_ok()
        {
            return true;
        }
        self.state.subscribe().wait_for(|state| *state != PairState::Open).await.ok();
        false
    }

    fn is_open(&self) -> bool {
        *self.state.borrow() == PairState::Open
    }
}

impl Replication {
    /// The pair for new entries, unless no peer stands by.
    pub(super) async fn open_pair(self: &Arc<Self>) -> Option<Arc<Link>> {
        let settings = &self.context.config().journal;
        let mut pairing = self.pairing.lock().await;
        let rest = if self.is_copy_optional() { SEARCH_REST_FACTOR * pairing.took } else { Duration::ZERO };
        match &pairing.last {
            Some((at, Some(link))) if link.is_open() && at.elapsed() < PAIR_AGE => return Some(link.clone()),
            Some((at, None)) if at.elapsed() < rest.max(settings.heartbeat() / 4) => return None,
            _ => {}
        }
        let began = Instant::now();
        let peers = self.membership.peers().staying().into_keys().collect();
        let pair = match self.is_copy_optional() {
            true => self.form_optional_pair(peers, &mut pairing).await,
            false => self.form_pair(peers).await,
        };
        pairing.took = began.elapsed();
        let link = pair.map(|pair| {
            if pair.witness.is_none() && !pairing.lacked_witness {
                tracing::warn!(
                    backup = %pair.backup.node,
                    "no third node can be the journal's witness: accepted activations stall while the backup is away"
                );
            }
            pairing.lacked_witness = pair.witness.is_none();
            let (link, (changes, queue)) = (Link::new(pair, PairState::Open), mpsc::channel(BATCH_CHANGES));
            link.changes.set(changes).ok();
            self.context.lifecycle().until_stopped(self.clone().run_pair(link.clone(), queue));
            link
        });
        pairing.last = Some((Instant::now(), link.clone()));
        link
    }

    /// Only a pair with a witness, since without one the loss of the backup would hold this node's activations up.
    async fn form_optional_pair(&self, peers: Vec<NodeId>, pairing: &mut Pairing) -> Option<Pair> {
        let mut pair = None;
        if peers.len() >= 2 && self.membership.check_all_know(Feature::DefaultCopies).is_ok() {
            pair = timeout(OPTIONAL_SEARCH, self.form_pair(peers)).await.ok().flatten();
        }
        let pair = pair.filter(|pair| pair.witness.is_some());
        if pairing.had_optional_pair && pair.is_none() {
            tracing::warn!("new 202s are on this node's disk only, until two peers stand by again");
        }
        pairing.had_optional_pair = pair.is_some();
        pair
    }

    /// A new pair with members from `peers`, unless none stands by.
    pub(super) async fn form_pair(&self, peers: Vec<NodeId>) -> Option<Pair> {
        let settings = &self.context.config().journal;
        let failed = {
            let failed = &mut self.state.lock().failed_backups;
            failed.retain(|_, at| at.elapsed() < settings.takeover_after);
            failed.clone()
        };
        let failed_at = |member: &Member| failed.get(&member.node).copied();
        let mut members = self.find_members(peers, |peer| failed.contains_key(peer)).await;
        members.sort_by_key(failed_at);
        let mut members = members.into_iter();
        let backup =
            members.next().filter(|backup| failed_at(backup).is_none_or(|at| at.elapsed() >= settings.heartbeat()))?;
        let primary = Member { node: self.context.id().clone(), folder: self.context.identity().folder() };
        let pair = Pair { id: PairId::default(), primary, backup, witness: members.next() };
        Some(Pair { id: wire::new_id(&pair), ..pair })
    }

    /// The first two peers that agree to stand by, in rendezvous order for this node.
    async fn find_members(&self, peers: Vec<NodeId>, ask_last: impl Fn(&NodeId) -> bool) -> Vec<Member> {
        let mut order: Vec<NodeId> = in_order(self.context.id().as_str(), &peers).into_iter().cloned().collect();
        order.sort_by_key(ask_last);
        let asked = stream::iter(order.clone()).map(|node| async move {
            let folder = self.ask_standby(&node, None).await.ok()?;
            Some(Member { node, folder })
        });
        let agreed = asked.buffer_unordered(CANDIDATES).filter_map(ready).take(2);
        let mut members: Vec<_> =
            agreed.take_until(sleep(2 * self.context.config().journal.peer_timeout())).collect().await;
        members.sort_by_key(|member| order.iter().position(|node| *node == member.node));
        members
    }

    async fn ask_standby(&self, node: &NodeId, pair: Option<&Pair>) -> Result<FolderId, Status> {
        let request = v1::StandbyRequest { pair: pair.map(wire::pair_message) };
        let reply = self.call_member(node, 0, |mut client| async move { client.standby(request).await }).await?;
        Ok(FolderId(reply.folder))
    }

    async fn run_pair(self: Arc<Self>, link: Arc<Link>, queue: mpsc::Receiver<Change>) {
        let backup = &link.pair.backup.node;
        let failure = tokio::select! {
            Err(failure) = self.send_batches(&link.pair, queue) => {
                self.state.lock().failed_backups.insert(backup.clone(), Instant::now());
                failure
            }
            failure = self.send_heartbeats(&link.pair) => failure,
            () = self.witness_appears(|| self.membership.peers().staying().into_keys().collect()), if link.pair.witness.is_none() => Status::aborted("a witness is available"),
            () = self.unused(&link) => return,
        };
        tracing::info!(%backup, reason = failure.message(), "the journal's copies move to a new pair");
        self.dispute(link).await;
    }

    /// Ends the pair and gets its verdict.
    pub(super) async fn dispute(self: Arc<Self>, link: Arc<Link>) {
        link.state.send_replace(PairState::Disputed);
        tokio::select! {
            verdict = self.bid(&link.pair, Role::Primary) => drop(link.state.send_replace(verdict)),
            () = self.unused(&link) => {}
        }
    }

    async fn send_batches(&self, pair: &Pair, mut queue: mpsc::Receiver<Change>) -> Result<(), Status> {
        while let Some(first) = queue.recv().await {
            let mut bytes = first.0.encoded_len();
            let mut batch = vec![first];
            while batch.len() < BATCH_CHANGES
                && bytes < BATCH_BYTES
                && let Ok(next) = queue.try_recv()
            {
                bytes += next.0.encoded_len();
                batch.push(next);
            }
            let (changes, waiting): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let request = v1::CopyJournalRequest { pair: Some(wire::pair_message(pair)), changes };
            self.call_member(&pair.backup.node, bytes, |mut client| async move { client.copy_journal(request).await })
                .await?;
            for acknowledge in waiting {
                acknowledge.send(()).ok();
            }
        }
        Ok(())
    }

    pub(super) async fn send_heartbeats(&self, pair: &Pair) -> Status {
        loop {
            sleep(self.context.config().journal.heartbeat()).await;
            // A primary whose disk fails falls silent, so that its backup takes over.
            if let Err(failure) = check_journal(&self.journal) {
                return failure;
            }
            let others = pair.members().filter(|(role, _)| *role != Role::Primary);
            let beats: Vec<_> = others.map(|(_, member)| self.ask_standby(&member.node, Some(pair))).collect();
            if let Err(failure) = try_join_all(beats).await {
                return failure;
            }
        }
    }

    pub(super) async fn witness_appears(&self, peers: impl Fn() -> Vec<NodeId>) {
        loop {
            sleep(self.context.config().journal.heartbeat()).await;
            if self.find_members(peers(), |_| false).await.len() > 1 {
                return;
            }
        }
    }

    /// Ends once the pair has no entry, and can get none. Such a pair needs no verdict, and an idle node sends nothing.
    async fn unused(&self, link: &Arc<Link>) {
        loop {
            sleep(self.context.config().journal.heartbeat()).await;
            let mut pairing = self.pairing.lock().await;
            let is_offered = matches!(&pairing.last, Some((_, Some(last))) if Arc::ptr_eq(last, link));
            if Arc::strong_count(link) == 1 + usize::from(is_offered) {
                pairing.last.take_if(|_| is_offered);
                return;
            }
        }
    }

    /// `bytes` is about the size of the request.
    pub(super) async fn call_member<T, F>(
        &self,
        node: &NodeId,
        bytes: usize,
        call: impl FnOnce(Client) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let client = self.membership.peers().client_for(node, bytes);
        let client = client.ok_or_else(|| Status::unavailable(format!("{node} is not known")))?;
        reply_within(self.context.config().journal.peer_timeout() + transfer_time(bytes), call(client)).await
    }
}
