//! Renews this node's tenure, and answers its peers. The core's `tenure` module decides; the file `votes` is what it has to remember.

mod problems;
pub(crate) mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};

use embermesh_core::tenure::{Ballot, Farewell, Ledger, Promise, Renewal, Stamp, Status, Takeover, Tenure, Timing};
use embermesh_core::{Input, NodeId, Time};
use embermesh_host::data_dir::write_durably;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, Notify, watch};
use tokio::time::{Instant, timeout};
use tonic::Code;

use crate::context::Context;
use crate::driver::CoreMutex;
use crate::peers::membership::Membership;
use crate::peers::protocol::Feature;
use crate::peers::{never_sent, reply_within};

/// In the data folder.
const LEDGER: &str = "votes";
/// A node without its tenure asks so many times as often.
const HURRY: u32 = 5;
/// A silent peer must not hold a restart up.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Tenures {
    state: CoreMutex<Tenure>,
    /// What the core has heard. It is held from a change of the state until the core knows of that.
    told: Mutex<Status>,
    timing: Timing,
    /// A mesh without single services sends no renewals.
    is_wanted: AtomicBool,
    /// Since when this node has renewed its tenure in vain.
    refused_since: Mutex<Option<Instant>>,
    /// Rung for a renewal that can't wait for its period.
    due: Notify,
    /// Marked with each period, and with each change that decides whether a container may run.
    turns: watch::Sender<()>,
    /// Marked with each promise.
    answers: watch::Sender<()>,
    saved: AsyncMutex<Ledger>,
    membership: Arc<Membership>,
    context: Arc<Context>,
}

/// What this node may run. The core knows at least as much of it.
pub(crate) struct Right {
    pub(crate) is_needed: bool,
    /// `None` while it has lapsed.
    pub(crate) until: Option<Instant>,
    /// The heirs that may have taken volumes from this node.
    pub(crate) contests: BTreeSet<NodeId>,
    /// This node stops, and a majority knows that no heir may take its volumes.
    pub(crate) has_left: bool,
}

/// Why a takeover has no majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    Veto,
    TooFewVotes,
}

impl Tenures {
    pub(crate) fn new(membership: Arc<Membership>, context: Arc<Context>) -> Self {
        let timing = context.driver().look(|core| Timing::of(core.cfg()));
        let saved = fs::read(ledger_file(&context)).ok().and_then(|json| serde_json::from_slice::<Ledger>(&json).ok());
        let mut inherited = saved.unwrap_or_default();
        let saved = Ledger { bound_voters: BTreeMap::new(), ..inherited.clone() };
        if inherited != saved && write(&ledger_file(&context), &saved).is_err() {
            inherited = saved.clone();
        }
        let now = context.driver().clock.now();
        let tenure = Tenure::new(context.id().clone(), context.epoch(), timing, inherited, now);
        Self {
            state: context.driver().mutex(tenure),
            told: Mutex::default(),
            timing,
            // Only an answer releases this node from a bond.
            is_wanted: AtomicBool::new(!saved.bonds.is_empty()),
            refused_since: Mutex::default(),
            due: Notify::new(),
            turns: watch::Sender::new(()),
            answers: watch::Sender::new(()),
            saved: AsyncMutex::new(saved),
            membership,
            context,
        }
    }

    pub(crate) fn want(&self) {
        if !self.is_wanted.swap(true, Ordering::Relaxed) {
            self.due.notify_one();
        }
    }

    pub(crate) async fn keep(self: Arc<Self>) {
        loop {
            self.tick();
            let (is_needed, is_held) = self.look(|tenure| (tenure.is_needed(), tenure.valid_until().is_some()));
            let renews = is_needed && self.is_wanted.load(Ordering::Relaxed);
            let since = *self.refused_since.lock();
            *self.refused_since.lock() = (renews && !is_held).then(|| since.unwrap_or_else(Instant::now));
            if renews {
                let tenures = self.clone();
                self.context.lifecycle().for_one_call(async move { tenures.renew(tenures.call_timeout()).await });
            }
            self.turns.send_replace(());
            let period = Duration::from_micros(self.timing.renewal_us());
            timeout(if renews && !is_held { period / HURRY } else { period }, self.due.notified()).await.ok();
        }
    }

    /// Has to come before the first container of an earlier epoch is adopted.
    pub(crate) fn tick(&self) {
        // The core takes a long time without a step for a stop of this process.
        let peers = self.context.driver().look_now(|core| {
            let members = core.quotas().members();
            BTreeMap::from_iter(members.peers().map(|peer| (peer.clone(), members.is_live(peer))))
        });
        let all_vote = self.membership.check_all_know(Feature::Tenures).is_ok();
        self.change(|tenure, now| tenure.tick(now, peers, all_vote));
    }

    pub(crate) fn right(&self) -> Right {
        let _core_knows = self.told.lock();
        let clock = &self.context.driver().clock;
        self.look(|tenure| Right {
            is_needed: tenure.is_needed(),
            until: tenure.valid_until().map(|until| clock.instant(until)).filter(|until| Instant::now() < *until),
            contests: tenure.contests().map(|(heir, _)| heir.clone()).collect(),
            has_left: tenure.is_void(Stamp { epoch: self.context.epoch(), number: u64::MAX }),
        })
    }

    pub(crate) fn look<T>(&self, with: impl FnOnce(&Tenure) -> T) -> T {
        with(&self.state.lock())
    }

    pub(crate) fn change<T>(&self, with: impl FnOnce(&mut Tenure, Time) -> T) -> T {
        let mut told = self.told.lock();
        let mut tenure = self.state.lock();
        let doubts = |tenure: &Tenure| (tenure.contests().count(), tenure.doubted_term());
        let before = doubts(&tenure);
        let outcome = with(&mut tenure, self.context.driver().clock.now());
        let status = tenure.status();
        let is_turn = status != *told || before != doubts(&tenure);
        drop(tenure);
        if status != *told {
            match (&*told, &status) {
                (Status::Held { .. }, Status::Lapsed) if self.is_wanted.load(Ordering::Relaxed) => {
                    tracing::warn!("this node has lost its majority, so its single services are frozen");
                }
                (Status::Lapsed, Status::Held { .. }) => tracing::info!("this node has a majority"),
                _ => {}
            }
            told.clone_from(&status);
            self.context.step(Input::TenureChanged(status));
        }
        if is_turn {
            self.turns.send_replace(());
        }
        outcome
    }

    /// Steps no core, so its caller may hold a lock.
    pub(crate) fn next_stamp(&self) -> Stamp {
        self.state.lock().next_stamp()
    }

    pub(crate) fn turns(&self) -> watch::Receiver<()> {
        self.turns.subscribe()
    }

    /// The longest that a node may need to regain its tenure, once its peers answer.
    pub(crate) fn patience(&self) -> Duration {
        Duration::from_micros(2 * self.timing.kept_us)
    }

    pub(crate) fn call_timeout(&self) -> Duration {
        Duration::from_micros(self.timing.ttl_us / 4)
    }

    /// Returns when that holds, after some promise. The caller sets the deadline.
    pub(crate) async fn until(&self, holds: impl Fn(&Tenure) -> bool) {
        let (mut answers, mut turns) = (self.answers.subscribe(), self.turns());
        if self.look(&holds) {
            return;
        }
        self.want();
        self.due.notify_one();
        while !self.look(&holds) {
            futures::future::select(Box::pin(answers.changed()), Box::pin(turns.changed())).await;
        }
    }

    /// Announces this node's intent to take volumes over, and counts the votes.
    pub(crate) async fn ask_for_votes(&self, takeover: &Takeover) -> Result<Ballot, Rejection> {
        let own = self.on_takeover(takeover).await.ok_or(Rejection::TooFewVotes)?;
        let ask = async |voter: NodeId| {
            let mut client = self.membership.peers().client(&voter).ok_or(Code::Unavailable)?;
            let reply = reply_within(self.call_timeout(), client.takeover(wire::takeover_request(takeover))).await;
            reply.map(wire::ballot).map_err(|status| status.code())
        };
        let answers = join_all(self.voters().into_iter().map(ask)).await;
        if answers.contains(&Err(Code::Aborted)) {
            return Err(Rejection::Veto);
        }
        let ballots = Vec::from_iter(answers.into_iter().flatten().chain([own]));
        self.look(|tenure| tenure.tally(&ballots)).ok_or(Rejection::TooFewVotes)
    }

    /// Lets the peers go on without this node, whose agent ends.
    pub(crate) async fn say_farewell(&self, restarts: bool) {
        if !self.look(Tenure::is_needed) {
            return;
        }
        let farewell = self.change(|tenure, _| tenure.leave(restarts));
        if let Err(error) = self.save().await {
            return tracing::warn!(%error, "this node stops without a farewell, and its peers may lose their majority");
        }
        let tell = async |voter: NodeId| {
            let mut client = self.membership.peers().client(&voter)?;
            let reply = reply_within(FAREWELL_TIMEOUT, client.farewell(wire::farewell_request(&farewell))).await;
            reply.map_or_else(|status| never_sent(&status), |reply| reply.is_dismissed).then_some(voter)
        };
        let bonds = self.look(|tenure| tenure.ledger().bonds.clone());
        let renewed = async {
            if self.is_wanted.load(Ordering::Relaxed) {
                self.renew(FAREWELL_TIMEOUT).await;
            }
        };
        let (dismissers, ()) = tokio::join!(join_all(bonds.into_iter().map(tell)), renewed);
        self.change(|tenure, _| dismissers.iter().flatten().for_each(|member| tenure.on_dismissal(member)));
        self.save().await.ok();
    }

    pub(crate) fn on_renewal(&self, renewal: &Renewal) -> Option<Promise> {
        let is_live = self.context.driver().look(|core| core.quotas().members().is_live(&renewal.from));
        self.change(|tenure, now| tenure.on_renewal(now, renewal, is_live))
    }

    pub(crate) fn on_farewell(&self, farewell: &Farewell) -> bool {
        self.change(|tenure, now| tenure.on_farewell(now, farewell))
    }

    pub(crate) async fn on_takeover(&self, takeover: &Takeover) -> Option<Ballot> {
        let ballot = self.change(|tenure, now| tenure.on_takeover(now, takeover))?;
        self.save().await.inspect_err(|error| tracing::warn!(%error, "a vote for a takeover can't be stored")).ok()?;
        Some(ballot)
    }

    async fn renew(&self, patience: Duration) {
        let wall_ms = self.context.wall_ms();
        let (renewal, sent_at) = self.change(|tenure, now| (tenure.renewal(wall_ms), now));
        let ask = async |voter: NodeId| {
            let mut client = self.membership.peers().client(&voter)?;
            let reply = reply_within(patience, client.renew(wire::renew_request(&renewal))).await.ok()?;
            let promise = wire::promise(reply);
            self.change(|tenure, now| tenure.on_promise(now, &voter, (&renewal, sent_at), &promise));
            self.answers.send_replace(());
            Some(())
        };
        join_all(self.voters().into_iter().map(ask)).await;
        // What a release or a settlement has removed would only come back as a needless doubt.
        if self.saved.try_lock().is_ok_and(|saved| self.look(|tenure| *saved != *tenure.ledger())) {
            self.save().await.ok();
        }
    }

    fn voters(&self) -> Vec<NodeId> {
        self.look(|tenure| tenure.voters().cloned().collect())
    }

    async fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.lock().await;
        let ledger = self.look(|tenure| tenure.ledger().clone());
        if *saved != ledger {
            let (file, next) = (ledger_file(&self.context), ledger.clone());
            self.context.lifecycle().blocking().run(move || write(&file, &next)).await??;
            *saved = ledger;
        }
        Ok(())
    }
}

fn write(file: &Path, ledger: &Ledger) -> io::Result<()> {
    write_durably(file, &serde_json::to_vec(ledger)?)
}

fn ledger_file(context: &Context) -> PathBuf {
    context.identity().data_dir().join(LEDGER)
}
