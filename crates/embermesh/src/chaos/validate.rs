//! Validates a scenario before anything starts, and reports all problems at once.

use std::collections::BTreeSet;

use embermesh_core::quota::Limit;
use embermesh_node::config::{ByteSize, EngineKind};

use super::scenario::{Action, Fault, Kind, Scenario, Span};

const MAX_NODES: u32 = 16;
const LONGEST: Span = Span::ms(24 * 3600 * 1000);
const MAX_RATE: f64 = 2_000.0;
const LONGEST_RUN_MS: u64 = 20_000;
const LONGEST_DELAY: Span = Span::ms(60_000);
/// A stop must stay below the callers' timeout and the lateness that the checks allow.
const LONGEST_STOP: Span = Span::ms(30_000);
const MAX_DRIFT_PPM: u64 = 500_000;

/// Checks the number of nodes and the duration.
pub(super) fn out_of_bounds(nodes: u32, duration: Span) -> Vec<String> {
    let mut problems = Vec::new();
    if !(2..=MAX_NODES).contains(&nodes) {
        problems.push(format!("`mesh.nodes` is {nodes}: give 2 to {MAX_NODES}"));
    }
    if duration < Span::ms(1000) || duration > LONGEST {
        problems.push(format!("`duration` is {duration}: give 1s to {LONGEST}"));
    }
    problems
}

impl Scenario {
    /// Lists all problems of the scenario. If its size is out of bounds, lists only that.
    pub(crate) fn problems(&self) -> Vec<String> {
        let mut problems = out_of_bounds(self.mesh.nodes, self.duration);
        if !problems.is_empty() {
            // The other checks would take too long on a huge scenario.
            return problems;
        }
        let mut demand = |holds: bool, why: String| {
            if !holds {
                problems.push(why);
            }
        };
        let (mesh, work) = (&self.mesh, &self.workload);
        demand(
            work.rate > 0.0 && work.rate <= MAX_RATE,
            format!("`workload.rate` is {}: give up to {MAX_RATE}", work.rate),
        );
        for (name, share) in [("workload.blocking", work.blocking), ("expect.failed_share", self.expect.failed_share)] {
            demand((0.0..=1.0).contains(&share), format!("`{name}` is {share}: give a share from 0 to 1"));
        }
        demand(!work.actions.is_empty(), "`workload.actions` is empty: nothing would be called".to_owned());
        let names: BTreeSet<&str> = work.actions.iter().map(|a| a.name.as_str()).collect();
        demand(names.len() == work.actions.len(), "two `workload.actions` have the same name".to_owned());
        let known = Limit::OF_NAMESPACES.map(Limit::name);
        for name in work.limits.keys() {
            demand(known.contains(&name.as_str()), format!("`workload.limits` has `{name}`: use {}", known.join(", ")));
        }
        problems.extend(work.actions.iter().filter_map(action_problem));
        if let Err(why) = mesh.memory.parse::<ByteSize>() {
            problems.push(format!("`mesh.memory`: {why}"));
        }
        if let Err(why) = self.agent_config() {
            problems.push(why);
        }
        for (n, fault) in self.faults.iter().enumerate() {
            problems.extend(
                self.fault_problems(fault)
                    .into_iter()
                    .map(|why| format!("fault {} ({}): {why}", n + 1, fault.kind.name())),
            );
        }
        problems.extend(self.conflicts());
        problems
    }

    fn fault_problems(&self, fault: &Fault) -> Vec<String> {
        let mut problems = Vec::new();
        let ids = self.node_ids();
        if fault.nodes.is_empty() {
            problems.push("`nodes` is empty: name at least one".to_owned());
        }
        for id in fault.nodes.iter().chain(&fault.from) {
            if !ids.contains(id) {
                problems.push(format!("there is no node `{id}`: the mesh has n1 to n{}", self.mesh.nodes));
            }
        }
        let nodes: BTreeSet<&String> = fault.nodes.iter().collect();
        if nodes.len() < fault.nodes.len() {
            problems.push("a node is named twice".to_owned());
        }
        if fault.lasts.0.is_zero() {
            problems.push("`for` is zero: give a duration".to_owned());
        }
        if fault.kind == Kind::Stop && fault.lasts > LONGEST_STOP {
            problems.push(format!("`for` is {}: give up to {LONGEST_STOP}", fault.lasts));
        }
        if fault.at.0 + fault.lasts.0 > self.duration.0 {
            problems.push(format!(
                "the fault lasts until {}, after the end at {}",
                Span(fault.at.0 + fault.lasts.0),
                self.duration
            ));
        }
        if fault.kind.is_link_fault() {
            if fault.from.iter().any(|id| nodes.contains(id)) {
                problems.push("a node is in `nodes` and in `from`: a link has two ends".to_owned());
            }
            if fault.from.is_empty() && nodes.len() == ids.len() {
                problems.push("all nodes are in `nodes`: no node is left for the other end of the links".to_owned());
            }
        }
        problems.extend(self.key_problems(fault));
        problems
    }

    /// Finds missing keys, and keys that don't apply to the fault's kind.
    fn key_problems(&self, fault: &Fault) -> Vec<String> {
        let kind = fault.kind;
        let mut problems = Vec::new();
        let given = [
            ("from", !fault.from.is_empty(), kind.is_link_fault()),
            ("way", fault.way.is_some(), kind.is_link_fault()),
            ("delay", fault.delay.is_some(), kind == Kind::Delay),
            ("loss", fault.loss.is_some(), kind == Kind::Loss),
            ("duplicate", fault.duplicate.is_some(), kind == Kind::Loss),
            ("ppm", fault.ppm.is_some(), kind == Kind::Clock),
            ("how", fault.how.is_some(), kind == Kind::Engine),
        ];
        for (key, _, _) in given.iter().filter(|(_, given, fits)| *given && !fits) {
            problems.push(format!("`{key}` does not apply to this kind"));
        }
        match kind {
            Kind::Delay if fault.delay.is_none_or(|d| d.0.is_zero() || d > LONGEST_DELAY) => {
                problems.push(format!("give a `delay` of up to {LONGEST_DELAY}"));
            }
            Kind::Loss => {
                let shares = [fault.loss, fault.duplicate].map(|share| share.unwrap_or(0.0));
                if !shares.iter().all(|share| (0.0..=1.0).contains(share)) || shares == [0.0, 0.0] {
                    problems.push("give `loss` or `duplicate`, a share from 0 to 1".to_owned());
                }
            }
            Kind::Clock if fault.ppm.is_none_or(|ppm| ppm == 0 || ppm.unsigned_abs() > MAX_DRIFT_PPM) => {
                problems.push(format!("give `ppm`, parts per million from -{MAX_DRIFT_PPM} to {MAX_DRIFT_PPM}"));
            }
            Kind::Engine if fault.is_container_fault() && self.mesh.engine != EngineKind::Docker => {
                problems.push(
                    "containers can be killed or paused only if `mesh.engine` is \"docker\": use `how = \"stall\"`"
                        .to_owned(),
                );
            }
            _ => {}
        }
        problems
    }

    /// Finds faults that must not overlap.
    fn conflicts(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (n, one) in self.faults.iter().enumerate() {
            for other in self.faults[n + 1..].iter().filter(|other| one.excludes(other) && one.overlaps(other)) {
                if let Some(id) = one.nodes.iter().find(|id| other.nodes.contains(id)) {
                    let (first, second) = (one.kind.name(), other.kind.name());
                    problems.push(format!(
                        "{first} at {} and {second} at {} both concern {id}: schedule one after the other",
                        one.at, other.at
                    ));
                }
            }
            let down: BTreeSet<&String> = self
                .faults
                .iter()
                .filter(|f| f.makes_unavailable() && f.is_active_at(one.at))
                .flat_map(|f| &f.nodes)
                .collect();
            if one.makes_unavailable() && down.len() >= self.mesh.nodes as usize {
                problems.push(format!("at {} no node would be left", one.at));
            }
        }
        problems
    }
}

fn action_problem(action: &Action) -> Option<String> {
    let Action { name, concurrency, ms: [least, most], weight, instances } = action;
    let plain = !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
    let why = if !plain {
        "the name may contain only letters, digits, - and _".to_owned()
    } else if *concurrency == 0 || *concurrency > 100 {
        format!("`concurrency` is {concurrency}: give 1 to 100")
    } else if least > most || *most > LONGEST_RUN_MS {
        format!("`ms` is [{least}, {most}]: give [from, to], up to {LONGEST_RUN_MS}")
    } else if *instances == Some(0) {
        "`instances` is 0: give 1 or more".to_owned()
    } else if *weight == 0 {
        "`weight` is 0: leave it out instead".to_owned()
    } else {
        return None;
    };
    Some(format!("action `{name}`: {why}"))
}
