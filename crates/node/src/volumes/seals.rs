//! The primary's side of a failover: it nominates the holder of each copy, and breaks a seal before its service answers again.
//! The core's `volume::seal` decides.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use embermesh_core::history::Fact;
use embermesh_core::tenure::Tenure;
use embermesh_core::volume::pace::Lag;
use embermesh_core::volume::seal::{Kind, Mark, Nomination, Seal};
use embermesh_core::volume::{Objection, Replica, Term};
use embermesh_core::{Epoch, NodeId, Time};
use embermesh_proto::v1;
use embermesh_store::volumes::{StoredVolume, Watcher};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::{Error, VolumeKey};
use crate::containers::volume_hooks::{Possession, VolumeGate};
use crate::context::Context;
use crate::peers::membership::Membership;
use crate::peers::reply_within;
use crate::tenure::{Tenures, wire};

/// An answer waits so long for the holder, and then for a majority too. That voids all seals of this node, which costs a
/// look at each of its volumes.
const HOLDER_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_AFTER: Duration = Duration::from_millis(100);

pub(crate) struct Seals {
    gates: Mutex<BTreeMap<String, Arc<Gate>>>,
    /// The volumes that have changed since their last copy began.
    lagging: Mutex<BTreeSet<String>>,
    /// `None` if the kernel gives this user no more.
    watcher: OnceLock<Option<Arc<Watcher>>>,
    tenures: Arc<Tenures>,
    membership: Arc<Membership>,
    context: Arc<Context>,
}

/// The seal of one volume, in one term of this node.
pub(crate) struct Gate {
    key: VolumeKey,
    service: String,
    term: Term,
    state: Mutex<State>,
    /// Answers that wait together share one call.
    withdrawing: AsyncMutex<()>,
    seals: Weak<Seals>,
}

#[derive(Default)]
struct State {
    seal: Seal,
    change: Option<Change>,
    /// The Unix time up to which the copy has all writes, once it is no longer complete.
    complete_ms: u64,
    holder: Option<NodeId>,
    /// When the holder last heard that its copy was complete, or needed not.
    announced: Option<Mark>,
    is_lost: bool,
}

/// What has happened since the last copy began.
#[derive(Clone, Copy)]
enum Change {
    Answer(Instant),
    Write,
}

impl Seals {
    pub(crate) fn new(tenures: Arc<Tenures>, membership: Arc<Membership>, context: Arc<Context>) -> Self {
        let (gates, lagging, watcher) = Default::default();
        Self { gates, lagging, watcher, tenures, membership, context }
    }

    /// This node is the volume's primary.
    pub(super) fn gate_of(self: &Arc<Self>, volume: &StoredVolume) -> Arc<Gate> {
        let mut gates = self.gates.lock();
        if let Some(gate) = gates.get(&volume.id).filter(|gate| gate.term >= volume.title.term) {
            return gate.clone();
        }
        self.tenures.want();
        let holder = volume.title.copy.as_ref().map(|copy| copy.node.clone());
        let gate = Arc::new(Gate {
            key: VolumeKey::of(volume),
            service: volume.marker.service.clone(),
            term: volume.title.term.clone(),
            state: Mutex::new(State { holder, change: Some(Change::Write), ..State::default() }),
            withdrawing: AsyncMutex::default(),
            seals: Arc::downgrade(self),
        });
        gates.insert(volume.id.clone(), gate.clone());
        gate
    }

    pub(super) fn get(&self, id: &str) -> Option<Arc<Gate>> {
        self.gates.lock().get(id).cloned()
    }

    pub(super) fn retain(&self, exists: impl Fn(&str) -> bool) {
        self.gates.lock().retain(|id, gate| Arc::strong_count(gate) > 1 || exists(id));
    }

    pub(super) fn watcher(&self) -> Option<Arc<Watcher>> {
        let warn = |error: &_| tracing::warn!(%error, "writes of timers reach a volume's copy only after minutes");
        self.watcher.get_or_init(|| Watcher::new().inspect_err(warn).ok().map(Arc::new)).clone()
    }

    /// Breaks the seals of the volumes to which programs have written by themselves.
    pub(super) fn notice_writes(&self) {
        let changed = self.watcher.get().into_iter().flatten().flat_map(|watcher| watcher.take_changed());
        changed.filter_map(|id| self.get(&id)).for_each(|gate| gate.note_write());
    }

    /// Keeps those for which `is_waiting` holds.
    pub(super) fn retain_lagging(&self, mut is_waiting: impl FnMut(&str) -> bool) {
        let mut lagging = std::mem::take(&mut *self.lagging.lock());
        lagging.retain(|id| is_waiting(id) && self.get(id).is_some_and(|gate| gate.state.lock().change.is_some()));
        self.lagging.lock().append(&mut lagging);
    }

    /// A nomination that is missing counts as a change, since the next look at the files makes it.
    pub(super) fn lag_of(&self, id: &str, now: Time) -> Lag {
        let Some(gate) = self.get(id) else { return Lag::Ongoing };
        let (is_needed, voided) = self.tenures.look(|tenure| (tenure.is_needed(), tenure.voided()));
        let (change, nominee) = {
            let state = gate.state.lock();
            (state.change, state.seal.nominee().cloned())
        };
        let is_in_force = |(holder, nomination): (NodeId, Nomination)| {
            voided < nomination.stamp && self.membership.peers().epoch(&holder) == Some(nomination.holder_epoch)
        };
        match change {
            Some(Change::Answer(at)) => Lag::Since(now - at.elapsed().as_micros() as u64),
            Some(Change::Write) => Lag::Ongoing,
            None if is_needed && voided.number < u64::MAX && !nominee.is_some_and(is_in_force) => {
                Lag::Since(Time::default())
            }
            None => Lag::None,
        }
    }

    fn next_nomination(&self, holder_epoch: Epoch, kind: Kind, complete_ms: u64) -> Nomination {
        Nomination { stamp: self.tenures.next_stamp(), holder_epoch, kind, complete_ms }
    }

    async fn tell(&self, gate: &Gate, holder: &NodeId, nomination: Nomination) -> Result<(), Error> {
        let request = v1::NominateRequest {
            from: gate.term.node.to_string(),
            generation: gate.term.generation,
            namespace: gate.key.namespace.clone(),
            id: gate.key.id.clone(),
            service: gate.service.clone(),
            stamp: Some(wire::stamp_message(nomination.stamp)),
            holder_epoch: nomination.holder_epoch.0,
            is_heir: nomination.kind != Kind::Revoked,
            sealed_as_of_ms: if let Kind::Sealed { as_of_ms } = nomination.kind { as_of_ms } else { 0 },
            complete_ms: nomination.complete_ms,
        };
        let silent = |why: &str| Error::Silent { node: holder.clone(), why: why.to_owned() };
        let mut client = self.membership.peers().client(holder).ok_or_else(|| silent("it is away"))?;
        let reply = reply_within(self.tenures.call_timeout(), client.nominate(request)).await;
        reply.map(drop).or_else(|status| match status.code() {
            Code::Aborted => Err(Objection::KnowsLaterTerm.into()),
            // The preceding release takes no volume over.
            Code::Unimplemented => Ok(()),
            _ => Err(silent(status.message())),
        })
    }
}

impl Gate {
    /// Comes before the look at the files that a copy or a seal rests on.
    pub(super) fn begin_copy(&self) -> Mark {
        let mut state = self.state.lock();
        state.change = None;
        state.seal.mark()
    }

    /// The copy has the files as they were after that mark, and nothing else than the service can have changed them since.
    pub(super) fn note_copy(&self, mark: Mark) {
        self.state.lock().seal.note_copy(mark);
    }

    pub(super) fn note_holder(&self, holder: &NodeId) {
        self.state.lock().holder = Some(holder.clone());
    }

    pub(super) fn is_held_by(&self, peer: &NodeId) -> bool {
        self.state.lock().holder.as_ref() == Some(peer)
    }

    pub(super) fn is_complete(&self) -> bool {
        let state = self.state.lock();
        state.announced == Some(state.seal.mark())
    }

    /// The files may have changed without an answer. Its seal is broken in the background.
    pub(super) fn note_write(self: Arc<Self>) {
        if self.note(Change::Write)
            && let Some(seals) = self.seals.upgrade()
        {
            seals.context.lifecycle().for_one_call(async move { drop(self.withdraw(Kind::Open).await) });
        }
    }

    /// Has the files compared with the copy soon, and leaves a seal as it is.
    pub(super) fn ask_for_look(&self) {
        self.state.lock().change.get_or_insert(Change::Write);
        self.seals.upgrade().inspect(|seals| _ = seals.lagging.lock().insert(self.key.id.clone()));
    }

    /// Comes before something else than an answer of the service changes the files.
    pub(super) async fn unseal(&self) -> Result<(), Error> {
        if self.note(Change::Answer(Instant::now())) { self.withdraw(Kind::Open).await } else { Ok(()) }
    }

    /// Another folder has become the volume. Nothing passes any more, and the container is killed.
    pub(super) fn lose(&self) {
        let mut state = self.state.lock();
        state.seal = Seal::default();
        state.announced = None;
        state.is_lost = true;
    }

    /// Tells the holder that it is the heir, and whether its copy is complete. That has all writes up to `confirmed_ms`.
    pub(super) async fn nominate(&self, copy: &Replica, confirmed_ms: u64) -> Result<(), Error> {
        let seals = self.seals()?;
        let holder_epoch = seals.membership.peers().epoch(&copy.node).filter(|_| seals.tenures.look(Tenure::is_needed));
        let (nomination, complete) = {
            let mut state = self.state.lock();
            state.complete_ms = state.complete_ms.max(confirmed_ms);
            let open = holder_epoch
                .filter(|_| !state.is_lost)
                .map(|it| seals.next_nomination(it, Kind::Open, state.complete_ms));
            let nomination = open.and_then(|open| state.seal.nominate(&copy.node, open, copy.as_of_ms));
            (nomination, state.seal.is_complete().then(|| state.seal.mark()))
        };
        if let Some(nomination) = nomination {
            seals.tell(self, &copy.node, nomination).await?;
        }
        self.state.lock().announced = complete;
        if nomination.is_some() && self.is_complete() {
            seals.context.record_history(Fact::VolumeSealed { holder: copy.node.clone() });
        }
        Ok(())
    }

    /// Comes before another node gets the copy, or any gets the volume. Returns when the last holder has not taken the
    /// volume, and never will.
    pub(super) async fn dismiss_heir(&self) -> Result<(), Error> {
        self.withdraw(Kind::Revoked).await?;
        let Some(holder) = self.state.lock().holder.clone() else { return Ok(()) };
        let tenures = self.seals()?.tenures.clone();
        let is_certain = |tenure: &Tenure| tenure.valid_until().is_some() && !tenure.is_contested_by(&holder);
        timeout(tenures.patience(), tenures.until(is_certain)).await.map_err(|_| unheard(&holder))?;
        self.check_kept()
    }

    /// Revokes whatever that heir has heard, also from an earlier epoch. Fails if it has taken the volume, or is at it.
    pub(super) async fn reclaim(&self, heir: &NodeId) -> Result<(), Error> {
        let seals = self.seals()?;
        let revocation = seals.next_nomination(Epoch::default(), Kind::Revoked, 0);
        seals.tell(self, heir, revocation).await?;
        let mut state = self.state.lock();
        if state.seal.nominee().is_some_and(|(nominee, _)| nominee == heir) {
            state.seal.note_heard(revocation);
        }
        Ok(())
    }

    /// Returns whether a seal has to be broken.
    fn note(&self, change: Change) -> bool {
        let mut state = self.state.lock();
        let is_first = state.change.is_none() || state.seal.is_complete();
        if let Some(seals) = is_first.then(|| self.seals.upgrade()).flatten() {
            if state.seal.is_complete() {
                state.complete_ms = seals.context.wall_ms();
            }
            seals.lagging.lock().insert(self.key.id.clone());
        }
        // The kernel also tells of the writes that an answer has acknowledged.
        state.change = if matches!(change, Change::Write) { state.change.or(Some(change)) } else { Some(change) };
        state.seal.note_change()
    }

    /// Replaces the last nomination by a weaker one.
    async fn withdraw(&self, kind: Kind) -> Result<(), Error> {
        let seals = self.seals()?;
        let Some((holder, _)) = self.state.lock().seal.nominee().cloned() else { return self.check_kept() };
        let withdrawn = async {
            let _alone = self.withdrawing.lock().await;
            self.withdraw_alone(&seals, kind).await
        };
        timeout(seals.tenures.patience(), withdrawn).await.map_err(|_| unheard(&holder))??;
        self.check_kept()
    }

    async fn withdraw_alone(&self, seals: &Seals, kind: Kind) -> Result<(), Error> {
        let (holder, last, later) = {
            let state = self.state.lock();
            // A copy that is complete again has the write that waits here.
            let is_needless = kind == Kind::Open && (!state.seal.is_sealed() || state.seal.is_complete());
            let Some((holder, last)) = state.seal.nominee().filter(|_| !is_needless).cloned() else { return Ok(()) };
            (holder, last, seals.next_nomination(last.holder_epoch, kind, state.complete_ms))
        };
        let is_void = |stamp| {
            let holder = &holder;
            move |tenure: &Tenure| (!tenure.is_needed() || tenure.is_void(stamp)) && !tenure.is_contested_by(holder)
        };
        if seals.tenures.look(|tenure| last.stamp <= tenure.voided() && is_void(last.stamp)(tenure)) {
            self.state.lock().seal.note_void(last.stamp);
            return Ok(());
        }
        let by_holder = async {
            loop {
                match seals.tell(self, &holder, later).await {
                    Err(Error::Silent { .. }) => sleep(RETRY_AFTER).await,
                    answer => return answer,
                }
            }
        };
        let by_majority = async {
            if seals.membership.peers().is_live(&holder) {
                sleep(HOLDER_TIMEOUT).await;
            }
            seals.tenures.change(|tenure, _| tenure.void(later.stamp));
            seals.tenures.until(is_void(later.stamp)).await;
        };
        tokio::select! {
            biased;
            answer = by_holder => answer.map(|()| self.state.lock().seal.note_heard(later)),
            () = by_majority => {
                self.state.lock().seal.note_void(later.stamp);
                Ok(())
            }
        }
    }

    fn check_kept(&self) -> Result<(), Error> {
        if self.state.lock().is_lost { Err(Objection::KnowsLaterTerm.into()) } else { Ok(()) }
    }

    fn seals(&self) -> Result<Arc<Seals>, Error> {
        self.seals.upgrade().ok_or_else(|| Error::Other("this node is going down".to_owned()))
    }
}

impl VolumeGate for Gate {
    fn pass(self: Arc<Self>) -> Option<BoxFuture<'static, bool>> {
        let must_wait = self.note(Change::Answer(Instant::now())) || self.check_kept().is_err();
        must_wait.then(|| Box::pin(async move { self.withdraw(Kind::Open).await.is_ok() }) as _)
    }

    fn possession(&self, contests: &BTreeSet<NodeId>) -> Possession {
        let state = self.state.lock();
        match state.holder.as_ref().filter(|holder| contests.contains(*holder)) {
            _ if state.is_lost => Possession::Lost,
            Some(heir) => Possession::Contested(heir.clone()),
            None => Possession::Certain,
        }
    }
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate").field("volume", &self.key.id).finish_non_exhaustive()
    }
}

fn unheard(holder: &NodeId) -> Error {
    Error::Other(format!(
        "node {holder} has its copy and may have taken the volume over: bring that node back, or see `embermesh doctor`"
    ))
}
