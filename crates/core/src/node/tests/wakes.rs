//! When a service is paused, and what makes it run again.

use super::*;
use crate::input::{Traffic, Wake};
use crate::output::IntentKind;

const QUESTION: Traffic = Traffic { moved_ago_us: 0, was_asked: true, is_unanswered: true };
const BYTES: Traffic = Traffic { moved_ago_us: 0, was_asked: false, is_unanswered: false };

impl Rig {
    fn connect(&mut self, id: u128, spec: &Arc<ActionSpec>, container: u64) {
        let (_, run) = ran(&self.invoke(id, spec)).unwrap();
        self.step(Input::ConnectionOpened { container });
        self.finish(container, run, RunEnd::Answered);
    }

    fn with_connection(slots: u32) -> (Self, Arc<ActionSpec>, u64) {
        let (mut rig, spec, container) = Rig::with_idle_services(IdleServices::Pause).with_warm(service(slots));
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

    /// The same until its resume.
    fn seconds_paused(&mut self, container: u64) -> Option<u64> {
        let seconds = (1..1_000).find(|_| {
            self.pass(SECOND);
            resumes(&self.step(Input::PeriodBegan), container)
        });
        self.step(Input::ResumeEnded { container, ok: true });
        seconds
    }

    /// A service that was paused with that charge for a neighbour, which is idle now.
    fn displaced(memory_mb: u64, charge_mb: u64) -> (Self, u64, u64) {
        let (mut rig, spec, container) = Rig::with(Config { memory_mb, ..Config::default() }).with_warm(service(80));
        rig.invoke(1, &Arc::new(ActionSpec { action: ActionId::new("ns", "other"), ..ActionSpec::clone(&spec) }));
        let other = started(&rig.step(Input::PauseEnded { container, charge_mb: Some(charge_mb) })).unwrap();
        let (_, run) = ran(&rig.comes_up(other)).unwrap();
        rig.finish(other, run, RunEnd::Answered);
        (rig, container, other)
    }
}

#[test]
fn by_default_idleness_neither_pauses_a_service_nor_removes_its_last_container() {
    for slots in [1, 80] {
        let (mut rig, _, container) = Rig::new().with_warm(service(slots));
        assert!(!noted(&rig.pass(100_000 * SECOND), |it| matches!(it, Event::IntentOpened { .. })));
        assert_eq!(rig.state(container), Some(Lifecycle::Warm));
    }
}

#[test]
fn a_spare_copy_of_a_service_goes_after_ten_minutes_without_a_pause() {
    let mut rig = Rig::new();
    let [elder, spare] = rig.warm_pair(&service(1));
    rig.pass(590 * SECOND);
    assert_eq!(rig.state(spare), Some(Lifecycle::Warm));
    assert!(removes(&rig.pass(15 * SECOND), spare));
    assert_eq!(rig.state(elder), Some(Lifecycle::Warm));
}

#[test]
fn a_service_that_stays_awake_rests_once_a_minute_after_each_use() {
    let (mut rig, _, container) = Rig::new().with_warm(service(80));
    for _ in 0..2 {
        let mut rests = |_: &u64| {
            rig.pass(SECOND);
            rig.step(Input::PeriodBegan).contains(&Output::ServiceRests { container })
        };
        assert_eq!(Vec::from_iter((1..200).filter(&mut rests)), [60]);
        rig.sees(container, QUESTION);
    }
}

#[test]
fn a_paused_service_runs_for_a_moment_each_minute() {
    let (mut rig, _, container) = Rig::with_idle_services(IdleServices::Pause).with_warm(service(80));
    assert!((59..63).contains(&rig.seconds_awake(container)));
    for _ in 0..600 {
        assert_eq!(rig.seconds_paused(container), Some(60));
        assert_eq!(rig.seconds_awake(container), 1);
    }
}

#[test]
fn those_moments_do_not_put_a_set_idle_timeout_off() {
    let config = Config { idle_services: IdleServices::Remove, longest_idle_us: 600 * SECOND, ..Config::default() };
    let (mut rig, _, container) = Rig::with(config).with_warm(service(80));
    rig.seconds_awake(container);
    let moments = (0..20).take_while(|_| rig.seconds_paused(container).is_some() && rig.seconds_awake(container) < 5);
    assert_eq!(moments.count(), 9);
    assert_eq!(rig.state(container), Some(Lifecycle::Removing));
}

#[test]
fn an_idle_connection_lets_its_server_pause_but_not_idle_out() {
    let (mut rig, spec, container) = Rig::with_idle_services(IdleServices::Remove).with_warm(service(80));
    rig.connect(1, &spec, container);
    assert!((59..63).contains(&rig.seconds_awake(container)));
    rig.pass(100_000 * SECOND);
    assert_eq!(rig.state(container), Some(Lifecycle::Paused));
    rig.step(Input::ConnectionClosed { container });
    assert!(removes(&rig.pass(5 * SECOND), container));
}

#[test]
fn bytes_and_a_backup_resume_a_service_for_a_moment_and_a_clients_request_for_a_grace() {
    let container = 1;
    let wake = |wake| Input::WakeRequested { container, wake };
    let sees = |traffic| Input::TrafficSeen { container, traffic };
    for (input, seconds) in [
        (sees(QUESTION), 1),
        (sees(BYTES), 1),
        (wake(Wake::Bytes), 1),
        (wake(Wake::Backup), 1),
        (wake(Wake::Request), 60),
    ] {
        let (mut rig, ..) = Rig::with_connection(80);
        rig.seconds_awake(container);
        rig.pass(SECOND);
        assert!(resumes(&rig.step(input), container));
        rig.step(Input::ResumeEnded { container, ok: true });
        assert_eq!(rig.seconds_awake(container), seconds);
    }
}

#[test]
fn questions_keep_a_server_running_and_heartbeats_keep_neither_end() {
    for (traffic, every_us, is_awake) in
        [(QUESTION, SECOND / 2, true), (QUESTION, 7 * SECOND, false), (BYTES, SECOND, false)]
    {
        let (mut rig, _, container) = Rig::with_connection(80);
        for _ in 0..200 {
            rig.pass(every_us);
            rig.sees(container, traffic);
        }
        assert_eq!(rig.state(container) == Some(Lifecycle::Warm), is_awake, "{traffic:?} every {every_us} µs");
    }
}

#[test]
fn a_server_that_is_paused_in_a_slow_query_runs_again_soon_and_then_ever_more_rarely() {
    let (mut rig, _, container) = Rig::with_connection(80);
    rig.pass(59 * SECOND);
    rig.sees(container, QUESTION);
    let pauses = [(); 6].map(|()| {
        rig.seconds_awake(container);
        rig.seconds_paused(container).unwrap()
    });
    assert_eq!(pauses, [5, 9, 20, 42, 60, 60]);
}

#[test]
fn a_service_that_an_operator_has_paused_waits_for_bytes_or_a_request() {
    let (mut rig, _, container) = Rig::new().with_warm(service(80));
    rig.step(Input::IntentRequested { container, kind: IntentKind::Pause, force: false });
    rig.seconds_awake(container);
    rig.step(Input::WakeRequested { container, wake: Wake::Backup });
    assert_eq!(rig.seconds_paused(container), None);
    assert!(resumes(&rig.sees(container, BYTES), container));
}

#[test]
fn a_service_that_was_paused_for_room_runs_on_once_there_is_some() {
    let (mut rig, container, other) = Rig::displaced(400, 10);
    rig.step(Input::IntentRequested { container: other, kind: IntentKind::Remove, force: true });
    rig.step(Input::RemoveEnded { container: other });
    rig.pass(60 * SECOND);
    assert_eq!(rig.seconds_paused(container), Some(1));
    rig.pass(10_000 * SECOND);
    assert_eq!(rig.state(container), Some(Lifecycle::Warm));
}

#[test]
fn timers_overrule_no_busy_program() {
    let (mut rig, container, other) = Rig::displaced(400, 10);
    rig.step(Input::BusyBegan { container: other });
    assert_eq!(rig.seconds_paused(container), None);
    assert_eq!(rig.state(other), Some(Lifecycle::Warm));
}

#[test]
fn timers_pause_an_idle_neighbour_but_evict_none() {
    for (held_by_other_mb, has_room) in [(10, true), (256, false)] {
        let (mut rig, container, other) = Rig::displaced(400, 10);
        rig.pass(60 * SECOND);
        rig.step(Input::PeriodBegan);
        assert_eq!(rig.state(other), Some(Lifecycle::Pausing));
        let out = rig.step(Input::PauseEnded { container: other, charge_mb: Some(held_by_other_mb) });
        assert_eq!(resumes(&out, container), has_room);
        rig.pass(5 * SECOND);
        assert_eq!(rig.state(other), Some(Lifecycle::Paused));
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
    rig.step(Input::IntentRequested { container, kind: IntentKind::Pause, force: true });
    rig.seconds_awake(container);
    assert!(!resumes(&rig.sees(container, Traffic { moved_ago_us: 10 * SECOND, ..BYTES }), container));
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
