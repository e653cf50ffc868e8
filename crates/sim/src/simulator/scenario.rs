//! Plays a chaos scenario, and writes the same evidence as a run on real agents.

mod callers;

use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::path::Path;
use std::time::Duration;

use embermesh_chaos::evidence::{self, Evidence, Run, Stage};
use embermesh_chaos::load::{self, Call, Calls};
use embermesh_chaos::rest::{Wait, Work};
use embermesh_chaos::scenario::{Action, Scenario};
use embermesh_chaos::timetable::{Timetable, Turn};
use embermesh_chaos::{beats, schedule};
use embermesh_node::actions::registry::{ActionChange, Change, LIMITS_ENTRY, LimitsChange, Metadata};
use embermesh_node::config::ByteSize;
use embermesh_node::telemetry::history;
use embermesh_types::action::{KeyValue, Kind};
use embermesh_types::event_api::{ScheduleBody, ScheduleView};
use serde_json::json;

use self::callers::Callers;
use super::libc_overrides::on_a_thread_of_the_seed;
use super::nemesis::Nemesis;
use super::observer::Collected;
use super::plan::{NodeSetting, Setting};
use super::runner::prepare;
use super::streams::as_service;
use super::world::{Missed, World};

/// How long the run waits at least for the mesh to heal.
const PATIENCE: Duration = Duration::from_secs(60);
const LOOK_EVERY_MS: u64 = 50;

struct Player {
    world: World,
    nemesis: Nemesis,
    callers: Callers,
    run: Run,
}

/// Plays the scenario that is in a report's folder.
pub fn play(folder: &Path) -> Result<(), Box<dyn Error>> {
    let scenario = Scenario::read(&folder.join(evidence::SCENARIO))?.complete()?;
    if let Some(problem) = scenario.problems().pop() {
        return Err(problem.into());
    }
    let (mut evidence, Collected { records, mut notes, beats, .. }) =
        on_a_thread_of_the_seed(scenario.seed, move || simulate(scenario))?;
    for below in [evidence::HISTORIES, evidence::LOGS] {
        fs::create_dir(folder.join(below))?;
    }
    for (id, path) in evidence.run.nodes.iter().zip(evidence.histories(folder)) {
        fs::write(path, history::encode(records.iter().filter(|(_, record)| record.node.as_str() == id))?)?;
    }
    notes.retain(|note| note.n > 0);
    evidence::write_lines(&folder.join(evidence::NOTES), &notes)?;
    for action in &evidence.scenario.workload.actions {
        if let Some((file, beats)) = beats::file(folder, action).zip(beats.get(&action.name)) {
            evidence::write_lines(&file, beats)?;
        }
    }
    Ok(evidence.write(folder)?)
}

fn simulate(scenario: Scenario) -> Result<(Evidence, Collected), Missed> {
    let mut world = World::start(scenario.seed, &setting(&scenario)?, false).map_err(|error| error.to_string())?;
    world.observer().collect();
    scenario
        .workload
        .actions
        .iter()
        .filter(|it| it.is_own_service())
        .for_each(|it| world.observer().collect_beats(&it.name));
    let entries = entries(&scenario);
    let namespaces = entries.iter().map(|(namespace, ..)| namespace.clone()).collect::<BTreeSet<_>>();
    prepare(&mut world, entries)?;
    let body = scenario.schedule_body(|action| json!({"call": schedule::TICK, "work_ms": action.ms[1]}));
    let run = Run {
        schedule: Vec::from_iter(put_schedule(&mut world, &scenario, body)?),
        stage: Stage::Simulator,
        began_unix_ms: world.elapsed().as_millis() as u64,
        nodes: scenario.node_ids(),
        ..Run::default()
    };
    let (nemesis, callers) =
        (Nemesis::new(&world, Vec::from_iter(namespaces)), Callers::new(scenario.actions(), world.elapsed()));
    let mut player = Player { world, nemesis, callers, run };
    let ended =
        player.disturb_and_heal(&scenario, load::calls(&scenario)?).and_then(|()| player.come_to_rest(&scenario));
    let Player { world, nemesis: Nemesis { ended: mut faults, .. }, callers, mut run } = player;
    if let Err(panic) = ended {
        (run.panics, run.calls_ended_ms) = (vec![panic], callers.now_ms(&world));
    }
    faults.sort_by_key(|fault| fault.from_ms);
    let (requests, records) = callers.finish(&world);
    Ok((Evidence { run, faults, requests, records, ..Evidence::before(scenario) }, world.observer().collect()))
}

impl Player {
    fn disturb_and_heal(&mut self, scenario: &Scenario, calls: Calls) -> Result<(), Missed> {
        let Self { world, nemesis, callers, run } = self;
        let mut timetable = Timetable::new(scenario.faults.clone());
        run.faults_ended_ms = scenario.faults_end().as_ms();
        let patience_ms = PATIENCE.max(scenario.expect.healed_within.0).as_millis() as u64;
        let mut calls = calls.peekable();
        let all = Vec::from_iter(0..world.nodes());
        callers.unserved = load::probes(scenario);
        loop {
            let now_ms = callers.now_ms(world);
            let now = Duration::from_millis(now_ms);
            nemesis.spring_traps(world);
            if now_ms.is_multiple_of(LOOK_EVERY_MS) || timetable.next_due() == Some(now) {
                nemesis.pursue(world);
            }
            while let Some(turn) = timetable.take_turn(now, |n| nemesis.is_waiting(&scenario.faults[n])) {
                match turn {
                    Turn::Begin(n) => nemesis.begin(world, scenario.faults[n].clone()),
                    Turn::End(n) => {
                        nemesis.end(world, &scenario.faults[n]);
                        run.faults_ended_ms = now_ms;
                    }
                }
            }
            while let Some(call) = calls.next_if(|call| call.at.as_millis() as u64 <= now_ms) {
                callers.call(world, call);
            }
            callers.advance(world);
            if now_ms.checked_sub(run.faults_ended_ms).is_some_and(|since| since.is_multiple_of(LOOK_EVERY_MS))
                && timetable.is_over()
            {
                let is_ready = |node: &usize| world.node(*node).is_some_and(|node| node.not_ready().is_empty());
                run.converged_ms = run
                    .converged_ms
                    .or_else(|| (all.iter().all(is_ready) && world.agree_on_live(&all)).then_some(now_ms));
                for (node, action) in callers.unprobed().into_iter().filter(|_| run.converged_ms.is_some()) {
                    callers.call(world, Call::probe(node, action));
                }
            }
            run.healed_ms = run.healed_ms.or(callers.unserved.is_empty().then_some(now_ms));
            let gives_up = timetable.is_over() && now_ms >= run.faults_ended_ms + patience_ms;
            if now >= scenario.duration.0 + timetable.delay() && (run.healed_ms.is_some() || gives_up) {
                break;
            }
            world.step()?;
        }
        let starved = |&(node, action): &(usize, usize)| {
            format!("no call of {} succeeds at {}", scenario.workload.actions[action].name, run.nodes[node])
        };
        run.not_healed = if run.converged_ms.is_some() {
            callers.unserved.iter().map(starved).collect()
        } else {
            vec![world.describe()]
        };
        Ok(())
    }

    fn come_to_rest(&mut self, scenario: &Scenario) -> Result<(), Missed> {
        let Self { world, callers, run, .. } = self;
        while callers.has_open() {
            world.step()?;
            callers.advance(world);
        }
        run.schedule.extend(put_schedule(world, scenario, schedule::pause())?);
        run.calls_ended_ms = callers.now_ms(world);
        let mut wait = Wait::new(scenario, run);
        while wait.goes_on(callers.now_ms(world), (0..world.nodes()).filter_map(|node| work_at(world, node)).sum(), run)
        {
            world.pass(Duration::from_millis(LOOK_EVERY_MS))?;
        }
        Ok(())
    }
}

/// Makes or changes the scenario's schedule, and shows it once no tick runs.
fn put_schedule(world: &mut World, scenario: &Scenario, body: ScheduleBody) -> Result<Option<ScheduleView>, Missed> {
    let Some(name) = scenario.schedule_name() else { return Ok(None) };
    let view = world.begin(0, async move |node| {
        let (pauses, began) = (body.paused.is_some(), tokio::time::Instant::now());
        node.put_schedule(name.clone(), body).await?;
        while pauses && began.elapsed() < PATIENCE / 2 && !schedule::is_at_rest(&node.schedule(name.clone()).await?) {
            tokio::time::sleep(Duration::from_millis(LOOK_EVERY_MS)).await;
        }
        node.schedule(name).await
    });
    world.end("the schedule is shown", PATIENCE, view)?.map(Some).map_err(|error| error.to_string())
}

fn work_at(world: &World, node: usize) -> Option<Work> {
    let owed = world.host(node).store().owed() as u64;
    let node = world.node(node)?;
    node.look(|core, _| {
        let waiting = core.activations().queued() as u64;
        // A run that has timed out keeps its slot until its container has gone.
        let running =
            core.inventory().running().max(core.containers().map(|view| view.container.runs().len()).sum()) as u64;
        let leases = core.inventory().granted_leases().chain(core.inventory().held_leases()).count() as u64;
        let says = vec![format!("{} calls, {leases} leases and {owed} open 202s at {}", waiting + running, core.id())];
        let takes_slots = running + leases > 0;
        (waiting + owed > 0 || takes_slots).then_some(Work { waiting, running, owed, takes_slots, says })
    })
}

fn setting(scenario: &Scenario) -> Result<Setting, String> {
    let (config, mesh) = (scenario.agent_config()?, &scenario.mesh);
    let memory_mb = mesh.memory.parse::<ByteSize>().map_err(|why| why.to_string())?.as_mb();
    Ok(Setting {
        protocol: config.protocol,
        journal: config.journal,
        limits: config.limits,
        gossip: config.gossip.interval,
        nodes: vec![
            NodeSetting {
                drift_ppm: 0,
                wall_off_s: 0,
                memory_mb,
                swap_mb: mesh.swap.map_or(0, ByteSize::as_mb)
            };
            mesh.nodes as usize
        ],
        actions: Vec::new(),
        latency_ms: 2,
        adopts: true,
        charges_use: true,
        secured: mesh.secured,
        frozen: None,
    })
}

/// The limits come first, so that the wait for the actions gives them time to spread.
fn entries(scenario: &Scenario) -> Vec<(String, String, Change)> {
    let work = &scenario.workload;
    let set = work.limits.iter().map(|(name, most)| KeyValue::new(name, json!(most))).collect();
    let limits = (work.namespace.clone(), LIMITS_ENTRY.to_owned(), Change::Limits { set, dropped: Vec::new() });
    let entry = |action: Action| {
        let change = ActionChange {
            kind: Some(Kind::Builtin),
            main: Some("echo".to_owned()),
            service: action.is_own_service().then(|| action.own_service()),
            limits: LimitsChange {
                memory: Some(action.memory_mb),
                timeout: Some(action.timeout.as_ms()),
                concurrency: Some(action.concurrency),
                logs: None,
            },
            further_limits: action.instances.map(|most| ("instances".to_owned(), json!(most))).into_iter().collect(),
            metadata: Metadata {
                parameters: Some(action.init_parameters()),
                ..Metadata::annotated(action.all_annotations())
            },
            ..ActionChange::default()
        };
        let change = if action.is_service() { as_service(change, action.volume.is_some()) } else { change };
        (action.namespace().to_owned(), action.name, change.into())
    };
    (!work.limits.is_empty()).then_some(limits).into_iter().chain(scenario.actions().into_iter().map(entry)).collect()
}
