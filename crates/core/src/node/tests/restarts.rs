//! Services through a restart of their agent: at that node, and at a peer.

use super::*;
use crate::output::Refusal;
use crate::placement::Profile;

const RESTART: Input = Input::HandOverRequested { deadline_us: 30 * SECOND, with_services: true };
const WARM: Advert = Advert { warm: 1, free_bucket: 1, ..Advert::EMPTY };

fn n2() -> NodeId {
    NodeId::new("n2")
}

fn goes(restarts: bool) -> Input {
    Input::PeerGoes { peer: n2(), epoch: Epoch(1), restarts }
}

fn down() -> Input {
    Input::PeerDown { peer: n2(), epoch: Epoch(1) }
}

fn refusal(out: &[Output]) -> Option<Refusal> {
    pick!(out, Output::Refuse { refusal, .. } => *refusal).next()
}

/// A node whose peer has the only container of the service.
fn beside_owner(spec: &Arc<ActionSpec>) -> Rig {
    let mut rig = Rig::new();
    rig.peer("n2");
    let profile = Arc::new(Profile { labels: ["node=n2".to_owned()].into(), ..rig.node.profile().clone() });
    rig.step(Input::PeerProfile { peer: n2(), epoch: Epoch(1), profile });
    rig.advert("n2", spec, WARM);
    rig.pass(10 * SECOND);
    rig
}

fn adopt(rig: &mut Rig, spec: &Arc<ActionSpec>, number: u64, was_running: bool) -> Vec<Output> {
    rig.step(Input::ContainerFound { found: 0, number, spec: spec.clone(), paused_mb: Some(50), swap_mb: 0 });
    rig.step(Input::ContainerAdopted { container: number, paused: true, was_running })
}

fn single() -> Arc<ActionSpec> {
    let mut spec = ActionSpec::clone(&service(1));
    spec.constraints.instances = Some(1);
    Arc::new(spec)
}

#[test]
fn a_restarting_node_serves_the_requests_that_it_has_and_tells_peers_to_wait() {
    let (mut rig, spec, container) = Rig::new().with_warm(service(1));
    let (_, run) = ran(&rig.invoke(8, &spec)).unwrap();
    rig.invoke(9, &spec);
    rig.step(RESTART);
    assert_eq!(denial(rig.reserve(&spec, ASK)), Some(Denial::Restarting));
    let (_, later) = ran(&rig.finish(container, run, RunEnd::Answered)).unwrap();
    let out = rig.finish(container, later, RunEnd::Answered);
    assert!(pick!(out, Output::Drained(end) => end.is_empty()).eq([true]));
    assert_eq!(rig.node.inventory().handed_over(), [container]);
}

#[test]
fn a_request_starts_no_container_while_a_peer_that_has_one_restarts() {
    let waits = [true, false].map(|restarts| {
        let mut rig = beside_owner(&service(1));
        rig.step(goes(restarts));
        rig.step(down());
        let early = [rig.invoke(1, &service(1)), rig.pass(9 * SECOND)].concat();
        [starts(&early), starts(&rig.pass(2 * SECOND))]
    });
    assert_eq!(waits, [[0, 1], [1, 0]]);
}

#[test]
fn a_request_for_a_volume_waits_ten_seconds_for_its_node_unless_that_has_left_for_good() {
    let mut spec = ActionSpec::clone(&service(1));
    spec.constraints.volume_label = Some("node=n2".to_owned());
    let spec = Arc::new(spec);
    let left = |for_good| Input::PeerLeft { peer: n2(), epoch: Some(Epoch(1)), for_good };
    let refused = [down(), left(false), left(true)].map(|exit| {
        let mut rig = beside_owner(&spec);
        rig.step(exit);
        let early = [rig.invoke(1, &spec), rig.pass(9 * SECOND)].concat();
        [refusal(&early).is_some(), refusal(&rig.pass(2 * SECOND)).is_some()]
    });
    assert_eq!(refused, [[false, true], [false, true], [true, false]]);
}

#[test]
fn a_visitor_waits_for_an_owner_that_has_crashed_and_asks_its_next_epoch_for_the_same_container() {
    let mut rig = beside_owner(&service(1));
    rig.step(down());
    let out = [rig.visit(1, &service(1), ContainerId { owner: n2(), ..own(7) }), rig.pass(5 * SECOND)].concat();
    assert_eq!((starts(&out), reserved(&out)), (0, None));
    let asked = reserved(&rig.step(Input::PeerUp { peer: n2(), epoch: Epoch(2) })).unwrap();
    assert_eq!((asked.owner_epoch, asked.container), (Epoch(2), Some(7)));
}

#[test]
fn an_adopted_container_keeps_its_number_and_later_ones_get_higher_ones() {
    let mut rig = Rig::new();
    adopt(&mut rig, &service(1), 7, false);
    rig.invoke(1, &named("ns", "other", 1));
    assert!(rig.node.pool.numbers().eq([7, 8]));
}

#[test]
fn a_request_waits_for_the_adoption_of_a_paused_container() {
    let (mut rig, spec) = (Rig::new(), service(1));
    rig.step(Input::ContainerFound { found: 0, number: 7, spec: spec.clone(), paused_mb: Some(50), swap_mb: 0 });
    assert_eq!(starts(&[rig.invoke(1, &spec), rig.pass(3 * SECOND)].concat()), 0);
    assert!(resumes(&rig.step(Input::ContainerAdopted { container: 7, paused: true, was_running: false }), 7));
}

#[test]
fn only_a_service_that_was_running_goes_on_without_a_request() {
    for was_running in [true, false] {
        let mut rig = Rig::new();
        adopt(&mut rig, &service(1), 7, was_running);
        rig.pass(6 * SECOND);
        assert_eq!(resumes(&rig.step(Input::PeriodBegan), 7), was_running);
    }
}

#[test]
fn a_single_instance_is_resumed_only_when_its_home_has_counted_it_again() {
    let mut rig = Rig::new();
    rig.step(Input::MembersRecalled { members: vec![n2()] });
    let early = [adopt(&mut rig, &single(), 7, true), rig.invoke(1, &single()), rig.pass(SECOND)].concat();
    assert_eq!((rig.state(7), starts(&early)), (Some(Lifecycle::Adopting), 0));
    // The member that is missing may hold a permit until then.
    let out = rig.pass(rig.node.cfg().wait_out_us());
    assert!(resumes(&out, 7) && starts(&out) == 0);
}

#[test]
fn of_two_found_containers_of_a_single_instance_one_goes() {
    let mut rig = Rig::with(Config { alone: true, ..Config::default() });
    let out = [adopt(&mut rig, &single(), 7, false), adopt(&mut rig, &single(), 8, false), rig.pass(SECOND)].concat();
    assert_eq!((rig.state(7), removes(&out, 8)), (Some(Lifecycle::Paused), true));
}

#[test]
fn a_service_serves_on_for_as_long_as_a_slow_call_holds_the_restart_up() {
    let (rig, spec, _) = Rig::new().with_warm(service(4));
    let (mut rig, function, container) = rig.with_warm(named("ns", "slow", 1));
    let (_, run) = ran(&rig.invoke(8, &function)).unwrap();
    rig.pass(2 * SECOND);
    rig.step(RESTART);
    assert_eq!(denial(rig.reserve(&spec, ASK)), None);
    assert_eq!(refusal(&rig.invoke(9, &spec)), None);
    rig.finish(container, run, RunEnd::Answered);
    let out = rig.pass(SECOND / 2);
    assert_eq!(pick!(out, Output::SendRecall { .. } => ()).count(), 1);
}

#[test]
fn a_service_that_gets_no_permit_is_resumed_for_its_sigterm() {
    let mut rig = Rig::with(Config { alone: true, ..Config::default() });
    let out = [adopt(&mut rig, &single(), 7, false), adopt(&mut rig, &single(), 8, false), rig.pass(SECOND)].concat();
    assert!(pick!(out, Output::RemoveContainer { removal, .. } => removal.may_thaw).eq([true]));
}

#[test]
fn requests_wait_through_a_second_restart_that_comes_before_the_adverts() {
    let mut rig = beside_owner(&service(1));
    rig.step(goes(true));
    rig.step(Input::PeerUp { peer: n2(), epoch: Epoch(2) });
    rig.step(Input::PeerGoes { peer: n2(), epoch: Epoch(2), restarts: true });
    assert_eq!(starts(&[rig.invoke(1, &service(1)), rig.pass(9 * SECOND)].concat()), 0);
}

#[test]
fn a_request_whose_owner_fails_to_answer_waits_for_the_news_of_a_restart_and_no_longer() {
    let fail = |rig: &mut Rig, out: Vec<Output>| {
        let failure = reserved(&out).map(|it| Input::ReserveFailed { request: it.request.clone(), never_sent: true });
        starts(&out) + failure.map_or(0, |failure| starts(&rig.step(failure)))
    };
    let waits = [true, false].map(|restarts| {
        let mut rig = beside_owner(&service(1));
        let out = rig.invoke(1, &service(1));
        let early = fail(&mut rig, out) + starts(&rig.pass(SECOND));
        if restarts {
            rig.step(goes(true));
        }
        let out = rig.pass(SECOND);
        [early, fail(&mut rig, out)]
    });
    assert_eq!(waits, [[0, 0], [0, 1]]);
}

#[test]
fn a_request_waits_for_the_adverts_of_a_peer_that_has_restarted_unannounced() {
    let mut rig = beside_owner(&service(1));
    rig.step(Input::PeerUp { peer: n2(), epoch: Epoch(2) });
    let early = [rig.invoke(1, &service(1)), rig.pass(SECOND)].concat();
    assert_eq!([starts(&early), starts(&rig.pass(SECOND))], [0, 1]);
}

#[test]
fn a_request_waits_for_a_restarting_owner_that_is_known_only_by_its_grant() {
    let (mut rig, spec) = (beside_owner(&service(1)), service(1));
    let reserve = reserved(&rig.invoke(1, &spec)).unwrap();
    rig.advert("n2", &spec, Advert::EMPTY);
    rig.grant_held(&reserve, 1);
    rig.run_ended(&reserve.request, 0);
    rig.step(goes(true));
    rig.step(down());
    rig.pass(5 * SECOND);
    assert_eq!(starts(&[rig.invoke(2, &spec), rig.pass(SECOND)].concat()), 0);
}
