//! One node's permits in one namespace: what it holds and wants, and when it tells the home.
//!
//! The node never takes more than its latest report says, plus what the home has granted for that very report.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::gate::Gate;
use super::{
    Amount, Body, Decision, Grant, Limit, Limits, Line, Namespace, Need, Report, Resource, Shared, TableId, Want,
};
use crate::ids::{ActionId, NodeId};
use crate::mutations::{Mutation, on};
use crate::policy::TenantView;
use crate::tenure::Status;
use crate::time::{Micros, Time};

/// What the containers and claims of one action take, as far as a limit counts them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Holding {
    /// The action's limit.
    pub instances: Option<u64>,
    /// It is a service that must never run twice.
    pub is_single: bool,
    pub containers: Amount,
    pub memory: Amount,
}

/// The single services that another node may have started, and whose containers are frozen here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Doubt {
    None,
    /// The home has counted them again, but a silent member may still have its tenure.
    WithoutVolume,
    All,
}

/// How long the next container to be removed or paused has been idle. 0 for a busy one.
#[derive(Debug, Clone, Copy, Default)]
pub struct Offers {
    pub remove: Option<Micros>,
    pub pause: Option<Micros>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Account {
    namespace: Namespace,
    limits: Arc<Limits>,
    /// The policy's limits while nothing is used.
    most: BTreeMap<Resource, u64>,
    home: NodeId,
    pub(super) gate: Gate,
    holdings: BTreeMap<ActionId, Holding>,
    wants: BTreeMap<ActionId, Wanted>,
    /// When all permits lapse.
    valid_until: Option<Time>,
    sent: Option<Sent>,
    /// When the first report since the last grant was sent.
    unanswered_since: Option<Time>,
    /// The home should soon hear of a change.
    has_news: bool,
    /// The next report answers a poll.
    poll: Option<TableId>,
    doubt: Doubt,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Wanted {
    need: Need,
    since: Time,
    /// The latest report has this very want.
    is_reported: bool,
    /// The next report leaves it out.
    is_deferred: bool,
    obstacle: Option<(Limit, u64)>,
}

/// The latest report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Sent {
    number: u64,
    at: Time,
    /// When it is repeated without an answer. The time doubles with each try.
    patience_us: Micros,
    answered_at: Option<Time>,
    has_given_way: bool,
    /// What stays of a doubt if its grant confirms all permits.
    least_doubt: Doubt,
}

impl Holding {
    pub(super) fn is_empty(&self) -> bool {
        self.containers.held == 0 && self.memory.held == 0
    }
}

impl Account {
    pub(super) fn new(namespace: Namespace, shared: &Shared) -> Self {
        let (limits, most, gate, holdings, wants, valid_until, sent, unanswered_since, has_news, poll) =
            Default::default();
        let home = shared.members.home(&namespace).clone();
        Self {
            namespace,
            limits,
            most,
            home,
            gate,
            holdings,
            wants,
            valid_until,
            sent,
            unanswered_since,
            has_news,
            poll,
            doubt: Doubt::None,
        }
    }

    pub(super) fn limits(&self) -> &Limits {
        &self.limits
    }

    pub(super) fn most(&self, resource: &Resource) -> Option<u64> {
        self.most.get(resource).copied()
    }

    pub(super) fn home(&self) -> &NodeId {
        &self.home
    }

    pub(super) fn set_limits(&mut self, limits: Arc<Limits>, shared: &mut Shared) {
        let view = TenantView { namespace: &self.namespace, limits: &limits, mb_ms_last_minute: 0 };
        let limited = |resource| shared.entitlement(&resource, &view).map(|entitled| (resource, entitled.most));
        self.most = Resource::OF_NAMESPACES.into_iter().filter(|_| !limits.is_empty()).filter_map(limited).collect();
        self.gate.set_limits(&self.most, limits.get(Limit::QueuedBytes), shared);
        (self.limits, self.sent, self.unanswered_since) = (limits, None, None);
        self.has_news |= self.valid_until.is_some();
    }

    /// `peer` has come or gone.
    pub(super) fn follow_home(&mut self, peer: &NodeId, shared: &Shared) {
        let home = shared.members.home(&self.namespace);
        if *home != self.home || home == peer {
            (self.home, self.sent, self.poll) = (home.clone(), None, None);
        }
    }

    pub(super) fn queue_call(&mut self, call: u64, bytes: u64, shared: &mut Shared) {
        let is_first = self.gate.waits_since().is_none();
        self.gate.queue(call, bytes, shared);
        self.has_news |= is_first && self.gate.waits_since().is_some();
    }

    pub(super) fn holding(&self, action: &ActionId) -> Option<Holding> {
        self.holdings.get(action).copied()
    }

    pub(super) fn hold(&mut self, action: &ActionId, holding: Holding, shared: &Shared) {
        if holding.is_empty() {
            self.holdings.remove(action);
        } else {
            self.holdings.insert(action.clone(), holding);
            // Containers that are older than their limit have this long to be reported.
            self.valid_until.get_or_insert(shared.now + shared.cfg().permit_ttl_us);
        }
        self.has_news = true;
    }

    pub(super) fn amount(&self, resource: &Resource) -> Amount {
        let sum = |part: fn(&Holding) -> Amount| self.holdings.values().map(part).fold(Amount::default(), Amount::plus);
        match resource {
            Resource::Containers => sum(|holding| holding.containers),
            Resource::Memory => sum(|holding| holding.memory),
            Resource::Instances(name) => {
                let holding = self.holding(&ActionId::new(&self.namespace, name)).unwrap_or_default();
                // The home must not take the container that runs for the surplus one.
                let kept = if self.doubt > Doubt::None && holding.is_single { 0 } else { holding.containers.kept };
                Amount { kept, ..holding.containers }
            }
            Resource::Rate | Resource::Calls => Amount::default(),
        }
    }

    pub(super) fn want(&mut self, action: &ActionId, need: Option<Need>, now: Time) {
        let before = self.wants.remove(action);
        let Some(need) = need else { return };
        // An action that has just given way goes behind the one that it gave way to.
        let before = before.filter(|before| before.need.starves || !need.starves);
        let (since, obstacle) = before.map_or((now, None), |before| (before.since, before.obstacle));
        self.wants.insert(action.clone(), Wanted { need, since, is_reported: false, is_deferred: false, obstacle });
        self.has_news = true;
    }

    pub(super) fn defer(&mut self, action: &ActionId) {
        self.wants.entry(action.clone()).and_modify(|wanted| wanted.is_deferred = true);
    }

    pub(super) fn valid_until(&self) -> Option<Time> {
        self.valid_until
    }

    pub(super) fn doubt(&self) -> Doubt {
        self.doubt
    }

    /// A doubt begins only if the node has a single service here.
    pub(super) fn set_doubt(&mut self, is_in_doubt: bool) {
        let begins = is_in_doubt && self.holdings.values().any(|holding| holding.is_single);
        self.doubt = if begins { Doubt::All } else { Doubt::None };
        self.has_news |= begins;
        self.sent.iter_mut().for_each(|sent| sent.least_doubt = Doubt::All);
    }

    pub(super) fn wanted_since(&self, action: &ActionId) -> Option<Time> {
        self.wants.get(action).map(|wanted| wanted.since)
    }

    pub(super) fn wanting(&self) -> impl Iterator<Item = &ActionId> {
        self.wants.keys()
    }

    pub(super) fn obstacle(&self, action: &ActionId) -> Option<(Limit, u64)> {
        self.wants.get(action)?.obstacle
    }

    pub(super) fn on_poll(&mut self, table: TableId) {
        (self.poll, self.has_news) = (Some(table), true);
    }

    pub(super) fn on_time(&mut self, shared: &mut Shared) {
        if self.valid_until.take_if(|until| *until <= shared.now).is_some() {
            self.gate.lapse();
            self.sent = None;
            self.set_doubt(shared.tenure != Status::Needless);
            if !self.holdings.is_empty() && !on(Mutation::PermitsNeverLapse) {
                shared.decisions.push_back(Decision::Lapsed { namespace: self.namespace.clone() });
            }
        }
        if self.shares_at(shared).is_some_and(|at| at <= shared.now) {
            self.gate.share_with(Some(shared.members.live().count() as u64));
        }
        self.gate.serve(shared);
        self.gate.give_up(shared.now - shared.cfg().permit_ttl_us, &self.home, shared);
    }

    /// When the node stops waiting for a home that does not answer, and admits its share of the calls.
    fn shares_at(&self, shared: &Shared) -> Option<Time> {
        self.unanswered_since.filter(|_| self.gate.may_share()).map(|since| since + shared.cfg().permit_ttl_us / 2)
    }

    /// One report is on its way at a time, because a newer one makes the grant for it useless.
    pub(super) fn report_at(&self, shared: &Shared) -> Option<Time> {
        let waits = !self.wants.is_empty() || self.doubt > shared.least_doubt() || self.gate.waits_since().is_some();
        let is_in_use = self.has_news || waits || !self.holdings.is_empty() || self.gate.is_in_use();
        let Some(Sent { at, patience_us, answered_at, .. }) = self.sent else { return is_in_use.then_some(shared.now) };
        let renewal = at + shared.cfg().permit_ttl_us / 4;
        match answered_at {
            None => (is_in_use || self.valid_until.is_some()).then_some(at + patience_us),
            Some(_) if self.has_news => Some(shared.now),
            // The home needs a round trip to poll the other nodes.
            Some(answered) if waits => {
                Some(renewal.min(answered + 2 * answered.since(at) + shared.cfg().decide_interval_us))
            }
            Some(_) => is_in_use.then_some(renewal),
        }
    }

    pub(super) fn deadline(&self, shared: &Shared) -> Option<Time> {
        let gives_up = self.gate.waits_since().map(|since| since + shared.cfg().permit_ttl_us);
        [self.report_at(shared), self.valid_until, self.shares_at(shared), gives_up].into_iter().flatten().min()
    }

    pub(super) fn report(&mut self, offers: Offers, shared: &mut Shared) {
        self.gate.serve(shared);
        let (number, now, cfg) = (shared.next_number(), shared.now, shared.cfg());
        let unanswered = self.sent.filter(|sent| sent.answered_at.is_none());
        let patience_us =
            unanswered.map_or(cfg.gossip_interval_us, |sent| 2 * sent.patience_us).min(cfg.permit_ttl_us / 4);
        let least_doubt = shared.least_doubt();
        self.sent = Some(Sent { number, at: now, patience_us, answered_at: None, has_given_way: false, least_doubt });
        self.has_news = false;
        self.unanswered_since.get_or_insert(now);
        let wants = self.wants.iter_mut().filter(|(_, wanted)| !wanted.is_deferred).map(|(action, wanted)| {
            wanted.is_reported = true;
            // It goes before the wants that have come up during the restart.
            let earlier_us = if wanted.need.was_held { cfg.wait_out_us() } else { 0 };
            Want { action: action.name().into(), need: wanted.need, waited_us: earlier_us + now.since(wanted.since) }
        });
        let silent = shared.members.silent().filter(|(_, since)| now.since(*since) < cfg.wait_out_us());
        let report = Report {
            number,
            wants: wants.collect(),
            lines: self.lines(offers, now),
            table: self.poll.take(),
            view: shared.members.view(),
            silent: silent.map(|(peer, _)| peer.clone()).collect(),
            mb_ms: self.gate.mb_ms(),
        };
        shared.send(&self.home, &self.namespace, Body::Report(report));
    }

    fn lines(&mut self, offers: Offers, now: Time) -> BTreeMap<Resource, Line> {
        let mut lines = BTreeMap::new();
        for resource in [Resource::Rate, Resource::Calls] {
            lines.extend(self.gate.line(&resource, self.poll.is_none(), now).map(|line| (resource, line)));
        }
        let of_namespace = [(Resource::Containers, offers.remove), (Resource::Memory, offers.pause)];
        let of_namespace = of_namespace.map(|(resource, idle_us)| Some((self.most(&resource)?, resource, idle_us)));
        let held = self.holdings.iter().map(|(action, holding)| (action, holding.instances));
        let actions = held.chain(self.wants.iter().map(|(action, wanted)| (action, wanted.need.instances)));
        let of_actions = actions.map(|(action, most)| Some((most?, Resource::Instances(action.name().into()), None)));
        for (most, resource, idle_us) in of_namespace.into_iter().chain(of_actions).flatten() {
            let amount = self.amount(&resource);
            lines.insert(resource, Line { most, amount, idle_us, ..Line::default() });
        }
        lines
    }

    pub(super) fn on_grant(&mut self, grant: &Grant, shared: &mut Shared) {
        let is_for = |sent: &&mut Sent| grant.report == (shared.epoch, sent.number) || on(Mutation::OldGrantTaken);
        let Some(sent) = self.sent.as_mut().filter(is_for) else { return };
        let (sent_at, until) = (sent.at, sent.at + grant.ttl_us.min(shared.cfg().permit_ttl_us));
        if until <= shared.now {
            return;
        }
        sent.answered_at.get_or_insert(shared.now);
        let least_doubt = sent.least_doubt;
        (self.valid_until, self.unanswered_since) = (Some(until), None);
        self.gate.share_with(None);
        if let Some(order) = grant.give_way.clone().filter(|_| !sent.has_given_way) {
            (sent.has_given_way, self.has_news) = (true, true);
            shared.decisions.push_back(Decision::GiveWay { namespace: self.namespace.clone(), order });
        }
        for (resource, allowance) in &grant.allowances {
            if self.amount(resource).kept > allowance.cap && !on(Mutation::ExcessStays) {
                let (namespace, resource) = (self.namespace.clone(), resource.clone());
                shared.decisions.push_back(Decision::Shed { namespace, resource, cap: allowance.cap });
            }
        }
        self.gate.on_grant(&grant.allowances, sent_at, shared);
        // Calls that have come since the report ask at once, unless the home is short of permits.
        let is_short = grant.allowances.iter().any(|(resource, a)| resource.is_of_calls() && a.total >= a.most);
        self.has_news |= !is_short && self.gate.waits_since().is_some_and(|since| since > sent_at);
        if least_doubt < self.doubt && grant.is_complete {
            self.confirm(grant, least_doubt, shared);
        }
        self.take_permits(grant, shared);
    }

    /// The doubt lasts until the containers have gone that other nodes have replaced.
    fn confirm(&mut self, grant: &Grant, least_doubt: Doubt, shared: &mut Shared) {
        let is_replaced = |action: &ActionId| {
            grant.allowances.get(&Resource::Instances(action.name().into())).is_some_and(|it| it.total > it.most)
        };
        let replaced = self.holdings.iter().filter(|(action, holding)| holding.is_single && is_replaced(action));
        let decisions = Vec::from_iter(replaced.map(|(action, _)| Decision::Yield { action: action.clone() }));
        if decisions.is_empty() {
            self.doubt = least_doubt;
            self.has_news = true;
        }
        shared.decisions.extend(decisions);
    }

    fn take_permits(&mut self, grant: &Grant, shared: &mut Shared) {
        self.wants.retain(|action, wanted| {
            let parts = wanted.need.parts(action.name());
            let mut parts =
                parts.filter_map(|(resource, amount)| Some((grant.allowances.get(&resource)?, resource, amount)));
            if !wanted.is_reported || !grant.granted.iter().any(|name| **name == *action.name()) {
                let obstacle =
                    parts.find(|(allowance, _, amount)| *amount > allowance.most.saturating_sub(allowance.total));
                wanted.obstacle = obstacle.map(|(allowance, resource, _)| (resource.limit(), allowance.most));
                return true;
            }
            let limits = parts.map(|(allowance, resource, _)| (resource, allowance.most)).collect();
            shared.decisions.push_back(Decision::Permit { action: action.clone(), need: wanted.need, limits });
            false
        });
        // A permit that is no longer needed goes back with the next report.
        self.has_news |= !grant.granted.is_empty();
    }
}
