//! Requests for the container that has their session.

use super::*;
use crate::output::Refusal;

impl Rig {
    pub(super) fn visit(&mut self, id: u128, spec: &Arc<ActionSpec>, container: ContainerId) -> Vec<Output> {
        self.step(Input::InvokeRequested {
            activation: ActivationId(id),
            spec: spec.clone(),
            body_bytes: 100,
            attempt: 0,
            journaled: false,
            container: Some(container),
        })
    }

    fn with_pair(mut self) -> (Self, Arc<ActionSpec>, [u64; 2]) {
        let pair = self.warm_pair(&service(1));
        (self, service(1), pair)
    }

    /// An own container is idle, and a visitor waits for container `number` of `n2`.
    fn with_visit_sent(self, number: u64) -> (Self, SendReserve) {
        let (mut rig, spec, _) = self.with_warm(service(1));
        rig.peer("n2");
        let out = rig.visit(1, &spec, ContainerId { owner: NodeId::new("n2"), ..own(number) });
        assert_eq!(ran(&out), None);
        (rig, reserved(&out).unwrap())
    }
}

const FENCE: Fence = Fence { epoch: Epoch(1), counter: 1 };

fn ran_in(out: &[Output]) -> Option<u64> {
    pick!(out, Output::RunLocal { container, .. } => *container).next()
}

#[test]
fn a_visitor_waits_for_its_busy_container_beside_an_idle_one() {
    let (mut rig, spec, [_, second]) = Rig::new().with_pair();
    let (_, run) = ran(&rig.visit(3, &spec, own(second))).unwrap();
    let mut out = rig.visit(4, &spec, own(second));
    out.extend(rig.pass(9 * SECOND));
    assert_eq!((ran(&out), starts(&out)), (None, 0));
    assert_eq!(ran_in(&rig.finish(second, run, RunEnd::Answered)), Some(second));
}

#[test]
fn a_visitor_at_any_node_wakes_its_own_container() {
    for is_at_peer in [false, true] {
        let (mut rig, spec, [first, second]) = Rig::with_idle_services(IdleServices::Remove).with_pair();
        rig.pause_idle(first, 20);
        rig.pause_idle(second, 20);
        let ask = Ask { container: Some(second), wait_us: SECOND, ..ASK };
        let out = if is_at_peer { rig.reserve_out("n2", &spec, ask) } else { rig.visit(3, &spec, own(second)) };
        assert!(resumes(&out, second) && !resumes(&out, first));
        rig.step(Input::ResumeEnded { container: second, ok: true });
        assert_eq!((rig.state(second), rig.free(second)), (Some(Lifecycle::Warm), 0));
    }
}

#[test]
fn a_visitor_whose_container_dies_goes_to_another() {
    let (mut rig, spec, [first, second]) = Rig::new().with_pair();
    rig.visit(3, &spec, own(second));
    rig.visit(4, &spec, own(second));
    assert_eq!(ran_in(&rig.step(Input::ContainerDied { container: second })), Some(first));
}

#[test]
fn a_visitor_does_not_wait_for_slots_that_streams_hold() {
    let (mut rig, spec, [first, second]) = Rig::new().with_pair();
    let (_, run) = ran(&rig.visit(3, &spec, own(second))).unwrap();
    rig.step(Input::Streamed(StreamId::Local { container: second, run }));
    assert_eq!(ran_in(&rig.visit(4, &spec, own(second))), Some(first));
}

#[test]
fn a_visitor_can_not_choose_the_container_of_another_action() {
    let (mut rig, spec, container) = Rig::new().with_warm(service(1));
    let foreign = rig.warm(&named("other", "b", 1));
    assert_eq!(ran_in(&rig.visit(1, &spec, own(foreign))), Some(container));
    assert_eq!(denial(rig.reserve(&spec, Ask { container: Some(foreign), ..ASK })), Some(Denial::NoContainer));
}

#[test]
fn visitors_and_other_requests_get_a_slot_in_the_order_of_their_arrival() {
    let (mut rig, spec, container, mut run) = Rig::new().with_run(service(1));
    rig.visit(2, &spec, own(container));
    rig.invoke(3, &spec);
    rig.visit(4, &spec, own(container));
    for expected in 2..=4 {
        let (id, next) = ran(&rig.finish(container, run, RunEnd::Answered)).unwrap();
        assert_eq!(id.0, expected);
        run = next;
    }
}

#[test]
fn a_visitor_of_a_peers_container_asks_until_it_gets_a_slot_there() {
    let (mut rig, first) = Rig::new().with_visit_sent(5);
    let second = reserved(&rig.step(denied(&first.request, Denial::StillComing))).unwrap();
    assert!(reserved(&rig.step(Input::ReserveFailed { request: second.request.clone(), never_sent: true })).is_none());
    let third = reserved(&rig.pass(200 * MS)).unwrap();
    assert_eq!(third.container, Some(5));
    assert!(sent_run(&rig.step(granted_by("n2", &third, FENCE, 1))).is_some());
}

#[test]
fn a_visitor_goes_elsewhere_if_the_owner_lacks_its_container_or_is_dead() {
    let (_, reserve) = Rig::new().with_visit_sent(4);
    let death = Input::PeerDown { peer: NodeId::new("n2"), epoch: Epoch(1) };
    let lack = denied(&reserve.request, Denial::NoContainer);
    // A dead owner may only have crashed, and come back with its containers.
    for (news, wait_us) in [(lack, 0), (death, 10 * SECOND)] {
        let (mut rig, _) = Rig::new().with_visit_sent(4);
        let mut out = rig.step(news);
        out.extend(rig.pass(wait_us + 100 * MS));
        assert!(ran(&out).is_some());
    }
}

#[test]
fn a_waiting_visitor_is_refused_when_its_service_is_deleted() {
    let (mut rig, reserve) = Rig::new().with_visit_sent(5);
    let out = rig.step(Input::ActionDeleted { action: reserve.action.clone(), revision: revision(2) });
    assert_eq!(refused(&out), [(1, Refusal::Deleted)]);
}

#[test]
fn a_container_with_sessions_outlasts_the_copy_that_has_none() {
    let (mut rig, _, [first, second]) =
        Rig::with(Config { memory_mb: 512, idle_services: IdleServices::Remove, ..Config::default() }).with_pair();
    rig.step(Input::SessionBegan { container: second });
    rig.pause_idle(first, 256);
    rig.pause_idle(second, 256);
    rig.pass(60 * SECOND);
    let mut out = rig.invoke(3, &named("ns", "b", 1));
    out.extend(rig.pass(500 * MS));
    assert!(removes(&out, first) && !removes(&out, second));
}

#[test]
fn visitors_that_come_together_share_one_lease() {
    let (mut rig, spec) = Rig::new().beside(service(80), FREE);
    let wanted = ContainerId { owner: NodeId::new("n2"), ..own(5) };
    let first = reserved(&rig.visit(1, &spec, wanted.clone())).unwrap();
    (2..=9).for_each(|id| drop(rig.visit(id, &spec, wanted.clone())));
    let second = reserved(&rig.step(granted_by("n2", &first, FENCE, 1))).unwrap();
    let out = rig.step(granted_by("n2", &second, Fence { counter: 2, ..FENCE }, 8));
    assert_eq!(pick!(out, Output::SendRun(_) => ()).count(), 8);
}

#[test]
fn a_visitor_goes_elsewhere_if_a_live_owner_never_answers() {
    let (mut rig, reserve) = Rig::new().with_visit_sent(5);
    rig.pass(10 * SECOND);
    assert!(ran(&rig.step(Input::ReserveFailed { request: reserve.request.clone(), never_sent: false })).is_some());
}

#[test]
fn a_container_with_sessions_that_never_pauses_outlasts_the_copy_that_has_none() {
    let constraints = Constraints { never_pauses: true, ..service(1).constraints.clone() };
    let spec = Arc::new(ActionSpec { constraints, ..(*service(1)).clone() });
    let mut rig = Rig::with(Config { memory_mb: 512, ..Config::default() });
    let [first, second] = rig.warm_pair(&spec);
    rig.step(Input::SessionBegan { container: first });
    rig.pass(60 * SECOND);
    let mut out = rig.invoke(3, &named("ns", "b", 1));
    out.extend(rig.pass(500 * MS));
    assert!(removes(&out, second) && !removes(&out, first));
}
