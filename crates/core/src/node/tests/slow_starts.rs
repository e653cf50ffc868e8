//! A container starts only if it will have work when it is ready.

use super::*;
use crate::input::RemoteEnd;

const LOADING: Advert = Advert { warm: 0, paused: 0, starting: 1, free_bucket: 0, ..Advert::EMPTY };

/// Makes calls at that interval, while no container comes up.
fn calls(rig: &mut Rig, spec: &Arc<ActionSpec>, count: u128, every_us: Micros) -> Vec<Output> {
    (0..count).flat_map(|id| [rig.invoke(id, spec), rig.pass(every_us)].concat()).collect()
}

#[test]
fn a_burst_that_is_over_before_a_start_would_be_starts_nothing_at_a_peer() {
    let (mut rig, spec) = Rig::new().beside(spec(1), FREE);
    rig.hear_price(&spec);
    let mut out = calls(&mut rig, &spec, 10, 50 * MS);
    let mut asked = reserved(&out).unwrap();
    for _ in 0..4 {
        let denial = if asked.wait_us == 0 { Denial::NoCapacity } else { Denial::WorthWaiting };
        out.extend([rig.step(denied(&asked.request, denial)), rig.pass(400 * MS)].concat());
        asked = pick!(out, Output::SendReserve(reserve) => reserve.clone()).last().unwrap();
    }
    assert_eq!((starts(&out), pick!(out, Output::SendStartAhead { .. } => ()).count(), asked.start), (0, 0, false));
}

#[test]
fn lasting_demand_starts_what_it_needs_at_once_and_a_burst_of_as_many_calls_does_not() {
    for (every_us, needed) in [(70 * MS, 4), (MS, 1)] {
        let (mut rig, spec) = (Rig::new(), spec(1));
        rig.hear_price(&spec);
        assert_eq!(starts(&[calls(&mut rig, &spec, 45, every_us), rig.pass(5 * SECOND)].concat()), needed);
    }
}

#[test]
fn lasting_demand_for_an_action_that_never_ran_starts_one_round_in_free_memory() {
    for (every_us, slots, memory_mb, needed) in [
        (100 * MS, 1, 4_096, 4),
        (100 * MS, 1, 512, 2),
        (100 * MS, 50, 4_096, 1),
        (MS, 1, 4_096, 1),
        (SECOND, 1, 4_096, 1),
    ] {
        let (mut rig, spec) = (Rig::with(Config { memory_mb, ..Config::default() }), spec(slots));
        let first = started(&rig.invoke(u128::MAX, &spec)).unwrap();
        rig.created(first);
        let out = [calls(&mut rig, &spec, 50, every_us), rig.pass(5 * SECOND)].concat();
        assert_eq!(1 + starts(&out), needed, "a call every {every_us} µs");
    }
}

#[test]
fn a_start_that_would_displace_a_slow_container_needs_twice_the_backlog_and_none_displaces_one_in_use() {
    for (memory_mb, idle_s, backlog, needed) in
        [(700, 0, 150, 1), (560, 600, 150, 0), (560, 600, 210, 1), (560, 0, 900, 0)]
    {
        let mut rig = Rig::with(Config { memory_mb, ..Config::default() });
        let other = rig.warm_slowly(&named("ns", "other", 1));
        rig.pause_idle(other, 90);
        rig.pass(idle_s * SECOND);
        rig.warm_slowly(&spec(1));
        let mut out = calls(&mut rig, &spec(1), backlog, 0);
        if rig.state(other) == Some(Lifecycle::Removing) {
            out.extend(rig.step(Input::RemoveEnded { container: other }));
        }
        assert_eq!(starts(&out), needed, "{backlog} calls in {memory_mb} MB");
    }
}

#[test]
fn a_rush_at_one_node_is_spread_over_its_peers() {
    let (mut rig, spec) = (Rig::new(), spec(1));
    rig.hear_price(&spec);
    rig.peer("n2");
    rig.step(facts("n2", Room::free(4_096)));
    let out = calls(&mut rig, &spec, 90, 35 * MS);
    assert_eq!(
        (starts(&out), pick!(out, Output::SendStartAhead { message, .. } => message.containers).max()),
        (4, Some(4))
    );
}

#[test]
fn a_start_ahead_goes_to_a_preferred_peer_before_one_in_the_own_zone() {
    let mut rig = Rig::with(Config { memory_mb: 64, labels: ["zone=a".to_owned()].into(), ..Config::default() });
    let mut spec = spec(1);
    Arc::make_mut(&mut spec).constraints.prefer = vec!["ssd".to_owned()];
    rig.hear_price(&spec);
    for (peer, label) in [("n2", "zone=a"), ("n3", "ssd")] {
        let profile = Profile {
            memory_mb: 4096,
            labels: [label.to_owned()].into(),
            dedication: None,
            takes_offers: true,
            call_extension_us: 0,
        };
        rig.peer(peer);
        rig.step(Input::PeerProfile { peer: NodeId::new(peer), epoch: Epoch(1), profile: Arc::new(profile) });
        rig.step(facts(peer, Room::free(4_096)));
    }
    let out = rig.step(Input::CallExpected { spec, in_us: SECOND, reason: VetoReason::Tick });
    assert_eq!(Vec::from_iter(pick!(out, Output::SendStartAhead { to, .. } => to.as_str())), ["n3"]);
}

#[test]
fn an_owner_tells_a_peer_to_wait_on_while_that_is_quicker_than_a_start() {
    let (mut rig, spec) = (Rig::new(), spec(1));
    rig.warm_slowly(&spec);
    rig.invoke(1, &spec);
    assert_eq!(rig.reserve(&spec, Ask { wait_us: SECOND, ..ASK }), None);
    assert_eq!(denial(answered(&rig.pass(SECOND))), Some(Denial::WorthWaiting));
}

#[test]
fn a_call_waits_for_a_peers_first_start_beyond_its_usual_patience() {
    let (mut rig, spec) = Rig::new().beside(spec(1), LOADING);
    let mut out = rig.invoke(1, &spec);
    for _ in 0..90 {
        let request = reserved(&out).unwrap().request.clone();
        out = [rig.pass(SECOND), rig.step(denied(&request, Denial::WorthWaiting))].concat();
        assert_eq!((starts(&out), refused(&out)), (0, vec![]));
    }
}

#[test]
fn a_call_is_not_refused_while_its_code_loads_and_waits_one_start_timeout_more_at_most() {
    let (mut rig, _, container) = Rig::new().with_start(spec(1));
    rig.created(container);
    assert_eq!(refused(&rig.pass(184 * SECOND)), []);
    assert_eq!(refused(&rig.pass(SECOND)).len(), 1);
}

#[test]
fn time_lost_on_a_far_lease_adds_up_to_a_copy_nearby_and_on_a_near_one_it_does_not() {
    for (transit_us, starts_at) in [(100 * MS, Some(24)), (10 * MS, None)] {
        let (mut rig, spec, _) = Rig::new().with_lease(spec(1));
        let call_starts =
            |nth: &u128| {
                let request = sent_run(&rig.invoke(1 + nth, &spec)).unwrap().request.clone();
                rig.pass(transit_us);
                started(&rig.step(Input::RunAnswered {
                    request,
                    end: RemoteEnd::Answered { renewed_us: 5 * SECOND, transit_us },
                }))
                .is_some()
            };
        assert_eq!((1..1_000).find(call_starts), starts_at);
    }
}

#[test]
fn a_peers_engine_gets_ten_seconds_for_a_first_start() {
    let (mut rig, spec) = Rig::new().beside(spec(1), LOADING);
    let mut out = rig.invoke(1, &spec);
    let gives_up = |_: &u32| {
        let request = reserved(&out).unwrap().request.clone();
        out = [rig.pass(SECOND), rig.step(denied(&request, Denial::StillComing))].concat();
        reserved(&out).is_none()
    };
    assert_eq!((1..60).find(gives_up), Some(10));
}
