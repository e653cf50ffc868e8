//! Bids for the entries of a pair that has ended, and votes on the bids of other nodes.

use embermesh_core::copies::FolderId;
use embermesh_core::replication::{PairId, PairState, Role, Vote, Votes};
use embermesh_core::schedule::CursorId;
use embermesh_proto::v1;
use embermesh_store::replica_rows::Writes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::rows::WriteRows as _;
use super::{Copies, Member, Pair, Replication, State, wire};
use crate::activations::check_journal;

impl Replication {
    /// Bids for the pair's entries until there is a verdict, or `journal.abandon_after` has passed.
    pub(super) async fn bid(&self, pair: &Pair, side: Role) -> PairState {
        let (began, settings) = (Instant::now(), &self.context.config().journal);
        let mut pause = settings.heartbeat() / 16;
        loop {
            if let Some(verdict) = self.bid_once(pair, side, &[]).await {
                return PairState::Decided(verdict);
            }
            if began.elapsed() >= settings.abandon_after {
                tracing::error!(
                    primary = %pair.primary.node, backup = %pair.backup.node,
                    "no vote came within journal.abandon_after: the pair's unfinished activations end as indeterminate"
                );
                return PairState::Abandoned;
            }
            sleep(pause).await;
            pause = (pause * 2).min(settings.heartbeat());
        }
    }

    /// `cursors` are those that this node holds of the pair.
    pub(super) async fn bid_once(&self, pair: &Pair, side: Role, cursors: &[CursorId]) -> Option<Vote> {
        // A win makes the other side drop its copies, so a node whose disk fails must not bid.
        check_journal(&self.journal).ok()?;
        let count = |answer: Option<(Role, Vote)>| {
            self.vote(pair.id, move |State { votes, copies, .. }| match answer {
                Some(answer) => {
                    let copies = copies.get(&pair.id).into_iter().flat_map(Copies::ids).chain(cursors.iter().copied());
                    votes.on_vote(pair.id, side, answer, copies).cloned()
                }
                None => votes.get(pair.id).cloned(),
            })
        };
        let others = pair.members().filter(|(role, _)| *role != side);
        let mut answers: FuturesUnordered<_> = others.map(|(role, voter)| self.ask_vote(pair, role, voter)).collect();
        let mut verdict = count(pair.witness.is_none().then(Votes::without_witness)).await;
        while verdict.is_none() {
            verdict = count(answers.next().await?).await;
        }
        verdict
    }

    async fn ask_vote(&self, pair: &Pair, role: Role, voter: &Member) -> Option<(Role, Vote)> {
        let bid =
            v1::ClaimRequest { pair: Some(wire::pair_message(pair)), claimant: self.context.identity().folder().0 };
        let reply = self.call_member(&voter.node, 0, |mut client| async move { client.claim(bid).await }).await.ok()?;
        Some((role, wire::vote(&reply).ok()?))
    }

    pub(crate) async fn on_bid(&self, bid: v1::ClaimRequest) -> Result<v1::Vote, Status> {
        let pair = wire::pair(bid.pair)?;
        let (own, bidder) = (pair.role_of(self.context.identity().folder())?, pair.role_of(FolderId(bid.claimant))?);
        check_journal(&self.journal)?;
        let vote = self.vote(pair.id, |state| state.votes.on_bid(pair.id, own, bidder).cloned()).await;
        Ok(vote.as_ref().map(wire::vote_message).unwrap_or_default())
    }

    /// Returns this node's vote once it is durable. An earlier vote is written again: its write may still be under way.
    async fn vote(&self, pair: PairId, cast: impl FnOnce(&mut State) -> Option<Vote>) -> Option<Vote> {
        let (vote, durable) = {
            let mut state = self.state.lock();
            let vote = cast(&mut state)?;
            let mut writes = Writes::default();
            writes.put_vote(pair, &vote);
            writes.forget_votes(&state.votes.trim());
            (vote, self.journal.write(writes))
        };
        durable.await.ok().map(|()| vote)
    }
}
