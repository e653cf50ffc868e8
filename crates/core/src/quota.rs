//! Limits that hold in the whole mesh, without a coordinator.
//!
//! Each namespace has a *home*: the first live member in rendezvous order that is not set aside. The home lends *permits* for containers, memory and
//! calls, which lapse unless they are renewed. Messages carry states and no changes, so any of them may be lost or repeated.
//!
//! ```text
//! any node (account)                       the home (table)
//!     Report: what I hold and want   ───►
//!                                    ◄───  Grant: what you may have, until permit_ttl after that Report
//!                                    ◄───  Poll: report now, and keep nothing spare
//! ```
//!
//! | file | part |
//! | --- | --- |
//! | `limits` | what an operator can limit |
//! | `members` | who lives, and which node is a home |
//! | `account` | a node's permits in one namespace |
//! | `gate`, `minute` | the calls that these permits admit |
//! | `pace` | how long a refusal is held back |
//! | `table` | the home's side |

mod account;
mod gate;
mod limits;
mod members;
mod message;
mod minute;
mod pace;
mod table;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::aside::Aside;
use crate::config::Config;
use crate::ids::{ActionId, ActionSpec, Epoch, NodeId};
use crate::policy::{Configured, Entitled, Entitlement, TenantView};
use crate::tenure::Status;
use crate::time::{Micros, Time};
use account::Account;
use table::Table;

pub use account::{Doubt, Holding, Offers};
pub use gate::{CallsInUse, Throttle};
pub use limits::{Limit, Limits, Resource};
pub use members::Members;
pub use message::{Allowance, Amount, Body, GiveWay, Grant, Line, Message, Need, Report, TableId, Want};
pub use pace::Pace;

pub type Namespace = Arc<str>;

/// The most namespaces for which peers can make this node keep a table or an account.
const MOST_TENANTS: usize = 100_000;

/// One node's part in the limits of all namespaces. After any change its owner takes the [decisions](Quotas::decide).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Quotas {
    tenants: BTreeMap<Namespace, Tenant>,
    timers: BTreeSet<(Time, Namespace)>,
    /// The namespaces that may have a report to send or a timer to arm.
    dirty: BTreeSet<Namespace>,
    shared: Shared,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Tenant {
    account: Account,
    /// Only at the home.
    table: Option<Table>,
    armed: Option<Time>,
}

/// What all accounts and tables use.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Shared {
    now: Time,
    epoch: Epoch,
    members: Members,
    tenure: Status,
    /// The last number of a report or a table.
    number: u64,
    decisions: VecDeque<Decision>,
    cfg: Aside<Arc<Config>>,
    policy: Aside<Arc<dyn Entitlement>>,
}

/// What the owner of [`Quotas`] has to do before it takes the next decision.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Decision {
    /// The receiver may be this node.
    Send { to: NodeId, message: Message },
    /// A call may go on, unless it is throttled.
    Admission { call: u64, throttle: Option<Throttle> },
    /// Bring the namespace's wants up to date, and call [`Quotas::report`].
    Report { namespace: Namespace },
    /// Take what was wanted, and tell [`Quotas::hold`]. `limits` are those within which the home has counted it.
    Permit { action: ActionId, need: Need, limits: Vec<(Resource, u64)> },
    /// No more than `cap` of the resource may accept further runs.
    Shed { namespace: Namespace, resource: Resource, cap: u64 },
    /// Free some of a resource, if a container has been idle for long enough.
    GiveWay { namespace: Namespace, order: GiveWay },
    /// No counted container of the namespace may accept further runs.
    Lapsed { namespace: Namespace },
    /// Another node has the single service whose container is frozen here.
    Yield { action: ActionId },
}

impl Quotas {
    pub fn new(id: NodeId, epoch: Epoch, cfg: Arc<Config>) -> Self {
        let shared = Shared {
            now: Time::default(),
            epoch,
            members: Members::new(id),
            tenure: Status::Needless,
            number: 0,
            decisions: VecDeque::new(),
            cfg: Aside(cfg),
            policy: Aside(Arc::new(Configured)),
        };
        Self { tenants: BTreeMap::new(), timers: BTreeSet::new(), dirty: BTreeSet::new(), shared }
    }

    pub fn set_policy(&mut self, policy: Arc<dyn Entitlement>) {
        self.shared.policy.0 = policy;
    }

    /// Sets the time. Once [`Quotas::next_deadline`] is reached, [`Quotas::fire_due`] has to follow before anything else.
    pub fn set_now(&mut self, now: Time) {
        let was_stopped = now.since(self.shared.now) > self.shared.cfg().permit_ttl_us / 4;
        self.shared.now = now;
        // The other nodes may have had another home meanwhile. A node with a tenure is stepped far more often.
        if was_stopped && self.shared.tenure != Status::Needless {
            self.tenants.values_mut().for_each(|tenant| tenant.table = None);
        }
    }

    pub fn tenure(&self) -> &Status {
        &self.shared.tenure
    }

    pub(crate) fn set_tenure(&mut self, status: Status) {
        let before = std::mem::replace(&mut self.shared.tenure, status);
        let doubt = match (&before, &self.shared.tenure) {
            (_, Status::Needless) => Some(false),
            (Status::Needless, Status::Held { .. }) => None,
            (Status::Held { term, .. }, Status::Held { term: same, .. }) if term == same => None,
            _ => Some(true),
        };
        for (namespace, tenant) in &mut self.tenants {
            doubt.inspect(|is_in_doubt| tenant.account.set_doubt(*is_in_doubt));
            tenant.serve_table(&mut self.shared);
            self.dirty.insert(namespace.clone());
        }
    }

    /// Whether a single service gets no new permit here. Without a volume, it might still run at a silent member.
    pub(crate) fn lacks_tenure(&self, spec: &ActionSpec) -> bool {
        let bearable = if spec.constraints.volume_label.is_some() { Doubt::WithoutVolume } else { Doubt::None };
        spec.constraints.is_single() && self.shared.least_doubt() > bearable
    }

    /// The silent members at which a single service might still run.
    pub fn unaccounted(&self) -> impl Iterator<Item = &NodeId> {
        self.shared.unaccounted()
    }

    /// Keeps the action's want from the home, until it is set again.
    pub(crate) fn defer(&mut self, action: &ActionId) {
        self.change(action.namespace(), |tenant, _| tenant.account.defer(action));
    }

    pub(crate) fn doubt(&self, namespace: &str) -> Doubt {
        self.account(namespace).map_or(Doubt::None, Account::doubt)
    }

    /// When the namespace's permits lapse here.
    pub(crate) fn valid_until(&self, namespace: &str) -> Option<Time> {
        self.account(namespace)?.valid_until()
    }

    pub fn next_deadline(&self) -> Option<Time> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub fn fire_due(&mut self) {
        while self.next_deadline().is_some_and(|at| at <= self.shared.now)
            && let Some((_, namespace)) = self.timers.pop_first()
        {
            self.change(&namespace, |tenant, shared| {
                tenant.armed = None;
                tenant.account.on_time(shared);
                tenant.serve_table(shared);
            });
        }
    }

    pub fn has_decisions(&self) -> bool {
        !self.dirty.is_empty() || !self.shared.decisions.is_empty()
    }

    pub fn decide(&mut self) -> Option<Decision> {
        // A report comes last, so that it has all that earlier decisions have changed.
        while self.shared.decisions.is_empty() {
            let namespace = self.dirty.pop_first()?;
            let Some(tenant) = self.tenants.get_mut(&namespace) else { continue };
            if tenant.account.report_at(&self.shared).is_some_and(|at| at <= self.shared.now) {
                return Some(Decision::Report { namespace });
            }
            let of_table = tenant.table.as_ref().map(Table::deadline);
            let next = tenant.account.deadline(&self.shared).into_iter().chain(of_table).min();
            if let Some(before) = std::mem::replace(&mut tenant.armed, next) {
                self.timers.remove(&(before, namespace.clone()));
            }
            if let Some(at) = next {
                self.timers.insert((at, namespace));
            } else if tenant.account.limits().is_empty() {
                self.tenants.remove(&namespace);
            }
        }
        self.shared.decisions.pop_front()
    }

    pub fn members(&self) -> &Members {
        &self.shared.members
    }

    /// The node has started, and knew these members before.
    pub fn recall(&mut self, members: Vec<NodeId>) {
        self.shared.members.recall(members, self.shared.now);
    }

    /// Whether gossip may yet show a mesh to a node that has just started.
    pub fn is_joining(&self) -> bool {
        self.shared.is_joining()
    }

    pub fn on_live(&mut self, peer: &NodeId, epoch: Epoch) {
        if self.shared.members.set_live(peer, epoch) {
            self.members_changed(peer, |table, shared| table.on_live(peer, epoch, shared));
        }
    }

    /// Returns whether the peer was a live member.
    pub fn on_silent(&mut self, peer: &NodeId) -> bool {
        let was_live = self.shared.members.set_silent(peer, self.shared.now);
        if was_live {
            self.members_changed(peer, |table, shared| table.on_silent(peer, shared));
        }
        was_live
    }

    /// These members go on holding permits, and are no home.
    pub fn set_aside(&mut self, nodes: BTreeSet<NodeId>) {
        if self.shared.members.set_aside(nodes) {
            self.members_changed(&self.shared.members.own().clone(), |_, _| {});
        }
    }

    /// The peer is known to run nothing.
    pub fn on_left(&mut self, peer: &NodeId, for_good: bool) {
        let change = if for_good { Members::remove } else { Members::set_stopped };
        if change(&mut self.shared.members, peer) {
            self.members_changed(peer, |table, _| table.on_left(peer));
        }
    }

    pub fn set_limits(&mut self, namespace: &str, limits: Arc<Limits>) {
        self.change(namespace, |tenant, shared| {
            tenant.account.set_limits(limits, shared);
            tenant.serve_table(shared);
        });
    }

    /// Whether any limit counts the action's containers.
    pub(crate) fn is_limited(&self, spec: &ActionSpec) -> bool {
        self.counts_containers(spec) || self.counts_memory(spec)
    }

    pub(crate) fn counts_containers(&self, spec: &ActionSpec) -> bool {
        let of_namespace = || self.most(spec.action.namespace(), &Resource::Containers);
        spec.constraints.instances.or_else(of_namespace).is_some()
    }

    pub(crate) fn counts_memory(&self, spec: &ActionSpec) -> bool {
        self.most(spec.action.namespace(), &Resource::Memory).is_some()
    }

    pub fn limits(&self, namespace: &str) -> Option<&Limits> {
        self.account(namespace).map(Account::limits)
    }

    /// The namespace's limit on a resource while it uses nothing.
    pub fn most(&self, namespace: &str, resource: &Resource) -> Option<u64> {
        self.account(namespace)?.most(resource)
    }

    pub fn on_message(&mut self, Message { namespace, from, epoch, body }: Message) {
        if self.tenants.len() >= MOST_TENANTS && !self.tenants.contains_key(&namespace) {
            return;
        }
        self.change(&namespace, |tenant, shared| match body {
            Body::Report(report) if tenant.account.home() == shared.members.own() => {
                let table = tenant.table.get_or_insert_with(|| Table::new(namespace.clone(), shared));
                table.on_report(from, epoch, report, shared);
                tenant.serve_table(shared);
            }
            Body::Grant(grant) if *tenant.account.home() == from => tenant.account.on_grant(&grant, shared),
            Body::Poll(table) if *tenant.account.home() == from => tenant.account.on_poll(table),
            // The two nodes disagree on the home. The sender repeats its message.
            Body::Report(_) | Body::Grant(_) | Body::Poll(_) => {}
        });
    }

    /// A call asks to go on. Its number is greater than those of earlier calls.
    pub fn on_call(&mut self, namespace: &str, call: u64, bytes: u64) {
        let tenant = self.tenants.get_mut(namespace);
        if !tenant.is_some_and(|tenant| tenant.account.gate.admit_at_once(call, bytes, &mut self.shared)) {
            self.change(namespace, |tenant, shared| tenant.account.queue_call(call, bytes, shared));
        }
    }

    /// A call has ended, or no longer waits. `mb_ms` is its action's memory times its duration.
    pub fn on_call_end(&mut self, namespace: &str, call: u64, mb_ms: u64) {
        if let Some(tenant) = self.tenants.get_mut(namespace) {
            tenant.account.gate.end(call, mb_ms, &mut self.shared);
        }
    }

    pub fn calls_in_use(&self, namespace: &str) -> CallsInUse {
        self.account(namespace).map(|account| account.gate.in_use(self.shared.now)).unwrap_or_default()
    }

    /// Tells what an action's containers and claims take now.
    pub fn hold(&mut self, action: &ActionId, holding: Holding) {
        let before = self.account(action.namespace()).and_then(|account| account.holding(action));
        if before != Some(holding).filter(|holding| !holding.is_empty()) {
            self.change(action.namespace(), |tenant, shared| tenant.account.hold(action, holding, shared));
        }
    }

    /// Sets or withdraws the one permit that an action wants.
    pub fn want(&mut self, action: &ActionId, need: Option<Need>) {
        if need.is_some() || self.wanted_since(action).is_some() {
            self.change(action.namespace(), |tenant, shared| tenant.account.want(action, need, shared.now));
        }
    }

    pub fn wanted_since(&self, action: &ActionId) -> Option<Time> {
        self.account(action.namespace())?.wanted_since(action)
    }

    pub fn wanting(&self, namespace: &str) -> Vec<ActionId> {
        self.account(namespace).into_iter().flat_map(Account::wanting).cloned().collect()
    }

    /// The limit that an action's want has met, as far as the home has told.
    pub fn obstacle(&self, action: &ActionId) -> Option<(Limit, u64)> {
        self.account(action.namespace())?.obstacle(action)
    }

    /// How much of a resource may accept runs here.
    pub fn kept(&self, namespace: &str, resource: &Resource) -> u64 {
        self.account(namespace).map_or(0, |account| account.amount(resource).kept)
    }

    pub fn report(&mut self, namespace: &str, offers: Offers) {
        self.change(namespace, |tenant, shared| tenant.account.report(offers, shared));
    }

    fn account(&self, namespace: &str) -> Option<&Account> {
        self.tenants.get(namespace).map(|tenant| &tenant.account)
    }

    fn change(&mut self, namespace: &str, with: impl FnOnce(&mut Tenant, &mut Shared)) {
        let namespace = self.tenants.get_key_value(namespace).map_or_else(|| namespace.into(), |(key, _)| key.clone());
        let new = || Tenant { account: Account::new(namespace.clone(), &self.shared), table: None, armed: None };
        with(self.tenants.entry(namespace.clone()).or_insert_with(new), &mut self.shared);
        self.dirty.insert(namespace);
    }

    fn members_changed(&mut self, peer: &NodeId, at_home: impl Fn(&mut Table, &Shared)) {
        for (namespace, tenant) in &mut self.tenants {
            tenant.account.follow_home(peer, &self.shared);
            tenant.table.take_if(|_| tenant.account.home() != self.shared.members.own());
            tenant.table.iter_mut().for_each(|table| at_home(table, &self.shared));
            tenant.serve_table(&mut self.shared);
            self.dirty.insert(namespace.clone());
        }
    }
}

impl Tenant {
    fn serve_table(&mut self, shared: &mut Shared) {
        self.table.take_if(|table| table.is_unused(shared));
        if let Some(table) = &mut self.table {
            table.serve(self.account.limits(), shared);
        }
    }
}

impl Shared {
    fn cfg(&self) -> &Config {
        &self.cfg.0
    }

    fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    fn is_joining(&self) -> bool {
        !self.cfg().alone && self.members.uptime_us(self.now) < self.cfg().news_within_us()
    }

    fn is_absent(&self, member: &NodeId) -> bool {
        !self.members.is_live(member) && matches!(&self.tenure, Status::Held { absent, .. } if absent.contains(member))
    }

    fn unaccounted(&self) -> impl Iterator<Item = &NodeId> {
        let silent = self.members.silent().map(|(member, _)| member);
        silent.filter(|member| self.tenure != Status::Needless && !self.is_absent(member))
    }

    /// What no home could dispel just now.
    fn least_doubt(&self) -> Doubt {
        match self.unaccounted().next() {
            _ if self.tenure == Status::Lapsed => Doubt::All,
            Some(_) => Doubt::WithoutVolume,
            None => Doubt::None,
        }
    }

    fn entitlement(&self, resource: &Resource, view: &TenantView<'_>) -> Option<Entitled> {
        self.policy.0.limit(resource, view)
    }

    fn send(&mut self, to: &NodeId, namespace: &Namespace, body: Body) {
        let message =
            Message { namespace: namespace.clone(), from: self.members.own().clone(), epoch: self.epoch, body };
        self.decisions.push_back(Decision::Send { to: to.clone(), message });
    }
}

/// How long a container must have been idle to give way to an action that has waited so long. 0 takes a busy one too.
pub(crate) fn least_idle_us(starves: bool, waited_us: Micros, cfg: &Config) -> Micros {
    if starves { Micros::from(waited_us < cfg.quota_turn_us()) } else { cfg.quota_turn_us() }
}
