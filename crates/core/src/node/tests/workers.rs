//! Services whose instances all run.

use super::*;

fn worker(instances: u32) -> Arc<ActionSpec> {
    let mut spec = ActionSpec::clone(&service(80));
    spec.constraints.workload = WorkloadKind::Worker;
    spec.constraints.never_pauses = true;
    spec.constraints.min_warm = instances;
    Arc::new(spec)
}

impl Rig {
    /// Lets seconds pass, in which each start succeeds. Returns the containers that have started.
    fn keeps(&mut self, seconds: u32) -> Vec<u64> {
        let second = |_| {
            let out = [self.pass(SECOND), self.step(Input::PeriodBegan)].concat();
            for (probe, epoch) in pick!(out, Output::SendProbe { probe, epoch, .. } => (probe.clone(), *epoch)) {
                self.step(Input::ProbeAnswered { probe, epoch });
            }
            started(&out).inspect(|container| drop(self.comes_up(*container)))
        };
        (0..seconds).filter_map(second).collect()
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
