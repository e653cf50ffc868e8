//! The home's table: the latest report of each node, plus what was lent to it since.
//!
//! A table is never stored or handed over. A new one renews what nodes report, and lends more only when every member has
//! answered its poll or has been waited out.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::{
    Allowance, Amount, Body, GiveWay, Grant, Limits, Namespace, Report, Resource, Shared, TableId, least_idle_us,
};
use crate::config::MOST_PEERS;
use crate::ids::{Epoch, NodeId};
use crate::mutations::{Mutation, on};
use crate::policy::{Entitled, TenantView};
use crate::time::{Micros, SECOND, Time};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Table {
    namespace: Namespace,
    id: TableId,
    holders: BTreeMap<NodeId, Holder>,
    /// The members that may hold permits of another table, and since when they are waited for.
    unheard: BTreeMap<NodeId, Time>,
    /// When each node was polled last.
    polled: BTreeMap<NodeId, Time>,
    reported_at: Time,
    deadline: Time,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Holder {
    epoch: Epoch,
    /// Its amounts include what was lent since, and its wants are those not met yet.
    report: Report,
    at: Time,
    /// The node's permits have certainly lapsed by then.
    until: Time,
    /// The first poll or order that it has not answered.
    asked_at: Option<Time>,
    granted: Vec<Arc<str>>,
    exhausted: BTreeMap<Resource, Micros>,
    give_way: Option<GiveWay>,
    /// A grant is to be sent.
    has_news: bool,
}

/// One pass over the table.
struct Books {
    entitled: BTreeMap<Resource, Entitled>,
    totals: BTreeMap<Resource, Amount>,
}

impl Table {
    pub(super) fn new(namespace: Namespace, shared: &mut Shared) -> Self {
        let (id, now) = ((shared.epoch, shared.next_number()), shared.now);
        let members = shared.members.live().map(|member| (member, now)).chain(shared.members.silent());
        let members = members.filter(|_| !on(Mutation::NewHomeLendsAtOnce));
        let unheard = members.map(|(member, since)| (member.clone(), since)).collect();
        Self {
            namespace,
            id,
            holders: BTreeMap::new(),
            unheard,
            polled: BTreeMap::new(),
            reported_at: now,
            deadline: now,
        }
    }

    pub(super) fn deadline(&self) -> Time {
        self.deadline
    }

    pub(super) fn is_unused(&self, shared: &Shared) -> bool {
        self.holders.values().all(|holder| holder.until <= shared.now) && self.unused_at(shared) <= shared.now
    }

    fn unused_at(&self, shared: &Shared) -> Time {
        self.reported_at + shared.cfg().idle_timeout_us
    }

    /// A node that comes back may have had another home meanwhile.
    pub(super) fn on_live(&mut self, peer: &NodeId, epoch: Epoch, shared: &Shared) {
        self.holders.retain(|node, holder| node != peer || holder.epoch >= epoch);
        self.unheard.insert(peer.clone(), shared.now);
    }

    /// The node needs time to notice that it is cut off.
    pub(super) fn on_silent(&mut self, peer: &NodeId, shared: &Shared) {
        self.holders.entry(peer.clone()).and_modify(|holder| holder.until = shared.now + shared.cfg().permit_kept_us());
    }

    pub(super) fn on_left(&mut self, peer: &NodeId) {
        self.holders.remove(peer);
        self.unheard.remove(peer);
    }

    pub(super) fn on_report(&mut self, from: NodeId, epoch: Epoch, report: Report, shared: &Shared) {
        let is_newer = |holder: &Holder| (holder.epoch, holder.report.number) < (epoch, report.number);
        if !self.holders.get(&from).map_or(self.holders.len() < MOST_PEERS, is_newer) {
            return;
        }
        let (now, uptime_us) = (shared.now, shared.members.uptime_us(shared.now));
        // With another view, the node may know of a member that this one does not.
        let is_current = report.table == Some(self.id) && report.view == shared.members.view();
        if is_current && self.unheard.remove(&from).is_some() && uptime_us < shared.cfg().wait_out_us() {
            for peer in report.silent.iter().take(MOST_PEERS) {
                self.unheard.entry(peer.clone()).or_insert(now - uptime_us);
            }
        }
        self.reported_at = now;
        let until = now + shared.cfg().permit_kept_us();
        let (asked_at, granted, exhausted, give_way) = Default::default();
        let holder = Holder { epoch, report, at: now, until, asked_at, granted, exhausted, give_way, has_news: true };
        self.holders.insert(from, holder);
    }

    /// Lends what is free, asks for what is not, and answers the nodes.
    pub(super) fn serve(&mut self, limits: &Limits, shared: &mut Shared) {
        let (now, cfg) = (shared.now, shared.cfg.0.clone());
        self.holders.retain(|node, holder| {
            now < if shared.is_absent(node) { holder.at + cfg.permit_kept_us() } else { holder.until }
        });
        self.unheard.retain(|node, since| now.since(*since) < cfg.wait_out_us() && !shared.is_absent(node));
        self.polled.retain(|_, at| now.since(*at) < cfg.quota_turn_us());
        self.deadline = self.holders.values().map(|holder| holder.until).min().unwrap_or(self.unused_at(shared));

        // A node with seeds that has seen nobody yet may be the home of a mesh that it can't reach.
        let is_lost =
            !cfg.alone && shared.members.live().nth(1).is_none() && shared.members.uptime_us(now) < cfg.wait_out_us();
        let knows_containers = self.unheard.is_empty() && !shared.is_joining() && !is_lost;
        let mut knows_calls = !shared.is_joining();
        for (member, since) in self.unheard.clone() {
            if shared.members.is_live(&member) {
                // Calls can't wait as long as starts.
                knows_calls &= now.since(since) >= cfg.quota_turn_us();
                self.poll(&member, cfg.decide_interval_us, shared);
            }
        }
        let mut books = self.books(limits, shared);
        if knows_calls {
            [Resource::Rate, Resource::Calls].iter().for_each(|resource| self.lend_calls(resource, &mut books, shared));
        }
        if knows_containers {
            self.lend_containers(&mut books, shared);
        } else {
            self.deadline = self.deadline.min(now + cfg.decide_interval_us);
        }
        self.answer(&books, knows_containers, shared);
    }

    fn books(&self, limits: &Limits, shared: &Shared) -> Books {
        let mut totals = BTreeMap::<Resource, Amount>::new();
        for (resource, line) in self.holders.values().flat_map(|holder| &holder.report.lines) {
            totals.entry(resource.clone()).and_modify(|total| *total = total.plus(line.amount)).or_insert(line.amount);
        }
        let mb_ms_last_minute = self.holders.values().map(|holder| holder.report.mb_ms).fold(0, u64::saturating_add);
        let view = TenantView { namespace: &self.namespace, limits, mb_ms_last_minute };
        let limited = |resource| shared.entitlement(&resource, &view).map(|entitled| (resource, entitled));
        Books { entitled: Resource::OF_NAMESPACES.into_iter().filter_map(limited).collect(), totals }
    }

    /// Waiting calls come first. A node that has just reported then gets a batch, of at most its share of the rest.
    fn lend_calls(&mut self, resource: &Resource, books: &mut Books, shared: &mut Shared) {
        let lacks = |holder: &Holder| {
            let line = holder.report.lines.get(resource).filter(|_| !holder.exhausted.contains_key(resource));
            line.map_or(0, |line| line.needed.saturating_sub(line.amount.held))
        };
        let sharers = self.holders.len() as u64 + 1;
        for holder in self.holders.values_mut() {
            let amount = lacks(holder).min(books.free(resource, holder));
            books.lend(resource, Amount::in_use(amount), holder);
        }
        for holder in self.holders.values_mut().filter(|holder| holder.has_news) {
            let desired =
                holder.report.lines.get(resource).map_or(0, |line| line.desired.saturating_sub(line.amount.held));
            let held = desired.min(books.free(resource, holder) / sharers);
            books.lend(resource, Amount { held, ..Amount::default() }, holder);
        }
        let is_short = |holder: &Holder| lacks(holder) > 0;
        let Some(newest) = self.holders.values().filter(|holder| is_short(holder)).map(|holder| holder.at).max() else {
            return;
        };
        // Calls are refused only when all other nodes have since shown that they have nothing to spare.
        let shown: Vec<_> = (self.holders.iter().filter(|(node, holder)| holder.answers(node, shared)))
            .filter_map(|(node, holder)| {
                let line = holder.report.lines.get(resource).filter(|line| line.amount.held > 0)?;
                Some((node.clone(), (line.amount.held <= line.amount.kept.max(line.needed)).then_some(holder.at)))
            })
            .filter(|_| !on(Mutation::RefusesWithoutPoll))
            .collect();
        let oldest = shown.iter().map(|(_, at)| *at).min().unwrap_or(Some(newest));
        let frees_at = self.holders.values().filter_map(|h| Some(h.at + h.report.lines.get(resource)?.frees_in_us?));
        let frees_in_us = frees_at.min().map_or(SECOND, |at| at.since(shared.now));
        for holder in self.holders.values_mut().filter(|holder| is_short(holder) && Some(holder.at) <= oldest) {
            holder.exhausted.insert(resource.clone(), frees_in_us);
            holder.has_news = true;
        }
        for (node, _) in shown.iter().filter(|(_, at)| *at < Some(newest)) {
            self.poll(node, shared.cfg().decide_interval_us.div_ceil(4), shared);
        }
    }

    /// Meets the wants in order: actions that run nowhere first, and then the oldest. None takes what an earlier one lacks.
    fn lend_containers(&mut self, books: &mut Books, shared: &mut Shared) {
        let answering = self.holders.iter().filter(|(node, holder)| holder.answers(node, shared));
        let mut wants = Vec::new();
        for (node, holder) in answering {
            let age_us = shared.now.since(holder.at);
            wants.extend(
                holder.report.wants.iter().map(|w| (w.waited_us.saturating_add(age_us), node.clone(), w.clone())),
            );
        }
        wants.sort_by_key(|(waited_us, _, want)| Reverse((want.need.starves, *waited_us)));
        let mut lacked = BTreeMap::<Resource, u64>::new();
        for (waited_us, node, want) in wants {
            let Some(holder) = self.holders.get_mut(&node) else { continue };
            let parts = || want.need.parts(&want.action);
            let with_earlier =
                |resource: &Resource, amount: u64| amount.saturating_add(*lacked.get(resource).unwrap_or(&0));
            let short =
                parts().map(|(r, amount)| (with_earlier(&r, amount).saturating_sub(books.free(&r, holder)), r, amount));
            let short: Vec<_> = short.filter(|(short, ..)| *short > 0).collect();
            if short.is_empty() {
                parts().for_each(|(resource, amount)| books.lend(&resource, Amount::in_use(amount), holder));
                holder.report.wants.retain(|other| other.action != want.action);
                holder.granted.push(want.action.clone());
                holder.has_news = true;
            }
            // No other container's end would help.
            if short.iter().any(|(_, r, amount)| matches!(r, Resource::Instances(_)) || *amount > books.most(r, holder))
            {
                continue;
            }
            let least_idle_us = least_idle_us(want.need.starves, waited_us, shared.cfg());
            for (short, resource, amount) in short {
                lacked.entry(resource.clone()).and_modify(|sum| *sum = sum.saturating_add(amount)).or_insert(amount);
                let total = books.total(&resource);
                if short > total.leaving {
                    // A busy container that gives way already excuses other busy ones, but no idle one.
                    let least_idle_us = least_idle_us.max((short <= total.held.saturating_sub(total.kept)).into());
                    self.ask_to_give_way(GiveWay { resource, least_idle_us }, shared);
                }
            }
        }
    }

    /// Asks the node whose container has been idle longest, and then waits for its report.
    fn ask_to_give_way(&mut self, order: GiveWay, shared: &mut Shared) {
        let answering = self.holders.iter().filter(|(node, holder)| holder.answers(node, shared));
        if answering.clone().any(|(_, holder)| holder.give_way.is_some()) {
            return;
        }
        let lines = answering.filter_map(|(node, holder)| Some((node, holder.report.lines.get(&order.resource)?)));
        let offers: Vec<_> =
            lines.filter(|(_, line)| line.amount.kept > 0).map(|(n, line)| (line.idle_us, n.clone())).collect();
        let best = offers.iter().max().filter(|(idle_us, _)| *idle_us >= Some(order.least_idle_us));
        if let Some(holder) = best.and_then(|(_, node)| self.holders.get_mut(node)) {
            holder.asked_at.get_or_insert(shared.now);
            (holder.give_way, holder.has_news) = (Some(order), true);
        } else {
            offers.iter().for_each(|(_, node)| self.poll(node, shared.cfg().decide_interval_us, shared));
        }
    }

    /// Polls a node, at most once in `every_us`.
    fn poll(&mut self, node: &NodeId, every_us: Micros, shared: &mut Shared) {
        if self.polled.get(node).is_none_or(|at| shared.now.since(*at) >= every_us) {
            self.polled.insert(node.clone(), shared.now);
            self.holders.get_mut(node).map(|holder| holder.asked_at.get_or_insert(shared.now));
            shared.send(node, &self.namespace, Body::Poll(self.id));
        }
        self.deadline = self.deadline.min(self.polled[node] + every_us);
    }

    /// Sends the grants. Where a limit is passed, the nodes keep what they have in the order of their names, silent ones last.
    fn answer(&mut self, books: &Books, is_complete: bool, shared: &mut Shared) {
        let mut holders: Vec<_> = self.holders.iter_mut().collect();
        holders.sort_by_key(|(node, _)| !shared.members.is_live(node));
        let mut taken = BTreeMap::<Resource, u64>::new();
        for (node, holder) in holders {
            let mut allowances = BTreeMap::new();
            for (resource, line) in &holder.report.lines {
                let (most, taken) = (books.most(resource, holder), taken.entry(resource.clone()).or_default());
                let has = if resource.is_of_calls() { line.amount.held } else { line.amount.kept };
                let left = most.saturating_sub(*taken);
                *taken += has.min(left);
                if holder.has_news {
                    let allowance = Allowance {
                        most,
                        total: books.total(resource).held,
                        cap: if resource.is_of_calls() { has.min(left) } else { left },
                        exhausted_for_us: holder.exhausted.get(resource).copied(),
                        reason: books.entitled.get(resource).and_then(|entitled| entitled.reason.clone()),
                    };
                    allowances.insert(resource.clone(), allowance);
                }
            }
            if std::mem::take(&mut holder.has_news) {
                let (report, ttl_us) = ((holder.epoch, holder.report.number), shared.cfg().permit_ttl_us);
                let (granted, give_way) = (holder.granted.clone(), holder.give_way.clone());
                shared.send(
                    node,
                    &self.namespace,
                    Body::Grant(Grant { report, ttl_us, allowances, granted, give_way, is_complete }),
                );
            }
        }
    }
}

impl Holder {
    /// Whether it is worth waiting for the node's next report.
    fn answers(&self, node: &NodeId, shared: &Shared) -> bool {
        shared.members.is_live(node)
            && self.asked_at.is_none_or(|at| shared.now.since(at) < shared.cfg().quota_turn_us())
    }
}

impl Books {
    fn total(&self, resource: &Resource) -> Amount {
        self.totals.get(resource).copied().unwrap_or_default()
    }

    /// The lower of the limits that the home and the holder know, for a resource that the holder counts.
    fn most(&self, resource: &Resource, holder: &Holder) -> u64 {
        let here = self.entitled.get(resource).map_or(u64::MAX, |entitled| entitled.most);
        holder.report.lines.get(resource).map_or(u64::MAX, |line| line.most.min(here))
    }

    fn free(&self, resource: &Resource, holder: &Holder) -> u64 {
        self.most(resource, holder).saturating_sub(self.total(resource).held)
    }

    fn lend(&mut self, resource: &Resource, amount: Amount, holder: &mut Holder) {
        if let Some(line) = holder.report.lines.get_mut(resource).filter(|_| amount.held > 0) {
            line.amount = line.amount.plus(amount);
            self.totals.insert(resource.clone(), self.total(resource).plus(amount));
            holder.has_news = true;
        }
    }
}
