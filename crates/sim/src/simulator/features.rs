//! The limits, the schedule and the stem cells of a plan. They have a random stream of their own, so they change none of
//! a seed's events.

use std::fmt;

use bytes::Bytes;
use embermesh_core::quota::Limit;
use embermesh_core::schedule::{Missed, Overlap};
use embermesh_node::actions::registry::{ActionChange, Change, LIMITS_ENTRY, LimitsChange, Metadata};
use embermesh_types::action::{KeyValue, Kind};
use embermesh_types::annotations::{IDEMPOTENT, NEEDS_MAJORITY};
use serde_json::json;

use super::plan::{ActionSetting, Mode, Options, Setting};
use super::runner::NAMESPACE;
use super::service::Service;
use super::stack::Stack;
use crate::rng::Rng;

/// The first seeds of safety mode draw no features. Planted bugs are sought in them, and limits make leases rarer.
const PLAIN_SEEDS: u64 = 40;
/// The share of the other seeds that draw each feature.
const PERCENT: u64 = 40;

#[derive(Debug, Clone, Default)]
pub struct Features {
    /// Of the namespace.
    limits: Vec<(Limit, u64)>,
    pub(super) guard: Option<Guard>,
    pub(super) schedule: Option<Schedule>,
    pub(super) service: Option<Service>,
    pub(super) stack: Option<Stack>,
    /// The actions are in Python and Node.js, for which nodes keep stem cells.
    has_cells: bool,
}

/// An action with a limit on its containers.
#[derive(Debug, Clone)]
pub(super) struct Guard {
    pub(super) action: String,
    pub(super) instances: usize,
    pub(super) needs_majority: bool,
}

#[derive(Debug, Clone)]
pub(super) struct Schedule {
    /// The node that creates it.
    pub(super) node: usize,
    pub(super) action: String,
    pub(super) work_ms: u64,
    pub(super) missed: Missed,
    pub(super) overlap: Overlap,
}

impl Features {
    pub(super) fn draw(
        options: &Options,
        setting: &mut Setting,
        service: Option<Service>,
        stack: Option<Stack>,
    ) -> Self {
        let (mut features, mut random) =
            (Self { service, stack, ..Self::default() }, Rng::new(options.seed, "features"));
        if Self::are_left_out(options) {
            return features;
        }
        features.has_cells = random.chance(PERCENT);
        if random.chance(PERCENT) {
            // A retry of an idempotent action would look like a tick that fired twice.
            features.schedule = setting.actions.iter().find(|action| !action.idempotent).map(|action| Schedule {
                node: random.index(setting.nodes.len()),
                action: action.name.clone(),
                work_ms: [10, 400, 1_200][random.index(3)],
                missed: [Missed::Skip, Missed::Latest, Missed::All][random.index(3)],
                overlap: [Overlap::Skip, Overlap::Queue, Overlap::Run][random.index(3)],
            });
        }
        if random.chance(PERCENT) {
            // The least that a node takes.
            setting.protocol.permit_ttl = 20 * setting.gossip;
            features.limits = vec![
                (Limit::Containers, random.within(2, 6)),
                (Limit::Memory, random.within(512, 1_536)),
                (Limit::ConcurrentInvocations, random.within(3, 20)),
                (Limit::InvocationsPerMinute, random.within(60, 240)),
            ];
            features.limits.retain(|_| random.chance(50));
            features.guard = setting.actions.first().filter(|_| random.chance(60)).map(|action| Guard {
                action: action.name.clone(),
                instances: 1 + random.index(2),
                needs_majority: random.chance(50),
            });
        }
        features
    }

    pub(super) fn are_left_out(options: &Options) -> bool {
        options.mode == Mode::Safety && options.seed < PLAIN_SEEDS
    }

    /// The limits and the actions, each with its namespace and name.
    pub(super) fn entries(&self, actions: &[ActionSetting]) -> Vec<(String, String, Change)> {
        let numbers = self.limits.iter().map(|(limit, most)| KeyValue::new(limit.name(), json!(most)));
        let limits = Change::Limits { set: numbers.collect(), dropped: Vec::new() };
        let limits = (!self.limits.is_empty()).then(|| (LIMITS_ENTRY.to_owned(), limits));
        let actions =
            actions.iter().enumerate().map(|(n, action)| (action.name.clone(), self.change_of(n, action).into()));
        let entries = limits.into_iter().chain(actions).map(|(name, change)| (NAMESPACE.to_owned(), name, change));
        entries
            .chain(self.service.iter().map(Service::entry))
            .chain(self.stack.iter().flat_map(Stack::entries))
            .collect()
    }

    fn change_of(&self, n: usize, action: &ActionSetting) -> ActionChange {
        let guard = self.guard.as_ref().filter(|guard| guard.action == action.name);
        let mut annotations = vec![KeyValue::new(IDEMPOTENT, json!(action.idempotent))];
        annotations.extend(guard.map(|guard| KeyValue::new(NEEDS_MAJORITY, json!(guard.needs_majority))));
        let instances = guard.map(|guard| (Limit::Instances.name().to_owned(), json!(guard.instances)));
        ActionChange {
            kind: Some(if self.has_cells { [Kind::Python, Kind::NodeJs][n % 2] } else { Kind::Builtin }),
            main: Some("echo".to_owned()),
            limits: LimitsChange {
                memory: Some(action.memory_mb),
                timeout: Some(action.timeout_ms),
                concurrency: Some(action.concurrency),
                logs: None,
            },
            further_limits: instances.into_iter().collect(),
            metadata: Metadata::annotated(annotations),
            ..ActionChange::default()
        }
    }
}

/// Nodes store and fetch this code, but no simulated container reads it.
pub(super) fn code_for(change: &Change) -> Option<Bytes> {
    let Change::Action(change) = change else { return None };
    matches!(change.kind, Some(Kind::Python | Kind::NodeJs)).then(|| Bytes::from_static(b"echo"))
}

/// Continues the list that a `Setting` prints.
impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (limit, most) in &self.limits {
            write!(f, "; limit {} = {most}", limit.name())?;
        }
        if let Some(Guard { action, instances, needs_majority }) = &self.guard {
            write!(f, "; {action} has instances = {instances}, {NEEDS_MAJORITY} = {needs_majority}")?;
        }
        if let Some(Schedule { action, work_ms, missed, overlap, .. }) = &self.schedule {
            write!(f, "; a schedule runs {action} for {work_ms} ms, missed {missed:?}, overlap {overlap:?}")?;
        }
        if let Some(stack) = &self.stack {
            write!(f, "; {stack}")?;
        }
        if let Some(service) = &self.service {
            write!(f, "; {service}")?;
        }
        f.write_str(if self.has_cells { "; stem cells" } else { "" })
    }
}
