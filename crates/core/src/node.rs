//! One node's protocol state, and the steps it takes.
//!
//! Parts own the state, and `views` answers questions about it. The steps that change it are sorted by subject:
//!
//! | module | subject |
//! | --- | --- |
//! | `inputs`, `timers` | what each input and each timer does: a short step, or a call of its rule |
//! | `leases` | slots that this node lends to peers, and those that it holds there |
//! | `intents` | announcements of pauses and removals, and their vetoes |
//! | `pool` | own containers: their starts, their memory, and which of them make room |
//! | `calls` | own activations, and whether they wait, lease, resume or start |
//! | `placement` | how many containers an action gets, and where |
//! | `services` | streams, connections, workers, sessions and readiness |
//! | `deployments` | trials and switches |
//! | `membership` | peers, adverts, sick nodes and drains |
//! | `action`, `actions` | what is kept for an action, and how it is learnt, revised and forgotten |
//! | `inspect`, `stay` | the parts that a driver may read, and why a container is still here |

mod action;
mod actions;
mod calls;
mod deployments;
mod inputs;
mod inspect;
mod intents;
mod leases;
mod membership;
mod placement;
mod pool;
mod services;
mod stay;
mod timers;
mod views;

#[cfg(test)]
mod tests;

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::config::Config;
use crate::estimates::Estimates;
use crate::fitness::Fitness;
use crate::history::Fact;
use crate::ids::{ActionId, ContainerId, Epoch, NodeId};
use crate::input::Input;
use crate::mutations::{Mutation, is_any_on, on};
use crate::output::{Event, Output};
use crate::parts::apps::Apps;
use crate::parts::backlog::Backlog;
use crate::parts::cells::Cells;
use crate::parts::claims::Claims;
use crate::parts::demand_sums::DemandSums;
use crate::parts::effects::Effects;
use crate::parts::evictions::Evictions;
use crate::parts::failed_starts::FailedStarts;
use crate::parts::heard_intents::HeardIntents;
use crate::parts::held_leases::HeldLeases;
use crate::parts::lines::Lines;
use crate::parts::pool::ContainerPool;
use crate::parts::random::Random;
use crate::parts::request_dedup::RequestDedup;
use crate::parts::requests::Requests;
use crate::parts::sequences::Sequences;
use crate::parts::start_notices::StartNotices;
use crate::parts::streams::Streams;
use crate::parts::swap::Swap;
use crate::parts::trial_deadlines::TrialDeadlines;
use crate::parts::warming::Warming;
use crate::placement::Profile;
use crate::policy::{DemandVeto, Entitlement, GreedyDual, KeepAlive, NoVeto, VetoPolicy};
use crate::pressure::Processors;
use crate::price::Prices;
use crate::quota::Quotas;
use crate::time::Time;
use crate::usage::Usage;

use action::{Action, Actions};
use membership::absences::Absences;
use membership::drain::Drain;
use membership::offers::Offers;
use membership::successions::Successions;
use placement::home::HomeStep;
use services::revivals::Revivals;
use timers::{Timer, Timers};
use views::MissingBytes;

pub use crate::parts::own_adverts::OwnAdverts;
pub use crate::parts::peer_view::PeerView;
pub use inspect::ContainerView;
pub use placement::bottleneck::Bottleneck;
pub use placement::forecast::FORECAST_US;
pub use pool::page_outs::{PageOut, Pager};
pub use pool::sleep::SleepView;
pub use services::outages::Outage;
pub use services::singles::Clearance;
pub use services::workers::Shortfall;
pub use views::{
    Activations, Copies, Hosts, IntentView, Inventory, LeaseView, Memory, Placement, Spread, UnfinishedView,
};

/// The protocol state of one node.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Node {
    id: NodeId,
    epoch: Epoch,
    now: Time,
    actions: Actions,
    backlog: Backlog,
    pool: ContainerPool,
    held: HeldLeases,
    requests: Requests,
    answers: RequestDedup,
    lines: Lines,
    peers: PeerView,
    fitness: Fitness,
    own_adverts: OwnAdverts,
    heard: HeardIntents,
    notices: StartNotices,
    cells: Cells,
    claims: Claims,
    swap: Swap,
    warming: Warming,
    sequences: Sequences,
    streams: Streams,
    trials: TrialDeadlines,
    quotas: Quotas,
    /// When the quotas' timer fires.
    quotas_at: Option<Time>,
    drain: Drain,
    successions: Successions,
    offers: Offers,
    timers: Timers,
    /// How many activations and waiting Reserves have arrived. It orders queues and lines.
    arrivals: u64,
    env: Env,
}

/// Limit on actions served in one step, beside a few rounds for each known action, since a step may touch them all.
const MOST_ROUNDS: usize = 10_000;

/// What is not protocol state: numbers fixed at start, policies, measured figures, randomness, a step's effects.
/// Two nodes that differ only here are the same state to a model checker. docs/internals/testing.md says what that hides.
#[derive(Debug, Clone)]
struct Env {
    cfg: Arc<Config>,
    veto: Arc<dyn VetoPolicy>,
    keep: Arc<dyn KeepAlive>,
    profile: Arc<Profile>,
    usage: Usage,
    estimates: Estimates,
    prices: Prices,
    processors: Processors,
    demand_sums: DemandSums,
    missing_bytes: MissingBytes,
    evictions: Evictions,
    failed_starts: FailedStarts,
    absences: Absences,
    pager: Pager,
    revivals: Revivals,
    apps: Apps,
    random: Random,
    effects: Effects,
    /// The use of memory has changed since claims were last served.
    memory_moved: bool,
    wants_tenure: bool,
}

impl PartialEq for Env {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Env {}

impl Hash for Env {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Node {
    /// `seed` feeds the choice between equal peers. The configuration has been validated.
    pub fn new(id: NodeId, epoch: Epoch, cfg: Arc<Config>, seed: u64) -> Self {
        let epoch = if on(Mutation::RestartForgetsEpoch) { Epoch(1) } else { epoch };
        let profile = Profile {
            memory_mb: cfg.memory_mb,
            labels: cfg.labels.clone(),
            dedication: cfg.dedication.clone(),
            takes_offers: true,
            // The streams of containers that give way have ended by then.
            call_extension_us: if cfg.charges_use || cfg.swap_mb > 0 {
                cfg.max_memory_wait_us + cfg.stream_grace_us
            } else {
                0
            },
        };
        Self {
            quotas: Quotas::new(id.clone(), epoch, cfg.clone()),
            quotas_at: None,
            id,
            epoch,
            now: Time::default(),
            actions: Actions::default(),
            backlog: Backlog::default(),
            pool: ContainerPool::default(),
            held: HeldLeases::default(),
            requests: Requests::default(),
            answers: RequestDedup::default(),
            lines: Lines::default(),
            peers: PeerView::default(),
            fitness: Fitness::default(),
            own_adverts: OwnAdverts::default(),
            heard: HeardIntents::default(),
            notices: StartNotices::default(),
            cells: Cells::default(),
            claims: Claims::default(),
            swap: Swap::new(&cfg),
            warming: Warming::default(),
            sequences: Sequences::default(),
            streams: Streams::default(),
            trials: TrialDeadlines::default(),
            drain: Drain::default(),
            successions: Successions::default(),
            offers: Offers::default(),
            timers: Timers::default(),
            arrivals: 0,
            env: Env {
                cfg,
                veto: Arc::new(DemandVeto),
                keep: Arc::new(GreedyDual),
                profile: Arc::new(profile),
                usage: Usage::default(),
                estimates: Estimates::default(),
                prices: Prices::default(),
                processors: Processors::default(),
                demand_sums: DemandSums::default(),
                missing_bytes: MissingBytes::default(),
                evictions: Evictions::default(),
                failed_starts: FailedStarts::default(),
                absences: Absences::default(),
                pager: Pager::default(),
                revivals: Revivals::default(),
                apps: Apps::default(),
                random: Random::new(seed),
                effects: Effects::default(),
                memory_moved: false,
                wants_tenure: false,
            },
        }
    }

    /// Replaces the policies that users may choose.
    pub fn with_policies(mut self, veto: Arc<dyn VetoPolicy>, keep: Arc<dyn KeepAlive>) -> Self {
        self.env.veto = veto;
        self.env.keep = keep;
        self
    }

    /// Makes a node that vetoes nothing by itself, and neither makes nor takes offers.
    pub fn without_vetoes(mut self) -> Self {
        self.env.veto = Arc::new(NoVeto);
        Arc::make_mut(&mut self.env.profile).takes_offers = false;
        self
    }

    /// Replaces the policy that decides the limits of namespaces.
    pub fn with_entitlement(mut self, entitlement: Arc<dyn Entitlement>) -> Self {
        self.quotas.set_policy(entitlement);
        self
    }

    /// Replaces the measured figures, e.g. by frozen ones.
    pub fn with_estimates(mut self, estimates: Estimates) -> Self {
        self.env.estimates = estimates;
        self
    }

    /// Replaces the prices, e.g. by a fixed one.
    pub fn with_prices(mut self, prices: Prices) -> Self {
        self.env.prices = prices;
        self
    }

    /// Makes this node emit its history as [`Output::History`], from its first step on.
    pub fn with_history(mut self) -> Self {
        self.env.effects.begin_history(self.id.clone(), self.epoch);
        self
    }

    /// One step: fires the timers due at `now`, then handles the input. Effects are pushed on `out`.
    pub fn handle(&mut self, now: Time, input: Input, out: &mut Vec<Output>) {
        self.now = self.now.max(now);
        self.quotas.set_now(self.now);
        std::mem::swap(&mut self.env.effects.outputs, out);
        self.env.effects.begin_step(self.now, &self.env.cfg);
        if self.timers.next().is_some_and(|at| at <= self.now) {
            self.fire_due();
        }
        self.take(input);
        self.settle();
        std::mem::swap(&mut self.env.effects.outputs, out);
        // A planted bug is left for the checkers to find.
        debug_assert!(is_any_on() || self.check() == Ok(()), "{:?}", self.check());
    }

    /// When to call [`Node::handle`] at the latest, with [`Input::Tick`] if nothing else.
    pub fn next_deadline(&self) -> Option<Time> {
        self.timers.next()
    }

    /// What must hold between steps; the message names the invariant.
    pub fn check(&self) -> Result<(), String> {
        self.pool.check(self.epoch, self.actions.values().map(|action| &action.containers))?;
        let charged_mb = self.pool.charged_mb() + self.cells.charged_mb();
        let most_mb = self.cfg().memory_mb + self.cfg().swap_mb;
        if charged_mb > most_mb {
            return Err(format!("M1_memory_within_limit: {charged_mb} MB of {most_mb} MB"));
        }
        self.own_adverts.check(self.actions.values().filter_map(|action| action.published))?;
        self.actions.check()?;
        self.claims.check(self.actions.values().map(|action| &action.claims))?;
        let held = self.actions.values().map(|action| (&*action.spec, &action.held));
        self.held.check(held, self.now, |owner| self.peers.is_live(owner))?;
        self.requests.check(self.actions.values().map(|action| &action.asked))?;
        self.lines.check(self.actions.values().map(|action| &action.waiting))?;
        self.backlog.check(self.actions.iter().map(|(name, action)| (name, &action.queue)))
    }

    /// Propagates the input's effects: serves queues, begins starts and updates adverts.
    fn settle(&mut self) {
        // Serving an action may mark it dirty again, e.g. when a start is abandoned. The loop terminates because each
        // repeat ends something that can't recur in this step. If the limit is hit anyway, the rest is deferred.
        let mut rounds = 0;
        let most_rounds = MOST_ROUNDS + 4 * self.actions.len();
        while let Some(action) = self.next_dirty() {
            rounds += 1;
            if rounds > most_rounds {
                debug_assert!(false, "{action} is served again and again");
                self.arm_decide(&action);
                continue;
            }
            if self.warming.is_empty() {
                self.serve(&action);
            } else {
                self.serve_while_warming(&action);
            }
            self.drain_action(&action);
            self.refresh_advert(&action);
            self.forget_if_unused(&action);
        }
        self.drain_progress();
    }

    /// An action to be served; when there is none left, those whose claims are now met.
    fn next_dirty(&mut self) -> Option<ActionId> {
        // Quotas come first, so that no run goes to a container that has lost its permit.
        while self.quotas.has_decisions() || (self.env.effects.dirty.is_empty() && self.env.memory_moved) {
            if self.quotas.has_decisions() {
                self.settle_quotas();
            } else {
                self.serve_claims();
            }
        }
        self.env.effects.dirty.pop()
    }

    /// Marks an action to be served before the step ends.
    fn touch(&mut self, action: &ActionId) {
        self.env.effects.touch(action);
    }

    fn touch_container(&mut self, number: u64) {
        if let Some(action) = self.pool.get(number).map(|c| c.action.clone()) {
            self.touch(&action);
        }
    }

    fn emit(&mut self, output: Output) {
        self.env.effects.emit(output);
    }

    fn note(&mut self, event: Event) {
        self.env.effects.note(event);
    }

    /// Emits a history record, if history is enabled.
    fn record(&mut self, what: impl FnOnce(&Node) -> Fact) {
        if self.env.effects.has_history() {
            let what = what(self);
            self.env.effects.record(|| what);
        }
    }

    fn next_arrival(&mut self) -> u64 {
        self.arrivals += 1;
        self.arrivals
    }

    fn container_id(&self, number: u64) -> ContainerId {
        ContainerId { owner: self.id.clone(), epoch: self.epoch, number }
    }
}
