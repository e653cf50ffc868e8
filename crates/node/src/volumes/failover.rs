//! The holder's side of a failover, and the return of a primary that may have been replaced.
//!
//! ```text
//! nominated ─► the primary's tenure is over ─► intent ─► a majority votes ─► title: primary ─► the service starts here
//!                                                └─► a primary that lives vetoes
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use embermesh_core::history::Fact;
use embermesh_core::tenure::{Ballot, Takeover, Tenure};
use embermesh_core::volume::seal::{Kind, Nomination, Standby};
use embermesh_core::volume::{MoveStep, Objection, Role, Term};
use embermesh_core::{Epoch, Input, NodeId};
use embermesh_proto::v1;
use embermesh_store::volumes::StoredVolume;
use futures::{StreamExt as _, stream};
use tonic::Status;

use super::{Error, VolumeKey, Volumes};
use crate::peers::convert;
use crate::tenure::{Rejection, wire};

const AT_ONCE: usize = 8;

/// What the holder of a copy has heard from the primary of one term.
pub(super) struct Heir {
    term: Term,
    standby: Standby,
}

/// A copy that may become its volume.
struct Candidate {
    volume: StoredVolume,
    nomination: Nomination,
    accepted_loss_ms: Option<u64>,
}

impl Volumes {
    /// A break reads no disk, unless it is the first that this epoch hears of the volume.
    pub(crate) async fn on_nomination(&self, request: v1::NominateRequest) -> Result<(), Status> {
        let term = Term { generation: request.generation, node: convert::node_id(&request.from, "from")? };
        let kind = match request.sealed_as_of_ms {
            _ if !request.is_heir => Kind::Revoked,
            0 => Kind::Open,
            as_of_ms => Kind::Sealed { as_of_ms },
        };
        let stamp = wire::stamp(request.stamp.unwrap_or_default());
        let nomination =
            Nomination { stamp, holder_epoch: Epoch(request.holder_epoch), kind, complete_ms: request.complete_ms };
        let key = VolumeKey { namespace: request.namespace, id: request.id };
        let refusal = |objection: Objection| match objection {
            Objection::KnowsLaterTerm => Status::aborted(objection.to_string()),
            _ => Status::failed_precondition(objection.to_string()),
        };
        let is_known = self.by_id.lock().get(&key.id).and_then(|it| it.heir.as_ref()).is_some_and(|it| it.term == term);
        if !is_known || matches!(kind, Kind::Sealed { .. }) {
            // No service starts on a folder that can't be read.
            let title = self.open(&key).await.ok().map(|volume| volume.title);
            let published = self.mounter.published(&key.namespace, &request.service, &key.id).and_then(|it| it.place);
            kind.check_heard(&term, title.as_ref(), published.map(|it| it.term()).as_ref()).map_err(refusal)?;
        }
        let is_heard = self.tended(&key.id, |it| {
            it.heir.take_if(|heir| heir.term < term);
            let heir = it.heir.get_or_insert_with(|| Heir { term: term.clone(), standby: Standby::default() });
            heir.term == term && heir.standby.on_nomination(nomination, self.context.epoch())
        });
        if is_heard { Ok(()) } else { Err(refusal(Objection::KnowsLaterTerm)) }
    }

    /// Takes the volumes over whose primaries have lost their tenure.
    pub(crate) async fn stand_by(self: Arc<Self>) {
        let mut turns = self.tenures.turns();
        while turns.changed().await.is_ok() {
            let lost = self.tenures.look(|tenure| BTreeSet::from_iter(tenure.lost_peers().cloned()));
            if !self.tenures.look(Tenure::is_needed) {
                // Its primary breaks no seal while the mesh is too small for a takeover.
                self.by_id.lock().values_mut().flat_map(|it| &mut it.heir).for_each(|heir| heir.standby.revoke());
            }
            for (primary, candidates) in self.candidates(&lost) {
                self.take_over(primary, candidates).await;
            }
        }
    }

    /// Asks each heir that may have taken volumes from this node which ones it has.
    pub(crate) async fn settle_contests(self: Arc<Self>) {
        let mut turns = self.tenures.turns();
        while turns.changed().await.is_ok() {
            let contests = self.tenures.look(|it| Vec::from_iter(it.contests().map(|(heir, at)| (heir.clone(), at))));
            for (heir, stamp) in contests.into_iter().filter(|(heir, _)| self.membership.peers().is_live(heir)) {
                let Ok(all) = self.all().await else { continue };
                let is_held = |volume: &StoredVolume| {
                    volume.title.role == Role::Primary && volume.title.copy.as_ref().is_some_and(|it| it.node == heir)
                };
                let held = Vec::from_iter(all.into_iter().flatten().filter(is_held));
                let reclaims = Vec::from_iter(held.iter().map(|volume| self.reclaim(volume, &heir)));
                if stream::iter(reclaims).buffer_unordered(AT_ONCE).all(async |is_settled| is_settled).await {
                    self.tenures.change(|tenure, _| tenure.settle(heir, stamp));
                }
            }
        }
    }

    /// The Unix time up to which this node's copy has all writes, by the word of its primary.
    pub(super) fn complete_ms(&self, volume: &StoredVolume) -> Option<u64> {
        self.nomination_for(volume).map(|nomination| nomination.complete_ms)
    }

    fn nomination_for(&self, volume: &StoredVolume) -> Option<Nomination> {
        let all = self.by_id.lock();
        all.get(&volume.id)?.heir.as_ref().filter(|heir| heir.term == volume.title.term)?.standby.nomination()
    }

    /// By primary.
    fn candidates(&self, lost: &BTreeSet<NodeId>) -> BTreeMap<NodeId, Vec<Candidate>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        let folders = if lost.is_empty() { Vec::new() } else { self.index().all() };
        for folder in folders.iter().filter(|it| it.has_files && lost.contains(&it.volume.title.term.node)) {
            if let Some(candidate) = self.candidate(&folder.volume) {
                all.entry(folder.volume.title.term.node.clone()).or_default().push(candidate);
            }
        }
        all
    }

    fn candidate(&self, volume: &StoredVolume) -> Option<Candidate> {
        let nomination = self.nomination_for(volume)?;
        let accepted_loss_ms = self.mounter.published_volume(volume)?.accepted_loss_ms;
        let spec = self.spec_of(volume).ok()?;
        let gives_away = self.would_give_away(&VolumeKey::of(volume));
        let may_take = nomination.allows_takeover(nomination.complete_ms, accepted_loss_ms)
            && self.published_term(volume)? <= volume.title.term
            && self.context.driver().look(|core| core.placement().volume_veto(&spec, gives_away)).is_none();
        may_take.then(|| Candidate { volume: volume.clone(), nomination, accepted_loss_ms })
    }

    async fn take_over(self: &Arc<Self>, primary: NodeId, candidates: Vec<Candidate>) {
        let own = self.context.id();
        let stamp = candidates.iter().map(|candidate| candidate.nomination.stamp).max().unwrap_or_default();
        let votes =
            match self.tenures.ask_for_votes(&Takeover { heir: own.clone(), primary: primary.clone(), stamp }).await {
                Ok(votes) => votes,
                Err(Rejection::TooFewVotes) => return,
                Err(Rejection::Veto) => {
                    let veto = MoveStep::Vetoed(format!("node {primary} lives, and keeps the volume"));
                    return candidates.iter().for_each(|candidate| self.tell(&candidate.volume, own, veto.clone()));
                }
            };
        let inherit = async |candidate: Candidate| {
            if let Err(error) = self.inherit(&candidate, votes).await {
                self.tell(&candidate.volume, own, MoveStep::Failed(error.to_string()));
            }
        };
        let inherits = Vec::from_iter(candidates.into_iter().map(inherit));
        stream::iter(inherits).buffer_unordered(AT_ONCE).count().await;
    }

    async fn inherit(self: &Arc<Self>, candidate: &Candidate, votes: Ballot) -> Result<(), Error> {
        let Candidate { volume: copy, nomination, accepted_loss_ms } = candidate;
        let key = VolumeKey::of(copy);
        let term = copy.title.term.clone();
        let with_standby = |change: &dyn Fn(&mut Standby) -> bool| {
            self.tended(&key.id, |it| {
                it.heir.as_mut().is_some_and(|heir| heir.term == term && change(&mut heir.standby))
            })
        };
        let own = self.context.id().clone();
        self.tell(copy, &own, MoveStep::Intended);
        if !with_standby(&|standby| standby.take(*nomination, votes, *accepted_loss_ms)) {
            return Err(Error::Other("its copy may lack writes: see `embermesh volume recover`".to_owned()));
        }
        self.mounter.set_last_version(copy, self.version_of_copy(copy)).await;
        let (heir, primarys) = (own.clone(), term.clone());
        let inherited = self.retitle(&key, move |title| title.inherited(&heir, &primarys)).await;
        if inherited.is_err() && self.open(&key).await.is_ok_and(|volume| volume.title.term == term) {
            with_standby(&|standby| {
                standby.abandon_takeover();
                true
            });
        }
        let volume = inherited?;
        let is_complete = nomination.kind != Kind::Open;
        tracing::warn!(volume = key.id, service = volume.marker.service, from = %term.node, is_complete, "a volume has failed over");
        self.context.record_history(Fact::VolumeTaken { giver: term.node.clone() });
        self.tended(&key.id, |it| it.pace = Default::default());
        self.publish(&volume).await?;
        self.tell(&volume, &own, MoveStep::Moved);
        // It has timers, so it does not wait for a visitor.
        self.context.step(Input::ServiceRecalled { spec: self.spec_of(&volume)? });
        Ok(())
    }

    /// Returns whether it is known by now which node has the volume.
    async fn reclaim(self: &Arc<Self>, volume: &StoredVolume, heir: &NodeId) -> bool {
        let is_revoked = self.mounter.seals.gate_of(volume).reclaim(heir).await.is_ok();
        match self.check_against(volume, heir).await {
            Ok(()) if is_revoked => true,
            Ok(()) => {
                // An heir without a folder goes by the service, whose news sets this folder aside.
                self.actions.look_up_at_peers(&volume.marker.namespace, &volume.marker.service).await;
                false
            }
            Err(_) => self.open(&VolumeKey::of(volume)).await.is_ok_and(|volume| volume.title.role != Role::Primary),
        }
    }
}
