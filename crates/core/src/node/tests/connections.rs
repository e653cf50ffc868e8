//! Connections to TCP services, at both of their ends.

use super::*;
use crate::input::Traffic;

const QUESTION: Traffic = Traffic { moved_ago_us: Some(0), was_asked: true, owes: true };
const BYTES: Traffic = Traffic { moved_ago_us: Some(0), was_asked: false, owes: false };

impl Rig {
    fn connect(&mut self, id: u128, spec: &Arc<ActionSpec>, container: u64) {
        let (_, run) = ran(&self.invoke(id, spec)).unwrap();
        self.step(Input::ConnectionOpened { container });
        self.finish(container, run, RunEnd::Answered);
    }

    fn with_connection(slots: u32) -> (Self, Arc<ActionSpec>, u64) {
        let (mut rig, spec, container) = Rig::new().with_warm(service(slots));
        rig.connect(1, &spec, container);
        (rig, spec, container)
    }

    fn sees(&mut self, container: u64, traffic: Traffic) -> Vec<Output> {
        self.step(Input::TrafficSeen { container, traffic })
    }

    /// Returns the seconds until the container's pause, which is carried out.
    fn seconds_awake(&mut self, container: u64) -> u64 {
        let seconds =
            (0..10_000).find(|_| !self.pass(SECOND).is_empty() && self.state(container) == Some(Lifecycle::Pausing));
        self.step(paused(container));
        seconds.unwrap()
    }

    /// The same until its resume, if that input comes each second.
    fn seconds_paused(&mut self, container: u64, input: &Input) -> u64 {
        let seconds = (0..10_000).find(|_| {
            self.pass(SECOND);
            resumes(&self.step(input.clone()), container)
        });
        self.step(Input::ResumeEnded { container, ok: true });
        seconds.unwrap()
    }
}

#[test]
fn an_idle_connection_lets_its_server_pause_but_not_idle_out() {
    let (mut rig, _, container) = Rig::with_connection(80);
    assert!((59..63).contains(&rig.seconds_awake(container)));
    rig.pass(100_000 * SECOND);
    assert!(!resumes(&rig.step(Input::PeriodBegan), container));
    assert_eq!(rig.state(container), Some(Lifecycle::Paused));
    rig.step(Input::ConnectionClosed { container });
    assert!(removes(&rig.pass(5 * SECOND), container));
}

#[test]
fn bytes_resume_either_end_in_the_same_step_for_a_whole_grace() {
    for traffic in [Traffic { owes: false, ..QUESTION }, BYTES] {
        let (mut rig, _, container) = Rig::with_connection(80);
        rig.seconds_awake(container);
        rig.pass(7_200 * SECOND);
        assert!(resumes(&rig.sees(container, traffic), container));
        rig.step(Input::ResumeEnded { container, ok: true });
        rig.sees(container, Traffic::default());
        assert!(rig.seconds_awake(container) >= 59);
    }
}

#[test]
fn bytes_that_come_while_the_engine_pauses_resume_a_function_afterwards() {
    let (mut rig, _, container) = Rig::new().with_warm(spec(1));
    rig.pass(15 * SECOND);
    assert_eq!(rig.state(container), Some(Lifecycle::Pausing));
    rig.sees(container, BYTES);
    assert!(resumes(&rig.step(paused(container)), container));
}

#[test]
fn bytes_that_belonged_to_a_run_resume_nobody() {
    let (mut rig, _, container) = Rig::with_connection(80);
    rig.step(Input::IntentRequested { container, kind: crate::output::IntentKind::Pause, force: true });
    rig.seconds_awake(container);
    assert!(!resumes(&rig.sees(container, Traffic { moved_ago_us: Some(10 * SECOND), ..BYTES }), container));
}

#[test]
fn a_server_that_owes_an_answer_runs_for_an_hour_and_then_naps() {
    let (mut rig, _, container) = Rig::with_connection(80);
    rig.sees(container, QUESTION);
    assert!((3_599..3_603).contains(&rig.seconds_awake(container)));
    assert!((500..530).contains(&rig.seconds_paused(container, &Input::PeriodBegan)));
    assert!(rig.seconds_awake(container) < 5);
}

#[test]
fn a_clients_heartbeat_keeps_it_awake_for_an_hour_after_its_last_request() {
    let (mut rig, _, container) = Rig::new().with_warm(service(80));
    let beats = (0..1_000).take_while(|_| {
        rig.pass(30 * SECOND);
        rig.sees(container, BYTES);
        rig.state(container) == Some(Lifecycle::Warm)
    });
    assert_eq!(beats.count(), 121);
}

#[test]
fn a_paused_client_naps_ever_more_rarely_while_another_waits() {
    let (mut rig, _, container) = Rig::new().with_warm(service(80));
    let pauses = [(); 20].map(|()| {
        rig.seconds_awake(container);
        rig.seconds_paused(container, &Input::OthersWait { container })
    });
    assert!(pauses[0] <= 9 && pauses.is_sorted() && pauses[19] > 60, "{pauses:?}");
}

#[test]
fn a_connection_takes_a_slot_until_it_closes_also_from_a_lease() {
    let (mut rig, spec, container) = Rig::with_connection(2);
    let fence = rig.granted(&spec, Ask { slots: 2, ..ASK });
    let RunAnswer::Accepted { run, .. } = rig.run(&spec, 2, container, fence, 1) else { panic!("refused") };
    rig.step(Input::ConnectionOpened { container });
    assert_eq!(recalled(&rig.finish(container, run, RunEnd::Answered)), [fence]);
    assert_eq!(ran(&rig.invoke(3, &spec)), None);
    assert!(ran(&rig.step(Input::ConnectionClosed { container })).is_some());
}

#[test]
fn a_server_that_retires_gets_five_seconds_for_its_answers_and_goes_with_its_last_connection() {
    for closes in [false, true] {
        let (mut rig, spec, container) = Rig::with_connection(80);
        rig.sees(container, QUESTION);
        let out = rig.step(Input::ActionChanged { spec: newer(&spec) });
        assert_eq!(Vec::from_iter(pick!(out, Output::GrantBusy { ends_in_us, .. } => *ends_in_us)), [Some(5 * SECOND)]);
        let out = if closes { rig.step(Input::ConnectionClosed { container }) } else { rig.pass(5 * SECOND) };
        assert!(removes(&out, container));
    }
}

#[test]
fn bytes_resume_a_server_while_its_node_waits_to_restart() {
    let (mut rig, spec, container) = Rig::with_connection(80);
    rig.seconds_awake(container);
    let client = Arc::new(ActionSpec { action: ActionId::new("guest", "client"), ..ActionSpec::clone(&spec) });
    let other = started(&rig.invoke(2, &client)).unwrap();
    rig.comes_up(other);
    rig.pass(5 * SECOND);
    rig.step(Input::HandOverRequested { deadline_us: 30 * SECOND, with_services: true });
    assert!(rig.node.inventory().holds_restart_up());
    assert!(resumes(&rig.sees(container, QUESTION), container));
}
