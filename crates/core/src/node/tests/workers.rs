//! Services whose instances all run.

use super::*;
use crate::pressure::ProcessorUse;

fn worker(instances: u32) -> Arc<ActionSpec> {
    let mut spec = ActionSpec::clone(&service(80));
    spec.constraints.workload = WorkloadKind::Worker;
    spec.constraints.never_pauses = true;
    spec.constraints.min_warm = instances;
    Arc::new(spec)
}

impl Rig {
    /// Lets a second pass, in which peers answer their probes.
    fn period(&mut self) -> Vec<Output> {
        let out = [self.pass(SECOND), self.step(Input::PeriodBegan)].concat();
        for (probe, epoch) in pick!(out, Output::SendProbe { probe, epoch, .. } => (probe.clone(), *epoch)) {
            self.step(Input::ProbeAnswered { probe, epoch });
        }
        out
    }

    /// Lets seconds pass, in which each start succeeds. Returns the containers that have started.
    fn keeps(&mut self, seconds: u32) -> Vec<u64> {
        let mut containers = Vec::new();
        for _ in 0..seconds {
            let mut out = self.period();
            while let Some(output) = out.pop() {
                if let Output::StartContainer { container, .. } = output {
                    containers.push(container);
                    out.extend(self.step(Input::ContainerCreated { container }));
                    out.extend(self.ready(container));
                }
            }
        }
        containers
    }

    /// Lets seconds pass, in which no start ends. Returns the containers that have been removed.
    fn loses(&mut self, seconds: u32) -> Vec<u64> {
        let out = Vec::from_iter((0..seconds).flat_map(|_| self.period()));
        let removed = Vec::from_iter(pick!(out, Output::RemoveContainer { container, .. } => *container));
        for container in &removed {
            self.step(Input::RemoveEnded { container: *container });
        }
        removed
    }

    fn roomy_peer(&mut self, name: &str) {
        self.peer(name);
        self.step(facts(name, Room::free(4096)));
    }

    fn starting(&self) -> Vec<u64> {
        self.node.containers().filter(|it| it.container.is_starting()).map(|it| it.id.number).collect()
    }

    fn end_starts(&mut self) {
        for container in self.starting() {
            self.comes_up(container);
        }
    }

    fn with_workers(mut self, instances: u32) -> (Self, Vec<u64>) {
        self.step(Input::ActionChanged { spec: worker(instances) });
        let containers = self.keeps(20);
        (self, containers)
    }
}

#[test]
fn exactly_the_asked_number_start_and_none_idles_out() {
    let (mut rig, containers) = Rig::new().with_workers(3);
    rig.pass(100_000 * SECOND);
    assert_eq!(rig.keeps(20), []);
    assert_eq!(Vec::from_iter(containers.iter().map(|it| rig.state(*it))), [Some(Lifecycle::Warm); 3]);
}

#[test]
fn a_worker_at_a_peer_counts_until_its_advert_has_gone_for_a_while() {
    let (rig, spec) = Rig::new().beside(worker(1), FREE);
    let (mut rig, containers) = rig.with_workers(1);
    assert_eq!(containers, []);
    rig.advert("n2", &spec, Advert::EMPTY);
    assert_eq!((rig.keeps(1).len(), rig.keeps(20).len()), (0, 1));
}

#[test]
fn a_worker_that_keeps_dying_starts_ever_more_rarely() {
    let (mut rig, mut containers) = Rig::new().with_workers(1);
    let waits = [(); 12].map(|()| {
        let container = containers[0];
        rig.step(Input::ContainerDied { container });
        rig.step(Input::RemoveEnded { container });
        (1..).find(|_| {
            containers = rig.keeps(1);
            !containers.is_empty()
        })
    });
    assert!(waits[0] == Some(1) && (Some(59)..Some(64)).contains(&waits[11]), "{waits:?}");
}

#[test]
fn workers_give_way_only_to_another_namespace_that_holds_less() {
    for (workers, namespace, gives_way) in [(2, "ns", false), (1, "other", false), (2, "other", true)] {
        let config = Config { memory_mb: 256 * u64::from(workers), ..Config::default() };
        let (mut rig, containers) = Rig::with(config).with_workers(workers);
        let out = [rig.invoke(1, &named(namespace, "call", 1)), rig.pass(20 * SECOND)].concat();
        assert_eq!(containers.iter().filter(|it| removes(&out, **it)).count(), usize::from(gives_way), "{namespace}");
    }
}

#[test]
fn a_database_outside_a_volume_leaves_a_server_one_instance_and_a_worker_all() {
    for (workload, instances) in [(WorkloadKind::AlwaysOn, 1), (WorkloadKind::Worker, 2)] {
        let mut spec = worker(2);
        Arc::make_mut(&mut spec).constraints.workload = workload;
        let mut rig = Rig::new();
        rig.step(Input::ActionChanged { spec });
        let containers = rig.keeps(20);
        assert_eq!(containers.len(), 2);
        rig.step(Input::FilesSearched { container: containers[0], has_local_data: true });
        assert_eq!(rig.keeps(120), [] as [u64; 0]);
        assert_eq!(containers.iter().filter(|it| rig.state(**it) == Some(Lifecycle::Warm)).count(), instances);
    }
}

#[test]
fn a_node_starts_its_half_of_the_missing_instances_together_and_the_rest_if_its_peer_starts_none() {
    let mut rig = Rig::new();
    rig.roomy_peer("n2");
    rig.step(Input::ActionChanged { spec: worker(12) });
    assert_eq!(rig.keeps(2).len(), 6);
    assert_eq!(rig.keeps(3).len(), 0);
    assert_eq!(rig.keeps(5).len(), 6);
}

#[test]
fn a_peer_that_is_still_starting_instances_keeps_its_part() {
    let (mut rig, _) = Rig::new().beside(worker(12), Advert { starting: 4, ..Advert::EMPTY });
    rig.roomy_peer("n2");
    assert_eq!(rig.with_workers(12).1.len(), 6);
}

#[test]
fn an_update_replaces_a_quarter_at_a_time_and_waits_until_those_are_up() {
    let (mut rig, mut old) = Rig::new().with_workers(8);
    rig.pass(1_000 * SECOND);
    old.sort_unstable();
    rig.step(Input::ActionChanged { spec: newer(&worker(8)) });
    for batch in old.chunks(2) {
        assert_eq!(rig.loses(1), batch);
        assert_eq!((rig.loses(30).len(), rig.starting().len()), (0, 2));
        rig.end_starts();
    }
    assert_eq!((rig.loses(60).len(), rig.published(&newer(&worker(8))).warm), (0, 8));
}

#[test]
fn an_update_waits_for_the_node_before_and_for_the_peers_adverts() {
    let (mut rig, _) = Rig::new().with_workers(4);
    let new = newer(&worker(8));
    rig.peer("n0");
    rig.step(Input::ActionChanged { spec: new.clone() });
    assert_eq!(rig.loses(1).len(), 0);
    rig.advert("n0", &new, Advert { outdated: 4, ..Advert::EMPTY });
    assert_eq!(rig.loses(60).len(), 0);
    rig.advert("n0", &new, Advert { warm: 3, starting: 1, ..Advert::EMPTY });
    assert_eq!(rig.loses(1).len(), 1);
}

#[test]
fn outdated_instances_stay_while_new_ones_keep_crashing_here_or_at_a_peer() {
    let (mut rig, _) = Rig::new().with_workers(4);
    let new = newer(&worker(4));
    rig.step(Input::ActionChanged { spec: new.clone() });
    assert_eq!(rig.loses(1).len(), 1);
    for _ in 0..2 {
        assert_eq!((rig.loses(5).len(), rig.node.copies().shortfall(&new)), (0, None));
        let container = rig.starting()[0];
        rig.comes_up(container);
        rig.step(Input::ProgramCrashed { container });
        rig.step(Input::ContainerDied { container });
        rig.step(Input::RemoveEnded { container });
    }
    assert_eq!((rig.keeps(20).len(), rig.published(&new).outdated), (1, 3));
    assert_eq!(rig.node.copies().shortfall(&new), Some(Shortfall::Losses));
    rig.peer("n2");
    rig.advert("n2", &new, Advert { is_losing: true, ..Advert::EMPTY });
    assert_eq!(rig.loses(100).len(), 0);
    rig.advert("n2", &new, Advert::EMPTY);
    assert_eq!(rig.loses(1).len(), 1);
}

#[test]
fn an_update_whose_containers_the_engine_cannot_make_says_so() {
    let (mut rig, _) = Rig::new().with_workers(4);
    let new = newer(&worker(4));
    rig.step(Input::ActionChanged { spec: new.clone() });
    assert_eq!(rig.loses(1).len(), 1);
    for _ in 0..2 {
        assert_eq!(rig.loses(5).len(), 0);
        let container = rig.starting()[0];
        rig.step(Input::ContainerFailed { container, failure: crate::input::StartFailure::Engine });
        rig.step(Input::RemoveEnded { container });
    }
    assert_eq!(rig.loses(5).len(), 0);
    assert_eq!(rig.node.copies().shortfall(&new), Some(Shortfall::Losses));
}

#[test]
fn an_update_goes_on_although_not_all_instances_have_room() {
    let (mut rig, old) = Rig::with(Config { memory_mb: 1024, ..Config::default() }).with_workers(8);
    rig.step(Input::ActionChanged { spec: newer(&worker(8)) });
    assert_eq!((old.len(), rig.loses(15).len(), rig.loses(10).len()), (4, 0, 2));
}

#[test]
fn outdated_servers_give_way_at_once_to_requests_that_wait() {
    let mut spec = worker(4);
    Arc::make_mut(&mut spec).constraints.workload = WorkloadKind::AlwaysOn;
    let mut rig = Rig::new();
    rig.step(Input::ActionChanged { spec: spec.clone() });
    rig.keeps(20);
    rig.step(Input::ActionChanged { spec: newer(&spec) });
    assert_eq!(rig.loses(5).len(), 1);
    rig.invoke(1, &newer(&spec));
    assert_eq!(rig.loses(3).len(), 3);
}

#[test]
fn a_single_instance_does_not_outlast_its_revision() {
    let (mut rig, old) = Rig::new().with_workers(1);
    assert!(removes(&rig.step(Input::ActionChanged { spec: newer(&worker(1)) }), old[0]));
}

#[test]
fn a_workers_trial_lasts_beyond_its_start_and_then_takes_the_place_of_one_instance() {
    let (mut rig, old) = Rig::new().with_workers(4);
    let mut new = newer(&worker(4));
    let container = started(&rig.step(Input::TrialBegan { spec: new.clone(), containers: 0 })).unwrap();
    let passes = |out: &[Output]| out.iter().any(|output| matches!(output, Output::TrialPassed { .. }));
    assert!(!passes(&[rig.comes_up(container), rig.pass(3 * SECOND)].concat()));
    assert!(passes(&rig.pass(2 * SECOND)));
    let constraints = &mut Arc::make_mut(&mut new).constraints;
    constraints.tried_on = Some(NodeId::new("n1"));
    constraints.instances = Some(4);
    let out = rig.step(Input::ActionChanged { spec: new });
    assert_eq!(old.iter().filter(|it| removes(&out, **it)).count(), 1);
    assert_eq!(rig.state(container), Some(Lifecycle::Warm));
}

#[test]
fn instances_move_to_a_node_that_has_returned_in_batches_until_the_spread_is_even() {
    let (mut rig, _) = Rig::new().with_workers(12);
    rig.roomy_peer("n2");
    assert_eq!((rig.loses(14).len(), rig.loses(2).len()), (0, 3));
    rig.advert("n2", &worker(12), Advert { starting: 3, ..Advert::EMPTY });
    assert_eq!(rig.loses(30).len(), 0);
    rig.advert("n2", &worker(12), Advert { warm: 3, ..Advert::EMPTY });
    assert_eq!(rig.loses(1).len(), 3);
    rig.advert("n2", &worker(12), Advert { warm: 6, ..Advert::EMPTY });
    assert_eq!((rig.loses(600).len(), rig.starting().len()), (0, 0));
}

#[test]
fn moves_to_a_peer_that_starts_nothing_become_ever_rarer() {
    let (mut rig, _) = Rig::new().with_workers(2);
    rig.roomy_peer("n2");
    let mut moves = 0;
    for _ in 0..600 {
        moves += rig.loses(1).len();
        rig.end_starts();
    }
    assert_eq!(moves, 5);
}

#[test]
fn nothing_moves_that_is_single_or_busy_or_has_data_or_would_find_no_room() {
    type Case = (u32, fn(&mut Rig, u64) -> Vec<Output>);
    let cases: [Case; 4] = [
        (1, |_, _| Vec::new()),
        (2, |rig, container| rig.step(Input::BusyBegan { container })),
        (2, |rig, container| rig.step(Input::FilesSearched { container, has_local_data: true })),
        (2, |rig, _| rig.step(facts("n2", Room::free(255)))),
    ];
    for (instances, prepare) in cases {
        let (mut rig, containers) = Rig::new().with_workers(instances);
        rig.roomy_peer("n2");
        for container in containers {
            prepare(&mut rig, container);
        }
        assert_eq!(rig.loses(120).len(), 0);
    }
}

#[test]
fn a_worker_that_computes_is_not_moved_however_long_it_has_run() {
    let (mut rig, containers) = Rig::new().with_workers(2);
    rig.pass(10_000 * SECOND);
    rig.roomy_peer("n2");
    let containers = containers.iter().map(|it| (*it, 50)).collect();
    let busy = ProcessorUse { busy_percent: 50, available_percent: 200, containers };
    for _ in 0..60 {
        rig.step(Input::ProcessorsUsed(busy.clone()));
        assert_eq!(rig.loses(1).len(), 0);
    }
}
