//! Programs that work between their requests.

use super::*;
use crate::output::IntentKind;
use crate::policy::VetoReason;
use crate::pressure::ProcessorUse;

fn grants(out: &[Output]) -> Vec<Option<Micros>> {
    pick!(out, Output::GrantBusy { ends_in_us, .. } => *ends_in_us).collect()
}

fn overruled(out: &[Output]) -> Vec<VetoReason> {
    pick!(out, Output::Event(Event::ProgramOverruled { reason, .. }) => *reason).collect()
}

fn neighbour(name: &str) -> Arc<ActionSpec> {
    Arc::new(ActionSpec { action: ActionId::new("guest", name), ..(*service(80)).clone() })
}

fn update() -> Input {
    let revision = Revision { counter: 99, node: NodeId::new("n1") };
    Input::ActionChanged { spec: Arc::new(ActionSpec { revision, ..(*service(80)).clone() }) }
}

impl Rig {
    fn pausing(memory_mb: u64) -> Self {
        Self::with(Config { memory_mb, idle_services: IdleServices::Pause, ..Config::default() })
    }

    fn busy(memory_mb: u64) -> (Self, u64) {
        let (mut rig, _, container) = Rig::pausing(memory_mb).with_warm(service(80));
        assert_eq!(grants(&rig.step(Input::BusyBegan { container })), [None]);
        (rig, container)
    }

    /// Lets seconds pass, in which the container uses so much of a processor.
    fn computes(&mut self, container: u64, percent: u32, seconds: u32) {
        for _ in 0..seconds {
            self.pass(SECOND);
            let measured =
                self.node.inventory().measured_containers().contains(&container).then_some((container, percent));
            let containers = Vec::from_iter(measured);
            self.step(Input::ProcessorsUsed(ProcessorUse { busy_percent: 10, available_percent: 200, containers }));
            self.step(Input::PeriodBegan);
        }
    }

    /// A neighbour's call takes the container's memory. Returns the neighbour's container, which is idle then.
    fn displace(&mut self, container: u64) -> u64 {
        self.invoke(1, &neighbour("other"));
        assert_eq!(self.state(container), Some(Lifecycle::Pausing));
        let other = started(&self.step(Input::PauseEnded { container, charge_mb: Some(10) })).unwrap();
        let (_, run) = ran(&self.comes_up(other)).unwrap();
        self.finish(other, run, RunEnd::Answered);
        other
    }
}

#[test]
fn a_busy_container_is_paused_a_grace_after_its_last_connection_closes() {
    let (mut rig, container) = Rig::busy(1024);
    rig.step(Input::BusyBegan { container });
    rig.step(Input::BusyEnded { container });
    assert!(noted(&rig.pass(600 * SECOND), |it| matches!(it, Event::ProgramVetoed { reason: VetoReason::Busy, .. })));
    rig.step(Input::BusyEnded { container });
    rig.pass(59 * SECOND);
    assert_eq!(rig.state(container), Some(Lifecycle::Warm));
    rig.pass(5 * SECOND);
    assert_eq!(rig.state(container), Some(Lifecycle::Pausing));
}

#[test]
fn work_counts_for_an_hour_after_the_last_request() {
    let (mut rig, container) = Rig::busy(1024);
    assert_eq!(overruled(&rig.pass(3_599 * SECOND)), []);
    assert_eq!(overruled(&rig.pass(5 * SECOND)), [VetoReason::Busy]);
    rig.step(Input::PauseEnded { container, charge_mb: Some(10) });
    rig.computes(container, 0, 30);
    assert_eq!(rig.state(container), Some(Lifecycle::Paused));
}

#[test]
fn a_connection_cancels_an_open_round() {
    let (mut rig, _, container) = Rig::pausing(4096).with_warm(service(80));
    rig.pass(60 * SECOND + MS);
    assert!(rig.node.pool[container].intent.is_some());
    rig.step(Input::BusyBegan { container });
    rig.pass(60 * SECOND);
    assert_eq!(rig.state(container), Some(Lifecycle::Warm));
}

#[test]
fn a_connection_that_comes_after_the_commit_is_granted_after_a_resume() {
    let (mut rig, _, container) = Rig::pausing(4096).with_warm(service(80));
    rig.pass(62 * SECOND);
    assert_eq!(grants(&rig.step(Input::BusyBegan { container })), []);
    rig.step(Input::PauseEnded { container, charge_mb: Some(10) });
    rig.computes(container, 0, 5);
    assert_eq!(grants(&rig.step(Input::ResumeEnded { container, ok: true })), [None]);
}

#[test]
fn only_more_than_a_hundredth_of_a_processor_is_work() {
    for (percent, state) in [(1, Lifecycle::Pausing), (2, Lifecycle::Warm)] {
        let (mut rig, _, container) = Rig::pausing(4096).with_warm(service(80));
        rig.computes(container, percent, 300);
        assert_eq!(rig.state(container), Some(state));
        rig.computes(container, 0, 65);
        assert_eq!(rig.state(container), Some(Lifecycle::Pausing));
    }
}

#[test]
fn an_idle_neighbour_makes_room_before_a_busy_program() {
    let (rig, container) = Rig::busy(600);
    let (mut rig, _, idle) = rig.with_warm(neighbour("idle"));
    rig.invoke(1, &neighbour("other"));
    assert_eq!([rig.state(container), rig.state(idle)], [Some(Lifecycle::Warm), Some(Lifecycle::Pausing)]);
}

#[test]
fn an_overruled_busy_program_takes_its_memory_back() {
    let (mut rig, container) = Rig::busy(400);
    let other = rig.displace(container);
    rig.computes(container, 0, 5);
    rig.step(Input::PauseEnded { container: other, charge_mb: Some(10) });
    assert_eq!(rig.state(container), Some(Lifecycle::Resuming));
}

#[test]
fn an_overruled_working_program_resumes_once_the_memory_is_free() {
    let (mut rig, _, container) = Rig::pausing(400).with_warm(service(80));
    rig.computes(container, 50, 100);
    let other = rig.displace(container);
    rig.computes(container, 0, 65);
    assert_eq!(rig.state(container), Some(Lifecycle::Paused));
    rig.step(Input::PauseEnded { container: other, charge_mb: Some(10) });
    rig.computes(container, 0, 1);
    assert_eq!(rig.state(container), Some(Lifecycle::Resuming));
}

#[test]
fn a_silent_program_gets_the_rest_of_its_grace_once_memory_is_plentiful() {
    let (mut rig, _, container) = Rig::pausing(600).with_warm(service(80));
    rig.pass(20 * SECOND);
    let (mut rig, _, second) = rig.with_warm(neighbour("second"));
    let third = rig.displace(container);
    rig.computes(container, 0, 10);
    assert_eq!(rig.state(container), Some(Lifecycle::Paused));
    for container in [second, third] {
        rig.step(Input::ContainerDied { container });
        rig.step(Input::RemoveEnded { container });
    }
    rig.computes(container, 0, 1);
    rig.step(Input::ResumeEnded { container, ok: true });
    rig.pass(27 * SECOND);
    assert_eq!(rig.state(container), Some(Lifecycle::Warm));
    rig.pass(5 * SECOND);
    assert_eq!(rig.state(container), Some(Lifecycle::Pausing));
}

#[test]
fn an_update_leaves_a_busy_program_its_time_and_tells_it_how_much() {
    let (mut rig, container) = Rig::busy(1024);
    assert_eq!(grants(&rig.step(update())), [Some(3_600 * SECOND)]);
    assert!(!removes(&rig.pass(600 * SECOND), container));
    assert!(removes(&rig.step(Input::BusyEnded { container }), container));
}

#[test]
fn a_drain_ends_a_busy_program_before_its_deadline() {
    let (mut rig, container) = Rig::busy(1024);
    let out = rig.step(Input::DrainRequested { deadline_us: 30 * SECOND, force: false });
    assert_eq!(grants(&out), [Some(20 * SECOND)]);
    let out = rig.pass(20 * SECOND);
    assert_eq!((removes(&out, container), overruled(&out)), (true, vec![VetoReason::Busy]));
}

#[test]
fn an_operator_has_to_force_the_removal_of_a_busy_program() {
    for is_retiring in [false, true] {
        let (mut rig, container) = Rig::busy(1024);
        let removal = |force| Input::IntentRequested { container, kind: IntentKind::Remove, force };
        rig.step(if is_retiring { update() } else { removal(false) });
        assert!(!removes(&rig.pass(5 * SECOND), container));
        assert!(removes(&rig.step(removal(true)), container));
    }
}

#[test]
fn a_forced_pause_grants_no_job_and_is_not_undone_by_one() {
    let (mut rig, container) = Rig::busy(1024);
    rig.step(Input::IntentRequested { container, kind: IntentKind::Pause, force: true });
    assert_eq!(grants(&rig.step(Input::BusyBegan { container })), []);
    rig.pass(2 * SECOND);
    rig.step(Input::PauseEnded { container, charge_mb: Some(10) });
    rig.computes(container, 0, 30);
    assert_eq!(rig.state(container), Some(Lifecycle::Paused));
}

#[test]
fn among_very_many_idle_servers_the_last_asked_is_measured() {
    let mut rig = Rig::with(Config { memory_mb: 100_000, ..Config::default() });
    let containers = Vec::from_iter((0..130).map(|n| rig.warm(&neighbour(&format!("app{n}")))));
    rig.pass(60 * SECOND);
    let measured = rig.node.inventory().measured_containers();
    assert_eq!([0, 129].map(|n| measured.contains(&containers[n])), [false, true]);
}
