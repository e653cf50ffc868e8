//! Keeps own containers within the limits of their actions and namespaces. A claim that a limit counts needs a permit of the
//! namespace's home first; see [`crate::quota`].

use std::cmp::Reverse;
use std::sync::Arc;

use crate::container::{Cause, Container, Lifecycle};
use crate::history::Fact;
use crate::ids::ActionId;
use crate::node::pool::adopt::need_of_adoption;
use crate::node::views::{Memory, Usage};
use crate::node::{Action, Node, Timer};
use crate::output::{IntentKind, Output};
use crate::parts::claims::Claim;
use crate::parts::effects::Effects;
use crate::quota::{Amount, Body, Decision, Holding, Limit, Limits, Need, Offers, Resource};
use crate::tenure::Status;
use crate::time::{Micros, Time};

/// A container that could give way to a limit.
#[derive(Clone, Copy)]
pub(in crate::node) struct Victim {
    number: u64,
    /// How long the container has been idle: 0 if it is busy or wanted.
    idle_us: Micros,
}

/// The victim with the greatest rank gives way. The order of the fields is the rule.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VictimRank {
    idle_us: Micros,
    has_no_streams: bool,
    turn_ends: Reverse<Time>,
}

/// A container that may be given up to get below a cap. The least goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Sheddable {
    has_local_data: bool,
    is_current: bool,
    is_used: bool,
    idle_since: Time,
    number: u64,
    kept: u64,
}

impl Node {
    pub(in crate::node) fn handle_limits(&mut self, namespace: &str, limits: Arc<Limits>) {
        self.quotas.set_limits(namespace, limits);
        for name in self.actions.in_namespace(namespace) {
            self.quotas.want(&name, None);
            self.recount(&name);
            self.place_again(&name);
        }
    }

    /// Carries out what the quotas have decided.
    pub(in crate::node) fn settle_quotas(&mut self) {
        while let Some(decision) = self.quotas.decide() {
            match decision {
                Decision::Send { to, message } => {
                    if matches!(message.body, Body::Grant(_)) {
                        self.record(|_| Fact::Lent { namespace: message.namespace.to_string(), to: to.clone() });
                    }
                    if to == self.id {
                        self.quotas.on_message(message);
                    } else {
                        self.emit(Output::SendQuota { to, message: Box::new(message) });
                    }
                }
                Decision::Admission { call, throttle } => self.emit(Output::Admission { call, throttle }),
                Decision::Report { namespace } => self.report(&namespace),
                Decision::Permit { action, need, limits } => self.use_permit(&action, need, limits),
                Decision::Shed { namespace, resource, cap } => self.shed(&namespace, &resource, cap),
                Decision::GiveWay { namespace, order } => {
                    let kind = if order.resource == Resource::Memory { IntentKind::Pause } else { IntentKind::Remove };
                    let victim =
                        victim_of_limit(kind, |container| container.action.namespace() == &*namespace, self.memory());
                    self.give_way(victim, kind, order.least_idle_us);
                }
                Decision::Lapsed { namespace } => self.lapse(&namespace),
                Decision::Yield { action } => self.yield_single(&action),
            }
        }
        if let Some(at) = self.quotas.next_deadline().filter(|at| self.quotas_at.is_none_or(|armed| *at < armed)) {
            self.quotas_at = Some(at);
            self.timers.arm(at, Timer::Quotas);
        }
    }

    /// Tells the quotas what the action's containers and claims take. Has to follow each change of them.
    pub(in crate::node) fn recount(&mut self, name: &ActionId) {
        let mut holding = Holding::default();
        if let Some(action) = self.actions.get(name).filter(|action| self.quotas.is_limited(&action.spec)) {
            let own = || self.pool.of(&action.containers).map(|(_, c)| c);
            let claims = || self.claims.all().filter(|claim| claim.action == *name);
            if self.quotas.counts_containers(&action.spec) && !self.actions.inherits_permit(action) {
                let claimed = Amount::in_use(claims().filter(|claim| claim.may_start).count() as u64);
                holding.containers =
                    own().map(|c| c.amount_freed_by(IntentKind::Remove, self.now)).fold(claimed, Amount::plus);
                if action.switch_holds_permit() {
                    holding.containers = Amount::in_use(1);
                }
            }
            if self.quotas.counts_memory(&action.spec) {
                let claimed = Amount::in_use(claims().map(|claim| claim.memory_mb).sum());
                holding.memory =
                    own().map(|c| c.amount_freed_by(IntentKind::Pause, self.now)).fold(claimed, Amount::plus);
            }
            holding.instances = action.spec.constraints.instances;
            holding.is_single = action.spec.constraints.is_single();
        }
        self.quotas.hold(name, holding);
    }

    fn report(&mut self, namespace: &str) {
        for name in self.quotas.wanting(namespace) {
            let need = self.actions.get(&name).and_then(|action| {
                let of_claim = || {
                    self.starts().needed_permit(action).filter(|need| self.starts().may_ask_for_permit(action, *need))
                };
                action.need_of_switch().or_else(|| need_of_adoption(action, self.copies())).or_else(of_claim)
            });
            self.quotas.want(&name, need);
            if need.is_none() {
                self.touch(&name);
            } else if self.actions.get(&name).is_some_and(|action| self.quotas.lacks_tenure(&action.spec)) {
                self.quotas.defer(&name);
            }
        }
        let offer = |resource, kind| {
            self.quotas.most(namespace, &resource)?;
            victim_of_limit(kind, |container| container.action.namespace() == namespace, self.memory())
                .map(|victim| victim.idle_us)
        };
        let offers = Offers {
            remove: offer(Resource::Containers, IntentKind::Remove),
            pause: offer(Resource::Memory, IntentKind::Pause),
        };
        self.quotas.report(namespace, offers);
    }

    fn use_permit(&mut self, name: &ActionId, need: Need, limits: Vec<(Resource, u64)>) {
        self.touch(name);
        if self.actions.get(name).and_then(Action::need_of_switch) == Some(need) {
            return self.permit_switch(name);
        }
        let limits = limits.into_iter().map(|(resource, most)| (resource.limit(), most)).collect();
        if need.was_held {
            self.permit_adoption(name, limits);
        } else if let Some(action) = self.actions.get(name).filter(|action| self.starts().may_claim(action)) {
            self.add_claim(Claim { may_start: need.starts, limits, ..self.claims.draft(&action.spec, self.now) });
        }
    }

    pub(in crate::node) fn give_way(&mut self, victim: Option<Victim>, kind: IntentKind, least_idle_us: Micros) {
        if let Some(Victim { number, idle_us }) = victim
            && idle_us >= least_idle_us
        {
            self.claims.gave_way_to_limit(&self.pool[number].action, self.now);
            self.open_urgent(number, kind, Cause::Limit);
        }
    }

    /// Gives up claims, and then containers, until no more than `cap` is kept. Busy containers go last.
    fn shed(&mut self, namespace: &str, resource: &Resource, cap: u64) {
        let names = match resource {
            Resource::Instances(name) => vec![ActionId::new(namespace, name)],
            _ => self.actions.in_namespace(namespace),
        };
        names.iter().for_each(|name| self.drop_claims_of(name));
        let kind = if *resource == Resource::Memory { IntentKind::Pause } else { IntentKind::Remove };
        let own = names.iter().filter_map(|name| self.actions.get(name)).flat_map(|action| action.containers.iter());
        let own = own.filter_map(|number| Some((self.pool.get(*number)?, *number)));
        let mut own = Vec::from_iter(own.map(|(c, number)| Sheddable {
            has_local_data: c.has_local_data,
            is_current: !self.actions.is_outdated(c),
            is_used: !c.unused(),
            idle_since: c.idle_since,
            number,
            kept: c.amount_freed_by(kind, self.now).kept,
        }));
        own.sort_unstable();
        let mut excess = self.quotas.kept(namespace, resource).saturating_sub(cap);
        for Sheddable { number, kept, .. } in own {
            if excess > 0 && kept > 0 {
                excess = excess.saturating_sub(kept);
                self.revoke(number);
            }
        }
    }

    fn lapse(&mut self, namespace: &str) {
        for name in self.actions.in_namespace(namespace) {
            let Some(action) = self.actions.get(&name).filter(|action| self.quotas.is_limited(&action.spec)) else {
                continue;
            };
            // Its keeper has frozen it, and it may go on if no other node has started the service.
            if action.spec.constraints.is_single() && *self.quotas.tenure() != Status::Needless {
                continue;
            }
            let paused_too = self.quotas.counts_containers(&action.spec);
            self.revoke_all(&name, |container| paused_too || container.state() != Lifecycle::Paused);
        }
    }

    /// Drops the action's claims, and retires the chosen containers.
    pub(in crate::node) fn revoke_all(&mut self, name: &ActionId, which: impl Fn(&Container) -> bool) {
        self.drop_claims_of(name);
        let own = self.actions.get(name).into_iter().flat_map(|action| action.containers.iter()).copied();
        for number in own.filter(|number| self.pool.get(*number).is_some_and(&which)).collect::<Vec<_>>() {
            self.revoke(number);
        }
    }

    /// Retires a container now, or as soon as the engine is done with it.
    pub(in crate::node) fn revoke(&mut self, number: u64) {
        if let Some(container) = self.pool.get_mut(number) {
            container.ending.is_revoked = true;
        }
        self.retire(number);
        self.reassess(number);
    }
}

/// The container that should give way next. Those with streams go last, and none loses its local data.
pub(in crate::node) fn victim_of_limit(
    kind: IntentKind,
    among: impl Fn(&Container) -> bool,
    memory: Memory<'_>,
) -> Option<Victim> {
    let Memory { now, pool, .. } = memory;
    let offer = |(number, container): (u64, &Container)| {
        let is_free = container.intent.as_ref().is_none_or(|intent| intent.cause == Cause::Idle);
        let would_lose_data = container.has_local_data && (kind == IntentKind::Remove || container.never_pauses);
        if !is_free || container.workload.stays_on() || would_lose_data || !among(container) {
            return None;
        }
        let is_wanted = memory.actions.calls_waiting(&container.action) > 0
            || container.veto(now, memory.cfg).is_some()
            || (kind == IntentKind::Remove && memory.is_kept_warm(number));
        match memory.usage(container) {
            Usage::Idle | Usage::Paused if !is_wanted => {
                Some(Victim { number, idle_us: now.since(container.idle_since) + 1 })
            }
            _ => (now >= container.turn_ends).then_some(Victim { number, idle_us: 0 }),
        }
    };
    let warm = pool.active().filter(|(_, container)| container.state() == Lifecycle::Warm).filter_map(offer);
    let rank = |victim: &Victim| {
        let container = &pool[victim.number];
        VictimRank {
            idle_us: victim.idle_us,
            has_no_streams: container.streams() == 0,
            turn_ends: Reverse(container.turn_ends),
        }
    };
    if kind != IntentKind::Remove {
        return warm.max_by_key(rank);
    }
    let paused = pool.paused().filter_map(offer);
    let mut idle = paused.clone().filter(|victim| victim.idle_us > 0);
    let spare = idle.clone().find(|victim| !pool[victim.number].has_sessions(now));
    spare.or_else(|| idle.next()).or_else(|| warm.chain(paused).max_by_key(rank))
}

impl Claim {
    /// Tells the history which limits count the container with which the claim was met.
    pub(in crate::node) fn record_permit(&self, container: u64, is_resumed: bool, effects: &mut Effects) {
        for (limit, most) in self.limits.iter().filter(|(limit, _)| !is_resumed || *limit == Limit::Memory) {
            effects.record(|| Fact::Counted {
                container,
                of: match limit {
                    Limit::Instances => format!("instances of {}", self.action),
                    _ => format!("{} of {}", limit.name(), self.action.namespace()),
                },
                amount: if *limit == Limit::Memory { self.memory_mb } else { 1 },
                most: *most,
            });
        }
    }
}
