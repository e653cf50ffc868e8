//! Validates a scenario before anything starts, and reports all problems at once.

use std::collections::BTreeSet;

use embermesh_core::quota::Limit;
use embermesh_node::config::ByteSize;
use embermesh_types::service::is_host_label;
use hyper::http::uri::PathAndQuery;

use crate::fault::{Fault, How, Kind, word};
use crate::load::BALLAST;
use crate::scenario::{Action, MEMORY_MB, Readers, Scenario, Span};

const MAX_NODES: u32 = 16;
const LONGEST: Span = Span::ms(24 * 3600 * 1000);
const MAX_RATE: f64 = 2_000.0;
pub(crate) const LONGEST_RUN_MS: u64 = 20_000;
const LONGEST_DELAY: Span = Span::ms(60_000);
/// A stop must stay below the callers' timeout and the lateness that the checks allow.
const LONGEST_STOP: Span = Span::ms(30_000);
/// The time in which a node with an empty data folder gets the actions again.
pub(crate) const RELEARNS_WITHIN: Span = Span::ms(5_000);
const MAX_DRIFT_PPM: u64 = 500_000;

/// Checks the number of nodes and the duration.
pub fn out_of_bounds(nodes: u32, duration: Span) -> Vec<String> {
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
    pub fn problems(&self) -> Vec<String> {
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
        for namespace in work.actions.iter().flat_map(|action| &action.namespace).chain([&work.namespace]) {
            demand(
                is_plain(namespace) && namespace != "_",
                format!("`{namespace}` is no namespace: use letters, digits, -, _ and ."),
            );
        }
        demand(
            work.schedule.is_none_or(|period| period.as_ms() >= 1_000),
            "`workload.schedule` is too short: give 1s or more".to_owned(),
        );
        demand(
            work.schedule.is_none() || work.actions.first().is_none_or(|action| !action.is_service()),
            "`workload.schedule` calls the first action, which is a service: put another one first".to_owned(),
        );
        let known = Limit::OF_NAMESPACES.map(Limit::name);
        for name in work.limits.keys() {
            demand(known.contains(&name.as_str()), format!("`workload.limits` has `{name}`: use {}", known.join(", ")));
        }
        demand(self.node_ids().len() == mesh.nodes as usize, format!("`mesh.ids` must name {} nodes", mesh.nodes));
        problems.extend(work.actions.iter().filter_map(action_problem));
        problems.extend(self.actions().iter().filter_map(service_problem));
        problems.extend(
            self.unknown(work.actions.iter().flat_map(|action| action.called_at.iter().chain(&action.runs_at))),
        );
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

    fn unknown<'a>(&self, named: impl Iterator<Item = &'a String>) -> Vec<String> {
        let ids = self.node_ids();
        let all = if self.mesh.ids.is_empty() { format!("n1 to n{}", ids.len()) } else { ids.join(", ") };
        named.filter(|id| !ids.contains(id)).map(|id| format!("there is no node `{id}`: the mesh has {all}")).collect()
    }

    fn fault_problems(&self, fault: &Fault) -> Vec<String> {
        let mut problems = Vec::new();
        let ids = self.node_ids();
        if fault.nodes.is_empty() {
            problems.push("`nodes` is empty: name at least one".to_owned());
        }
        problems.extend(self.unknown(fault.nodes.iter().chain(&fault.from).chain(&fault.to)));
        let nodes: BTreeSet<&String> = fault.nodes.iter().collect();
        if nodes.len() < fault.nodes.len() {
            problems.push("a node is named twice".to_owned());
        }
        if fault.lasts.as_ms() == 0 {
            problems.push("`for` is zero: give a duration".to_owned());
        }
        if matches!(fault.kind, Kind::Stop | Kind::Memory) && fault.lasts > LONGEST_STOP {
            problems.push(format!("`for` is {}: give up to {LONGEST_STOP}", fault.lasts));
        }
        if fault.ends() > self.duration {
            problems.push(format!("the fault lasts until {}, after the end at {}", fault.ends(), self.duration));
        }
        if fault.kind.is_link_fault() || fault.how == Some(How::Link) {
            if fault.from.iter().any(|id| nodes.contains(id)) {
                problems.push("a node is in `nodes` and in `from`: a link has two ends".to_owned());
            }
            if fault.from.is_empty() && nodes.len() == ids.len() && fault.on.is_none() {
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
        let has_ends = kind.is_link_fault() && fault.on.is_none();
        let (is_message, throttles) = (kind == Kind::Message, fault.how == Some(How::Throttle));
        let delays = kind == Kind::Delay || is_message && !throttles;
        let given = [
            ("from", !fault.from.is_empty(), has_ends || fault.how == Some(How::Link)),
            ("way", fault.way.is_some(), has_ends),
            ("delay", fault.delay.is_some(), delays),
            ("jitter", fault.jitter.is_some(), delays),
            ("on", fault.on.is_some(), fault.trap().is_some()),
            ("messages", !fault.messages.is_empty(), is_message),
            ("to", !fault.to.is_empty(), is_message),
            ("share", fault.share.is_some(), is_message),
            ("bandwidth", fault.bandwidth.is_some(), throttles),
            ("memory", fault.memory.is_some(), kind == Kind::Memory),
            ("action", fault.action.is_some(), matches!(kind, Kind::Update | Kind::Server)),
            ("loss", fault.loss.is_some(), kind == Kind::Loss),
            ("duplicate", fault.duplicate.is_some(), kind == Kind::Loss),
            ("ppm", fault.ppm.is_some(), kind == Kind::Clock),
            ("shift_s", fault.shift_s.is_some(), kind == Kind::Clock && fault.ppm.is_none()),
            ("how", fault.how.is_some(), !kind.variants().is_empty()),
        ];
        for (key, _, _) in given.iter().filter(|(_, given, fits)| *given && !fits) {
            problems.push(format!("`{key}` does not apply to this kind"));
        }
        if !kind.variants().is_empty()
            && fault.how.map_or(matches!(kind, Kind::Message | Kind::Sick | Kind::Server), |how| {
                !kind.variants().contains(&how)
            })
        {
            problems.push(format!(
                "give `how` as one of {}",
                kind.variants().iter().map(word).collect::<Vec<_>>().join(", ")
            ));
        }
        let longest = fault.delay.max(fault.jitter).unwrap_or_default();
        if longest > LONGEST_DELAY || longest.as_ms() == 0 && (kind == Kind::Delay || fault.how == Some(How::Delay)) {
            problems.push(format!("give a `delay` of up to {LONGEST_DELAY}"));
        }
        match kind {
            Kind::Loss => {
                let shares = [fault.loss, fault.duplicate].map(|share| share.unwrap_or(0.0));
                if !shares.iter().all(|share| (0.0..=1.0).contains(share)) || shares == [0.0, 0.0] {
                    problems.push("give `loss` or `duplicate`, a share from 0 to 1".to_owned());
                }
            }
            Kind::Clock
                if fault.shift_s.is_none()
                    && fault.ppm.is_none_or(|ppm| ppm == 0 || ppm.unsigned_abs() > MAX_DRIFT_PPM) =>
            {
                problems.push(format!(
                    "give `ppm`, parts per million from -{MAX_DRIFT_PPM} to {MAX_DRIFT_PPM}, or `shift_s`"
                ));
            }
            Kind::Message if fault.share.is_some_and(|share| !(0.0..=1.0).contains(&share)) => {
                problems.push("give a `share` from 0 to 1".to_owned())
            }
            Kind::Message if throttles && fault.bandwidth.is_none_or(|size| size.bytes() == 0) => {
                problems.push("give the `bandwidth` of a second, such as \"2KiB\"".to_owned())
            }
            Kind::Memory if fault.memory.is_none_or(|size| !(MEMORY_MB..=256 * MEMORY_MB).contains(&size.as_mb())) => {
                problems.push("give the `memory` to hold, from \"128MiB\" to \"32GiB\"".to_owned())
            }
            Kind::Sick if fault.nodes.len() > 1 || (fault.how == Some(How::Link) && fault.from.len() != 1) => {
                problems.push("name one node in `nodes`, and for `link` its other end in `from`".to_owned())
            }
            Kind::Server if !self.action_of(fault).is_some_and(|it| it.is_service() && !it.worker && !it.tcp) => {
                problems.push("give an `action` of the workload that has `run` or `streams`".to_owned())
            }
            Kind::Server if fault.nodes.len() > 1 => problems.push("name one node in `nodes`".to_owned()),
            Kind::Update if self.action_of(fault).is_none() => {
                problems.push("give an `action` of the workload".to_owned())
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
            let wiped = self
                .faults
                .iter()
                .filter(|f| f.kind == Kind::Wipe && f.at <= one.at && one.at.0 < f.ends().0 + RELEARNS_WITHIN.0);
            if wiped.flat_map(|f| &f.nodes).collect::<BTreeSet<_>>().len() >= self.mesh.nodes as usize {
                problems.push(format!("at {} no node would be left that knows the actions", one.at));
            }
        }
        problems
    }
}

fn action_problem(action: &Action) -> Option<String> {
    let Action { name, concurrency, ms: [least, most], weight, instances, timeout, .. } = action;

    let why = if !is_plain(name) {
        "give a `name` of letters, digits, -, _ and .".to_owned()
    } else if name.starts_with(BALLAST) {
        format!("the run keeps names with `{BALLAST}` for itself")
    } else if *timeout > LONGEST_DELAY {
        format!("`timeout` is {timeout}: give up to {LONGEST_DELAY}")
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

fn service_problem(action: &Action) -> Option<String> {
    let Readers { hang_up, stall } = action.streams.unwrap_or_default();
    let is_path = |path: &str| path.starts_with('/') && path.parse::<PathAndQuery>().is_ok();
    let why = if ![hang_up, stall, hang_up + stall].iter().all(|share| (0.0..=1.0).contains(share)) {
        format!("`hang_up` is {hang_up} and `stall` is {stall}: give shares that add up to at most 1")
    } else if action.streams.is_some() && (action.file.is_some() || action.run.is_some()) {
        "the run brings its own server for `streams`: leave `file` and `run` out".to_owned()
    } else if action.volume.is_some()
        && (action.file.is_some() || action.streams.is_some() || action.instances.is_some())
    {
        "the run brings its own server for `volume`: leave `file`, `run`, `streams` and `instances` out".to_owned()
    } else if action.worker && (action.file.is_some() || action.streams.is_some() || action.volume.is_some()) {
        "the run brings its own program for `worker`: leave `file`, `run`, `streams` and `volume` out".to_owned()
    } else if action.tcp && action.volume.is_none() {
        "`tcp` is for a service that counts: add `volume = {}`".to_owned()
    } else if action.run.is_some() && action.file.is_none() {
        "`run` needs the server's folder: give it as `file`".to_owned()
    } else if action.run.is_some() && !action.params.is_empty() {
        "a server gets no `params`: put them into `run` or `paths`".to_owned()
    } else if action.run.is_none() && !action.paths.is_empty() {
        "`paths` are for a server: give its command as `run`".to_owned()
    } else if let Some(path) = action.paths.iter().find(|path| !is_path(path)) {
        format!("`paths` has `{path}`: begin each with /, and write a space as %20")
    } else if action.is_service() && !(is_host_label(&action.name) && is_host_label(action.namespace())) {
        "its name and namespace make its host name: use small letters, digits and -".to_owned()
    } else {
        return None;
    };
    Some(format!("action `{}`: {why}", action.name))
}

fn is_plain(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
}
