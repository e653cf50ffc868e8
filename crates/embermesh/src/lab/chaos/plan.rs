//! From a command's options to a valid scenario, without the faults that can't be injected.

use std::collections::{BTreeMap, BTreeSet};

use embermesh_chaos::evidence::Stage;
use embermesh_chaos::fault::{Fault, How, Kind};
use embermesh_chaos::scenario::{Action, Scenario, Span};
use embermesh_chaos::{generate, load, validate};
use embermesh_node::config::EngineKind;

use super::{disk, traffic};
use crate::commands::CommandError;
use crate::commands::cli::chaos::ScenarioArgs;

const DEFAULT_DURATION: Span = Span::ms(120_000);

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) scenario: Scenario,
    /// With the reasons.
    pub(super) left_out: BTreeMap<Kind, String>,
}

/// The scenario that the options ask for, before any faults are generated.
pub(super) fn base(args: &ScenarioArgs) -> Result<Scenario, CommandError> {
    let mut scenario = match &args.scenario {
        Some(path) => Scenario::read(path)
            .map_err(|why| CommandError::Usage(format!("the scenario {}: {why}", path.display())))?,
        None => Scenario::calm(args.duration.map_or(DEFAULT_DURATION, Span), generate::random_seed()),
    };
    scenario.seed = args.seed.unwrap_or(scenario.seed);
    scenario.mesh.nodes = args.nodes.unwrap_or(scenario.mesh.nodes);
    scenario.mesh.engine = args.engine.unwrap_or(scenario.mesh.engine);
    args.set.iter().try_fold(scenario, |scenario, (key, value)| scenario.with(key, value)).map_err(CommandError::Usage)
}

impl Plan {
    pub(super) fn new(base: Scenario, args: &ScenarioArgs, stage: Stage) -> Result<Self, CommandError> {
        // Check the size first, because anything else takes long for a huge run.
        refuse(&validate::out_of_bounds(base.mesh.nodes, base.duration))?;
        let mut plan = Self { scenario: base.complete().map_err(CommandError::Usage)?, left_out: BTreeMap::new() };
        refuse(&plan.scenario.problems())?;
        if stage != Stage::RunningMesh && !plan.scenario.mesh.ids.is_empty() {
            refuse(&["`mesh.ids` names the nodes of a running mesh: give --running, or leave it out".to_owned()])?;
        }
        let mesh = &plan.scenario.mesh;
        let sees_this_program = stage == Stage::OwnAgents && mesh.engine == EngineKind::Process && !mesh.secured;
        let brings_server = plan.scenario.workload.actions.iter().any(Action::is_own_service);
        if brings_server && stage != Stage::Simulator && !sees_this_program {
            let why = "this program serves `streams`, `volume` and `worker`, and containers can't run it with Docker, `secured` or --running";
            refuse(&[format!("{why}: leave that out, or give --simulate")])?;
        }
        let runs_commands = stage == Stage::OwnAgents && mesh.engine == EngineKind::Process;
        for action in plan.scenario.workload.actions.iter().filter(|_| stage != Stage::Simulator) {
            if action.run.is_some() && !runs_commands {
                let why = "needs the run's own agents with the process engine: leave Docker and --running out";
                refuse(&[format!("the server `{}` {why}", action.name)])?;
            }
            traffic::own_exec(action)?;
        }
        if args.scenario.is_none() {
            plan.generate(&args.faults, stage);
        }
        let faults = std::mem::take(&mut plan.scenario.faults);
        plan.scenario.faults = faults.into_iter().filter(|fault| plan.admits(fault, stage)).collect();
        if plan.scenario.faults.is_empty() && !plan.left_out.is_empty() {
            let whys: Vec<String> = plan.left_out.iter().map(|(kind, why)| format!("{}: {why}", kind.name())).collect();
            return Err(CommandError::Usage(format!("none of the faults can be injected: {}", whys.join("; "))));
        }
        Ok(plan)
    }

    pub(super) fn remarks(&self, stage: Stage) -> impl Iterator<Item = String> {
        let Scenario { mesh, workload, .. } = &self.scenario;
        let settings = ["store", "docker"]
            .into_iter()
            .filter(|section| mesh.settings.contains_key(*section))
            .map(|section| format!("note: the simulator has no use for the settings of `{section}`"));
        let code = workload
            .actions
            .iter()
            .filter(|action| action.file.is_some())
            .map(|action| format!("note: the simulator runs no code: `{}` only waits for its `ms`", action.name));
        let left_out = self.left_out.iter().map(|(kind, why)| format!("left out: {}, {why}", kind.name()));
        left_out
            .chain(load::remarks(&self.scenario))
            .chain(settings.chain(code).filter(move |_| stage == Stage::Simulator))
    }

    /// `None` among the kinds asks for all.
    fn generate(&mut self, asked: &[Option<Kind>], stage: Stage) {
        let is_all = asked.contains(&None);
        let kinds: BTreeSet<Kind> = match asked {
            [] => generate::DEFAULT_KINDS.into(),
            _ => asked.iter().flatten().copied().chain(Kind::all().filter(|_| is_all)).collect(),
        };
        let plain = |kind| Fault::new(kind, Span::default(), Span::default(), Vec::new());
        let kinds: Vec<_> = kinds.into_iter().filter(|kind| self.admits(&plain(*kind), stage)).collect();
        self.scenario = generate::scenario(self.scenario.clone(), &kinds, is_all);
        for kind in kinds.into_iter().filter(|kind| self.scenario.faults.iter().all(|fault| fault.kind != *kind)) {
            self.left_out.insert(
                kind,
                format!("a run of {} is too short for this fault: give a longer --duration", self.scenario.duration),
            );
        }
    }

    fn admits(&mut self, fault: &Fault, stage: Stage) -> bool {
        let Some(why) = unavailable_because(fault, &self.scenario, stage) else { return true };
        self.left_out.insert(fault.kind, why);
        false
    }
}

fn unavailable_because(fault: &Fault, scenario: &Scenario, stage: Stage) -> Option<String> {
    let has_docker = scenario.mesh.engine == EngineKind::Docker;
    let why = match stage {
        Stage::Simulator if fault.how == Some(How::Pause) => "the simulated engine pauses no container by itself",
        Stage::Simulator => return None,
        _ if fault.needs_simulator() => "this `how` needs --simulate",
        Stage::RunningMesh if fault.makes_unavailable() || fault.is_container_fault() || fault.kind == Kind::Disk => {
            "with --running, faults can't be injected into the nodes' processes, containers or disks"
        }
        _ if fault.how == Some(How::Power) && has_docker => "with Docker, a power cut needs --simulate",
        _ if fault.is_container_fault() && !has_docker => {
            "containers can be killed or paused only if `mesh.engine` is \"docker\": use `how = \"stall\"`"
        }
        _ if fault.kind == Kind::Wipe && (has_docker || scenario.mesh.secured) => {
            "with Docker or in a secured mesh, a lost folder needs an operator or --simulate"
        }
        _ => return disk::unavailable_because(fault.kind, scenario),
    };
    Some(why.to_owned())
}

fn refuse(problems: &[String]) -> Result<(), CommandError> {
    if problems.is_empty() {
        return Ok(());
    }
    let list = problems.join("\n  - ");
    Err(CommandError::Usage(format!("this scenario is impossible:\n  - {list}")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: ScenarioArgs,
    }

    fn asked_for(options: &str) -> Scenario {
        let Line { args } = Line::parse_from(format!("run {options}").split(' '));
        Plan::new(base(&args).unwrap(), &args, Stage::OwnAgents).unwrap().scenario
    }

    #[test]
    fn the_seed_of_the_command_line_decides_faults_and_calls() {
        let seven = asked_for("--seed 7");
        assert_eq!(seven, asked_for("--seed 7"));
        assert_eq!(seven.seed, 7, "calls go by it");
        assert_ne!(seven.faults, asked_for("--seed 8").faults);
    }

    #[test]
    fn no_disk_is_filled_in_a_run_whose_records_fit_on_no_small_one() {
        let day = Scenario::calm(Span::ms(24 * 3600 * 1000), 1);
        let why = disk::unavailable_because(Kind::Disk, &day).unwrap();
        assert!(why.contains("shorten the run"), "{why}");
    }
}
