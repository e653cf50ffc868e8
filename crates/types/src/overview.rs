//! The JSON of `GET /mesh/v1/overview`, which the page and `top` show. It is as stable as [`crate::mesh_api`].

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::calls::Calls;
use crate::down::DownService;
use crate::event_api::{ScheduleView, TriggerView};
use crate::mesh_api::{Container, EventView, Intent};

/// The orders of functions. All but `name` begin with the highest.
pub const SORTS: [&str; 8] = ["rate", "p50", "p99", "failed", "refused", "cold", "memory", "name"];
/// Calls are failing if at least one in so many of the latest failed or was refused.
const FAILING_ONE_IN: u64 = 20;

/// The part of the mesh that an overview covers. An empty name stands for all.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Scope {
    pub namespace: String,
    pub action: String,
    pub node: String,
    pub minutes: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Overview {
    /// The node that answers.
    pub node_id: String,
    pub cluster: String,
    pub scope: Scope,
    /// Without this right, a key gets no nodes, containers, leases, intents or events.
    pub administers: bool,
    /// The same answer is given for so long.
    pub refresh_ms: u64,
    pub total: Load,
    /// Equal parts of the scope's minutes, oldest first.
    pub series: Vec<Load>,
    /// The pairs of a node and a function that it served by leases, and has no container of.
    pub starts_saved: u64,
    pub functions: Vec<Function>,
    /// Of all pages.
    pub function_count: u64,
    /// The failing functions of all pages, as `namespace/name`: the 200 with the most failures and refusals.
    pub failing: Vec<String>,
    pub failing_count: usize,
    /// The recent crashes of up to 200 services that are in a crash loop, by `namespace/name`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub crash_loops: BTreeMap<String, u64>,
    /// The services that a lost node keeps down.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub down: Vec<DownService>,
    pub namespaces: BTreeMap<String, Namespace>,
    /// The first hundred, by name.
    pub schedules: Vec<ScheduleView>,
    pub schedule_count: usize,
    /// The first hundred, by name.
    pub triggers: Vec<TriggerView>,
    pub trigger_count: usize,
    pub nodes: Vec<Node>,
    /// Each node's largest, if they are too many.
    pub containers: Vec<Container>,
    pub leases: Vec<Link>,
    pub intents: Vec<Intent>,
    /// The latest vetoes, evictions and deaths of containers, newest first.
    pub events: Vec<EventView>,
    /// The nodes whose figures are missing.
    pub unreachable: Vec<String>,
}

/// Calls count at the node that took them, and containers at their owner.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    pub calls: Calls,
    /// Calls that ended.
    pub per_second: f64,
    pub p50_us: Option<u64>,
    pub p99_us: Option<u64>,
    pub containers: u64,
    pub charged_mb: u64,
    /// What the containers really hold, as far as that can be measured.
    pub used_mb: u64,
    /// The containers that sleep, and what all have in swap.
    pub sleepers: u64,
    pub swap_mb: u64,
    /// Why no more containers start: `processors`, or `shared` for something that all containers use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bottleneck: Option<String>,
    /// The recent crashes of services that are in a crash loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crashes: Option<u64>,
    /// A lost node keeps the service down, or one of these.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_down: bool,
    /// It is left out if there was no call or crash loop, and nothing is down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// Only nodes see it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latest: Option<Latest>,
}

/// How the latest calls went. A refusal counts as a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// No call failed in the scope's minutes.
    Ok,
    /// Earlier calls failed, but none of the latest.
    Recovered,
    /// Under 5 % of the latest calls failed.
    Flaky,
    Failing,
}

/// The calls of the last 10 to 15 seconds. Without any, those of the last five seconds that had calls.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Latest {
    /// How much older they are than those of the last 10 to 15 seconds.
    pub age_s: u64,
    pub calls: u64,
    pub failures: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Function {
    pub namespace: String,
    pub name: String,
    pub load: Load,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub price: Option<Price>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_service: bool,
}

/// What an action costs, as the mesh has measured it. A figure is `null` until then.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Price {
    pub start_ms: u64,
    pub resume_ms: Option<u64>,
    /// What a paused container holds.
    pub held_mb: Option<u64>,
    /// The calls that a container works on at once. It is left out unless they are fewer than the action's concurrency.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<u64>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Namespace {
    pub load: Load,
    pub limits: BTreeMap<String, u64>,
    /// By the names of the limits.
    pub used: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Node {
    pub node_id: String,
    /// A member's state, or `silent` for a live one that did not answer.
    pub state: String,
    pub memory_mb: u64,
    pub queued: u64,
    pub not_ready: Vec<String>,
    /// What the answering node finds wrong with it.
    pub ailments: Vec<String>,
    /// Its processors are busy all the time, or its quota is used up.
    pub saturated: bool,
    pub load: Load,
}

/// The leases of one holder at one owner.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Link {
    pub holder: String,
    pub owner: String,
    pub leases: u64,
}

impl Scope {
    pub fn covers(&self, namespace: &str, action: &str) -> bool {
        self.covers_namespace(namespace) && (self.action.is_empty() || self.action == action)
    }

    pub fn covers_namespace(&self, namespace: &str) -> bool {
        self.namespace.is_empty() || self.namespace == namespace
    }

    pub fn covers_node(&self, node: &str) -> bool {
        self.node.is_empty() || self.node == node
    }
}

impl Latest {
    /// `None` if there was no call.
    pub fn of(calls: &Calls, age_s: u64) -> Option<Self> {
        let all = calls.ended + calls.refused;
        (all > 0).then_some(Self { age_s, calls: all, failures: calls.failed + calls.refused })
    }

    /// The newer of two, or their sum if they are of one age.
    pub fn join(one: Option<Self>, other: Option<Self>) -> Option<Self> {
        one.into_iter().chain(other).reduce(|one, other| match one.age_s.cmp(&other.age_s) {
            Ordering::Less => one,
            Ordering::Greater => other,
            Ordering::Equal => Self { calls: one.calls + other.calls, failures: one.failures + other.failures, ..one },
        })
    }
}

impl Load {
    pub fn add(&mut self, more: &Self) {
        self.latest = Latest::join(self.latest_calls(), more.latest_calls());
        self.calls.add(&more.calls);
        self.per_second += more.per_second;
        self.containers += more.containers;
        self.charged_mb += more.charged_mb;
        self.used_mb += more.used_mb;
        self.sleepers += more.sleepers;
        self.swap_mb += more.swap_mb;
        self.crashes = self.crashes.into_iter().chain(more.crashes).reduce(u64::saturating_add);
        self.is_down |= more.is_down;
        self.bottleneck = self.bottleneck.take().into_iter().chain(more.bottleneck.clone()).min();
    }

    /// Replaces the buckets by percentiles and the latest calls by the health, neither of which can be added up.
    pub fn finish(&mut self) {
        (self.health, self.latest) = (self.judged(), None);
        [self.p50_us, self.p99_us] = [50, 99].map(|percent| self.calls.percentile_us(percent));
        self.calls.latencies = Vec::new();
    }

    /// The health, also if the answer does not tell it.
    pub fn judged(&self) -> Option<Health> {
        let is_broken = self.is_down || self.crashes.is_some();
        self.health.or(is_broken.then_some(Health::Failing)).or(self.latest_calls().map(|latest| {
            match latest.failures {
                0 if self.calls.failed + self.calls.refused == 0 => Health::Ok,
                0 => Health::Recovered,
                failures if failures * FAILING_ONE_IN < latest.calls => Health::Flaky,
                _ => Health::Failing,
            }
        }))
    }

    /// The figure that one of `SORTS` names.
    pub fn figure(&self, sort: &str) -> u64 {
        match sort {
            "rate" => self.calls.ended,
            "p50" => self.p50_us.unwrap_or(0),
            "p99" => self.p99_us.unwrap_or(0),
            "failed" => self.calls.failed,
            "refused" => self.calls.refused,
            "cold" => self.calls.cold,
            "memory" => self.charged_mb,
            _ => 0,
        }
    }

    /// Without `latest`, all calls count.
    fn latest_calls(&self) -> Option<Latest> {
        self.latest.or_else(|| Latest::of(&self.calls, 0))
    }
}
