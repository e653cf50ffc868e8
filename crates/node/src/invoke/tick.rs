//! The calls of schedules and rules: their submission, and the follow-up of a tick that is refused or lost.
//!
//! Such a tick has no journal entry here. It gets a record, and its follow-up is journaled like any other. A lost tick's
//! record has an id of its own, because the tick's node may return with the true one.

use std::sync::Arc;
use std::time::Duration;

use embermesh_core::{ActivationId, NodeId};
use embermesh_store::ActivationRecord;
use embermesh_store::journal::AcceptedCall;
use embermesh_types::name;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::async_invoke::{Durability, Source};
use super::invocation::{Call, InvokeError};
use super::{Activation, Invoker, argument};
use crate::actions::target::Target;
use crate::activations::failure_record;
use crate::activations::records::{Gathered, Scope, Sought};
use crate::context::activation_id::{following, hex};
use crate::context::transaction::{self, HANDLER, LOST};

/// The annotation of an attempt that was not accepted.
pub(crate) const REFUSED: &str = "refused";
pub(crate) const YIELDED: &str =
    "The node had lost the tick's schedule, and gave the tick up because another one was due.";
const FOLLOWED_UP: &str = "The schedule's new node has followed this tick up, so this node has dropped the activation.";
/// A live node that does not answer may have followed a tick up. After these looks, twice is better than never.
const MOST_LOOKS: u32 = 3;
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A call of a rule or a schedule, with its retries.
pub(crate) struct Submitted {
    /// Gets the record of the last attempt, if that ends here. It closes once the handler has ended too.
    pub(crate) ended: mpsc::Receiver<Arc<ActivationRecord>>,
    pub(crate) watch: Arc<Watch>,
}

/// What a tick's attempts share with its schedule.
#[derive(Default)]
pub(crate) struct Watch {
    /// The namespace's limits have not admitted the first attempt, so they have to admit a retry.
    pub(crate) is_unadmitted: bool,
    pub(super) yielded: CancellationToken,
    /// The attempt or step that began last, with the namespace of its action.
    latest: Mutex<Option<(String, ActivationId)>>,
}

impl Watch {
    pub(super) fn note(&self, activation: &Activation) {
        *self.latest.lock() = Some((activation.entry.namespace.clone(), activation.id));
    }
}

/// Why a tick or its follow-up does not begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Superseded {
    FollowedUp,
    Yielded,
}

impl Superseded {
    pub(super) fn message(self) -> &'static str {
        match self {
            Self::FollowedUp => FOLLOWED_UP,
            Self::Yielded => YIELDED,
        }
    }
}

impl Invoker {
    /// Accepts a call of a rule or a schedule. A tick that is refused for now counts as a failed attempt, if its action
    /// has retries or a handler.
    pub(crate) async fn submit(
        self: &Arc<Self>,
        id: ActivationId,
        target: Target,
        mut call: Call,
        is_tick: bool,
    ) -> Result<Submitted, InvokeError> {
        call.params = argument(&target, call.params)?;
        if !is_tick || !has_follow_up(&target) {
            return self.submit_unchanged(id, target, call).await;
        }
        match self.submit_unchanged(id, target.clone(), call.clone()).await {
            // After a failure of the journal the tick may still run.
            Err(
                error @ (InvokeError::Throttled(_)
                | InvokeError::QueueFull { .. }
                | InvokeError::NoCapacity { .. }
                | InvokeError::Draining),
            ) => {
                let (tick, submitted) = self.unadmitted(id, target, call);
                self.conclude_refused(&tick, &error).await;
                Ok(submitted)
            }
            submitted => submitted,
        }
    }

    /// Like `submit`, without inherited parameters or the follow-up of a refusal. Only this takes a service.
    pub(crate) async fn submit_unchanged(
        self: &Arc<Self>,
        id: ActivationId,
        target: Target,
        mut call: Call,
    ) -> Result<Submitted, InvokeError> {
        call.trace = call.trace.or_else(|| self.sample(id));
        let ticket = self.ticket_for(&call).await?;
        let (durability, submitted) = watched(Watch::default());
        self.accept(Activation::new(id, target, call, self.context.wall_ms(), durability, ticket)).await?;
        Ok(submitted)
    }

    /// Retries a tick whose outcome no live node has, or calls its handler. Returns `None` if the action asks for neither.
    pub(crate) async fn follow_lost(
        self: &Arc<Self>,
        tick: ActivationId,
        target: Target,
        mut call: Call,
    ) -> Option<Submitted> {
        call.params = argument(&target, call.params).ok()?;
        if target.action.on_failure().is_none() && target.action.retries().pause_ms(0, true, 0).is_none() {
            return None;
        }
        call.transaction_id.push_str(LOST);
        let (lost, submitted) = self.unadmitted(lost_id(tick), target, call);
        let why = format!("The node of tick {} was lost or cut off: whether the tick ran is not known.", hex(tick));
        self.conclude(&lost, failure_record(&lost.accepted(), &why, true, self.context.wall_ms()).into(), true).await;
        Some(submitted)
    }

    /// Lets no further attempt or step of a tick begin, and cancels the latest at all nodes within reach.
    pub(crate) async fn make_yield(&self, watch: &Watch) {
        watch.yielded.cancel();
        let latest = watch.latest.lock().clone();
        if let Some(((namespace, id), system)) = latest.zip(self.system.upgrade()) {
            system.cancel(&namespace, id).await;
        }
    }

    pub(super) async fn conclude_refused(self: &Arc<Self>, attempt: &Arc<Activation>, error: &InvokeError) {
        let mut record = failure_record(&attempt.accepted(), &error.to_string(), false, self.context.wall_ms());
        record.annotations.add(REFUSED, true);
        self.conclude(attempt, record.into(), false).await;
    }

    /// Why a tick or its follow-up must not begin, since its schedule has gone on at another node. `is_stray` says that
    /// no task of the schedule watches it.
    pub(super) async fn why_superseded(&self, accepted: &AcceptedCall, is_stray: bool) -> Option<Superseded> {
        let (namespace, chain) = (&accepted.namespace, &accepted.transaction_id);
        let tick = transaction::tick_of(accepted.id, chain)?;
        // This comes first, because it waits until the schedule's node is within reach.
        let has_room = !is_stray || self.system.upgrade()?.may_resume(namespace, tick, chain.contains(HANDLER)).await;
        let mut namespaces = vec![namespace.as_str(), name::called(namespace, &accepted.name).0];
        namespaces.dedup();
        for namespace in namespaces {
            let is_followed_up = match chain.contains(LOST) {
                true => is_stray && self.is_lost_again(namespace, tick).await,
                false => self.is_lost(namespace, tick).await,
            };
            if is_followed_up {
                return Some(Superseded::FollowedUp);
            }
        }
        (!has_room).then_some(Superseded::Yielded)
    }

    /// Whether an heir has given the tick up, and followed it up.
    async fn is_lost(&self, namespace: &str, tick: ActivationId) -> bool {
        for _ in 0..MOST_LOOKS {
            let is_live = |peer| self.membership.peers().live().iter().any(|(live, _)| *live == peer);
            match self.records.find_record(Scope { namespace, all_nodes: true }, lost_id(tick)).await {
                Ok(Gathered { found: Sought::Record(_), .. }) => return true,
                Ok(Gathered { unanswered, .. }) if !unanswered.iter().cloned().any(is_live) => return false,
                _ => sleep(LOOK_EVERY).await,
            }
        }
        false
    }

    /// Whether another heir has done so after this one, whose record it could not see.
    async fn is_lost_again(&self, namespace: &str, tick: ActivationId) -> bool {
        match self.records.find_record(Scope { namespace, all_nodes: false }, lost_id(tick)).await {
            Ok(Gathered { found: Sought::Record(own), .. }) => {
                self.records.ends_later_at_peer(namespace, lost_id(tick), own.end_ms).await
            }
            _ => false,
        }
    }

    fn unadmitted(&self, id: ActivationId, target: Target, call: Call) -> (Arc<Activation>, Submitted) {
        let (durability, submitted) = watched(Watch { is_unadmitted: true, ..Watch::default() });
        (Activation::new(id, target, call, self.context.wall_ms(), durability, None), submitted)
    }
}

/// The id of the record that stands for a lost tick.
pub(crate) fn lost_id(tick: ActivationId) -> ActivationId {
    following(tick, "lost")
}

/// What the ids of an heir's follow-ups derive from. A second heir may not see them, and must not run the same id.
pub(crate) fn lost_at(lost: ActivationId, heir: &NodeId) -> ActivationId {
    following(lost, &format!("at {heir}"))
}

fn has_follow_up(target: &Target) -> bool {
    target.action.retries().most > 0 || target.action.on_failure().is_some()
}

fn watched(watch: Watch) -> (Durability, Submitted) {
    let ((watcher, ended), watch) = (mpsc::channel(1), Arc::new(watch));
    (Durability::default().of(Source::Watched(watcher, watch.clone())), Submitted { ended, watch })
}
